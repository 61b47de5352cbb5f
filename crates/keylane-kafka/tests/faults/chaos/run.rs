//! Traffic and checks of one chaos run. Every wait keeps producing and checking.
//!
//! Loss, reordering and crashes end the run at once. Slow recoveries and violations of the health
//! property fail it at the end, so that one long run reports all of them.

use std::process::Child;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use keylane_harness::faults::{Diagnosis, Expect, HealthCheck, Ledger};
use keylane_source::{Message, Offset, QueueId};

use super::group::{Group, Timing};
use super::member::time_of_day;
use crate::cluster::CLUSTER;
use crate::consumer::Setup;
use crate::topics::{Writer, output_topic, partitions, read_all, unique_name};

const TICK: Duration = Duration::from_millis(500);
/// Each partition gets `BATCH` messages every `TICKS_PER_BATCH`: all nodes share one small machine.
const BATCH: u64 = 8;
const TICKS_PER_BATCH: u32 = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a partition may stay unread after a fault, unless a member reports a problem.
const READ_WITHIN: Duration = Duration::from_secs(30);
const COMPACTED: &str = "compacted";
const COMPACTION: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("segment.ms", "15000"),
    ("min.cleanable.dirty.ratio", "0.05"),
];

/// Which stalls the members have to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stalls {
    /// Stalls of partitions with acknowledged, uncommitted messages.
    WithBacklog,
    /// Stalls of all partitions, because the cluster does not respond even to the producer.
    Everywhere,
    /// No stalls: the owner's process is stopped, or waits for a response that is not overdue yet.
    Unobservable,
}

pub(super) struct Run {
    /// The groups, oldest first.
    pub(super) groups: Vec<Group>,
    pub(super) queues: Vec<QueueId>,
    pub(super) timing: Timing,
    /// When the last fault ended.
    healed_at: Option<SystemTime>,
    groups_max: usize,
    /// The next group's name. Its output topic is created ahead, while all nodes are up.
    next_group: Option<String>,
    topics: [String; 2],
    writer: Writer,
    /// The end offset of every partition, once the writer has caught up.
    end: u64,
    stalls: Stalls,
    ticked: Instant,
    faults: Vec<String>,
    recovery_max: Duration,
    failures: Vec<String>,
}

impl Run {
    /// Starts a group for each setup. A recovery that exceeds `recovery_max` fails the run.
    pub(super) fn start(setups: &[Setup], timing: Timing, recovery_max: Duration) -> Self {
        let topics = [unique_name("plain"), unique_name(COMPACTED)];
        CLUSTER.create_topic(&topics[0], 3, 3, &[]);
        CLUSTER.create_topic(&topics[1], 3, 3, COMPACTION);
        let mut run = Self {
            groups: Vec::new(),
            queues: topics.iter().flat_map(|topic| partitions(topic)).collect(),
            timing,
            healed_at: None,
            groups_max: setups.len(),
            next_group: None,
            topics,
            writer: Writer::new(&CLUSTER.servers),
            end: 0,
            stalls: Stalls::WithBacklog,
            ticked: Instant::now(),
            faults: Vec::new(),
            recovery_max: Duration::MAX,
            failures: Vec::new(),
        };
        setups.iter().for_each(|setup| run.add_group(*setup));
        run.recover();
        Self { recovery_max, ..run }
    }

    pub(super) fn add_group(&mut self, setup: Setup) {
        let ledger = Ledger::default();
        for &queue in &self.queues {
            let history = (0..self.end).map(|offset| key_of(queue, offset));
            history.for_each(|(key, expect)| ledger.produced(queue, key, expect));
        }
        let name = self.next_group.take().unwrap_or_else(prepare_group);
        self.groups.push(Group::start(setup, self.timing, name, &self.topics, ledger));
    }

    pub(super) fn announce(&mut self, fault: String) {
        println!("{} fault {}: {fault}", time_of_day(), self.faults.len() + 1);
        self.faults.push(fault);
        self.healed_at = None;
    }

    /// Restarts the health checks.
    pub(super) fn expect(&mut self, stalls: Stalls) {
        self.stalls = stalls;
        let objects = self.topics.iter().map(String::as_str).chain(["group-", "join the group"]);
        let mut diagnosis = Diagnosis::default().mentions_any(objects);
        if stalls == Stalls::Everywhere {
            diagnosis = diagnosis.mentions_any(["127.0.0.1:"]).mentions_any([
                "timed out",
                "timeout",
                "no response",
            ]);
        }
        self.groups
            .iter_mut()
            .for_each(|group| group.health = Some(HealthCheck::new(diagnosis.clone())));
    }

    pub(super) fn continue_for(&mut self, duration: Duration) {
        let until = Instant::now() + duration;
        self.wait("the fault ends", |_| Instant::now() >= until);
    }

    pub(super) fn wait_for_exit(&mut self, mut command: Child) {
        self.wait("the node is up or down", |_| command.try_wait().unwrap().is_some());
        assert!(command.wait().unwrap().success(), "a node did not start or stop");
    }

    /// Waits until every group has committed, in every partition, a message produced from now on.
    pub(super) fn recover(&mut self) {
        self.expect(Stalls::WithBacklog);
        let started = Instant::now();
        // No running member can know of a partition whose owner is gone, until that session expires.
        let has_orphans = self.groups.iter().any(|group| !group.orphaned.is_empty());
        let unknown_for =
            self.timing.session.saturating_sub(READ_WITHIN / 2) * u32::from(has_orphans);
        self.healed_at = (!self.faults.is_empty()).then(|| SystemTime::now() + unknown_for);
        // Wait for this first, or the commits could come from the previous owners.
        self.wait("rebalances end", |run| {
            run.groups.iter().all(|group| group.is_balanced(run.queues.len()))
        });
        self.wait_for_new_commits();
        let took = started.elapsed();
        println!("{} progress after {took:.1?}", time_of_day());
        if took > self.recovery_max {
            self.fail(&format!("progress took {took:.1?}"));
        }
        self.wait("problems clear", |run| {
            run.groups.iter().flat_map(Group::samples).all(|sample| sample.is_healthy())
        });
        self.wait("all replicas are in sync", |_| CLUSTER.is_in_sync());
        if self.groups.len() > self.groups_max {
            self.groups.remove(0).finish(&self.queues);
        }
        self.next_group.get_or_insert_with(prepare_group);
    }

