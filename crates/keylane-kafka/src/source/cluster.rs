//! The clients, and what the source knows of the cluster's brokers and topics.

use std::time::Instant;

use keylane_source::{Commit, QueueId, Watermark};

use crate::config::Options;

mod catalog;
mod clients;
mod deletions;
mod growth;
mod health;
mod leaders;
mod metadata;
mod reach;
mod rebootstrap;
mod recreation;
mod replacement;
mod slow_fetches;
mod stamp;

pub(super) use catalog::{Catalog, Listing};
pub(super) use clients::{CHECK_EVERY, Clients};
use deletions::Deletions;
pub(super) use growth::report_growth;
pub(super) use leaders::Leaders;
use reach::Reachability;
use recreation::Recreations;
pub(super) use replacement::{Action, Cause, Replacement};
use slow_fetches::SlowFetches;
pub(super) use stamp::{LastRead, STAMP_LEN, Stamp, TopicId, without_stamp};

/// What the source knows of the cluster: its reachability, its leaders, and which topics exist.
pub(crate) struct Cluster {
    catalog: Catalog,
    reach: Reachability,
    slow_fetches: SlowFetches,
    leaders: Leaders,
    recreations: Recreations,
    deletions: Deletions,
}

impl Cluster {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            catalog: Catalog::new(&options.topics, options.new_protocol),
            reach: Reachability::new(&options.group, &options.servers, &options.topics),
            slow_fetches: SlowFetches::default(),
            leaders: Leaders::default(),
            recreations: Recreations::default(),
            deletions: Deletions::default(),
        }
    }

    pub(super) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) fn omit_from_patterns(&mut self, topics: &[String]) {
        self.catalog.omit(topics);
    }

    pub(super) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(super) fn recreations(&self) -> &Recreations {
        &self.recreations
    }

    pub(super) fn is_deleted(&self, topic: &str) -> bool {
        self.deletions.is_deleted(topic)
    }

    pub(super) fn may_be_deleted(&self, topic: &str) -> bool {
        self.deletions.is_suspected(topic)
    }

    /// Records that the coordinator does not know the topic of a commit, and probes that topic.
    pub(super) fn on_unknown_topic(&mut self, topic: &str) {
        self.deletions.on_unknown_topic(topic);
        self.reach.probe_first(topic);
    }

    pub(super) fn on_commit_sent(
        &mut self,
        commit: &Commit,
        stored: Option<Watermark>,
        now: Instant,
    ) {
        self.recreations.on_commit_sent(commit, stored, now);
    }

    pub(super) fn on_commit_stored(&mut self, queue: QueueId) {
        self.recreations.on_commit_stored(queue);
    }

    pub(super) fn on_stall(&mut self, queue: QueueId) {
        self.recreations.on_stall(queue);
    }

    /// See [`Recreations::take_moved`].
    pub(super) fn take_moved(&mut self, queue: QueueId) -> bool {
        self.recreations.take_moved(queue)
    }

    /// Records that the client was replaced. `failure` is reported until the new client has joined.
    pub(super) fn on_client_replaced(&mut self, failure: Option<String>) {
        self.recreations.on_client_replaced();
        self.reach.on_replaced(failure);
    }

    /// Records that no new client could be created.
    pub(super) fn on_replacement_failed(&mut self, error: String) {
        self.reach.on_replaced(Some(error));
    }
}
