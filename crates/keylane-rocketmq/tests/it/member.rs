//! A member of a group, driven as the engine drives it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use keylane_rocketmq::{Config, RocketMqSource};
use keylane_source::{
    Commit, CommitTag, Committed, Fetch, FetchLimits, Hazard, LockReply, Position, Preparation,
    ProblemChange, ProblemReporter, QueueId, ResetCause, SeekTo, Source, SourceError, SourceEvent,
    SourceProblem, SourceStatus, Watermark,
};

use crate::broker::{Broker, Cluster};

/// The timeout after which a waiting test counts as hung.
const HANGS: Duration = Duration::from_secs(30);

pub(crate) struct Member {
    pub(crate) source: RocketMqSource,
    /// The events that were polled but not yet consumed by the test.
    pub(crate) events: VecDeque<SourceEvent>,
    pub(crate) errors: Vec<SourceError>,
    pub(crate) limits: FetchLimits,
    reports: Receiver<SourceProblem>,
    occurrences: Vec<String>,
    /// The text of each impairment that has not ended, by its subject.
    impairments: BTreeMap<String, String>,
}

/// Returns a configuration whose timers never fire during a test, so that only events cause
/// actions.
pub(crate) fn config(cluster: &Cluster) -> Config {
    unsubscribed(cluster).subscribe("t", "*")
}

/// Returns [`config`] without its subscription.
pub(crate) fn unsubscribed(cluster: &Cluster) -> Config {
    Config::new([cluster.name_server.clone()], "g")
        .retries(false)
        .check_every(Duration::from_secs(600))
        .heartbeat_every(Duration::from_secs(60))
        .rebalance_every(Duration::from_secs(600))
        .route_every(Duration::from_secs(600))
        .call_timeout(Duration::from_secs(60))
}

/// Starts broker `a` with topic `t`.
pub(crate) fn cluster(queues: usize) -> Cluster {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", queues);
    cluster
}

/// Changes broker `a`.
pub(crate) fn on_broker<T>(cluster: &Cluster, change: impl FnOnce(&mut Broker) -> T) -> T {
    cluster.change(|state| change(state.brokers.get_mut("a").unwrap()))
}

pub(crate) fn queue(broker: &str, index: u32) -> QueueId {
    QueueId::on_broker("t", broker, index)
}

pub(crate) fn at(number: u64) -> Position {
    Position::new(number).unwrap()
}

pub(crate) fn commit(queue: QueueId, watermark: u64, tag: u64) -> Commit {
    let watermark = Watermark::new(watermark).unwrap();
    Commit::new(queue, watermark, String::new(), CommitTag(tag))
}

impl Member {
    pub(crate) fn join(config: Config) -> Self {
        let mut source = RocketMqSource::new(config).unwrap();
        let (sender, reports) = channel();
        let mut preparation = Preparation::default();
        preparation.problems = ProblemReporter::new(move |problem| drop(sender.send(problem)));
        source.prepare(&preparation);
        Self {
            source,
            reports,
            occurrences: Vec::new(),
            impairments: BTreeMap::new(),
            events: VecDeque::new(),
            errors: Vec::new(),
            limits: FetchLimits::new(100, 1 << 20),
        }
    }

    /// Joins, waits until these queues are assigned, and seeks to their start.
    pub(crate) fn reading(config: Config, queues: &[QueueId]) -> Self {
        let mut member = Self::join(config);
        for queue in queues {
            member.until("assignment", |event| match event {
                SourceEvent::Assigned { queue: assigned, .. } if assigned == queue => Some(()),
                _ => None,
            });
            member.source.seek(*queue, SeekTo::Earliest);
        }
        member
    }

    /// Counts the reported occurrences whose text contains all of these texts.
    pub(crate) fn occurrences(&mut self, texts: &[&str]) -> usize {
        self.receive_reports();
        self.occurrences.iter().filter(|line| texts.iter().all(|text| line.contains(text))).count()
    }

    fn receive_reports(&mut self) {
        for SourceProblem { hazard, subject, change, .. } in self.reports.try_iter() {
            match (hazard, change) {
                (_, ProblemChange::Occurred(text)) => self.occurrences.push(text),
                (Hazard::Impairment, ProblemChange::Began(text)) => {
                    self.impairments.insert(subject, text);
                }
                (Hazard::Impairment, ProblemChange::Ended) => {
                    self.impairments.remove(&subject).expect("an impairment that has begun");
                }
                _ => {}
            }
        }
    }

    /// Polls once, with a short timeout.
    pub(crate) fn poll(&mut self) {
        self.poll_for(Duration::from_millis(20));
    }

    pub(crate) fn poll_for(&mut self, wait: Duration) {
        let mut events = Vec::new();
        match self.source.poll(self.limits, wait, &mut events) {
            Ok(()) => {}
            Err(error) => self.errors.push(error),
        }
        self.events.extend(events);
        self.receive_reports();
    }

