//! The one integration binary of the log.

mod basic;
mod conformance;
mod crash;
mod damage;
mod dead_letters;
mod formats;
mod lifecycle;
mod operator;
mod retention;
mod source;
mod support;
