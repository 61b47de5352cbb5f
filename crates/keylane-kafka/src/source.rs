//! The Kafka source. One thread polls it, and librdkafka's threads fetch in the background.
//!
//! Each round of [`poll`](Source::poll) handles, without blocking: group events, responses, a
//! pending revoke, queued seeks and commits, and then messages. If a round produces no event,
//! `poll` sleeps until librdkafka or the engine raises the [`Signal`], or until a deadline.
//!
//! Polling keeps the group membership alive, so nothing here waits for the engine.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::advice::Symptom;
use keylane_source::{
    Commit, FetchLimits, Message, Position, QueueId, SeekTo, Source, SourceError, SourceEvent,
    SourceStatus, SourceWaker, Traffic, Transactions,
};
use rdkafka::ClientConfig;

use crate::Error;
use crate::config::{KafkaSourceBuilder, Options, Topics};
use crate::native::{Client, Code, Event, Reader, Run, Tag};
use crate::producer::KafkaProducerBuilder;
use crate::signal::Signal;
use crate::token::Tokens;
use crate::transactions;

mod close;
mod cluster;
mod commit;
mod fetch;
mod group;
mod offsets;
mod queues;
mod requests;

use cluster::catalog::Catalog;
use cluster::clients::Clients;
use cluster::deletions::Deletions;
use cluster::leaders::Leaders;
use cluster::reach::Reachability;
use cluster::recreation::Recreations;
use cluster::replacement::Replacement;
use commit::commit_pace::CommitPace;
use commit::commits::Pending;
use commit::outputs::Outgoing;
use fetch::fetching::Fetching;
use fetch::round_trips::RoundTrips;
use group::Revoke;
use group::broker_session::BrokerSession;
use group::coverage::Coverage;
use group::membership::Membership;
use group::racks::RackRefresh;
use offsets::backfill::PartitionScan;
use offsets::begins::Begins;
use offsets::first_lookups::FirstLookups;
use offsets::resets::Range;
use offsets::start::Starts;
use queues::{Epoch, Phase, Queues};
use requests::Request;

/// The maximum number of librdkafka events that one round handles before it reads messages.
const EVENTS_PER_ROUND: usize = 1_000;

/// A non-fatal error is not reported if the same error has already occurred within this time.
const ERROR_REPEAT_WINDOW: Duration = Duration::from_secs(2);

