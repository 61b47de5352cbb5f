//! The engine's source, compiled once more together with what checks its inside.
//!
//! | module | what |
//! | --- | --- |
//! | `sim` | the simulator: every thread of several consumers in steps, in an order drawn from a seed |
//! | `schedule` | the engine's threads in simulated time, to compare its schedule with the best one |
//! | `rig` | a group of consumers and an endpoint in simulated time, which the next two share |
//! | `downstream` | flow control under an endless backlog, judged by goodput and latency |
//! | `incidents` | a service and the forwarder in simulated time, judged by their healthy messages |
//! | `goals` | the baseline of the performance targets that those two are known to miss |
//! | `models` | what threads share, in every order, under `loom` |
//! | `fault` | known faults, to see that the two find them |
//! | `parts` | single parts of the engine, for the benchmark that counts instructions |
//!
//! `build.rs` makes the copy; `docs/testing.md` says what is proved by it.
#![forbid(unsafe_code)]

include!(concat!(env!("OUT_DIR"), "/engine/lib.rs"));

#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod downstream;
pub mod fault;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod goals;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod incidents;
#[cfg(feature = "models")]
pub mod models;
pub mod parts;
#[cfg(all(feature = "sim", not(feature = "models")))]
mod rig;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod schedule;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod sim;
#[cfg(all(feature = "sim", not(feature = "models")))]
mod stepped;
