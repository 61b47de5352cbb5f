//! The dimensions of a fault matrix.

use std::fmt;

use keylane_lab::brokers::Brokers;
use keylane_lab::driver::{Run, Scenario};
use keylane_lab::judge::Diagnosis;
use keylane_lab::links::{Fault, Target};

/// Where a new group starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Earliest,
    Latest,
    Timestamp,
}

/// What the consumer is doing when the fault occurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Starting as the first member of a new group.
    Start(Start),
    /// Consuming and committing.
    Steady,
    /// Recovering from the loss of all connections, while the queues get other leaders.
    Reconnect,
    /// Rebalancing, from the moment a new member starts.
    Rebalance,
    /// Rebalancing, from the moment the old member starts to release a queue.
    Revoke,
    /// Stopping. A successor then has to continue.
    Stop,
}

/// One cell of a matrix. `S` says how the consumer is configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Case<S> {
    pub(super) setup: S,
    pub(super) phase: Phase,
    pub(super) target: Target,
    pub(super) fault: Fault,
}

/// What one case runs on.
pub(super) struct Fixture {
    pub(super) brokers: Box<dyn Brokers>,
    /// One group behind a shared relay, and no steps. The last server has one of the queues.
    pub(super) scenario: Scenario,
    /// Returns the phrases that a health problem must contain while this fault stalls a queue.
    pub(super) diagnosis: fn(&Names, &Target, Fault) -> Diagnosis,
}

/// What a health problem can name.
pub(super) struct Names {
    pub(super) topic: String,
    pub(super) group: String,
    /// Empty if there is none.
    pub(super) output_topic: String,
    /// The relay's address for each server.
    pub(super) servers: Vec<String>,
}

impl Names {
    /// Returns `None` if the group has failed.
    pub(super) fn of(run: &Run<'_>) -> Option<Self> {
        let (program, servers) = (run.program()?, run.relays().next()?.addresses());
        Some(Self {
            topic: program.topics[0].clone(),
            group: program.group.clone(),
            output_topic: program.output_topic.clone(),
            servers,
        })
    }
}

impl<S> Case<S> {
    pub(super) fn new(setup: S, phase: Phase, target: Target, fault: Fault) -> Self {
        Self { setup, phase, target, fault }
    }
}

impl<S: fmt::Debug> fmt::Display for Case<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:?}/{}/{:?}", self.setup, self.phase, self.target, self.fault)
    }
}
