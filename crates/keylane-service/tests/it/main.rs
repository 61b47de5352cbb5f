//! The public API, on a scripted source and the embedded log, with HTTP on the loopback interface.

#![expect(clippy::unwrap_used, reason = "helpers of tests are tests, too")]
#![expect(clippy::print_stderr, reason = "a failed test shows the log of its service")]

mod admin;
mod check;
mod control;
mod delay;
mod feedback;
mod fixture;
mod handlers;
mod keys;
mod newest;
mod problems;
mod process;
mod reference;
mod released;
mod routes;
mod rules;
#[cfg(feature = "schemas")]
mod schemas;
mod seek;
mod settings;
mod spans;
mod spelling;
mod state;
mod streams;
#[cfg(feature = "opentelemetry")]
mod traces;
mod version;
