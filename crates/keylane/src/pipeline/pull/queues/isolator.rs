//! Runs the rounds of crash isolation for all queues, and decides which message runs alone.
//!
//! Invariant: *no other call starts as long as a stored mark may say that a message runs alone, or that
//! the process idles.*

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Queues;
use crate::pipeline::pull::crashes::evidence::{Evidence, Need, Witness};
use crate::pipeline::pull::crashes::floor::{Floor, Holder};
use crate::pipeline::pull::turn::Turn;

/// The most recorded calls of the consumer, and of one queue. A crash makes them all suspects.
const CALLS_MAX: (usize, usize) = (128, 64);

/// The bounds of the idle time before a trial.
const IDLE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(120));

/// The bounds of the wait for a change that wakes nobody.
const POLL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// The consumer's part of crash isolation.
pub(crate) struct Isolator {
    floor: Arc<Floor>,
    /// Since when every call has needed a pass.
    holds: Option<Instant>,
    /// Since when it has had the floor.
    has_floor: Option<Instant>,
    /// The queue whose stored mark may say that a message runs alone, or that the process idles.
    engaged: Option<usize>,
    idles_until: Option<Instant>,
    has_success: bool,
    /// A call has returned.
    has_result: bool,
    next_due: Option<Instant>,
}

/// A message that waits to run alone, and the slot of its queue.
type Candidate = ((Need, u64), usize);

