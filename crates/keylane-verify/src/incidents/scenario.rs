//! A workload and its incidents. Times count from the start of the run.

use std::ops::Range;
use std::time::Duration;

use super::world::Record;
use crate::config::Config;
use crate::rig::Kind;

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The time within which a consumer must recover from an incident.
pub(super) const RECOVERY: Duration = Duration::from_secs(60);

/// The end of an incident that outlasts the run.
pub(super) const NEVER: Duration = Duration::from_secs(1 << 30);

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) product: Product,
    pub(super) kind: Kind,
    pub(super) queues: u32,
    /// Whether the queues with odd numbers belong to a second topic. Needs an even number of queues.
    pub(super) has_two_topics: bool,
    /// Whether `route_by` decodes the messages, and so rejects undecodable ones.
    pub(super) has_route_by: bool,
    /// Whether the source stores commit metadata, as Kafka does. If not, crash marks go to a
    /// directory.
    pub(super) has_metadata: bool,
    /// The number of tenants, or 0 if the consumer has none.
    pub(super) tenants: u32,
    /// The tenants have Zipf sizes instead of equal ones.
    pub(super) is_skewed: bool,
    pub(super) mixes_batches: bool,
    /// The number of keys per tenant.
    pub(super) keys: u32,
    pub(super) traffic: Traffic,
    /// Messages per second.
    pub(super) rate: f64,
    /// The number of messages that are waiting at the start.
    pub(super) backlog: u32,
    /// The mean duration of a healthy call. With zero, calls can bypass fair queuing.
    pub(super) latency: Duration,
    /// The length of the run. Messages arrive until shortly before its end.
    pub(super) length: Duration,
    /// Overrides `give_up_after`. Its default of an hour would take too long to simulate for each
    /// seed.
    pub(super) give_up_after: Option<Duration>,
    /// The interval at which the queues are revoked and return to the same process.
    pub(super) rebalance_every: Option<Duration>,
    /// Whether the consumer has the option `decodable`, as every service does.
    pub(super) has_decodable: bool,
    /// How far the first queue lags behind the others: its messages are this much older.
    pub(super) lag: Duration,
    /// Further options, for the fixed scenarios.
    pub(super) options: Option<fn(&mut Config)>,
    pub(super) incidents: Vec<Incident>,
}

/// How the messages are spread over keys and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Uniform,
    /// A Zipf distribution of keys that starts at this rank. The most frequent ranks are omitted,
    /// so that even the busiest key can keep up with one call at a time.
    Zipf(u32),
    /// The backlog has this many keys of its own.
    HotBacklog(u32),
    /// Before this time, messages arrive at only 1/27 of the full rate.
    Surge(Duration),
}

/// The product whose default options the consumer uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Product {
    Service,
    Forwarder,
}

#[derive(Debug, Clone)]
pub(super) struct Incident {
    pub(super) what: What,
    pub(super) who: Who,
    pub(super) time: Range<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    /// Calls return an error.
    Fails,
    /// Calls run until their timeout. With a blocking listener, the listener's own client ends each
    /// call after this time.
    Hangs(Duration),
    /// Calls succeed after this time.
    Slow(Duration),
    /// HTTP 429 with this `Retry-After`.
    Throttles(Duration),
    /// HTTP 503, perhaps with a `Retry-After`.
    Unavailable(Option<Duration>),
    /// HTTP 400.
    Rejects,
    /// Messages that arrive during the incident cannot be decoded, and so have no key or tenant.
    Undecodable,
    /// Every call finds its message malformed, as while a column awaits its migration.
    LacksColumn,
    /// Messages that arrive during the incident decode and have their keys, but are always
    /// malformed or always rejected. Afterwards, an operator lifts the budget if health asks for it.
    Invalid { is_rejected: bool },
    /// This many extra messages arrive at once, each with its own key.
    Floods(u32),
    /// The first message that arrives during the incident aborts the process.
    Fatal { is_barrier: bool },
    /// A rule pauses the tenants.
    Ruled,
    /// The process is killed from outside.
    Kill,
    /// The queues are revoked, and go to a new process.
    Handover,
    /// An operator pauses every queue.
    Pause,
    /// An operator releases all holds.
    Release,
    /// The member cannot renew its lease.
    CutOff,
    /// A rebalance waits for a dead member. Lease renewals and commits are delayed, and no queue
    /// moves.
    LongRebalance,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Who {
    All,
    Tenants(Range<u32>),
    /// The second topic.
    OtherTopic,
    /// One key in every `n`.
    Keys(u32),
    /// One message in every `n`.
    Messages(u32),
    /// One call in every `n`, as if one of `n` server instances had the incident.
    Calls(u32),
}

impl Incident {
    pub(super) fn new(what: What, who: Who, seconds: Range<u64>) -> Self {
        let time = Duration::from_secs(seconds.start)..Duration::from_secs(seconds.end).min(NEVER);
        Self { what, who, time }
    }

