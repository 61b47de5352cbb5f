//! The log's integration tests, in a single binary.

mod basic;
mod conformance;
mod crash;
mod damage;
mod dead_letters;
mod formats;
mod lifecycle;
mod operator;
mod permissions;
mod retention;
mod source;
mod support;
