//! Runs one case: a warm-up, the condition with a deploy in it, and then instant calls on a healthy
//! network until every repeat has been seen.
//!
//! A deploy starts one member and stops another at fixed times, whether or not the new one is ready,
//! so that all consumers meet the same events.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use super::case::{Bottleneck, Case, Condition, Incident};
use super::measures::{Measured, Observed, Span};
use super::traffic::Traffic;
use crate::brokers::{Brokers, Node};
use crate::links::{Fault, Link, Relay, Target};
use crate::members::{
    Client, ClientIds, Frozen, Group, Launcher, MemberId, Pace, SHARDS, Seat, Setup,
};
use crate::protocol::{Program, Work, now_us};
use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

const BOTTLENECK_ROUND_TRIP: Duration = Duration::from_millis(30);
/// How long a bottleneck is measured: two leases of a RocketMQ lock.
const STEADY: Duration = Duration::from_secs(60);
/// The bandwidth before a link narrows, and how long it lasts.
const WIDE: (u32, Duration) = (100, Duration::from_secs(6));
const REPAIRED_MEGABITS: u32 = 1_000;
/// The percentage of slow pulls, and their delay.
const SLOW_PULLS: (u32, Duration) = (80, Duration::from_millis(1_500));
/// The most messages in a response of a RocketMQ broker with default settings.
const PULL_MESSAGES: f64 = 32.0;
const CONNECTIONS_MAX: usize = 8;
/// The time from a new member's start to the old one's stop, and from there to a bottleneck's end.
const DEPLOY_STEP: Duration = Duration::from_secs(25);
/// How long the group runs undisturbed before an incident. Java's client first commits after 10 s.
const SETTLE: Duration = Duration::from_secs(15);

/// What the cases of a batch share.
#[derive(Clone, Copy)]
pub(super) struct Stage<'a> {
    pub(super) launcher: &'a Launcher,
    pub(super) brokers: &'a dyn Brokers,
    pub(super) traffic: &'a Traffic<'a>,
    /// When the troubled broker was back after its outage.
    pub(super) repaired_us: &'a OnceLock<u64>,
}

/// The times of an incident's events, in seconds from its beginning.
struct Schedule {
    join: u64,
    stop: u64,
    repair: u64,
    end: u64,
}

impl Schedule {
    fn of(incident: Incident) -> Self {
        let (join, stop, repair, end) = match incident {
            // The hole outlasts a member's lease of 30 s on a RocketMQ lock, but not the broker's of
            // 60 s.
            Incident::Hole => (15, 70, 35, 95),
            // A stuck key's queue cannot move without repeats while the state topic is away.
            Incident::Restarted => (70, 95, 30, 115),
            Incident::Killed => (15, 40, 65, 110),
            _ => (15, 45, 75, 100),
        };
        Self { join, stop, repair, end }
    }
}

pub(super) struct Script<'a> {
    case: Case,
    stage: Stage<'a>,
    /// The first group has the deploy.
    groups: Vec<Group<'a>>,
    link: Arc<Link>,
    /// One relay for each member, in the order of their starts.
    relays: Vec<Relay>,
    /// The member that the deploy replaces.
    old: Option<MemberId>,
    /// What the members have logged during the warm-up.
    earlier_log_lines: usize,
}

impl<'a> Script<'a> {
    pub(super) fn new(case: Case, stage: Stage<'a>) -> Ended<Self> {
        let is_shared = matches!(case.condition, Condition::Bottleneck(Bottleneck::Shared { .. }));
        let mut groups = Vec::new();
        for index in 0..if is_shared { 10 } else { 1 } {
            let name = if is_shared { format!("{case}-{index}") } else { case.to_string() };
            groups.push(Group::new(stage.launcher, stage.brokers, setup(name, &case, stage))?);
        }
        let link = match case.condition {
            Condition::Incident(_) => Link::unlimited(Duration::ZERO),
            SLOW_READS => Link::unlimited(BOTTLENECK_ROUND_TRIP),
            Condition::Bottleneck(bottleneck) => {
                let megabits =
                    if has_kafka_quota(&case) { REPAIRED_MEGABITS } else { bottleneck.megabits() };
                Link::limited(BOTTLENECK_ROUND_TRIP, megabits)
            }
        };
        Ok(Self { case, stage, groups, link, relays: Vec::new(), old: None, earlier_log_lines: 0 })
    }

