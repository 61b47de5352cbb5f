//! Fetches messages, buffers them and delivers them to the engine.

pub(super) mod buffer;
pub(super) mod fetching;
mod reading;
pub(super) mod round_trips;
pub(super) mod stalls;
