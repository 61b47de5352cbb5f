//! The simulated world of every check of flow control: a group of consumers that call one endpoint.
//!
//! A family of cases supplies the source, the endpoint's [`Capacity`], and an [`Application`] that
//! decides what each message costs and returns. Times count from the start of the run, and the engine's
//! own steps take none.

mod client;
mod endpoint;
mod group;
mod runtime;

pub(crate) use client::{Application, Kind};
pub(crate) use endpoint::{Abandoned, CallId, Capacity, Cost, Endpoint, Reply};
pub(crate) use group::{Group, MemberSetup};
