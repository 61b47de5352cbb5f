//! Implements the `Source` trait for one member of a RocketMQ consumer group.
//!
//! The *source thread*, which owns the source, never blocks on a broker. It sends requests, and the
//! connections' threads put the responses in its inbox, so a slow or dead broker delays only its
//! own queues. All state belongs to the source thread, and is divided among these modules:
//!
//! | module | decides |
//! | --- | --- |
//! | `group` | routes, heartbeats, allocation, subscriptions, consumers outside the group |
//! | `queue` | one queue's lifecycle, from its assignment to its release |
//! | `fetch` | when to pull, and what to deliver |
//! | `offsets` | lookups, seeks, start positions, commits and resets |
//! | `locks` | when a queue's lock may be requested and released |
//! | `status` | whether errors make the member unready |
//! | `impairments` | which conditions of a working member health lists |
//! | `admin` | the responses to an operator's tools |
//! | `handover` | which commit metadata a new owner gets from the state topic |
//!
//! A broker's failure is reported as an error of each of its queues, and stays in `Source::status`
//! until the broker responds again. `Source::poll` itself fails only if there is nothing to read,
//! so that the engine never backs off from healthy queues. There are two exceptions: `poll` returns
//! a fatal error, and it fails once for each *twin* that appears. A twin is another member with the
//! same client id.

use std::cmp::Reverse;
use std::collections::hash_map::RandomState;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use keylane_source::{
    FetchLimits, ProblemReporter, QueueId, SourceError, SourceEvent, SourceWaker,
};

use crate::channel::receive;
use crate::client::{Client, now_ms};
use crate::key::QueueOrder;
use crate::outputs::Outputs;
use crate::trace::{Trace, TraceCounters};
use crate::{Config, Error};
use fetch::Fetcher;
use filter_watch::FilterWatch;
use group::Group;
use group::assignment::Assignment;
use group::outsiders::Outsiders;
use group::rosters::Rosters;
use group::subscriptions::{Subscriptions, subscription_mark};
use handover::Handover;
pub use handover::withdraw;
use impairments::Impairments;
use inbox::{Incoming, RequestHandler, Waker};
use locks::{Locks, UnlockHolds};
use offsets::Offsets;
use queue::{Generation, Queue};
use queue_keys::QueueKeyWatch;
use status::QueueErrors;

mod admin;
mod advice;
mod backoff;
mod close;
mod dispatch;
pub(crate) mod fetch;
mod filter_watch;
mod group;
mod handover;
mod impairments;
mod inbox;
mod interface;
mod locks;
mod offsets;
mod queue;
mod queue_keys;
mod status;

/// One member of a RocketMQ consumer group.
///
/// Queues are allocated among the members as in Java's client ([`Config::allocation`]), so that a
/// group may have members of both kinds. A rebalance does not wait for members: only the broker's
/// locks keep a successor from reading while this member's calls still run.
///
/// A message's key is chosen by [`Config::key`], its properties become headers, its timestamp is
/// the store time, and its attempts start at its reconsume times. A message that has no `UNIQ_KEY`
/// carries the broker's id for it in the header `keylane.message_id`. The producer's flag, unless
/// it is zero, is in the header `keylane.flag`.
///
/// A listener's outputs are stored at least once, in the queue that [`Client::send_sharded`] selects
/// for their key.
///
/// Only masters are read. While a broker has none, its queues stall and report a problem.
pub struct RocketMqSource {
    member: Box<Member>,
    /// Stores commit metadata in the state topic, if one is configured. Created by the first poll.
    handover: Option<Box<Handover>>,
    order: Option<Arc<QueueOrder>>,
    queue_keys: QueueKeyWatch,
    filters: FilterWatch,
    outputs: Box<Outputs>,
    problems: ProblemReporter,
    impairments: Impairments,
}

