//! Runs one case: reach the phase, inject the fault, heal it, and require a full recovery.
//!
//! While it waits for a condition, the scenario keeps checking the ledger and the members' health.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use keylane_source::{Message, Offset, QueueId, SeekTo};

use super::{
    Expect, Fault, Fixture, HealthCheck, HealthSample, Ledger, Member, Phase, Proxy, Start, Target,
};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
const WAIT_TIMEOUT: Duration = Duration::from_secs(150);
const STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// How far a stop may overrun its timeout on a loaded machine. A stop that waits for a delayed
/// response exceeds this slack.
const STOP_SLACK: Duration = Duration::from_secs(7);
/// The minimum duration of a phase, long enough to include periodic requests.
const PHASE_MIN: Duration = Duration::from_secs(4);
const KEYS: u64 = 3;
/// Messages in each queue before the group starts.
const BACKLOG: u64 = 20;

/// The result of a case that has passed: the request types that the proxy saw during the phase, and
/// whether the fault was injected.
pub(super) struct Coverage {
    pub(super) request_types: BTreeSet<String>,
    pub(super) was_injected: bool,
}

pub(super) fn run<F: Fixture>(
    fixture: &F,
    phase: Phase,
    fault: Option<(&Target, Fault)>,
) -> Result<Coverage, String> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut scenario = Scenario {
        fixture,
        queues: fixture.queues(),
        ledger: Ledger::default(),
        health: HealthCheck::default(),
        members: Vec::new(),
        members_started: 0,
        from: SeekTo::Earliest,
        start_ms: i64::try_from(now.as_millis()).unwrap_or_default(),
        end: 0,
        is_producing: false,
        checks_stalls: false,
        committed: BTreeMap::new(),
        samples: Vec::new(),
    };
    let result = scenario.run(phase, fault);
    fixture.proxy().heal();
    let Scenario { members, committed, end, samples, .. } = scenario;
    members.into_iter().for_each(|member| member.stop(STOP_TIMEOUT));
    result
        .map_err(|error| format!("{error}\n    committed {committed:?} of {end}\n    {samples:?}"))
}

struct Scenario<'a, F: Fixture> {
    fixture: &'a F,
    queues: Vec<QueueId>,
    ledger: Ledger,
    health: HealthCheck,
    members: Vec<F::Member>,
    members_started: u32,
    from: SeekTo,
    /// The timestamp of required messages. Skipped ones are older.
    start_ms: i64,
    /// The end offset of every queue.
    end: u64,
    /// Whether `wait` keeps producing messages while it polls.
    is_producing: bool,
    /// Whether stalls must be reported as health problems, which is required only during a
    /// sustained fault. At other times, a loaded machine can delay a commit through several slow
    /// requests without causing a health problem. A permanent stall still fails the case, because
    /// `wait` times out.
    checks_stalls: bool,
    committed: BTreeMap<QueueId, u64>,
    samples: Vec<HealthSample>,
}

