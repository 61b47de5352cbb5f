//! Code that the `keylane` command shares with the project's load generator.
//!
//! **This is not a stable API.** Programs list and redrive dead letters with
//! [`keylane_source::redrive`], and repair a log with [`keylane_log::admin`].
#![forbid(unsafe_code)]

pub mod csv;
mod failure;
pub mod log;
pub mod page;
pub mod plot;
#[cfg(feature = "rocketmq")]
pub mod rocketmq;
pub mod text;

pub use failure::{Failure, Result};
