//! Fetches messages, buffers them and delivers them to the engine.

use std::time::Instant;

use keylane_source::{Commit, Hazard, Message, Position, ProblemChange, QueueId};

use super::cluster::Cluster;
use super::context::Context;
use super::queues::Queues;
use crate::config::Options;
use crate::native::{Client, Reader, Run};
use crate::signal::FullResponses;

mod buffer;
mod fetching;
mod reading;
mod round_trips;
mod stalls;

pub(super) use buffer::Buffer;
use fetching::Fetching;
pub(super) use fetching::Slot;
pub(super) use reading::deliver_messages;
use round_trips::RoundTrips;
pub(super) use stalls::{Progress, STALLED_AFTER, TICK, check_stalls};

/// Decides which partitions fetch, and reads their messages from librdkafka.
pub(crate) struct Fetcher {
    reader: Reader,
    fetching: Fetching,
    round_trips: RoundTrips,
    runs: Vec<Run>,
}

impl Fetcher {
    pub(super) fn new(client: &Client, reader: Reader, options: &Options) -> Self {
        Self {
            reader,
            fetching: Fetching::new(client, options),
            round_trips: RoundTrips::new(options.prefetch),
            runs: Vec::new(),
        }
    }

    pub(super) fn on_client_replaced(
        &mut self,
        client: &Client,
        reader: Reader,
        options: &Options,
    ) {
        (self.reader, self.fetching) = (reader, Fetching::new(client, options));
    }

    /// See [`Fetching::hold`].
    pub(super) fn hold(&mut self, queue: QueueId) {
        self.fetching.hold(queue);
    }

    /// See [`Fetching::detach`].
    pub(super) fn detach(&self, queue: QueueId) {
        self.fetching.detach(queue);
    }

    pub(super) fn plan_soon(&mut self) {
        self.fetching.plan_soon();
    }

    pub(super) fn suspend(&mut self) {
        self.fetching.suspend();
    }

    /// Returns the time at which the next timer expires.
    pub(super) fn due(&self) -> Option<Instant> {
        self.fetching.due()
    }

    /// See [`Fetching::is_time_to_read`].
    pub(super) fn is_time_to_read(&mut self, queues: &Queues) -> bool {
        self.fetching.is_time_to_read(queues)
    }

    pub(super) fn recycle(&mut self, emptied: Vec<Message>) {
        self.reader.emptied.put(emptied);
    }

    /// Records whether a commit covers every message read from its partition.
    pub(super) fn on_commit(&mut self, queues: &Queues, commit: &Commit) {
        if let Some(state) = queues.get(commit.queue) {
            self.round_trips.on_commit(Position::from(commit.watermark) >= state.resume_at());
        }
    }

    pub(super) fn warn_of_round_trips(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
        now: Instant,
    ) {
        let mut full = cx.signal.take_full_responses();
        if !cluster.throttle_delay(now).is_zero() {
            full = FullResponses::default(); // The broker's quota is the limit.
        }
        let lagging = || {
            let lagging = cx.queues.iter().filter(|(_, state)| state.high > state.read);
            let by_leader = cluster.leaders().group(lagging.collect(), |(queue, _)| *queue);
            by_leader.iter().map(Vec::len).max().unwrap_or(0)
        };
        if let Some(warning) = self.round_trips.tick(TICK, full, lagging) {
            let text = format!("kafka group {}: {warning}", cx.options.group);
            let change = ProblemChange::Occurred(text);
            cx.options.problems.report(Hazard::Throughput, "round trips", change);
        }
    }
}