pub(crate) struct Member {
    config: Config,
    client_id: String,
    /// The suffix of the client ids of all members that use this state topic. Empty without a state
    /// topic.
    mark: String,
    /// Whether a broker has listed a member that does not use this state topic. Such a member's
    /// client id does not end with `mark`. The handover clears this flag when it reads it.
    has_listed_outsider: bool,
    client: Client,
    inbox: Receiver<Incoming>,
    outbox: Sender<Incoming>,
    waker: Waker,
    group: Group,
    assignment: Assignment,
    fetcher: Fetcher,
    offsets: Offsets,
    locks: Locks,
    subscriptions: Subscriptions,
    started_ms: i64,
    /// The problem while another member has different subscriptions.
    mismatch: Option<String>,
    /// The error to report while another member has the same client id.
    twin: Option<SourceError>,
    queues: HashMap<QueueId, Queue>,
    queue_errors: QueueErrors,
    /// Whether there was an error to report when a poll last checked the status.
    had_error: bool,
    generations: u64,
    outsiders: Outsiders,
    rosters: Rosters,
    alarms: BinaryHeap<Reverse<(Instant, QueueId)>>,
    events: VecDeque<SourceEvent>,
    errors: VecDeque<SourceError>,
    trace: Option<Trace>,
    closing: bool,
}

impl RocketMqSource {
    /// Creates a member of the group. The member joins when it is first polled.
    ///
    /// # Errors
    ///
    /// The configuration is invalid; the error names the option.
    pub fn new(config: Config) -> Result<Self, Error> {
        config.validate()?;
        let problems = ProblemReporter::default();
        let queue_keys = QueueKeyWatch::new(&config, problems.clone());
        let order = QueueOrder::new(&config.keys);
        let filters = FilterWatch::new(&config, problems.clone());
        let (outbox, inbox) = unbounded();
        let handler = RequestHandler { group: config.group.clone(), outbox: outbox.clone() };
        let name_servers = config.name_servers.clone();
        let (access, timeout) = (config.access.clone(), config.call_timeout);
        let client = Client::open(name_servers, access, timeout, Arc::new(handler))?;
        let mark = config.state_topic.as_ref().map(|it| handover::member_mark(&it.name));
        let mark = mark.unwrap_or_default();
        let unique_id = unique_client_id() + &subscription_mark(&config) + &mark;
        let own_id = config.client_id.clone().map(|id| id + &mark);
        let client_id = own_id.clone().unwrap_or_else(|| unique_id.clone());
        let started_ms = now_ms();
        let subscriptions = Subscriptions::new(&config, client_id.clone(), started_ms);
        // Bypass the waker, which coalesces wake-ups until the next poll. A close does not poll.
        let wake = outbox.clone();
        let holds = UnlockHolds::new(move || drop(wake.send(Incoming::Woken)));
        let member = Member {
            group: Group::new(&config, client_id.clone(), problems.clone(), Instant::now()),
            assignment: Assignment::default(),
            fetcher: Fetcher::new(&config, &subscriptions, &problems, Instant::now()),
            offsets: Offsets::default(),
            locks: Locks::new(config.lock_lease, own_id, unique_id, holds),
            trace: config.traces.then(|| Trace::start(&config, random())).transpose()?,
            subscriptions,
            started_ms,
            outsiders: Outsiders::new(&config.group, config.check_every, Instant::now()),
            rosters: Rosters::new(config.rebalance_every, Instant::now()),
            waker: Waker { woken: Arc::new(AtomicBool::new(false)), outbox: outbox.clone() },
            config,
            client_id,
            mark,
            has_listed_outsider: false,
            client,
            inbox,
            outbox,
            mismatch: None,
            twin: None,
            queues: HashMap::new(),
            queue_errors: QueueErrors::default(),
            had_error: false,
            generations: 0,
            alarms: BinaryHeap::new(),
            events: VecDeque::new(),
            errors: VecDeque::new(),
            closing: false,
        };
        let keys = member.config.keys.clone();
        let outputs = Box::new(Outputs::new(member.client.sibling(), keys, member.source_waker()));
        Ok(Self {
            member: Box::new(member),
            handover: None,
            order,
            queue_keys,
            filters,
            outputs,
            problems,
            impairments: Impairments::default(),
        })
    }

    /// Returns this member's client id.
    pub fn client_id(&self) -> &str {
        &self.member.client_id
    }

    /// Returns the counters of [`Config::message_trace`]. They stay valid after a consumer has
    /// taken the source, and are zero if tracing is off.
    pub fn trace_counters(&self) -> TraceCounters {
        self.member.trace.as_ref().map(Trace::counters).unwrap_or_default()
    }
}