/// A [`Source`] for a Kafka consumer group, or for a fixed set of partitions.
///
/// If it is dropped without [`close`](Source::close), it keeps its partitions until its session
/// times out, as after a crash.
#[doc(alias("consumer"))]
pub struct KafkaSource {
    options: Options,
    client: Client,
    clients: Clients,
    replacement: Replacement,
    membership: Membership,
    /// The broker's session timeout. `None` unless the source is a member of a KIP-848 group.
    broker_session: Option<BrokerSession>,
    /// The end of the lease last reported to the engine. `None` if an open partition has no lease
    /// yet.
    reported_lease: Option<Instant>,
    next_nudge: Option<Instant>,
    /// Set if the last round of `poll` left events unhandled. Those events were queued no earlier
    /// than this time.
    events_since: Option<Instant>,
    /// A second client, with `read_committed`, for looking up committed offsets. It exists if
    /// outputs are enabled and `client` uses `read_uncommitted`, because a lookup waits for open
    /// transactions only with `read_committed`.
    stable: Option<Client>,
    reader: Reader,
    fetching: Fetching,
    round_trips: RoundTrips,
    signal: Arc<Signal>,
    queues: Queues,
    /// The revoke in progress, which waits for the engine to release its partitions.
    revoke: Option<Revoke>,
    has_warned_of_revoke: bool,
    has_logged_eager_cost: bool,
    /// Whether the poll interval was exceeded. The partitions then count as lost until the next
    /// assignment.
    expelled: bool,
    /// Commits that are not sent yet, oldest first.
    commits: Vec<Pending>,
    commit_pace: CommitPace,
    /// Commits that were refused during a rebalance. They are retried at `commit_retry_at`.
    refused: Vec<Pending>,
    commit_retry_at: Option<Instant>,
    /// The state of transactional commits. `None` unless outputs are enabled.
    outgoing: Option<Outgoing>,
    /// The broker's limit for commit metadata, in characters. It is lowered if the broker rejects a
    /// commit as too long.
    metadata_max: usize,
    /// Partitions with a pending seek.
    seeks: BTreeSet<QueueId>,
    /// Partitions whose position was rejected, and whose first and last offsets must be looked up.
    ranges: Vec<Range>,
    /// Lookups that the engine has requested and that are not sent yet.
    committed_lookups: HashMap<QueueId, Epoch>,
    /// New partitions whose first lookup is not sent yet.
    unopened: Vec<(QueueId, Epoch)>,
    first_lookups: FirstLookups,
    begins: Begins,
    requests: HashMap<Tag, Request>,
    last_tag: Tag,
    /// The value of `last_tag` (the latest request id) at each recent tick, oldest first. Comparing
    /// a request's id with these values gives the request's age.
    tags_at_ticks: VecDeque<Tag>,
    /// When to retry failed seeks and lookups. No seek or lookup is sent before this time.
    retry_at: Option<Instant>,
    starts: Starts,
    catalog: Catalog,
    partition_scan: PartitionScan,
    reach: Reachability,
    rack_refresh: Option<RackRefresh>,
    leaders: Leaders,
    recreations: Recreations,
    coverage: Coverage,
    deletions: Deletions,
    /// When progress is checked next.
    next_tick: Instant,
    /// Events for the engine that `poll` has not returned yet, oldest first.
    pending_events: VecDeque<SourceEvent>,
    pending_errors: VecDeque<SourceError>,
    last_error: Option<(Code, Instant)>,
    started: bool,
    closed: bool,
    runs: Vec<Run>,
}

impl KafkaSource {
    /// Returns a builder for a source that connects to `servers` (`host:port[,host:port...]`) and
    /// joins `group`.
    pub fn builder(servers: impl Into<String>, group: impl Into<String>) -> KafkaSourceBuilder {
        KafkaSourceBuilder::new(servers.into(), group.into())
    }

    pub(crate) fn open(
        config: &ClientConfig,
        options: Options,
        tokens: Option<Tokens>,
        outputs: Option<(KafkaProducerBuilder, String)>,
    ) -> Result<Self, Error> {
        let signal = Arc::new(Signal::new(options.prefetch.full_response()));
        let (clients, now) = (Clients::new(config, tokens, Arc::clone(&signal)), Instant::now());
        let (client, reader) = clients.create(&options)?;
        let needs_stable = outputs.is_some() && !options.read_committed;
        let stable =
            needs_stable.then(|| clients.create_with([("isolation.level", "read_committed")]));
        let stable = stable.transpose()?;
        let outgoing = match outputs {
            None => None,
            Some((producer, id)) => {
                let output_max = producer.output_max()?;
                let thread = transactions::Transactions::start(producer, id, Arc::clone(&signal))?;
                Some(Outgoing::new(thread, output_max))
            }
        };
        let reach = Reachability::new(&options.group, &options.servers, &options.topics);
        let source = Self {
            metadata_max: options.metadata_max,
            catalog: Catalog::new(&options.topics, options.new_protocol),
            partition_scan: PartitionScan::default(),
            rack_refresh: options.has_rack_refresh.then(|| RackRefresh::new(&options.topics, now)),
            membership: Membership::new(options.session, options.poll_interval),
            broker_session: BrokerSession::of(&options),
            commit_pace: CommitPace::new(options.commit_pause),
            next_nudge: options.nudge_every.map(|_| now),
            fetching: Fetching::new(&client, &options),
            round_trips: RoundTrips::new(options.prefetch),
            options,
            client,
            clients,
            replacement: Replacement::new(now),
            reported_lease: None,
            events_since: None,
            stable,
            reader,
            signal,
            queues: Queues::default(),
            revoke: None,
            has_warned_of_revoke: false,
            has_logged_eager_cost: false,
            expelled: false,
            commits: Vec::new(),
            refused: Vec::new(),
            commit_retry_at: None,
            outgoing,
            seeks: BTreeSet::new(),
            ranges: Vec::new(),
            committed_lookups: HashMap::new(),
            unopened: Vec::new(),
            first_lookups: FirstLookups::default(),
            begins: Begins::default(),
            requests: HashMap::new(),
            last_tag: 0,
            tags_at_ticks: VecDeque::new(),
            retry_at: None,
            starts: Starts::default(),
            reach,
            leaders: Leaders::default(),
            recreations: Recreations::default(),
            coverage: Coverage::default(),
            deletions: Deletions::default(),
            next_tick: now,
            pending_events: VecDeque::new(),
            pending_errors: VecDeque::new(),
            last_error: None,
            started: false,
            closed: false,
            runs: Vec::new(),
        };
        source.warn_of_short_poll_interval();
        cluster::clients::check_subscription(&source.options.topics).map(|()| source)
    }