    /// Starts the members, and waits until they work. Starting a JVM takes the CPU time of many
    /// cases, so nothing is measured meanwhile.
    pub(super) fn warm_up(&mut self) -> Ended {
        if let Condition::Bottleneck(bottleneck) = self.case.condition {
            return self.warm_up_bottleneck(bottleneck);
        }
        for _ in 0..2 {
            let member = self.start_member(0)?;
            self.groups[0].until("a first call", |group| group.report(member).has_called)?;
            self.old = Some(member);
        }
        thread::sleep(SETTLE);
        // The loop handles its live messages only after the backlog that it has fetched.
        if self.case.client == Client::Loop {
            return Ok(());
        }
        let since_us = now_us();
        let shape = self.case.shape();
        self.groups[0].until("a call in each live queue", |group| {
            (shape.queues..shape.all_queues()).all(|queue| group.has_called_since(queue, since_us))
        })
    }

    /// Runs the condition and the deploy. An incident's schedule counts from `start`.
    pub(super) fn run(&mut self, start: Instant) -> Ended<Observed> {
        match self.case.condition {
            Condition::Bottleneck(bottleneck) => self.run_bottleneck(bottleneck),
            Condition::Incident(incident) => self.run_incident(incident, start),
        }
    }

    pub(super) fn finish(mut self, mut observed: Observed) -> Ended<Measured> {
        if !self.relays.is_empty() && self.link.bytes() < observed.link_bytes_min {
            return Err(Failure::Broken("a member bypassed the relay".to_owned()));
        }
        let shape = self.case.shape();
        // With this margin, each queue's last owner passes every offset that another has finished.
        let margin = (256_000 / shape.bytes as u64).min(500);
        let ends = self.stage.traffic.topics().ends();
        let targets = self.groups.iter().map(|group| {
            let mut targets = group.targets(&ends, margin);
            targets[shape.queues as usize..].copy_from_slice(&ends[shape.queues as usize..]);
            targets
        });
        let targets: Vec<_> = targets.collect();
        // The stopping member must have made its last calls before the others' calls are instant.
        for group in &mut self.groups {
            observed.failed_stops += group.wait_for_stops()?;
        }
        for (group, targets) in self.groups.iter_mut().zip(targets) {
            observed.lost += group.drain(&targets)?;
            observed.log_lines += group.log_lines()?;
            observed.groups.push(group.take_reports());
        }
        observed.log_lines -= self.earlier_log_lines;
        Ok(observed.measure(&self.case, self.stage.traffic))
    }

    fn warm_up_bottleneck(&mut self, bottleneck: Bottleneck) -> Ended {
        self.set_kafka_quota(bottleneck.megabits())?;
        for group in (0..self.groups.len()).rev() {
            self.old = Some(self.start_member(group)?);
        }
        for group in &mut self.groups {
            group.until("a first call", |group| group.calls() > 0)?;
        }
        let shape = self.case.shape();
        if shape.is_burst {
            self.groups[0].until("a call in each queue", |group| {
                (0..shape.queues).all(|queue| group.has_called_since(queue, 0))
            })?;
        }
        Ok(())
    }