    pub(super) fn finish(mut self) {
        let compacted = QueueId::new(&self.topics[1], 0);
        self.wait("compaction has removed messages", |run| {
            run.writer.acknowledged(compacted) > read_all(&CLUSTER.servers, compacted).len() as u64
        });
        self.wait_for_new_commits();
        self.groups.into_iter().for_each(|group| group.finish(&self.queues));
        CLUSTER.delete_topics(&[&self.topics[0], &self.topics[1]]);
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }

    fn wait_for_new_commits(&mut self) {
        let (end, mut behind) = (self.end, Vec::from_iter(0..self.groups.len()));
        self.wait("new messages are committed", |Self { groups, queues, .. }| {
            let mut has_passed = |index: &mut usize| {
                let committed = groups[*index].committed(queues);
                queues.iter().all(|queue| committed.get(queue).is_some_and(|offset| *offset > end))
            };
            while behind.pop_if(&mut has_passed).is_some() {}
            behind.is_empty()
        });
    }

    fn wait(&mut self, goal: &str, mut is_reached: impl FnMut(&mut Self) -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for tick in 0_u32.. {
            if is_reached(self) {
                return;
            }
            if Instant::now() >= deadline {
                for group in &mut self.groups {
                    let committed = group.committed(&self.queues);
                    println!("{group}: {committed:?} of {}, {:?}", self.end, group.samples());
                }
                panic!("timed out after {WAIT_TIMEOUT:?} waiting until {goal}");
            }
            if tick.is_multiple_of(TICKS_PER_BATCH) {
                self.produce();
            }
            thread::sleep(TICK);
            self.check_groups();
        }
    }

    fn produce(&mut self) {
        for offset in self.end..self.end + BATCH {
            for &queue in &self.queues {
                let (key, expect) = key_of(queue, offset);
                self.groups.iter().for_each(|group| group.ledger.produced(queue, key, expect));
                let message = Message::new(queue, Offset::new(offset).unwrap());
                let message = message.with_key(format!("{queue}-{key}"));
                self.writer.send(&message.with_payload(format!("{queue}@{offset}")));
            }
        }
        self.end += BATCH;
    }

    fn check_groups(&mut self) {
        let elapsed = std::mem::replace(&mut self.ticked, Instant::now()).elapsed();
        let mut violations = Vec::new();
        for group in &mut self.groups {
            group.poll();
            if let Some(queue) =
                self.healed_at.and_then(|at| silently_unread(group, &self.queues, at))
            {
                violations
                    .push(format!("{group}: {queue} is unread, and no member reports a problem"));
                self.healed_at = None;
            }
            let backlog = self.queues.iter().filter_map(|&queue| {
                let position = group.positions.get(&queue).copied().unwrap_or_default();
                let counts = match self.stalls {
                    Stalls::WithBacklog => position < self.writer.acknowledged(queue),
                    Stalls::Everywhere => true,
                    Stalls::Unobservable => false,
                };
                (counts && !group.orphaned.contains(&queue)).then_some((queue, position))
            });
            let (backlog, samples) = (backlog.collect(), group.samples());
            if let Some(health) = &mut group.health
                && let Err(violation) = health.observe(elapsed, &backlog, &samples)
            {
                // The call times distinguish a member that is busy with other partitions from an
                // idle one.
                let calls = group.last_calls.iter();
                let calls = calls.map(|(queue, at)| (queue, at.elapsed().unwrap_or_default()));
                let calls = format!("time since the last calls: {:.1?}", Vec::from_iter(calls));
                violations.push(format!("{group}: {violation}: {samples:?}; {calls}"));
                group.health = None;
            }
        }
        violations.iter().for_each(|violation| self.fail(violation));
    }

    fn fail(&mut self, violation: &str) {
        let fault = self.faults.last().map_or("startup", String::as_str);
        let failure = format!("fault {}, {fault}: {violation}", self.faults.len());
        println!("{} FAILED {failure}", time_of_day());
        self.failures.push(failure);
    }
}

/// Returns a partition whose first call since the fault is overdue, unless a member reports a
/// problem.
fn silently_unread(group: &Group, queues: &[QueueId], healed_at: SystemTime) -> Option<QueueId> {
    let is_silent = group.samples().iter().all(|sample| sample.problems.is_empty());
    healed_at.elapsed().ok().filter(|elapsed| *elapsed > READ_WITHIN && is_silent)?;
    queues.iter().copied().find(|it| group.last_calls.get(it).is_none_or(|at| *at < healed_at))
}

/// Creates the output topic of a new group, and returns the group's name.
fn prepare_group() -> String {
    let name = unique_name("group");
    CLUSTER.create_topic(&output_topic(&name), 1, 3, &[]);
    name
}

/// In the compacted topic every other key is unique, so its message survives compaction.
fn key_of(queue: QueueId, offset: u64) -> (u64, Expect) {
    match (queue.topic().starts_with(COMPACTED), offset.is_multiple_of(2)) {
        (true, true) => (offset, Expect::Required),
        (true, false) => (offset % 4, Expect::Optional),
        (false, _) => (offset % 5, Expect::Required),
    }
}
