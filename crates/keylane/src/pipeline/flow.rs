//! Flow control: decides when a listener call may start, and when a running one should end early.
//!
//! In these modules, the *service* is the downstream system that the listener calls, and a *probe*
//! is a call that is let through to test whether the service works.

mod adaptive;
pub(crate) mod admission;
mod agreement;
pub(crate) mod breaker;
mod canary;
pub(crate) mod cancel;
mod dead_keys;
pub(crate) mod evidence;
mod hold;
mod impasse;
mod independent;
mod keys;
mod lease;
mod letter_budget;
mod limiter;
pub(crate) mod permits;
mod rate;
pub(crate) mod report;
pub(crate) mod rules;
pub(crate) mod tenants;

/// The hash of a key, seeded per consumer. Its lowest bits select its [stripe](keys).
pub(crate) type KeyHash = u64;
