//! Tests an adaptor, with a consumer on top, under network and broker faults.
//!
//! | part | job |
//! | --- | --- |
//! | [`Proxy`] | sits between consumers and brokers on loopback, and injects a [`Fault`] |
//! | [`Ledger`] | compares deliveries and commits with what was *produced* |
//! | [`HealthCheck`] | requires a health problem for every stalled queue |
//! | [`Matrix`] | runs every request type × fault × [`Phase`] × consumer setup |
//!
//! To cover an adaptor, implement [`Protocol`] for its wire format, [`Fixture`] for its brokers and
//! [`Member`] for the consumer. The matrix learns the request types from fault-free runs, so a
//! request that the adaptor starts to send is covered without a change to the tests.
//!
//! A [`Case`] passes if no message is lost or reordered, no commit passes an unhandled message, the
//! start position is respected, a stop meets its deadline, stalls are reported with their cause,
//! and the group catches up and becomes healthy after the fault. [`Fault::Slow`] exceeds no
//! timeout, so its cases require more: the group keeps up while the fault lasts, and no message is
//! redelivered.

mod case;
mod fixture;
mod health;
mod ledger;
mod matrix;
mod proxy;
mod scenario;
mod slowness;

pub use case::{Case, Fault, Phase, Start, Target};
pub use fixture::{Fixture, Hook, Member};
pub use health::{Diagnosis, HealthCheck, HealthSample};
pub use ledger::{Expect, Ledger};
pub use matrix::Matrix;
pub use proxy::{Protocol, Proxy, read_frame, write_frame};
