//! Integration tests of the engine through its public API, on real threads with a scripted source.
//!
//! All tests are in one binary, with a module per subject. Tests named `scenario_NN_…` reproduce
//! bugs of other consumers. No test sleeps: each waits for a condition (see [`support`]), and fails
//! if that does not hold within half a minute.

#![expect(clippy::unwrap_used, reason = "helpers of tests are tests, too")]

mod support;

mod assignment;
mod backfill;
mod barriers;
mod behaviour;
mod budget;
mod cancellation;
mod commits;
mod concurrent;
mod config;
mod control;
mod crashes;
mod dead_letters;
mod default_order;
mod defaults;
mod delayed;
mod ending;
mod fetch_size;
mod flow;
#[cfg(feature = "tokio")]
mod futures;
mod giving_up;
mod handlers;
mod handover;
mod health;
mod isolation;
mod key_metadata;
mod large_messages;
mod leases;
mod levelling;
mod listeners;
mod locks;
mod logging;
mod lost_tickets;
mod marked_errors;
mod modes;
mod newest;
mod observe;
mod order;
mod orderly;
mod outages;
mod outputs;
mod panics;
mod per_key;
mod ported;
mod queue_locked;
mod rerouting;
mod reset;
mod retention;
mod retry;
mod revocation;
mod routing;
mod rules;
mod scale;
#[cfg(unix)]
mod signals;
mod slow_calls;
mod source;
mod spill;
mod starts;
mod stateful;
mod stop;
mod stoppers;
mod tasks;
#[cfg(feature = "metrics")]
mod telemetry;
mod tenants;
mod tickets;
#[cfg(feature = "opentelemetry")]
mod traces;
mod waiting;
mod window;