    /// Polls until `take` accepts an event, and removes that event. The other events stay in order.
    pub(crate) fn until<T>(
        &mut self,
        what: &str,
        mut take: impl FnMut(&SourceEvent) -> Option<T>,
    ) -> T {
        let start = Instant::now();
        loop {
            let taken = self.events.iter().enumerate().find_map(|(i, e)| Some((i, take(e)?)));
            if let Some((index, taken)) = taken {
                self.events.remove(index);
                return taken;
            }
            assert!(
                start.elapsed() < HANGS,
                "no {what}; there are {:?} and {:?}",
                self.events,
                self.errors
            );
            self.poll();
        }
    }

    /// Polls until `is_so` returns `true`.
    pub(crate) fn until_so(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let start = Instant::now();
        while !is_so(self) {
            assert!(start.elapsed() < HANGS, "not so: {what}; {:?} {:?}", self.events, self.errors);
            self.poll();
        }
    }

    /// Returns the source's status as text: `working`, `joining`, or its error.
    pub(crate) fn status(&self) -> String {
        match self.source.status() {
            SourceStatus::Working => "working".to_owned(),
            SourceStatus::Joining => "joining".to_owned(),
            SourceStatus::Trouble(error) => error.to_string(),
            SourceStatus::Degraded(error) => format!("degraded: {error}"),
            SourceStatus::Impaired => {
                let texts: Vec<_> = self.impairments.values().map(String::as_str).collect();
                format!("degraded: {}", texts.join("; "))
            }
            other => format!("{other:?}"),
        }
    }

    pub(crate) fn assigned(&mut self, count: usize) -> BTreeMap<QueueId, Committed> {
        let mut assigned = BTreeMap::new();
        while assigned.len() < count {
            let (queue, committed) = self.until("assignment", |event| match event {
                SourceEvent::Assigned { queue, committed, .. } => Some((*queue, committed.clone())),
                _ => None,
            });
            assigned.insert(queue, committed);
        }
        assigned
    }

    pub(crate) fn revoking(&mut self) -> QueueId {
        self.until("revocation", |event| match event {
            SourceEvent::Revoking { queue, .. } => Some(*queue),
            _ => None,
        })
    }

    pub(crate) fn reset(&mut self) -> ResetCause {
        self.until("reset", |event| match event {
            SourceEvent::Reset { cause, .. } => Some(cause.clone()),
            _ => None,
        })
    }

    pub(crate) fn lock_reply(&mut self) -> (QueueId, LockReply) {
        self.until("lock reply", |event| match event {
            SourceEvent::Lock { queue, reply, .. } => Some((*queue, reply.clone())),
            _ => None,
        })
    }

    pub(crate) fn commit_result(&mut self) -> (Commit, Result<(), SourceError>) {
        self.until("commit result", |event| match event {
            SourceEvent::CommitResult { commit, result, .. } => {
                Some((commit.clone(), result.clone()))
            }
            _ => None,
        })
    }

    pub(crate) fn queue_error(&mut self) -> (QueueId, String) {
        self.until("queue error", |event| match event {
            SourceEvent::QueueError { queue, error, .. } => Some((*queue, error.to_string())),
            _ => None,
        })
    }

    /// Returns the next fetch, with or without messages.
    pub(crate) fn fetch(&mut self) -> Fetch {
        loop {
            let fetched = |event: &SourceEvent| matches!(event, SourceEvent::Fetched(_));
            if let Some(index) = self.events.iter().position(fetched)
                && let Some(SourceEvent::Fetched(fetch)) = self.events.remove(index)
            {
                return fetch;
            }
            self.until_so("fetch", |member| member.events.iter().any(fetched));
        }
    }

    /// Returns the bodies of the next `count` messages, by queue and in order of delivery.
    pub(crate) fn read(&mut self, count: usize) -> BTreeMap<QueueId, Vec<String>> {
        let mut bodies: BTreeMap<QueueId, Vec<String>> = BTreeMap::new();
        let mut seen = 0;
        while seen < count {
            let fetch = self.fetch();
            for message in fetch.messages {
                assert_eq!(message.queue(), fetch.queue);
                let body = String::from_utf8(message.payload().unwrap().to_vec()).unwrap();
                bodies.entry(fetch.queue).or_default().push(body);
                seen += 1;
            }
        }
        assert_eq!(seen, count);
        bodies
    }

    /// Polls a few times, and asserts that no event matches `is`.
    pub(crate) fn none(&mut self, what: &str, is: impl Fn(&SourceEvent) -> bool) {
        for _ in 0..5 {
            self.poll();
        }
        assert!(!self.events.iter().any(is), "{what}: {:?}", self.events);
    }

    pub(crate) fn close(mut self) -> (Vec<SourceEvent>, Result<(), SourceError>) {
        let mut events = Vec::new();
        let result = self.source.close(Duration::from_secs(5), &mut events);
        (events, result)
    }
}
