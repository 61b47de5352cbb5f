//! Runs crash isolation for all queues, and decides which message runs alone while other calls are
//! paused.
//!
//! Invariant: *no other call starts while a stored crash mark may say that a message is on trial
//! (running alone to decide whether it is to blame), or that the process is running no call.*

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Queues;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::crashes::evidence::{
    CrashRecord, IsolationStep, LONG_CALL, OtherCalls, TrialConditions,
};
use crate::pipeline::pull::crashes::floor::{Floor, Holder};
use crate::pipeline::pull::crashes::pause::{IDLE_JITTER, IDLE_MAX, Pause, Waiting};

/// The maximum number of calls that crash marks list at a time, per consumer and per queue. After a
/// crash, all of those messages are suspected.
const CALLS_MAX: (usize, usize) = (128, 64);

/// The maximum number of suspected messages that start together after the time allowed for pausing
/// other calls is used up. If the process crashes, the next process must have time to run each of
/// these messages alone.
const UNPAUSED_MAX: usize = 4;
/// How long a suspected message counts against `UNPAUSED_MAX` after it has started. The time is
/// limited because the message's call may hang, and a hanging call must not block the keys of the
/// other suspects.
const UNPAUSED_SLICE: Duration = Duration::from_millis(250);

/// The minimum and maximum interval for polling state changes that do not wake the source thread.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// The consumer-wide state of crash isolation.
pub(crate) struct Isolator {
    floor: Arc<Floor>,
    /// The pause of ordinary calls. While it lasts, a call starts only with the source thread's
    /// permission.
    pause: Pause,
    /// The message that is running alone: its queue's slot, its isolation step, and its time limit.
    current: Option<(usize, IsolationStep, Duration)>,
    /// The slot of the queue whose stored crash mark may record a trial (a suspected message
    /// running alone), or the idle period before a trial.
    engaged_slot: Option<usize>,
    idles_until: Option<Instant>,
    has_success: bool,
    /// Whether any call has returned in this consumer.
    has_result: bool,
    next_due: Option<Instant>,
}

/// A message that waits to run alone: its next step and offset, and its queue's slot.
type Candidate = ((IsolationStep, u64), usize);