impl Member {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.fetcher.set_limits(limits);
        let (start, before) = (Instant::now(), events.len());
        let deadline = after(start, wait);
        loop {
            while let Ok(incoming) = self.inbox.try_recv() {
                self.handle(incoming, Instant::now());
            }
            // Traffic on other topics must not postpone a fatal error.
            if let Some(error) = self.errors.iter().find(|error| error.is_fatal()) {
                return Err(error.clone());
            }
            let now = Instant::now();
            self.run_due(now);
            self.deliver(events);
            self.send_pulls(now);
            let woken = self.waker.take();
            if events.len() > before {
                return Ok(());
            }
            if let Some(error) = self.errors.pop_front() {
                return Err(error);
            }
            // Return when an error appears or clears, so that the engine sees even a short-lived
            // error.
            let trouble = self.worst_error().is_some();
            let is_news = std::mem::replace(&mut self.had_error, trouble) != trouble;
            if woken || is_news || now >= deadline {
                return Ok(());
            }
            let until = self.next_due().map_or(deadline, |due| due.min(deadline));
            if let Ok(incoming) = receive(&self.inbox, Some(until)) {
                self.handle(incoming, Instant::now());
            }
        }
    }

    /// Sends the requests that are queued, and runs the timers that have expired.
    fn run_due(&mut self, now: Instant) {
        self.run_lock_calls();
        self.settle_starts(now);
        self.start_examinations();
        self.poll_ends(now);
        self.request_sample(now);
        self.request_rosters(now);
        for step in self.group.steps(now) {
            self.send_step(step);
        }
        while let Some(Reverse((at, queue))) = self.alarms.peek().copied()
            && at <= now
        {
            self.alarms.pop();
            if self.queues.get_mut(&queue).is_some_and(|known| known.seek_is_due(now)) {
                self.request_seek(queue);
            }
            self.check(queue, now);
            self.schedule(queue);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let alarm = self.alarms.peek().map(|Reverse((at, _))| *at);
        let timers = [
            alarm,
            self.group.next_due(),
            self.offsets.next_due(),
            self.outsiders.next_due(),
            self.rosters.next_due(),
            Some(self.fetcher.next_due()),
        ];
        timers.into_iter().flatten().min()
    }

    fn source_waker(&self) -> SourceWaker {
        let waker = self.waker.clone();
        SourceWaker::new(move || waker.wake())
    }

    fn next_generation(&mut self) -> Generation {
        self.generations += 1;
        Generation(self.generations)
    }
}

impl std::fmt::Debug for RocketMqSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RocketMqSource").field(&self.member).finish()
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member")
            .field("group", &self.config.group)
            .field("client_id", &self.client_id)
            .field("queues", &self.queues.len())
            .finish_non_exhaustive()
    }
}

/// Generates a unique client id. A counter distinguishes the members in one process. The process id
/// distinguishes the processes on one machine. The time and 64 random bits distinguish different
/// machines. `mqadmin` shows the part before the `@` as a queue's owner.
fn unique_client_id() -> String {
    static MEMBERS: AtomicU64 = AtomicU64::new(0);
    let member = MEMBERS.fetch_add(1, Ordering::Relaxed);
    let (random, process) = (random(), std::process::id());
    format!("{}@keylane-{process}#{:x}-{random:016x}-{member}", host(), now_ms())
}

/// Returns this machine's name, or `keylane` if it has no plain one.
fn host() -> String {
    let names = [
        std::fs::read_to_string("/proc/sys/kernel/hostname").ok(),
        std::env::var("HOSTNAME").ok(),
        std::env::var("COMPUTERNAME").ok(),
    ];
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_plain = |name: &&str| (1..=64).contains(&name.len()) && name.bytes().all(is_allowed);
    names.iter().flatten().map(|name| name.trim()).find(is_plain).unwrap_or("keylane").to_owned()
}

fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// Returns `start + wait`, with `wait` capped at one day so that the sum cannot overflow.
fn after(start: Instant, wait: Duration) -> Instant {
    let day = Duration::from_secs(86_400);
    start + wait.min(day)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn client_ids_are_unique() {
        let ids: HashSet<String> = (0..1_000).map(|_| unique_client_id()).collect();
        assert_eq!(ids.len(), 1_000);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_client_id_begins_with_the_host() {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        assert_eq!(unique_client_id().split('@').next(), Some(host.trim()));
    }
}
