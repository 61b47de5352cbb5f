//! The Kafka source. One thread polls it, and librdkafka's threads fetch in the background.
//!
//! Each round of [`poll`](Source::poll) handles, without blocking: group events, responses, a
//! pending revoke, queued seeks and commits, and then messages. If a round produces no event,
//! `poll` sleeps until librdkafka or the engine raises the [`Signal`], or until a deadline.
//!
//! Polling keeps the group membership alive, so nothing here waits for the engine.
//!
//! The work is divided among five parts, each with its own state: [`Group`], [`Fetcher`],
//! [`Offsets`], [`Committer`] and [`Cluster`]. They share only a [`Context`](context::Context).
//! `KafkaSource` does what spans the parts: the [`round`], the dispatch of [`events`] and
//! [`replies`], a [`rebalance`], the client's [replacement](replace), and the [`close`].

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_identity::ByIdentity;
use keylane_source::{
    Commit, DefaultOrder, FetchLimits, Message, MessageTracer, Output, OutputCheck, OutputSink,
    Preparation, QueueId, QueueInfo, QueueLocks, SeekTo, Source, SourceError, SourceEvent,
    SourceInfo, SourceStatus, SourceWaker, Traffic, Transactions,
};
use rdkafka::ClientConfig;

use crate::Error;
use crate::config::{KafkaSourceBuilder, Options, OutputSettings, Topics};
use crate::native::Client;
use crate::outputs::Sink;
use crate::signal::Signal;
use crate::token::Tokens;
use crate::transactions;

mod close;
mod cluster;
mod commit;
mod context;
mod events;
mod fetch;
mod group;
mod offsets;
mod outbox;
mod queues;
mod rebalance;
mod replace;
mod replies;
mod requests;
mod round;

use cluster::{Clients, Cluster, Replacement};
use commit::{Committer, Outgoing, Pending};
use context::context;
use fetch::Fetcher;
pub(crate) use group::check_poll_interval;
use group::{Group, REVOKE_MARGIN, check_subscription};
use offsets::Offsets;
use outbox::Outbox;
use queues::Queues;
use requests::Requests;