    fn run_bottleneck(&mut self, bottleneck: Bottleneck) -> Ended<Observed> {
        let link = Arc::clone(&self.link);
        if let Bottleneck::Narrowing { megabits } = bottleneck {
            link.set_megabits(WIDE.0);
            thread::sleep(WIDE.1);
            link.set_megabits(megabits);
        }
        let from_us = now_us();
        if self.case.shape().is_burst {
            self.wait_for_burst();
        } else {
            thread::sleep(if self.case.is_quick { STEADY / 2 } else { STEADY });
            self.wait_for_next_response();
        }
        let steady = Span { from_us, to_us: now_us() };
        let link_bytes_min = self.backlog_calls() as u64 * self.case.shape().bytes as u64 / 2;
        if !self.case.is_quick {
            self.start_member(0)?;
            thread::sleep(DEPLOY_STEP);
            self.stop_old_member()?;
            thread::sleep(DEPLOY_STEP);
        }
        if link.is_limited() {
            link.set_megabits(REPAIRED_MEGABITS);
        }
        self.set_kafka_quota(REPAIRED_MEGABITS)?;
        for relay in &self.relays {
            relay.limit_connections(usize::MAX);
            relay.heal();
        }
        let span = Span { from_us, to_us: now_us() };
        let capacity = self.capacity(bottleneck);
        Ok(Observed { span, steady, capacity, link_bytes_min, ..Observed::default() })
    }

    /// Returns the bytes per second that the link allows, or with slow reads, one pull per queue.
    fn capacity(&self, bottleneck: Bottleneck) -> Option<f64> {
        if bottleneck == Bottleneck::SlowReads {
            let shape = self.case.shape();
            let pull = BOTTLENECK_ROUND_TRIP + SLOW_PULLS.1 * SLOW_PULLS.0 / 100;
            let bytes = f64::from(shape.queues) * PULL_MESSAGES * shape.bytes as f64;
            return Some(bytes / pull.as_secs_f64());
        }
        (!has_kafka_quota(&self.case)).then(|| f64::from(bottleneck.megabits()) * 125_000.0)
    }

    /// Counts the messages of the backlog that had a call. One small message precedes a burst.
    fn backlog_calls(&self) -> usize {
        let shape = self.case.shape();
        let offset = u64::from(shape.is_burst);
        let mut called = HashSet::new();
        for report in self.groups[0].reports() {
            let calls = report.calls.iter().filter(|call| !shape.is_live(call.queue));
            let messages = calls.map(|call| (call.queue, call.offset));
            called.extend(messages.filter(|message| message.1 >= offset));
        }
        called.len()
    }

    fn wait_for_burst(&self) {
        let deadline = Instant::now() + 2 * STEADY;
        while self.backlog_calls() < self.case.shape().messages && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(200));
        }
    }

    fn set_kafka_quota(&self, megabits: u32) -> Ended {
        if !has_kafka_quota(&self.case) {
            return Ok(());
        }
        self.stage
            .brokers
            .set_quota(&self.groups[0].program().group, f64::from(megabits) * 125_000.0)
    }

    /// Lets the measurement end just after a response rather than just before. One Kafka response
    /// can occupy the link for a quarter of the time.
    fn wait_for_next_response(&self) {
        let (since_us, deadline) = (now_us(), Instant::now() + STEADY / 4);
        let backlog = 0..self.case.shape().queues;
        let has_come = || backlog.clone().any(|it| self.groups[0].has_called_since(it, since_us));
        while !has_come() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(50));
        }
        thread::sleep(Duration::from_secs(1));
    }

    fn run_incident(&mut self, incident: Incident, start: Instant) -> Ended<Observed> {
        self.earlier_log_lines = self.groups[0].log_lines()?;
        let from_us = now_us();
        let brokers = self.stage.brokers;
        match incident {
            Incident::RoundTrip { millis } => {
                self.link.set_round_trip(Duration::from_millis(millis))
            }
            Incident::Cut => self.relays[0].cut(&[brokers.troubled_address()]),
            Incident::Hole => self.relays[0].cut(&brokers.servers(self.case.route)),
            Incident::Healthy | Incident::Hung | Incident::Killed | Incident::Restarted => {}
        }
        let Schedule { join, stop, repair, end } = Schedule::of(incident);
        let mut times = [join, stop, repair];
        times.sort_unstable();
        let mut steady = Span::default();
        let mut repaired_us = None;
        for time in times {
            sleep_until(start, time);
            if time == join {
                steady = Span { from_us, to_us: now_us() };
                self.start_member(0)?;
            } else if time == stop {
                self.stop_old_member()?;
            } else if matches!(incident, Incident::Cut | Incident::Hole) {
                self.relays[0].heal();
                repaired_us = Some(now_us());
            }
        }
        sleep_until(start, end);
        if incident.is_outage() {
            // On a busy machine, a broker can take longer to start than the schedule allows.
            let repaired = self.stage.repaired_us;
            self.groups[0].until("the broker's return", |_| repaired.get().is_some())?;
            repaired_us = repaired.get().copied();
        }
        self.link.set_round_trip(Duration::ZERO);
        let span = Span { from_us, to_us: now_us() };
        let link_bytes_min = self.groups[0].calls() as u64 * self.case.shape().bytes as u64;
        Ok(Observed { span, steady, repaired_us, link_bytes_min, ..Observed::default() })
    }

    fn start_member(&mut self, group: usize) -> Ended<MemberId> {
        // A relay would accept the connections that a dead broker refuses.
        if matches!(self.case.condition, Condition::Incident(incident) if incident.is_outage()) {
            return self.groups[group].start(Pace::OfCase);
        }
        let broker = self.case.client.broker();
        let relay = Relay::start(broker, &self.stage.brokers.servers(self.case.route), &self.link);
        let relay = relay.map_err(|error| Failure::other("start a relay", error))?;
        if (self.case.condition, broker) == (QUOTA, Broker::Rocketmq) {
            relay.limit_connections(CONNECTIONS_MAX);
        }
        if self.case.condition == SLOW_READS {
            relay.inject(Target::Share("Pull".to_owned(), SLOW_PULLS.0), Fault::Slow(SLOW_PULLS.1));
        }
        let seat = Seat { address: relay.address(), ..self.groups[group].next_seat() };
        let member = self.groups[group].start_in(&seat);
        self.relays.push(relay);
        member
    }

    fn stop_old_member(&mut self) -> Ended {
        self.groups[0].begin_stop(self.old.expect("a member has started"))
    }
}