impl Isolator {
    pub(crate) fn new(floor: Arc<Floor>) -> Self {
        Self {
            floor,
            pause: Pause::default(),
            current: None,
            engaged_slot: None,
            idles_until: None,
            has_success: false,
            has_result: false,
            next_due: None,
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.next_due
    }

    pub(crate) fn step(&mut self, queues: &mut Queues, cx: &mut StepContext<'_>) {
        self.next_due = None;
        if queues.isolating.is_empty() && !self.pause.is_on() && !self.floor.is_taken() {
            self.pause.renew();
            return;
        }
        let held = self.pause.is_on();
        let slots: Vec<_> = queues.isolating.iter().collect();
        slots.iter().for_each(|&slot| queues.all[slot].review_calls(held, cx));
        let has_calls = |&&slot: &&usize| {
            let (evidence, turnstile) =
                (queues.all[slot].crashes.record(), queues.all[slot].state.turnstile());
            evidence.is_some_and(CrashRecord::has_calls)
                || turnstile.is_some_and(|it| !it.requests(1).is_empty())
        };
        let active = slots.iter().filter(has_calls).count();
        let other_calls = self.other_calls(queues, &slots, active, cx);
        self.run_suspects(queues, &slots, other_calls, cx);
        let holds = self.pause.is_on();
        let all = (holds || held).then(|| (0..queues.all.len()).collect());
        for &slot in all.as_ref().unwrap_or(&slots) {
            queues.all[slot].round(cx).into_iter().for_each(|it| it.0.restrict(holds, it.1));
        }
        let most = (CALLS_MAX.0 / active.max(1)).clamp(1, CALLS_MAX.1);
        for slot in queues.isolating.take() {
            queues.change(slot, cx, |queue, cx| {
                if let Some((evidence, round)) = queue.round(cx).filter(|_| !holds) {
                    evidence.record_calls(most, self.has_success, round);
                }
                queue.advance_mark(cx);
                // The queue has forgotten its crashes and will not be checked again, so let its
                // messages run without permission now.
                if !queue.needs_isolation_checks()
                    && let Some((evidence, round)) = queue.round(cx)
                {
                    evidence.restrict(holds, round);
                }
            });
            let queue = &queues.all[slot];
            let wait = match queue.is_mark_pending() {
                true => Some(POLL_INTERVALS.1),
                false => {
                    queue.crashes.record().and_then(|evidence| evidence.next_check_delay(cx.now))
                }
            };
            wait.into_iter().for_each(|wait| self.wake_in(wait, cx.now));
        }
    }

    fn wake_in(&mut self, wait: Duration, now: Instant) {
        self.next_due = Some(self.next_due.map_or(now + wait, |due| due.min(now + wait)));
    }

    /// Determines whether other messages show that the listener works. `active` counts the queues
    /// under crash isolation whose calls are running or waiting for permission.
    fn other_calls(
        &mut self,
        queues: &Queues,
        slots: &[usize],
        active: usize,
        cx: &StepContext<'_>,
    ) -> OtherCalls {
        let has_suspects =
            |&slot: &usize| queues.all[slot].crashes.record().is_some_and(|it| it.suspects() > 0);
        if !self.has_success && (active > 0 || slots.iter().any(has_suspects)) {
            for cell in cx.shards.iter() {
                let shard = cell.shard.lock();
                self.has_success |= shard.stats().succeeded > 0;
                self.has_result |= !shard.stats().call_us.is_empty();
            }
        }
        let mut turnstiles = queues.all.iter().filter_map(|queue| queue.state.turnstile());
        if self.has_success {
            OtherCalls::Succeeded
        } else if active > 0
            || !slots.iter().any(has_suspects)
            || turnstiles.any(|it| !it.requests(1).is_empty())
            || has_running(cx.config.stall_after, cx)
        {
            if self.has_result { OtherCalls::Failing } else { OtherCalls::Pending }
        } else {
            OtherCalls::None
        }
    }

    /// Pauses all calls while a message waits to run alone, and starts that message once no other
    /// call is running.
    fn run_suspects(
        &mut self,
        queues: &mut Queues,
        slots: &[usize],
        other_calls: OtherCalls,
        cx: &mut StepContext<'_>,
    ) {
        let now = cx.now;
        let mut waiting = Waiting::default();
        evidence_of(queues, slots).for_each(|evidence| evidence.count_waiting(&mut waiting));
        if self.is_running_alone(queues, waiting, now) {
            return;
        }
        if !self.pause.is_on() && evidence_of(queues, slots).all(|it| it.suspects() == 0) {
            self.pause.renew();
        }
        let circumstances = TrialConditions {
            other_calls,
            mean_call: if waiting.accused > 0 { mean_call(cx) } else { Duration::ZERO },
            runs_suspect: evidence_of(queues, slots).any(CrashRecord::runs_suspect),
            is_at_barrier: false,
            now,
        };
        if self.idles(queues, slots, circumstances, cx) {
            return;
        }
        self.engaged_slot.take_if(|slot| !queues.all[*slot].is_mark_pending());
        let next = self.choose(queues, slots, circumstances, waiting, cx);
        // Finding no running call is conclusive only if calls were already paused before the shards
        // were checked. Otherwise a call may start right after the check.
        let is_quiet = self.pause.is_on()
            && evidence_of(queues, slots).all(|evidence| evidence.recent_calls(now) == 0)
            && !has_running(LONG_CALL, cx);
        let wants_floor = next.is_some() || self.engaged_slot.is_some();
        let holder = self.floor.update(cx.shared, wants_floor, is_quiet);
        self.pause.set(holder != Holder::Nobody, now);
        if self.pause.is_on() {
            self.wake_in(
                (self.pause.lasting(now) / 8).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1),
                now,
            );
        }
        if is_quiet {
            self.pause.set_drained();
        }
        let Some((((need, offset), slot), share)) = next else { return };
        // A suspected message may start alongside earlier suspects whose calls are slow. The idle
        // period and a trial must wait until all recent calls have ended.
        let is_ready = if need == IsolationStep::Call { self.pause.is_drained() } else { is_quiet };
        let has_floor = holder == Holder::Me { are_others_quiet: true };
        if !is_ready || !has_floor || self.engaged_slot.is_some_and(|engaged| engaged != slot) {
            return;
        }
        let Some(evidence) = queues.all[slot].crashes.record_mut() else { return };
        if need != IsolationStep::Call {
            self.engaged_slot = Some(slot);
        }
        if need == IsolationStep::Idle {
            let jitter = IDLE_JITTER.mul_f64(cx.numbers.random.fraction());
            let idle_time = evidence.survival(circumstances.mean_call).min(IDLE_MAX) + jitter;
            evidence.set_idle(true);
            self.idles_until = Some(now + idle_time.min(share));
        } else {
            evidence.begin_solo_run((need, offset), other_calls, now);
            self.current = Some((slot, need, share));
        }
    }