    /// Does all work that is due, without blocking.
    fn round(&mut self, limits: FetchLimits, now: Instant, events: &mut Vec<SourceEvent>) {
        if !self.started {
            self.started = true;
            self.join();
        }
        self.serve_events(now);
        self.serve_replies(now);
        self.serve_revoke(now);
        self.serve_replacement(now);
        self.check_progress(now);
        self.send_requests(now);
        self.report_leases(now);
        self.plan_fetches(now);
        if self.fetching.is_time_to_read(&self.queues) {
            self.read(limits, now);
        }
        // Handle librdkafka's events before delivering messages. Only the events reveal that a
        // topic was recreated, and the messages may already belong to the new topic.
        if self.queues.has_ready() && self.serve_events(now) {
            events.extend(self.pending_events.drain(..));
            self.deliver_messages(limits, events);
        }
        events.extend(self.pending_events.drain(..));
    }

    /// Returns whether the consumer's event queue was drained.
    fn serve_events(&mut self, now: Instant) -> bool {
        while let Some(stable) = &self.stable
            && let Some(event) = stable.next_event()
        {
            // Ignore this client's error events. The same errors also make its lookups fail, and
            // are handled there.
            if matches!(event, Event::TokenWanted) {
                stable.refresh_token();
            }
        }
        let since = self.signal.take_first_activity();
        let since = self.events_since.take().unwrap_or(since);
        for _ in 0..EVENTS_PER_ROUND {
            let Some(event) = self.client.next_event() else { return true };
            match event {
                Event::Assign(_) | Event::Revoke(_) if self.closed => {
                    self.client.unassign_while_closing();
                }
                Event::Assign(partitions) => self.on_assign(&partitions),
                Event::Revoke(partitions) => self.on_revoke(&partitions, now),
                Event::Error { code, fatal, text } => self.on_client_error(code, fatal, &text),
                Event::TokenWanted => self.client.refresh_token(),
                Event::Log { level, facility, text } => {
                    self.detect_recreation(&text);
                    cluster::growth::warn(&facility, &text);
                    self.coverage.on_log(&facility, &text);
                    if self.options.new_protocol {
                        self.membership.expire_heartbeat(self.options.socket_timeout, now);
                    }
                    self.track_membership(&facility, &text, since);
                    // When a broker closes a connection, librdkafka raises no error. It only logs a
                    // warning or a notice.
                    if facility == "FAIL" && (4..=6).contains(&level) {
                        let text = self.options.properties.redact(&text);
                        self.leaders.on_connection_error(&text, now);
                        self.reach.on_disconnect(&text);
                    } else if facility == "SESSTMOUT" {
                        self.reach.on_session_timeout(self.options.properties.redact(&text));
                    }
                    if level <= self.options.log_level {
                        log_line(level, &facility, &self.options.properties.redact(&text));
                    }
                }
                _ => {}
            }
        }
        self.events_since = Some(since);
        self.signal.activity();
        false
    }