const SLOW_READS: Condition = Condition::Bottleneck(Bottleneck::SlowReads);
const QUOTA: Condition = Condition::Bottleneck(Bottleneck::Quota);

fn has_kafka_quota(case: &Case) -> bool {
    (case.condition, case.client.broker()) == (QUOTA, Broker::Kafka)
}

fn setup(name: String, case: &Case, stage: Stage<'_>) -> Setup {
    let program = Program {
        work: Work {
            call: case.call(),
            failing_keys: case.has_stuck_key().into(),
            ..Work::default()
        },
        shards: Some(SHARDS),
        ..Program::default()
    };
    Setup {
        keyed_queues: Some(case.shape().all_queues()),
        // Kafka's quotas apply to a client id.
        client_ids: if has_kafka_quota(case) { ClientIds::OfGroup } else { ClientIds::Default },
        ..Setup::new(name, case.client, stage.traffic.topics().subscribe(program))
    }
}

/// Takes the troubled broker away and brings it back, if that is the case's condition.
pub(super) fn run_outage(case: &Case, stage: Stage<'_>, start: Instant) -> Ended {
    let Condition::Incident(incident) = case.condition else { return Ok(()) };
    if !incident.is_outage() {
        return Ok(());
    }
    stage.traffic.set_paused(true);
    let repair = Schedule::of(incident).repair;
    if incident == Incident::Hung {
        let frozen = stage.brokers.pids(Node::Troubled)?.into_iter().map(Frozen::new);
        let _frozen = frozen.collect::<Ended<Vec<_>>>()?;
        sleep_until(start, repair);
    } else {
        stage
            .brokers
            .end(Node::Troubled, if incident == Incident::Killed { "KILL" } else { "TERM" })?;
        sleep_until(start, repair);
        stage.brokers.up()?;
    }
    stage.repaired_us.get_or_init(now_us);
    // A broker that has been hanging first works through the requests that have piled up.
    thread::sleep(Duration::from_secs(5));
    stage.traffic.set_paused(false);
    Ok(())
}

fn sleep_until(start: Instant, seconds: u64) {
    thread::sleep(Duration::from_secs(seconds).saturating_sub(start.elapsed()));
}
