//! Sends lookups and dispatches their results. A missing or invalid result is a failed request.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{
    Committed, EndOffset, Fetch, Position, QueueId, SeekTo, SourceError, SourceEvent, Watermark,
};

use super::cluster::catalog::Listing;
use super::cluster::reach;
use super::cluster::recreation::split_topic_id;
use super::commit::commits::Pending;
use super::group::broker_session::BrokerSession;
use super::offsets::history::History;
use super::offsets::resets::Range;
use super::offsets::start::Start;
use super::queues::{Epoch, Phase};
use super::{KafkaSource, Topics};
use crate::acl;
use crate::native::{Code, Event, Partition, Reply, Tag, Topic};

/// The timeout of a lookup.
pub(super) const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a refused seek is retried. Failed lookups wait ten times as long.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(20);

/// A request in flight, with the context needed to handle its response.
#[derive(Debug)]
pub(super) enum Request {
    Commits(Vec<Pending>),
    /// A lookup of committed offsets, to learn the outcome of a transaction.
    Outcome(Vec<Pending>),
    /// A lookup of committed offsets. `first` means that the partitions are not yet reported to the
    /// engine.
    Committed {
        requested: Vec<(QueueId, Epoch)>,
        first: bool,
    },
    /// A step in choosing and committing the group's start position for a topic.
    Start(Start),
    /// A lookup that resolves seek targets to offsets.
    SeekTargets(Vec<(QueueId, Epoch, SeekTo)>),
    /// A lookup of end offsets.
    Ends(Vec<(QueueId, Epoch)>),
    /// A lookup of the first offsets of partitions with a blocked message.
    Begins(Vec<QueueId>),
    /// A lookup of the first or last offsets of partitions whose position was rejected.
    Ranges(Vec<Range>),
    /// A listing of the topics that exist when the source starts.
    Catalog,
    /// A listing of the subscribed partitions, for a [backfill](super::offsets::backfill).
    PartitionScan,
    /// A listing that refreshes the metadata of a [member with a rack](super::group::racks).
    RackRefresh,
}

impl Request {
    /// Returns the partitions whose transaction outcome this request looks up.
    pub(super) fn in_doubt(&self) -> impl Iterator<Item = QueueId> {
        let commits = if let Self::Outcome(commits) = self { &commits[..] } else { &[] };
        commits.iter().map(|pending| pending.commit.queue)
    }

    /// Returns the partitions that wait for this request, if it is a commit.
    pub(super) fn committing(&self) -> Vec<QueueId> {
        match self {
            Self::Commits(commits) => commits.iter().map(|pending| pending.commit.queue).collect(),
            Self::Start(start) => start.committing(),
            _ => Vec::new(),
        }
    }
}

impl KafkaSource {
    pub(super) fn register_request(&mut self, request: Request) -> Tag {
        self.last_tag += 1;
        self.requests.insert(self.last_tag, request);
        self.last_tag
    }

    pub(super) fn send_requests(&mut self, now: Instant) {
        self.send_commits(now);
        self.send_outputs();
        self.begin_starts();
        self.send_probe(now);
        self.send_session_lookup(now);
        self.send_first_lookups();
        self.send_committed_lookups();
        if self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        self.retry_at = None;
        if !self.closed && self.catalog.take_first_request() {
            let tag = self.register_request(Request::Catalog);
            self.client.list_topics(None, LOOK_UP_TIMEOUT, tag);
        }
        self.send_seeks(now);
        self.send_ranges();
        if let Some(queues) = self.begins.take_due(now).filter(|_| !self.closed) {
            let wanted = queues.iter().map(|queue| (*queue, SeekTo::Earliest)).collect();
            let tag = self.register_request(Request::Begins(queues));
            self.client.look_up_offsets(wanted, LOOK_UP_TIMEOUT, tag);
        }
    }

    /// Looks up the committed offsets of new partitions, which opens them.
    pub(super) fn send_first_lookups(&mut self) {
        let is_waiting = self.broker_session.as_ref().is_some_and(BrokerSession::is_awaited);
        if self.unopened.is_empty() || is_waiting {
            return;
        }
        let requested = std::mem::take(&mut self.unopened);
        if self.options.uses_group {
            return self.request_committed(requested, true);
        }
        for (queue, epoch) in requested {
            if let Some(state) = self.queues.get_mut(queue).filter(|state| state.epoch == epoch) {
                state.phase = Phase::Open;
                self.pending_events
                    .push_back(SourceEvent::Assigned { queue, committed: Committed::None });
            }
        }
    }