    fn on_client_error(&mut self, code: Code, fatal: bool, text: &str) {
        if code == Code::GROUP_DENIED && !self.options.uses_group {
            return; // librdkafka looks for the coordinator in any case.
        }
        let mut text = self.options.properties.redact(text) + &self.remedy(code);
        if fatal && !self.closed {
            let Some(error) = self.on_fatal(code, &text, Instant::now()) else { return };
            text = error;
        }
        let text = &text;
        self.reach.on_client_error(code, text);
        self.leaders.on_connection_error(text, Instant::now());
        let text = match self.reach.status() {
            // "1/1 brokers are down" does not say which broker is down, or why.
            SourceStatus::Trouble(error) if code == Code::ALL_DOWN => error.to_string(),
            _ => format!("kafka group {}: {text}", self.options.group),
        };
        if code == Code::TRANSPORT && !fatal {
            // Only one broker's connection has failed. "All brokers are down" has its own code.
            log::debug!("{text}");
            return;
        }
        self.expelled |= code == Code::MAX_POLL_EXCEEDED;
        let now = Instant::now();
        let again = self.last_error.replace((code, now));
        if !fatal
            && again.is_some_and(|(known, at)| known == code && now - at < ERROR_REPEAT_WINDOW)
        {
            // librdkafka repeats the error ten times a second while a broker is down.
            log::debug!("{text}");
            return;
        }
        let error = if fatal { SourceError::fatal(text) } else { SourceError::retryable(text) };
        if self.pending_errors.len() < EVENTS_PER_ROUND {
            self.pending_errors.push_back(error);
        }
    }

    /// Returns the time at which the next timer expires.
    fn next_timer(&self) -> Option<Instant> {
        let revoke = self.revoke.as_ref().map(|revoke| revoke.deadline);
        let ask = self.reach.due(Instant::now());
        let replace =
            self.replacement.is_active().then(|| Instant::now() + cluster::clients::CHECK_EVERY);
        [
            revoke,
            self.retry_at,
            self.commit_retry_at,
            self.fetching.due(),
            ask,
            Some(self.next_tick),
        ]
        .into_iter()
        .chain([replace, self.next_nudge, self.commit_pace.due()])
        .flatten()
        .min()
    }
}

