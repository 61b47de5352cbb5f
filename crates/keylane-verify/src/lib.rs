//! A second build of the engine's source, together with checks that need access to its internals.
//!
//! | module | purpose |
//! | --- | --- |
//! | `sim` | the simulator: steps the threads of several consumers in an order drawn from a seed |
//! | `schedule` | compares the engine's schedule, in simulated time, with the best possible one |
//! | `rig` | simulated consumers and an endpoint, shared by `downstream` and `incidents` |
//! | `downstream` | measures goodput and latency of flow control under an endless backlog |
//! | `incidents` | measures how simulated incidents affect healthy messages |
//! | `promises` | checks when messages are dead-lettered, in every short history of one shard |
//! | `goals` | the baseline of performance targets that `downstream` and `incidents` still miss |
//! | `models` | `loom` models, which explore the interleavings of the state that threads share |
//! | `fault` | planted bugs, which show that the simulator and the models find bugs |
//! | `parts` | single parts of the engine, for the benchmark that counts instructions |
//!
//! `build.rs` makes the copy of the source.
#![forbid(unsafe_code)]

include!(concat!(env!("OUT_DIR"), "/engine/lib.rs"));

#[cfg(all(feature = "sim", not(feature = "models")))]
mod allowance;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod downstream;
pub mod fault;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod goals;
#[cfg(all(feature = "sim", not(feature = "models")))]
mod impasse;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod incidents;
#[cfg(feature = "models")]
pub mod models;
pub mod parts;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod promises;
#[cfg(all(feature = "sim", not(feature = "models")))]
mod rig;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod schedule;
#[cfg(all(feature = "sim", not(feature = "models")))]
pub mod sim;
#[cfg(all(feature = "sim", not(feature = "models")))]
mod stepped;
