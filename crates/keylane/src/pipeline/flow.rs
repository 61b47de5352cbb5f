//! Flow control: when a call may start, and when a running one should end early.

pub(crate) mod cancel;
pub(crate) mod permits;