impl Source for KafkaSource {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let (known, mut now) = (events.len(), Instant::now());
        let deadline = now.checked_add(wait);
        loop {
            self.round(limits, now, events);
            // Events take priority: an error is returned only by a poll that has no events.
            let woken = self.signal.take_woken();
            if events.len() > known {
                return Ok(());
            }
            if let Some(error) = self.pending_errors.pop_front() {
                return Err(error);
            }
            if woken || deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(());
            }
            let park = now + self.options.park_max;
            let until = [deadline, self.next_timer()].into_iter().flatten().min();
            self.signal.wait_until(until.map_or(park, |until| until.min(park)));
            now = Instant::now();
        }
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        let Some(state) = self.queues.get_mut(queue) else { return };
        if state.phase != Phase::Open {
            return;
        }
        state.drop_backlog();
        state.history.on_seek(self.last_tag);
        self.deletions.forget(queue.topic());
        if let Some(id) = self.recreations.ids.get(queue.topic()) {
            state.topic_id = Some(id.clone());
        }
        (state.seek, state.halt, state.end) = (Some(to), None, None);
        self.seeks.insert(queue);
    }

    fn pause(&mut self, queue: QueueId) {
        if let Some(state) = self.queues.get_mut(queue) {
            state.paused = true;
        }
    }

    fn resume(&mut self, queue: QueueId) {
        if let Some(state) = self.queues.get_mut(queue) {
            state.paused = false;
            self.queues.mark_ready(queue);
        }
    }

    fn commit(&mut self, commit: Commit) {
        self.enqueue_commit(commit);
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        if let Some(state) = self.queues.get(queue) {
            self.committed_lookups.insert(queue, state.epoch);
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.enqueue_start(queue, start);
    }

    fn default_start(&self) -> SeekTo {
        self.options.default_start
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        self.is_backfill_complete(Instant::now())
    }

    fn status(&self) -> SourceStatus {
        let status = self.reach.status();
        let refusal = || self.outgoing.as_ref()?.refusal();
        let now = Instant::now();
        // Report a missing login token first, because it causes the other errors. The token can
        // still be missing after librdkafka has stopped reporting that.
        if let Some(reason) = self.options.properties.tokens().and_then(|tokens| tokens.failure()) {
            let text =
                format!("kafka group {}: no token for the login: {reason}", self.options.group);
            return SourceStatus::Trouble(SourceError::retryable(text));
        }
        let problem = refusal().or_else(|| self.describe_expiry(now));
        match (problem.or_else(|| self.describe_first_lookups(now)), status) {
            (_, trouble @ SourceStatus::Trouble(_)) => trouble,
            (Some(text), _) => SourceStatus::Trouble(SourceError::retryable(format!(
                "kafka group {}: {text}",
                self.options.group
            ))),
            (None, _) if self.replacement.is_active() => SourceStatus::Joining,
            (None, status) => status,
        }
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        self.grant_revoke_time(wanted)
    }

    fn revoke_time_max(&self) -> Option<(Duration, &'static str)> {
        let Options { topics, revoke_max, revoke_setting, .. } = &self.options;
        let granted = *revoke_max - group::REVOKE_MARGIN.min(*revoke_max / 4);
        matches!(topics, Topics::Subscribe(_)).then_some((granted, *revoke_setting))
    }

    fn release(&mut self, queue: QueueId) {
        self.on_release(queue);
    }

    fn waker(&self) -> SourceWaker {
        let signal = Arc::clone(&self.signal);
        SourceWaker::new(move || signal.wake())
    }

    fn metadata_max(&self) -> usize {
        let reserved =
            if self.options.commit_topic_ids { cluster::recreation::ID_SUFFIX_LEN } else { 0 };
        self.metadata_max.saturating_sub(reserved)
    }

    fn advice(&self, symptom: Symptom<'_>) -> Option<&'static str> {
        let Symptom::FinishedUpTo { queue, end } = symptom else { return None };
        let is_truncated = self.queues.get(queue)?.history.has_ended_below(end);
        is_truncated.then_some("its leader has lost acknowledged messages")
    }

    fn begin_position(&self, queue: QueueId) -> Option<Position> {
        self.begins.get(queue)
    }

    fn traffic(&self) -> Traffic {
        let mut traffic = Traffic::default();
        traffic.fetched_bytes = self.signal.fetched_bytes();
        traffic.discarded_bytes = self.queues.discarded_bytes();
        traffic
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.outgoing.is_some().then_some(self)
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.reader.emptied.put(emptied);
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.close_within(timeout, events)
    }
}

impl fmt::Debug for KafkaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSource")
            .field("group", &self.options.group)
            .field("topics", &self.options.topics)
            .finish_non_exhaustive()
    }
}

/// Logs a line from librdkafka at the level that corresponds to its syslog level.
fn log_line(level: i32, facility: &str, text: &str) {
    let level = match level {
        0..=3 => log::Level::Error,
        4 => log::Level::Warn,
        5 | 6 => log::Level::Info,
        _ => log::Level::Debug,
    };
    log::log!(target: "librdkafka", level, "{facility}: {text}");
}