    /// Returns whether a message is still running alone. Once its time is up, it no longer counts
    /// as running alone.
    fn is_running_alone(&mut self, queues: &mut Queues, waiting: Waiting, now: Instant) -> bool {
        let Some((slot, need, share)) = self.current else { return false };
        if let Some(evidence) = queues.all[slot].crashes.record_mut()
            && let Some(lasting) = evidence.solo_run_duration(now)
        {
            // The message's time limit starts only when the message is allowed to run. That
            // permission requires a commit, which may never succeed. So also check the total time
            // allowed for pauses.
            if lasting < share && self.pause.share(need, waiting, now).is_some() {
                self.wake_in((share - lasting).min(POLL_INTERVALS.1), now);
                return true;
            }
            evidence.end_solo_run();
        }
        self.current = None;
        false
    }

    /// Returns whether the process is deliberately idle before a trial. Ends the idle period if it
    /// has elapsed or is no longer needed.
    fn idles(
        &mut self,
        queues: &mut Queues,
        slots: &[usize],
        circumstances: TrialConditions,
        cx: &StepContext<'_>,
    ) -> bool {
        let Some((until, engaged)) = self.idles_until.zip(self.engaged_slot) else { return false };
        let need = candidate(queues, engaged, circumstances).map(|((need, _), _)| need);
        let is_needed = cx.shared.gate.admits() && need == Some(IsolationStep::Idle);
        if is_needed && cx.now < until {
            self.wake_in(until - cx.now, cx.now);
            return true;
        }
        self.idles_until = None;
        queues.all[engaged].crashes.record_mut().into_iter().for_each(|it| it.set_idle(false));
        for &slot in slots.iter().filter(|_| is_needed) {
            queues.all[slot].crashes.record_mut().into_iter().for_each(CrashRecord::allow_trials);
        }
        false
    }

    /// Returns the most urgent message that waits to run alone, and how long it may pause other
    /// calls. Once the time allowed for pauses is used up, such messages run alongside the others,
    /// a few at a time.
    fn choose(
        &self,
        queues: &mut Queues,
        slots: &[usize],
        circumstances: TrialConditions,
        waiting: Waiting,
        cx: &StepContext<'_>,
    ) -> Option<(Candidate, Duration)> {
        if !cx.shared.gate.admits() {
            return None;
        }
        loop {
            // Prefer the queue whose stored crash mark already records a trial or an idle period,
            // because continuing there saves a commit.
            let rank = |&((need, _), slot): &Candidate| {
                (need, self.engaged_slot == Some(slot), need.priority(slot as u64))
            };
            let candidates =
                slots.iter().filter_map(|&slot| candidate(queues, slot, circumstances));
            let next @ ((need, offset), slot) = candidates.max_by_key(rank)?;
            if let Some(share) = self.pause.share(need, waiting, cx.now) {
                return Some((next, share));
            }
            if self.pause.is_on() {
                return None; // The running pause would withdraw the candidate's pass.
            }
            let starting =
                evidence_of(queues, slots).map(|it| it.starting_suspects(UNPAUSED_SLICE, cx.now));
            if starting.sum::<usize>() >= UNPAUSED_MAX {
                return None; // Recorded calls are polled, so another round follows.
            }
            // The loop terminates, because a message whose call is recorded is not chosen again.
            queues.all[slot].crashes.record_mut()?.record_call(
                offset,
                circumstances.other_calls,
                cx.now,
            );
        }
    }
}

fn evidence_of<'a>(
    queues: &'a Queues,
    slots: &'a [usize],
) -> impl Iterator<Item = &'a CrashRecord> {
    slots.iter().filter_map(|&slot| queues.all[slot].crashes.record())
}

fn candidate(queues: &Queues, slot: usize, circumstances: TrialConditions) -> Option<Candidate> {
    let queue = &queues.all[slot];
    let circumstances =
        TrialConditions { is_at_barrier: queue.state.runs_barrier(), ..circumstances };
    Some((queue.crashes.record()?.candidate(queue.state.turnstile()?, circumstances)?, slot))
}

/// Returns whether a running call started less than the `age` duration ago, and has not stalled.
fn has_running(age: Duration, cx: &StepContext<'_>) -> bool {
    let age = age.min(cx.config.stall_after);
    let is_recent = |(.., since): (u64, u64, Instant)| cx.now < since + age;
    cx.shards.iter().any(|cell| cell.shard.lock().in_flight().running_messages().any(is_recent))
}

fn mean_call(cx: &StepContext<'_>) -> Duration {
    let mut busy = Duration::ZERO;
    let mut calls = 0;
    for cell in cx.shards.iter() {
        let shard = cell.shard.lock();
        busy += shard.stats().busy;
        calls += shard.stats().call_us.len();
    }
    busy.div_f64(calls.max(1) as f64)
}