    /// Sends the committed offset lookups that the engine has requested. Only one batch is in
    /// flight at a time, because each lookup occupies a thread.
    fn send_committed_lookups(&mut self) {
        let is_retry =
            |request: &Request| matches!(request, Request::Committed { first: false, .. });
        if !self.committed_lookups.is_empty() && !self.requests.values().any(is_retry) {
            let requested = self.committed_lookups.drain().collect();
            self.request_committed(requested, false);
        }
    }

    fn request_committed(&mut self, requested: Vec<(QueueId, Epoch)>, first: bool) {
        let queues: Vec<_> = requested.iter().map(|(queue, _)| *queue).collect();
        let tag = self.register_request(Request::Committed { requested, first });
        self.look_up(&queues, tag);
    }

    pub(super) fn look_up(&self, queues: &[QueueId], tag: Tag) {
        let client = self.stable.as_ref().unwrap_or(&self.client);
        client.look_up_committed(queues.to_vec(), LOOK_UP_TIMEOUT, tag);
    }

    /// Sends a metadata probe if one is due, to check that the cluster responds and has the topics.
    fn send_probe(&mut self, now: Instant) {
        if !self.closed && self.reach.due(now).is_some_and(|due| now >= due) {
            self.last_tag += 1;
            self.reach.on_probe_sent(self.last_tag, now);
            let topics = self.reach.next_probe_topics();
            self.client.request_topics(topics, self.probe_timeout(now), self.last_tag);
        }
    }

    /// Returns the timeout for a small request that can wait behind a fetch.
    pub(super) fn probe_timeout(&self, now: Instant) -> Duration {
        reach::PROBE_TIMEOUT + self.options.fetch_wait + self.reach.throttle_delay(now)
    }

    pub(super) fn request_offsets(
        &mut self,
        request: Request,
        wanted: Vec<(QueueId, SeekTo)>,
        timeout: Duration,
    ) {
        let tag = self.register_request(request);
        self.client.look_up_offsets(wanted, timeout, tag);
    }

    /// Looks up end offsets. This also wakes the fetching threads, which librdkafka's resume does not.
    pub(super) fn request_ends(&mut self, queues: Vec<QueueId>) {
        let epoch = |queue| Some((queue, self.queues.get(queue)?.epoch));
        let requested: Vec<_> = queues.into_iter().filter_map(epoch).collect();
        for requested in self.leaders.group(requested, |(queue, _)| *queue) {
            let ends = requested.iter().map(|(queue, _)| (*queue, SeekTo::Latest)).collect();
            // Use the full socket timeout. A timed-out lookup closes the connection, so a shorter
            // timeout could abort a slow fetch on that connection every time.
            self.request_offsets(Request::Ends(requested), ends, self.options.socket_timeout);
        }
    }

    pub(super) fn serve_replies(&mut self, now: Instant) {
        self.serve_outputs();
        if let Some(time) = self.signal.take_throttle() {
            self.reach.on_throttle(time, now);
        }
        let text = |code: Code| code.to_string();
        while let Some((tag, reply)) =
            self.client.next_reply().or_else(|| self.stable.as_ref()?.next_reply())
        {
            match reply {
                Reply::Topics(result) => {
                    self.rebootstrap_after(result.as_ref().err().copied(), now);
                    self.on_topics(tag, result.map_err(text));
                }
                Reply::Listing(result) => self.on_listing(tag, result.ok()),
                Reply::Committed(result) => {
                    let result = result.map_err(|code| {
                        self.leaders.describe_coordinator(code, now)
                            + &acl::to_join(code, &self.options.group)
                    });
                    self.on_committed(tag, &result, now);
                }
                Reply::Offsets(result) => self.on_offsets(tag, &result.map_err(text), now),
                Reply::GroupSetting(value) => self.on_session_setting(value, now),
            }
        }
        while let Some(event) = self.client.replies.next() {
            if let Event::Stored { tag, result, partitions } = event {
                self.on_stored(tag, result, &partitions, now);
            }
        }
    }