/// The maximum number of librdkafka events that one round handles before it reads messages.
const EVENTS_PER_ROUND: usize = 1_000;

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
    group: Group,
    fetcher: Fetcher,
    signal: Arc<Signal>,
    queues: Queues,
    committer: Committer,
    /// `None` if outputs are stored in the committer's transactions.
    sink: Option<Sink>,
    offsets: Offsets,
    requests: Requests,
    cluster: Cluster,
    /// When progress is checked next.
    next_tick: Instant,
    outbox: Outbox,
    started: bool,
    closed: bool,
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
        outputs: OutputSettings,
    ) -> Result<Self, Error> {
        let signal = Arc::new(Signal::new(options.prefetch.full_response()));
        let mut clients = Clients::new(config, tokens, Arc::clone(&signal));
        let now = Instant::now();
        let (client, reader) = clients.create(&options)?;
        let needs_stable = outputs.exactly_once.is_some() && !options.read_committed;
        let stable =
            needs_stable.then(|| clients.create_with([("isolation.level", "read_committed")]));
        let stable = stable.transpose()?;
        let producer = outputs.producer;
        let (outgoing, sink) = match outputs.exactly_once {
            None => (None, Some(Sink::new(producer, options.session, Arc::clone(&signal)))),
            Some(settings) => {
                let output_max = producer.output_max()?;
                let thread =
                    transactions::Transactions::start(producer, settings, Arc::clone(&signal))?;
                (Some(Outgoing::new(thread, output_max)), None)
            }
        };
        clients.set_stable(stable);
        let source = Self {
            group: Group::new(&options, now),
            fetcher: Fetcher::new(&client, reader, &options),
            committer: Committer::new(&options, outgoing),
            sink,
            cluster: Cluster::new(&options),
            options,
            client,
            clients,
            replacement: Replacement::new(now),
            signal,
            queues: Queues::default(),
            offsets: Offsets::default(),
            requests: Requests::default(),
            next_tick: now,
            outbox: Outbox::default(),
            started: false,
            closed: false,
        };
        check_subscription(&source.options.topics).map(|()| source)
    }

    /// Accepts a commit from the engine.
    fn pending(&mut self, commit: Commit) -> Pending {
        self.fetcher.on_commit(&self.queues, &commit);
        self.committer.pending(&mut context!(self), &mut self.cluster, commit)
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
            if let Some(error) = self.outbox.pop_error() {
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
        self.offsets.seek(&mut context!(self), &mut self.cluster, queue, to);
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
        let pending = self.pending(commit);
        self.committer.enqueue_commit(pending);
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        self.offsets.enqueue_lookup(&self.queues, queue);
    }

    fn prepare(&mut self, preparation: &Preparation) {
        self.options.problems.connect(&preparation.problems);
        self.cluster.omit_from_patterns(&preparation.own_topics);
        self.options.requires_offsets &= preparation.start.is_none();
        if preparation.start.unwrap_or(self.options.default_start) == SeekTo::Latest {
            let timeout = preparation.timeout;
            self.offsets.note_ends(&self.options, &self.clients, &mut self.cluster, timeout);
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.offsets.enqueue_start(&self.queues, queue, start);
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        Some(Arc::new(ByIdentity))
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        let is_rebalancing = self.group.is_revoking() || self.replacement.is_active();
        let cx = &mut context!(self);
        self.offsets.is_backfill_complete(cx, &self.cluster, is_rebalancing, Instant::now())
    }

    fn status(&self) -> SourceStatus {
        let status = self.cluster.status();
        let now = Instant::now();
        // Report a missing login token first, because it causes the other errors. The token can
        // still be missing after librdkafka has stopped reporting that.
        if let Some(reason) = self.options.properties.tokens().and_then(|tokens| tokens.failure()) {
            let text =
                format!("kafka group {}: no token for the login: {reason}", self.options.group);
            return SourceStatus::Trouble(SourceError::retryable(text));
        }
        let leaders = self.cluster.leaders();
        let expiry = || self.group.describe_expiry(&self.options, &self.queues, leaders, now);
        let first_lookups = || self.offsets.describe_first_lookups(&self.queues, leaders, now);
        match (self.committer.refusal().or_else(expiry).or_else(first_lookups), status) {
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
        self.group.grant_revoke_time(&self.options, wanted)
    }

    fn release(&mut self, queue: QueueId) {
        self.withdraw_outputs(&[queue]);
        self.group.on_release(&mut context!(self), queue);
    }

    fn waker(&self) -> SourceWaker {
        let signal = Arc::clone(&self.signal);
        SourceWaker::new(move || signal.wake())
    }

    fn traffic(&self) -> Traffic {
        let mut traffic = Traffic::default();
        traffic.fetched_bytes = self.signal.fetched_bytes();
        traffic.discarded_bytes = self.queues.discarded_bytes();
        traffic
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.committer.has_outputs().then_some(self)
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.fetcher.recycle(emptied);
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.close_within(timeout, events)
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.default_start = self.options.default_start;
        info.requires_offsets = self.options.requires_offsets;
        info.revoke_time_max = {
            let Options { topics, revoke_max, revoke_setting, .. } = &self.options;
            let granted = *revoke_max - REVOKE_MARGIN.min(*revoke_max / 4);
            matches!(topics, Topics::Subscribe(_)).then_some((granted, *revoke_setting))
        };
        info.metadata_max = self.committer.metadata_max();
        info
    }

    fn queue_info(&self, queue: QueueId) -> QueueInfo {
        let mut info = QueueInfo::default();
        info.begin = self.offsets.begin_position(queue);
        info.lowest_end = self.queues.get(queue).and_then(|state| state.history.lowest_end());
        info
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        None
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        Some(self.sink.as_mut()?)
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}

impl Transactions for KafkaSource {
    fn output_max(&self) -> usize {
        self.committer.output_max()
    }

    fn commit_bytes_max(&mut self) -> usize {
        self.committer.commit_bytes_max()
    }

    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        self.committer.output_check()
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        let pending = self.pending(commit);
        self.committer.enqueue_outputs(pending, outputs);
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
