//! Carries out the [replacement](super::cluster::Replacement) of the client.

use std::time::Instant;

use keylane_source::SourceError;

use super::KafkaSource;
use super::cluster::{Action, Cause};
use super::commit::{abandon_commits, look_up_outcome};
use super::context::context;
use super::queues::Phase;
use super::requests::Request;
use crate::config::Topics;

impl KafkaSource {
    pub(super) fn serve_replacement(&mut self, now: Instant) {
        if self.group.is_established(now) {
            self.replacement.on_established();
        }
        let is_idle = self.replacement.is_active() && self.is_idle(now);
        let cause = self.group.cause_to_replace(&self.options, &self.cluster);
        match self.replacement.next(cause, is_idle, self.options.revoke_max, now) {
            None => {}
            Some(Action::Drain) => {
                let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
                self.begin_revoking(&queues);
            }
            Some(Action::Replace(cause)) => self.replace_client(cause, now),
            Some(Action::Join) => self.join(),
        }
    }

    fn is_idle(&mut self, now: Instant) -> bool {
        let is_revoking = self.queues.iter().any(|(_, state)| state.phase == Phase::Revoking);
        // With a fixed assignment, wait for pending commits: there is no group generation that
        // would fence a transaction of the old client.
        let is_fixed = matches!(self.options.topics, Topics::Assign(_));
        self.clients.has_left(now)
            && !is_revoking
            && !(is_fixed && self.committer.has_pending_commits(&self.requests))
    }

    fn replace_client(&mut self, cause: Cause, now: Instant) {
        let (is_broken, text) = match cause {
            Cause::Degraded(text) => (false, text.to_owned()),
            Cause::Broken(text) => (true, text),
        };
        log::warn!("kafka group {}: replacing the client: {text}", self.options.group);
        let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
        self.lose(&queues);
        let (client, reader) = match self.clients.create(&self.options) {
            Ok(created) => created,
            Err(error) => {
                let error = self.options.properties.name_files(error).to_string();
                self.outbox.push_error(SourceError::retryable(error.clone()));
                self.cluster.on_replacement_failed(error.clone());
                return self.replacement.on_replaced(Some(error), now);
            }
        };
        // Pause the old client's partitions, because dropping its routes would let them fetch
        // without limit.
        self.client.pause(&queues, true);
        self.fetcher.on_client_replaced(&client, reader, &self.options);
        let old = std::mem::replace(&mut self.client, client);
        self.clients.retire(old, self.group.abandon_revoke(), now);
        self.group.on_client_replaced(&self.options, &mut self.cluster);
        self.abandon_requests();
        self.cluster.on_client_replaced(is_broken.then_some(text));
        self.replacement.on_replaced(None, now);
    }

    /// Fails or repeats the requests of a replaced client, whose partitions have been lost.
    fn abandon_requests(&mut self) {
        self.committer.on_client_replaced();
        let cx = &mut context!(self);
        for request in cx.requests.take_all() {
            match request {
                Request::Commits(commits) => abandon_commits(cx, &mut self.cluster, commits),
                Request::Outcome(commits) => look_up_outcome(cx, commits),
                Request::Catalog => self.cluster.on_first_listing(None),
                Request::PartitionScan => self.offsets.on_partition_scan(&self.cluster, None),
                _ => {}
            }
        }
    }
}