    fn on_topics(&mut self, tag: Tag, result: Result<Vec<Topic>, String>) {
        self.leaders.update(result.as_deref().unwrap_or_default());
        self.deletions.on_metadata(result.as_deref().unwrap_or_default());
        if let (Some(refresh), Ok(topics), false) = (&mut self.rack_refresh, &result, self.closed)
            && refresh.on_metadata(topics, Instant::now())
        {
            let tag = self.register_request(Request::RackRefresh);
            self.client.list_topics(None, LOOK_UP_TIMEOUT, tag);
        }
        if self.reach.on_probe_response(tag, &result) {
            if result.is_ok() {
                self.membership.on_metadata(Instant::now());
                self.repeat_incomplete_assignment();
            }
            self.reach.check_handover(|| self.client.generation());
            // With KIP-848, no rebalance event occurs when a member without partitions joins or is
            // fenced.
            if self.options.new_protocol && matches!(self.options.topics, Topics::Subscribe(_)) {
                match (self.client.is_member(), self.reach.is_joining()) {
                    (true, true) => self.reach.joined(),
                    (false, false) => self.reach.joining(),
                    _ => {}
                }
            }
        } else if let Some(Request::Start(start)) = self.requests.remove(&tag) {
            self.on_start_topics(start, result);
        }
    }

    fn on_listing(&mut self, tag: Tag, listing: Option<Listing>) {
        match self.requests.remove(&tag) {
            Some(Request::Catalog) => {
                if listing.is_none() {
                    self.retry_later();
                }
                self.catalog.set_initial(listing);
            }
            Some(Request::RackRefresh) => {
                if let (Some(refresh), None) = (&mut self.rack_refresh, listing) {
                    refresh.on_listing_failed(Instant::now());
                }
            }
            Some(Request::PartitionScan) => {
                self.partition_scan.on_listing(listing.map(|it| self.catalog.select(it)))
            }
            _ => {}
        }
    }

    fn on_committed(&mut self, tag: Tag, result: &Result<Vec<Partition>, String>, now: Instant) {
        let (requested, first) = match self.requests.remove(&tag) {
            Some(Request::Committed { requested, first }) => (requested, first),
            Some(Request::Start(start)) => return self.on_start_lookup(tag, start, result, now),
            Some(Request::Outcome(commits)) => return self.on_outcome(commits, result, now),
            _ => return,
        };
        for (queue, epoch) in requested {
            let current = self.queues.get_mut(queue).filter(|state| state.epoch == epoch);
            let Some(state) = current else { continue };
            if result.is_ok() {
                self.first_lookups.on_success();
            }
            let committed = committed_of(queue, &self.options.group, result);
            // If the source has moved to another cluster and the group has no commit there, that
            // cluster is not a mirror. Treat the topic as recreated.
            let mut is_stale = !matches!(committed, Committed::Failed(_))
                && self.recreations.take_moved(queue)
                && !matches!(committed, Committed::At { .. });
            if let Committed::At { watermark, ref metadata } = committed {
                state.history.on_committed(watermark, metadata);
                let found = result.iter().flatten().find(|one| one.queue == queue);
                state
                    .leader_epochs
                    .record(watermark.into(), found.and_then(|one| one.leader_epoch));
                let id = found.and_then(|one| split_topic_id(&one.metadata).1);
                match id.filter(|id| self.recreations.is_of_this_cluster(id)) {
                    Some(id) if self.options.commit_topic_ids => state.topic_id = Some(id.into()),
                    _ => is_stale = self.recreations.is_stale(queue, watermark, now),
                }
            } else if matches!(committed, Committed::None) {
                state.history = History::default();
            }
            if first {
                (state.phase, self.reported_lease) = (Phase::Open, None);
                self.pending_events.push_back(SourceEvent::Assigned { queue, committed });
            } else if state.phase == Phase::Open {
                self.pending_events.push_back(SourceEvent::LookedUp { queue, committed });
            }
            if state.is_open() && (self.has_other_topic_id(queue) || is_stale) {
                self.report_recreated(queue);
            }
        }
    }

    fn on_offsets(&mut self, tag: Tag, result: &Result<Vec<Partition>, String>, now: Instant) {
        match self.requests.remove(&tag) {
            Some(Request::Start(start)) => self.on_start_offsets(start, result, now),
            Some(Request::SeekTargets(targets)) => {
                for target in targets {
                    self.on_seek_target(target, position_in(result, target.0));
                }
            }
            Some(Request::Ends(requested)) => {
                // Index the results: idle partitions are probed together, so a linear search for
                // each would be quadratic.
                let index: HashMap<_, _> =
                    result.iter().flatten().map(|it| (it.queue, it)).collect();
                for (queue, epoch) in requested {
                    let found = result.as_ref().map(|_| index.get(&queue).copied());
                    let found = found.map_err(Clone::clone).and_then(position_of);
                    self.record_end(tag, queue, epoch, &found);
                    self.on_end(queue, epoch, found);
                }
                self.fetching.plan_soon();
            }
            Some(Request::Begins(queues)) => {
                let found = |queue| Some((queue, position_in(result, queue).ok()?));
                for (queue, begin) in queues.into_iter().filter_map(found) {
                    self.begins.set(queue, begin);
                }
            }
            Some(Request::Ranges(ranges)) => {
                ranges.into_iter().for_each(|range| self.on_range(range, result));
            }
            _ => {}
        }
    }