impl<F: Fixture> Scenario<'_, F> {
    fn run(&mut self, phase: Phase, fault: Option<(&Target, Fault)>) -> Result<Coverage, String> {
        let proxy = self.fixture.proxy();
        self.prepare(phase)?;
        let is_sustained = !matches!(fault, None | Some((Target::Next(_), _)));
        let trigger = proxy.trigger(fault.map(|(target, fault)| (target.clone(), fault)));
        match phase {
            Phase::Revoke => self.members[0].on_next_revoke(trigger),
            _ => trigger(),
        }
        let expect_diagnosis = |scenario: &mut Self| {
            if let Some((target, fault)) = fault.filter(|_| is_sustained) {
                scenario.health = HealthCheck::new(scenario.fixture.diagnosis(target, fault));
            }
        };
        self.is_producing = true;
        if phase == Phase::Rebalance && matches!(fault, Some((Target::Broker, _))) {
            // Wait for the health problem before the rebalance, to test that the new owner reports
            // it too.
            expect_diagnosis(self);
            self.sustain_fault()?;
            self.start_member();
        }
        self.enter(phase)?;
        if is_sustained && phase != Phase::Stop && proxy.injected() > 0 {
            expect_diagnosis(self);
            self.sustain_fault()?;
        }
        // Disarm the trigger. A member that lost its queues had no revocation, so its hook is still
        // set.
        self.members.iter().for_each(|member| member.on_next_revoke(Box::new(|| ())));
        proxy.heal();
        let request_types = proxy.take_request_types();
        self.recover()?;
        Ok(Coverage { request_types, was_injected: proxy.injected() > 0 })
    }

    /// Brings the group into the state that precedes the phase, without injecting faults.
    fn prepare(&mut self, phase: Phase) -> Result<(), String> {
        match phase {
            Phase::Start(Start::Earliest) => self.produce(BACKLOG, Expect::Required),
            Phase::Start(Start::Latest) => {
                self.from = SeekTo::Latest;
                self.produce(BACKLOG, Expect::Skipped);
            }
            Phase::Start(Start::Timestamp) => {
                self.from = SeekTo::TimestampMs(self.start_ms);
                self.produce(BACKLOG, Expect::Skipped);
                if self.fixture.indexes_timestamps() {
                    self.produce(BACKLOG, Expect::Required);
                }
            }
            Phase::Steady | Phase::Reconnect | Phase::Rebalance | Phase::Revoke | Phase::Stop => {
                self.produce(BACKLOG, Expect::Required);
                self.start_member();
                self.wait("the backlog is committed", |it| it.has_committed(it.end))?;
            }
        }
        if phase == Phase::Stop {
            // Stop right after a delivery, so that the stop has something to commit.
            self.produce(BACKLOG, Expect::Required);
            let deadline = Instant::now() + WAIT_TIMEOUT;
            let is_outstanding = |queue: &QueueId| self.ledger.first_outstanding(*queue).is_some();
            while self.queues.iter().any(is_outstanding) && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(())
    }

    /// Starts the phase, and waits until the fault occurs or the phase is over.
    fn enter(&mut self, phase: Phase) -> Result<(), String> {
        let (proxy, started) = (self.fixture.proxy(), Instant::now());
        match phase {
            Phase::Start(_) | Phase::Rebalance | Phase::Revoke => self.start_member(),
            Phase::Steady => {}
            Phase::Reconnect => {
                self.fixture.move_leaders();
                proxy.disconnect_all();
            }
            Phase::Stop => {
                self.members.drain(..).for_each(|member| member.stop(STOP_TIMEOUT));
                let took = started.elapsed();
                if took > STOP_TIMEOUT + STOP_SLACK {
                    return Err(format!("a stop with a timeout of {STOP_TIMEOUT:?} took {took:?}"));
                }
                return Ok(());
            }
        }
        self.wait("every member has a queue", |it| proxy.injected() > 0 || it.is_balanced())?;
        let next = self.end + 1;
        self.wait("new messages are committed", |it| {
            proxy.injected() > 0 || (it.has_committed(next) && started.elapsed() >= PHASE_MIN)
        })
    }

    /// Sustains the fault until every request timeout has passed and each stall has a matching
    /// problem.
    fn sustain_fault(&mut self) -> Result<(), String> {
        self.checks_stalls = true;
        let until = Instant::now() + Proxy::DELAY;
        self.wait("stalls are reported", |it| {
            Instant::now() >= until && it.health.explains_all_stalls()
        })
    }

    fn recover(&mut self) -> Result<(), String> {
        self.health = HealthCheck::default();
        (self.is_producing, self.checks_stalls) = (false, false);
        if self.members.is_empty() {
            self.start_member();
        }
        self.wait("the group recovers", |it| it.is_balanced() && it.has_committed(it.end))?;
        self.produce(KEYS, Expect::Required);
        self.wait("later messages are committed", |it| it.has_committed(it.end))?;
        self.wait("problems clear", |it| it.samples.iter().all(HealthSample::is_healthy))?;
        self.fixture.check_writes(&self.ledger)
    }

    fn wait(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), String> {
        let mut observed = Instant::now();
        let deadline = observed + WAIT_TIMEOUT;
        while observed < deadline {
            self.committed = self.fixture.committed();
            self.samples = self.members.iter().map(Member::health).collect();
            self.ledger.check(&self.committed)?;
            let positions = self.queues.iter().map(|queue| (*queue, self.position(*queue)));
            let backlog = positions
                .filter(|(_, position)| self.checks_stalls && *position < self.end)
                .collect();
            let elapsed = std::mem::replace(&mut observed, Instant::now()).elapsed();
            let health = self.health.observe(elapsed, &backlog, &self.samples);
            health.map_err(|error| format!("{error}, waiting until {goal}"))?;
            if is_reached(self) {
                return Ok(());
            }
            // Produce only after the start position is committed. Before that, a start at the
            // latest offset might or might not skip a new message.
            if self.is_producing && self.has_committed(BACKLOG) {
                self.produce(2, Expect::Required);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(format!("timed out after {WAIT_TIMEOUT:?} waiting until {goal}"))
    }

    fn position(&self, queue: QueueId) -> u64 {
        self.committed.get(&queue).copied().unwrap_or_default()
    }

    fn has_committed(&self, offset: u64) -> bool {
        self.queues.iter().all(|queue| self.position(*queue) >= offset)
    }

    fn is_balanced(&self) -> bool {
        let counts = self.samples.iter().map(|sample| sample.assigned.len());
        counts.clone().all(|count| count > 0) && counts.sum::<usize>() == self.queues.len()
    }

    fn start_member(&mut self) {
        self.members.push(self.fixture.start(self.members_started, self.from, &self.ledger));
        self.members_started += 1;
    }

    /// Appends `count` messages to every queue. The payload is `queue@offset`.
    fn produce(&mut self, count: u64, expect: Expect) {
        let timestamp = self.start_ms - if expect == Expect::Skipped { 60_000 } else { 0 };
        let mut messages = Vec::new();
        for offset in (self.end..self.end + count).filter_map(Offset::new) {
            for &queue in &self.queues {
                let key = offset.get() % KEYS;
                self.ledger.produced(queue, key, expect);
                let message = Message::new(queue, offset).with_key(format!("{queue}-{key}"));
                let message = message.with_payload(format!("{queue}@{offset}"));
                messages.push(message.with_timestamp_ms(timestamp));
            }
        }
        self.end += count;
        self.fixture.produce(&messages);
    }
}
