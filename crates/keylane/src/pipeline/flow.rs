//! Flow control: when a call may start, and when a running one should end early.

mod adaptive;
pub(crate) mod admission;
mod agreement;
pub(crate) mod breaker;
mod canary;
pub(crate) mod cancel;
mod dead_keys;
pub(crate) mod evidence;
mod hold;
mod keys;
mod lease;
mod letter_budget;
mod limiter;
pub(crate) mod permits;
mod rate;
pub(crate) mod report;
pub(crate) mod rules;
pub(crate) mod tenants;

/// The hash of a key, seeded per consumer. Its lowest bits name its [stripe](keys).
pub(crate) type KeyHash = u64;