    /// Passes the result of an end offset lookup to the partition's history. The history may be
    /// withholding messages until it gets this result.
    fn record_end(
        &mut self,
        tag: Tag,
        queue: QueueId,
        epoch: Epoch,
        found: &Result<Position, String>,
    ) {
        let Some(state) = self.queues.current(queue, epoch) else { return };
        match found {
            Ok(end) => {
                state.history.on_end_looked_up(tag, *end);
                self.check_end(queue);
                self.queues.mark_ready(queue);
            }
            // Report the error, because messages are withheld until the lookup succeeds. The next
            // stall probe repeats the lookup.
            Err(text) if state.history.awaits_lookup() => {
                let error = SourceError::retryable(format!("look up the end of {queue}: {text}"));
                self.pending_events.push_back(SourceEvent::QueueError { queue, error });
            }
            Err(_) => {}
        }
    }

    fn on_end(&mut self, queue: QueueId, epoch: Epoch, found: Result<Position, String>) {
        let Some(state) = self.queues.current(queue, epoch) else { return };
        let fetched = state.read.and(self.client.end_of(queue)).and_then(Position::from_i64);
        state.high = fetched.or(state.high);
        if let Ok(end) = found.as_ref().map(|end| state.high.map_or(*end, |high| high.max(*end))) {
            // Report the start position, because the engine has no watermark, and thus no lag,
            // before the first fetch. Omit the looked-up end offset. A lookup stops at an open
            // transaction, but the engine would treat its result as the partition's real end.
            let start = state.take_start_below(end);
            if let Some(position) = start {
                let fetch =
                    Fetch { queue, messages: Vec::new(), position, end: EndOffset::Unknown };
                self.pending_events.push_back(SourceEvent::Fetched(fetch));
            }
            if state.end.replace(end) != Some(end) || start.is_some() {
                self.pending_events.push_back(SourceEvent::End { queue, end: EndOffset::At(end) });
            }
        }
        let is_at_end = found.map(|end| state.is_fetching() && state.resume_at() >= end);
        match is_at_end {
            Ok(false) => state.slot.on_readable(),
            Ok(true) => state.slot.on_nothing_readable(),
            Err(_) => {}
        }
        state.progress.on_probe(is_at_end);
    }

    pub(super) fn retry_later(&mut self) {
        self.retry_at.get_or_insert(Instant::now() + RETRY_AFTER * 10);
    }
}

/// Returns one partition's position from the result of an offset lookup.
pub(super) fn position_in(
    result: &Result<Vec<Partition>, String>,
    queue: QueueId,
) -> Result<Position, String> {
    let partitions = result.as_ref().map_err(Clone::clone)?;
    position_of(partitions.iter().find(|partition| partition.queue == queue))
}

fn position_of(one: Option<&Partition>) -> Result<Position, String> {
    let one = one.ok_or("the response omits the partition")?;
    one.accepted().map_err(|code| code.to_string())?;
    Position::from_i64(one.offset).ok_or_else(|| format!("{} is not an offset", one.offset))
}

pub(super) fn committed_of(
    queue: QueueId,
    group: &str,
    result: &Result<Vec<Partition>, String>,
) -> Committed {
    let failed = |text: &dyn std::fmt::Display| {
        let text = format!("look up group {group}'s committed offset of {queue}: {text}");
        Committed::Failed(SourceError::retryable(text))
    };
    let partitions = match result {
        Ok(partitions) => partitions,
        Err(text) => return failed(text),
    };
    let Some(one) = partitions.iter().find(|partition| partition.queue == queue) else {
        return failed(&"the response omits the partition");
    };
    match (one.accepted(), Watermark::from_i64(one.offset)) {
        (Err(code), _) => failed(&format!("{code}{}", acl::to_consume(code, group, queue.topic()))),
        (Ok(()), None) => Committed::None,
        (Ok(()), Some(watermark)) => {
            Committed::At { watermark, metadata: split_topic_id(&one.metadata).0.to_owned() }
        }
    }
}
