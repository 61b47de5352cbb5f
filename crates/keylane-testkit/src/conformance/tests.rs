//! Tests that the suite passes for this crate's sources, and fails for faulty sources.

mod broken;
mod documented;
mod scripted;
