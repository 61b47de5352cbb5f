//! The service as its clients and operators have it: a process that is asked over HTTP.

#![expect(clippy::unwrap_used, reason = "helpers of tests are tests, too")]

mod admin;
mod dashboard;
mod killed;
mod recipe;
mod service;