    /// Creates an incident without a duration.
    pub(super) fn at(what: What, time: Duration) -> Self {
        Self { what, who: Who::All, time: time..time }
    }

    pub(super) fn is_permanent(&self) -> bool {
        self.time.end == NEVER
    }
}

impl Who {
    /// Returns whether the incident applies to this message. Always false for `Calls`, which is
    /// decided per call.
    pub(super) fn covers(&self, record: &Record) -> bool {
        match self {
            Self::All => true,
            Self::Tenants(tenants) => tenants.contains(&record.tenant),
            Self::OtherTopic => record.queue_among(2) == 1,
            Self::Keys(one_in) => record.key_hash().is_multiple_of(u64::from(*one_in)),
            Self::Messages(one_in) => record.number.is_multiple_of(*one_in),
            Self::Calls(_) => false,
        }
    }
}

impl Scenario {
    pub(super) fn without_incidents(&self) -> Self {
        Self { incidents: Vec::new(), ..self.clone() }
    }

    /// Replaces the incidents with an outage that outlasts `give_up_after` and several rebalances.
    /// Half of the calls already fail during the `flaky` period before the outage. Healthy messages
    /// then look as if they caused their own failures.
    pub(super) fn make_outage_gradual(
        &mut self,
        flaky: Range<Duration>,
        rebalance_every: Duration,
    ) {
        let outage = flaky.end..flaky.end + 90 * SECOND;
        self.incidents = vec![
            Incident { what: What::Fails, who: Who::Calls(2), time: flaky },
            Incident { what: What::Fails, who: Who::All, time: outage },
        ];
        self.give_up_after = Some(45 * SECOND);
        self.rebalance_every = Some(rebalance_every);
    }

    pub(super) fn has_gradual_outage(&self) -> bool {
        matches!(
            self.incidents[..],
            [
                Incident { what: What::Fails, who: Who::Calls(_), .. },
                Incident { what: What::Fails, who: Who::All, .. }
            ]
        )
    }

    pub(super) fn topic_of(&self, queue: u32) -> usize {
        usize::from(self.has_two_topics && queue % 2 == 1)
    }

    /// Returns whether more messages can be invalid than the budget admits, so that an operator has
    /// to lift it. `decodable` releases undecodable messages that the listener has seen.
    pub(super) fn exceeds_the_budget(&self) -> bool {
        self.has(|incident| match (incident.what, &incident.who) {
            (What::Invalid { .. }, _) => true,
            (What::Undecodable, Who::Messages(one_in)) if *one_in >= 20 => false,
            (What::Undecodable, _) => !self.has_decodable || self.has_route_by,
            _ => false,
        })
    }

    pub(super) fn is_async(&self) -> bool {
        matches!(self.kind, Kind::AsyncEach | Kind::AsyncBatches)
    }

    pub(super) fn has_mixed_batches(&self) -> bool {
        self.mixes_batches && matches!(self.kind, Kind::Batches | Kind::AsyncBatches)
    }

    pub(super) fn has(&self, is_it: impl Fn(&Incident) -> bool) -> bool {
        self.incidents.iter().any(is_it)
    }
}
