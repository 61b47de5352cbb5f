//! Derives the member's status from its errors.
//!
//! A member in *trouble* is not ready. A member that still consumes one broker while another has
//! failed is only *degraded*: every member sees the same failure, so being unready would block each
//! deploy until that broker is repaired.

use std::collections::BTreeMap;

use keylane_source::{QueueId, SourceError, SourceStatus};

use super::Member;
use crate::Error;

/// What keeps a queue from being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The broker is down, slow or overloaded.
    Broker,
    /// The member lacks a permission, or cannot decode a message.
    Member,
}

impl Cause {
    pub(crate) fn of(error: Option<&Error>) -> Self {
        match error {
            Some(error) if error.is_denied() || error.is_unreadable() => Self::Member,
            _ => Self::Broker,
        }
    }
}

/// The latest error of each queue that currently cannot be read.
#[derive(Debug, Default)]
pub(super) struct QueueErrors(BTreeMap<QueueId, (SourceError, Cause)>);

impl QueueErrors {
    pub(super) fn insert(&mut self, queue: QueueId, error: SourceError, cause: Cause) {
        self.0.insert(queue, (error, cause));
    }

    pub(super) fn remove(&mut self, queue: QueueId) {
        self.0.remove(&queue);
    }

    pub(super) fn contains(&self, queue: QueueId) -> bool {
        self.0.contains_key(&queue)
    }

    fn first(&self) -> Option<&SourceError> {
        self.0.values().next().map(|(error, _)| error)
    }

    fn first_of_member(&self) -> Option<&SourceError> {
        self.0.values().find(|(_, cause)| *cause == Cause::Member).map(|(error, _)| error)
    }

    fn has_one_at(&self, broker: &str) -> bool {
        self.0.keys().any(|queue| queue.broker() == Some(broker))
    }
}

impl Member {
    pub(super) fn status(&self) -> SourceStatus {
        let Some(error) = self.worst_error() else {
            let is_joining = self.group.is_joining();
            return if is_joining { SourceStatus::Joining } else { SourceStatus::Working };
        };
        let mut working = self.group.working_brokers().into_keys();
        if self.group.is_joining() || working.all(|broker| self.queue_errors.has_one_at(broker)) {
            return SourceStatus::Trouble(error);
        }
        let own = self.twin.as_ref().or(self.outsiders.problem());
        match own.or(self.queue_errors.first_of_member()) {
            Some(own) => SourceStatus::Trouble(own.clone()),
            None => SourceStatus::Degraded(error),
        }
    }

    /// Returns the most severe error that keeps this member from reading all of its queues.
    pub(super) fn worst_error(&self) -> Option<SourceError> {
        let member = self.twin.as_ref().or(self.outsiders.problem());
        let of_whole = self.group.error().map(|error| SourceError::from(error.clone()));
        let found = of_whole.or_else(|| member.or(self.queue_errors.first()).cloned());
        found.or_else(|| self.group.absent_broker().map(|error| error.clone().into()))
    }

    /// Returns whether this member has joined its group at a broker with another address.
    pub(super) fn works_without(&self, address: &str) -> bool {
        !self.group.is_joining() && self.group.working_brokers().values().any(|it| *it != address)
    }
}
