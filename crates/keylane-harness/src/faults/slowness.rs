//! Runs a case of [`Fault::Slow`]: every request of a type succeeds, but late.
//!
//! No timeout is exceeded, so nothing may fail. Messages arrive one at a time, for one queue after
//! the other. A client that sends one request per message builds up a backlog of requests. Its
//! heartbeats or lock renewals then wait behind that backlog. The case passes if all messages are
//! handled and committed while the fault lasts, and none of them twice.
//!
//! | phase | the fault lasts through |
//! | --- | --- |
//! | `Steady` | steady state |
//! | `Start(Earliest)` | the first start, steady state, a rebalance and the first member's stop |

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use keylane_source::{Message, Offset, QueueId, SeekTo};

use super::scenario::Coverage;
use super::{Expect, Fault, Fixture, Ledger, Member, Phase, Start, Target};

const MESSAGE_INTERVAL: Duration = Duration::from_millis(50);
/// How long messages arrive in steady state. The fixture's session timeout must be shorter.
const SUSTAINED_FOR: Duration = Duration::from_secs(15);
const WAIT_TIMEOUT: Duration = Duration::from_secs(150);
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// Runs one case. If `target` is `None`, it injects no fault and only collects the request types.
pub(super) fn run<F: Fixture>(
    fixture: &F,
    phase: Phase,
    target: Option<&Target>,
) -> Result<Coverage, String> {
    let mut run = Run {
        fixture,
        queues: fixture.queues(),
        ledger: Ledger::default(),
        members: Vec::new(),
        members_started: 0,
        produced: 0,
    };
    let result = run.run(phase, target);
    let samples: Vec<_> = run.members.iter().map(Member::health).collect();
    let problems: Vec<_> = samples.iter().flat_map(|it| it.problems.first()).collect();
    let proxy = fixture.proxy();
    proxy.heal();
    run.members.into_iter().for_each(|member| member.stop(STOP_TIMEOUT));
    result.map_err(|error| format!("{error}\n    {problems:?}"))?;
    Ok(Coverage { request_types: proxy.take_request_types(), was_injected: proxy.injected() > 0 })
}

struct Run<'a, F: Fixture> {
    fixture: &'a F,
    queues: Vec<QueueId>,
    ledger: Ledger,
    members: Vec<F::Member>,
    members_started: u32,
    /// The number of messages produced. Message `n` goes to queue `n % queues.len()`.
    produced: usize,
}

impl<F: Fixture> Run<'_, F> {
    fn run(&mut self, phase: Phase, target: Option<&Target>) -> Result<(), String> {
        let is_whole_life = match phase {
            Phase::Start(Start::Earliest) => true,
            Phase::Steady => false,
            _ => return Err(format!("{phase:?} has no case with slow requests")),
        };
        let proxy = self.fixture.proxy();
        let inject = || target.into_iter().for_each(|it| proxy.inject(it.clone(), Fault::Slow));
        self.produce(self.queues.len());
        if is_whole_life {
            inject();
        }
        self.start_member();
        self.await_commits()?;
        inject();
        let started = Instant::now();
        self.trickle("the fault has lasted", |_| started.elapsed() >= SUSTAINED_FOR)?;
        if is_whole_life {
            self.hand_over()?;
        }
        self.produce(self.queues.len());
        self.await_commits()?;
        self.fixture.check_writes(&self.ledger)
    }

    /// Replaces the member with a new one. The two overlap for a rebalance, if the fixture supports
    /// that.
    fn hand_over(&mut self) -> Result<(), String> {
        if self.fixture.rebalances() {
            self.start_member();
            self.trickle("both members have queues", Self::is_balanced)?;
        }
        self.members.remove(0).stop(STOP_TIMEOUT);
        if self.members.is_empty() {
            self.start_member();
        }
        Ok(())
    }

    fn trickle(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !is_reached(self) {
            self.check(&BTreeMap::new(), deadline, goal)?;
            let next = Instant::now() + MESSAGE_INTERVAL;
            self.produce(1);
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        Ok(())
    }

    fn await_commits(&self) -> Result<(), String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let committed = self.fixture.committed();
            self.check(&committed, deadline, "all messages are committed")?;
            if committed.values().sum::<u64>() == self.produced as u64 {
                return Ok(());
            }
            thread::sleep(4 * MESSAGE_INTERVAL);
        }
    }

    fn check(
        &self,
        committed: &BTreeMap<QueueId, u64>,
        deadline: Instant,
        goal: &str,
    ) -> Result<(), String> {
        self.ledger.check(committed)?;
        if let Some((queue, offset)) = self.ledger.first_redelivery() {
            return Err(format!("{queue} offset {offset} was redelivered, waiting until {goal}"));
        }
        if Instant::now() >= deadline {
            return Err(format!("timed out after {WAIT_TIMEOUT:?} waiting until {goal}"));
        }
        Ok(())
    }

    fn is_balanced(&self) -> bool {
        let counts: Vec<_> = self.members.iter().map(|it| it.health().assigned.len()).collect();
        !counts.contains(&0) && counts.iter().sum::<usize>() == self.queues.len()
    }

    fn start_member(&mut self) {
        self.members.push(self.fixture.start(self.members_started, SeekTo::Earliest, &self.ledger));
        self.members_started += 1;
    }

    /// Produces `count` messages round-robin. Each queue has one key, and the payload is
    /// `queue@offset`.
    fn produce(&mut self, count: usize) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let timestamp = i64::try_from(now.as_millis()).unwrap_or_default();
        let mut messages = Vec::new();
        for n in self.produced..self.produced + count {
            let queue = self.queues[n % self.queues.len()];
            let offset = Offset::new((n / self.queues.len()) as u64).expect("a small number");
            self.ledger.produced(queue, 0, Expect::Required);
            let message = Message::new(queue, offset).with_key(queue.to_string());
            let message = message.with_payload(format!("{queue}@{offset}"));
            messages.push(message.with_timestamp_ms(timestamp));
        }
        self.produced += count;
        self.fixture.produce(&messages);
    }
}
