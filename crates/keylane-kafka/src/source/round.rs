//! The order in which the parts work in one round of `poll`.

use std::time::Instant;

use keylane_source::{FetchLimits, SourceEvent};

use super::KafkaSource;
use super::cluster::CHECK_EVERY;
use super::context::context;
use super::fetch::{TICK, check_stalls, deliver_messages};
use super::offsets::request_ends;
use super::queues::Phase;
use crate::outputs::Sink;

impl KafkaSource {
    /// Does all work that is due, without blocking.
    pub(super) fn round(
        &mut self,
        limits: FetchLimits,
        now: Instant,
        events: &mut Vec<SourceEvent>,
    ) {
        if !self.started {
            self.started = true;
            self.join();
        }
        self.serve_sink(now);
        self.serve_events(now);
        self.serve_replies(now);
        self.serve_revoke(now);
        self.serve_replacement(now);
        self.check_progress(now);
        self.send_requests(now);
        let cx = &mut context!(self);
        self.group.report_leases(cx, now);
        let is_revoking = self.group.is_revoking();
        self.fetcher.plan_fetches(cx, self.cluster.leaders(), &mut self.offsets, is_revoking, now);
        if self.fetcher.is_time_to_read(cx.queues) {
            self.fetcher.read(cx, &mut self.offsets, is_revoking, limits, now);
        }
        // Handle librdkafka's events before delivering messages. Only the events reveal that a
        // topic was recreated, and the messages may already belong to the new topic.
        if self.queues.has_ready() && self.serve_events(now) {
            events.extend(self.outbox.drain());
            deliver_messages(&mut context!(self), limits, events);
        }
        events.extend(self.outbox.drain());
    }

    fn serve_sink(&mut self, now: Instant) {
        let Some(sink) = &mut self.sink else { return };
        while let Some((queue, result)) = sink.take_result() {
            self.outbox.push(SourceEvent::outputs_sent(queue, result));
        }
        sink.withdraw_expired(now);
    }

    /// Once per tick: retries failed fetches, probes quiet partitions and reports changes.
    pub(super) fn check_progress(&mut self, now: Instant) {
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + TICK;
        let cx = &mut context!(self);
        self.offsets.count_membership(&self.cluster, self.replacement.is_active(), TICK);
        self.offsets.retry_fetches(cx.queues);
        self.fetcher.warn_of_round_trips(cx, &self.cluster, now);
        self.offsets.tick_first_lookups(cx.queues);
        let mut problems = self.committer.overdue_commits(cx.requests, self.cluster.leaders(), now);
        // These problems concern the whole source, but reporting them that way would mark the
        // consumer as not ready. So report them for one partition.
        let unknown_log = self.group.describe_unknown_log(cx.options, self.offsets.member_for());
        let weak_lease = unknown_log.or_else(|| self.group.describe_long_session(cx.options));
        if let Some(text) = self.committer.describe_unsound_broker().or(weak_lease) {
            let open = cx.queues.iter().filter(|(_, state)| state.phase == Phase::Open);
            if let Some(first) = open.map(|(queue, _)| queue).min() {
                problems.entry(first).or_insert(text);
            }
        }
        let probes = check_stalls(cx, &mut self.cluster, &problems, self.group.is_revoking(), now);
        request_ends(cx, self.cluster.leaders(), probes);
    }

    pub(super) fn send_requests(&mut self, now: Instant) {
        self.send_commits(now);
        let cx = &mut context!(self);
        self.committer.send_outputs(cx, &mut self.cluster);
        self.offsets.begin_starts(cx, &self.cluster);
        self.cluster.send_probe(cx, now);
        self.group.send_session_lookup(cx, &self.cluster, self.offsets.has_unopened(), now);
        self.offsets.send_first_lookups(cx, self.group.awaits_session());
        self.offsets.send_committed_lookups(cx);
        if !self.offsets.end_delay(now) {
            return;
        }
        self.cluster.send_first_listing(cx);
        let hold = |queue| self.fetcher.hold(queue);
        self.offsets.send_seeks(cx, self.cluster.leaders(), self.group.is_revoking(), hold, now);
        self.offsets.send_ranges(cx, self.cluster.leaders());
        self.offsets.send_begins(cx, now);
    }

    pub(super) fn send_commits(&mut self, now: Instant) {
        let cx = &mut context!(self);
        if !self.committer.prepare_commits(cx, &mut self.cluster, now) {
            return;
        }
        let leaders = self.cluster.leaders();
        let may_follow = self.offsets.send_start_commit(cx, leaders, &mut self.committer, now);
        if may_follow {
            self.committer.flush_commits(cx, &mut self.cluster, now);
        }
    }

    /// Returns the time at which the next timer expires.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let ask = self.cluster.probe_due(Instant::now());
        let replace = self.replacement.is_active().then(|| Instant::now() + CHECK_EVERY);
        let parts =
            [self.group.due(), self.offsets.due(), self.committer.due(), self.fetcher.due()];
        let lease = self.sink.as_ref().and_then(Sink::due);
        parts.into_iter().chain([ask, replace, lease, Some(self.next_tick)]).flatten().min()
    }
}