impl Isolator {
    pub(crate) fn new(floor: Arc<Floor>) -> Self {
        Self {
            floor,
            holds: None,
            has_floor: None,
            engaged: None,
            idles_until: None,
            has_success: false,
            has_result: false,
            next_due: None,
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.next_due
    }

    pub(crate) fn step(&mut self, queues: &mut Queues, turn: &mut Turn<'_>) {
        self.next_due = None;
        if queues.isolating.is_empty() && self.holds.is_none() && !self.floor.is_taken() {
            return;
        }
        let held = self.holds.is_some();
        let slots: Vec<_> = queues.isolating.iter().collect();
        slots.iter().for_each(|&slot| queues.all[slot].review_calls(held, turn));
        let has_calls = |&&slot: &&usize| {
            let (evidence, turnstile) = (queues.all[slot].evidence(), queues.all[slot].turnstile());
            evidence.is_some_and(Evidence::has_calls)
                || turnstile.is_some_and(|it| !it.requests(1).is_empty())
        };
        let active = slots.iter().filter(has_calls).count();
        let witness = self.witness(queues, &slots, active, turn);
        self.run_suspects(queues, &slots, witness, turn);
        let holds = self.holds.is_some();
        let all = (holds || held).then(|| (0..queues.all.len()).collect());
        for &slot in all.as_ref().unwrap_or(&slots) {
            queues.all[slot].round(turn).into_iter().for_each(|it| it.0.restrict(holds, it.1));
        }
        let most = (CALLS_MAX.0 / active.max(1)).clamp(1, CALLS_MAX.1);
        for slot in queues.isolating.take() {
            queues.change(slot, turn, |queue, turn| {
                if let Some((evidence, round)) = queue.round(turn).filter(|_| !holds) {
                    evidence.record_calls(most, self.has_success, round);
                }
                queue.advance_mark(turn);
            });
            let queue = &queues.all[slot];
            let wait = match queue.is_mark_pending() {
                true => Some(POLL.1),
                false => queue.evidence().and_then(|evidence| evidence.check_in(turn.now)),
            };
            wait.into_iter().for_each(|wait| self.wake_in(wait, turn.now));
        }
    }

    fn wake_in(&mut self, wait: Duration, now: Instant) {
        self.next_due = Some(self.next_due.map_or(now + wait, |due| due.min(now + wait)));
    }

    /// `active` is the number of isolated queues with calls.
    fn witness(
        &mut self,
        queues: &Queues,
        slots: &[usize],
        active: usize,
        turn: &Turn<'_>,
    ) -> Witness {
        let has_suspects =
            |&slot: &usize| queues.all[slot].evidence().is_some_and(|it| it.suspects() > 0);
        if !self.has_success && (active > 0 || slots.iter().any(has_suspects)) {
            for cell in turn.shards.iter() {
                let shard = cell.shard.lock();
                self.has_success |= shard.stats().succeeded > 0;
                self.has_result |= !shard.stats().call_us.is_empty();
            }
        }
        let mut turnstiles = queues.all.iter().filter_map(|queue| queue.turnstile());
        if self.has_success {
            Witness::Succeeded
        } else if active > 0
            || !slots.iter().any(has_suspects)
            || turnstiles.any(|it| !it.requests(1).is_empty())
            || has_running(turn)
        {
            if self.has_result { Witness::Failing } else { Witness::Pending }
        } else {
            Witness::None
        }
    }

    /// Holds all calls while a message waits to run alone, and starts it when the process is quiet.
    fn run_suspects(
        &mut self,
        queues: &mut Queues,
        slots: &[usize],
        witness: Witness,
        turn: &mut Turn<'_>,
    ) {
        let now = turn.now;
        let engaged = self.engaged.and_then(|slot| queues.all[slot].evidence());
        if engaged.is_some_and(Evidence::runs_alone) {
            return;
        }
        let candidate = self.choose(queues, slots, witness, turn);
        if self.idles_until.is_some() {
            return;
        }
        self.engaged.take_if(|slot| !queues.all[*slot].is_mark_pending());
        let wants = candidate.is_some() || self.engaged.is_some();
        let has_calls =
            |&slot: &usize| queues.all[slot].evidence().is_some_and(Evidence::has_calls);
        // Only if the turnstiles were closed before this look at the shards.
        let is_quiet = self.holds.is_some() && !slots.iter().any(has_calls) && !has_running(turn);
        let holder = self.floor.update(turn.shared, wants, is_quiet);
        self.holds = (holder != Holder::Nobody).then(|| self.holds.unwrap_or(now));
        self.has_floor = matches!(holder, Holder::Me { .. }).then(|| self.has_floor.unwrap_or(now));
        let waited = self.holds.map(|since| now.saturating_duration_since(since));
        waited.into_iter().for_each(|it| self.wake_in((it / 8).clamp(POLL.0, POLL.1), now));
        let is_overdue = self.has_floor.is_some_and(|at| now >= at + 2 * turn.config.stall_after);
        let is_ready = is_quiet && (is_overdue || holder == Holder::Me { are_others_quiet: true });
        let is_next = |(_, slot): &Candidate| is_ready && self.engaged.is_none_or(|it| it == *slot);
        let Some((message, slot)) = candidate.filter(is_next) else { return };
        let Some(evidence) = queues.all[slot].evidence_mut() else { return };
        self.engaged = Some(slot);
        if message.0 == Need::Idle {
            evidence.set_idle(true);
            self.idles_until = Some(now + idle_time(evidence.delay(), turn));
        } else {
            evidence.run_alone(message, witness, now);
        }
    }

    /// Returns the most urgent candidate. Ends the idle time if it has elapsed or is no longer needed.
    fn choose(
        &mut self,
        queues: &mut Queues,
        slots: &[usize],
        witness: Witness,
        turn: &Turn<'_>,
    ) -> Option<Candidate> {
        let (now, admits) = (turn.now, turn.shared.gate.admits());
        let of = |queues: &Queues, slot: usize| {
            let queue = &queues.all[slot];
            Some((queue.evidence()?.candidate(queue.turnstile()?, witness, now)?, slot))
        };
        if let Some((until, slot)) = self.idles_until.zip(self.engaged) {
            let is_needed = admits && of(queues, slot).is_some_and(|it| it.0.0 == Need::Idle);
            if is_needed && now < until {
                self.wake_in(until - now, now);
                return None;
            }
            self.idles_until = None;
            if let Some(evidence) = queues.all[slot].evidence_mut() {
                evidence.set_idle(false);
                is_needed.then(|| evidence.allow_trials());
            }
        }
        // The engaged queue needs one commit less.
        let rank = |&((need, _), slot): &Candidate| (need, self.engaged == Some(slot));
        slots.iter().filter(|_| admits).filter_map(|&slot| of(queues, slot)).max_by_key(rank)
    }
}

/// Returns whether a call is running that has not stalled.
fn has_running(turn: &Turn<'_>) -> bool {
    let is_recent = |(.., since): (u64, u64, Instant)| turn.now < since + turn.config.stall_after;
    turn.shards.iter().any(|cell| cell.shard.lock().running_messages().any(is_recent))
}

/// The idle time before a trial. A process that is killed at random rarely survives a hundred calls'
/// time and then dies within one. One that dies at a fixed age does so after `delay` again.
fn idle_time(delay: Duration, turn: &mut Turn<'_>) -> Duration {
    let (mut busy, mut calls) = (Duration::ZERO, 0);
    for cell in turn.shards.iter() {
        let shard = cell.shard.lock();
        (busy, calls) = (busy + shard.stats().busy, calls + shard.stats().call_us.len());
    }
    let time = IDLE.0 + 2 * delay + busy.mul_f64(100.0 / calls.max(1) as f64);
    time.min(IDLE.1) + IDLE.0.mul_f64(turn.numbers.random.fraction() / 3.0)
}
