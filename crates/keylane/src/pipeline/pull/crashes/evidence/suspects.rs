//! Chooses which of a queue's suspect messages runs next while other calls are paused.
//!
//! A *suspect* was running during a crash. It becomes *accused* if the process crashes again during
//! its next call. It then gets a *trial*: it runs alone after an idle period, and is *blamed* if
//! the process crashes a third time.

use std::time::{Duration, Instant};

use super::CrashRecord;
use crate::pipeline::pull::crashes::mark::{Stage, State};
use crate::pipeline::pull::crashes::pause::{IDLE_MAX, Waiting};
use crate::pipeline::shared::turnstile::Turnstile;

/// How long an accused message (one that was running during two crashes) waits for another message
/// to succeed. The wait is limited because all other messages may fail. After the wait, the message
/// gets its trial if an earlier process has seen another message succeed before running this
/// message. Otherwise the message runs but is not blamed for a crash, because an application bug
/// may be crashing every call.
const WAITS_FOR_SUCCESS: Duration = Duration::from_secs(20);

/// The minimum time that the process must survive before a trial. In a trial, a message runs alone,
/// and is blamed if the process crashes.
const SURVIVAL_MIN: Duration = Duration::from_secs(3);
/// Slow calls lengthen the time that the process must survive before a suspected message runs
/// alone. This caps the added time, because the waiting message may be healthy.
const SURVIVAL_FOR_CALLS_MAX: Duration = Duration::from_secs(35);

/// The next isolation step for a message, in ascending order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IsolationStep {
    Call,
    /// A period in which no call runs. It precedes a trial, in which a suspected message runs
    /// alone.
    Idle,
    Trial,
}

impl IsolationStep {
    /// Returns a sort key for choosing among a queue's messages by offset, or among queues by slot.
    ///
    /// Suspects run from the highest offset down, because an older message is more likely to hang.
    /// Trials run from the lowest offset up, because that suspect was started last before the
    /// crash, and so is its likeliest cause.
    pub(crate) fn priority(self, place: u64) -> (Self, u64) {
        (self, if self == Self::Call { place } else { u64::MAX - place })
    }
}

/// Whether other messages show that the listener works in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherCalls {
    Succeeded,
    /// Other messages are running or waiting, but no call has returned yet.
    Pending,
    /// Other messages are running or waiting, and some have returned, all without success.
    Failing,
    None,
}

/// The conditions for a trial that are not stored in the queue's own crash record. In a trial, a
/// suspected message runs alone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrialConditions {
    pub(crate) other_calls: OtherCalls,
    pub(crate) mean_call: Duration,
    /// Whether a suspected message of any queue is still running, and could crash the process
    /// during the trial.
    pub(crate) runs_suspect: bool,
    /// Whether the queue is at a barrier, so that none of its other messages can run.
    pub(crate) is_at_barrier: bool,
    pub(crate) now: Instant,
}

impl CrashRecord {
    /// Returns the next step and the offset of the most urgent message that waits to run alone.
    /// [`IsolationStep::priority`] breaks ties.
    pub(crate) fn candidate(
        &self,
        turnstile: &Turnstile,
        circumstances: TrialConditions,
    ) -> Option<(IsolationStep, u64)> {
        let TrialConditions { other_calls, mean_call, runs_suspect, is_at_barrier, now } =
            circumstances;
        let has_waited = now >= self.since + WAITS_FOR_SUCCESS;
        let has_survived = now + IDLE_MAX >= self.since + self.survival(mean_call);
        let candidates = self.mark.entries.iter().filter_map(|(&offset, entry)| {
            let is_confirmed = match other_calls {
                OtherCalls::Succeeded => true,
                OtherCalls::Pending => false,
                OtherCalls::Failing => entry.is_vouched && has_waited,
                OtherCalls::None => entry.is_vouched || is_at_barrier,
            };
            let need = match entry.stage {
                _ if self.calls.contains_key(&offset) => return None,
                // A message that is already blamed for a crash runs again only if an operator has
                // requested a retry.
                Stage::Suspect | Stage::Blamed => IsolationStep::Call,
                Stage::Accused if is_confirmed && (runs_suspect || !has_survived) => return None,
                Stage::Accused if is_confirmed && self.seen.get(&offset)?.is_due => {
                    IsolationStep::Trial
                }
                Stage::Accused if is_confirmed => IsolationStep::Idle,
                Stage::Accused if has_waited => IsolationStep::Call,
                _ => return None,
            };
            turnstile.is_requested(offset).then_some((need, offset))
        });
        candidates
            .max_by_key(|&(need, offset)| need.priority(offset))
            .filter(|_| self.mark.state != State::Closed)
    }

    /// Returns how long the process must survive before a trial. The process is idle only for the
    /// last part of that time.
    ///
    /// The wait rules out external causes. A process that is killed at random is unlikely to
    /// survive for a hundred call durations and then die during the one call of the trial. A
    /// process that is killed at a fixed age dies during the wait, because the wait lasts longer
    /// than the previous process did.
    pub(crate) fn survival(&self, mean_call: Duration) -> Duration {
        let for_calls = mean_call.saturating_mul(100).min(SURVIVAL_FOR_CALLS_MAX);
        SURVIVAL_MIN + for_calls.max(2 * self.delay())
    }

    pub(crate) fn count_waiting(&self, waiting: &mut Waiting) {
        for entry in self.mark.entries.values() {
            waiting.suspects += u32::from(entry.stage == Stage::Suspect);
            waiting.accused += u32::from(entry.stage == Stage::Accused);
        }
    }

    /// Lets this message run alone. No other call starts until its call ends or its time is up.
    pub(crate) fn begin_solo_run(
        &mut self,
        (need, offset): (IsolationStep, u64),
        other_calls: OtherCalls,
        now: Instant,
    ) {
        let Some(entry) = self.mark.entries.get_mut(&offset) else { return };
        debug_assert!(self.alone.is_none() && self.mark.state == State::Open);
        if need == IsolationStep::Trial {
            entry.stage = Stage::Trial;
        }
        self.alone = Some(offset);
        self.record_call(offset, other_calls, now);
    }

    /// Returns how long ago the message that runs alone was allowed to start, or `None` if its call
    /// has ended.
    pub(crate) fn solo_run_duration(&self, now: Instant) -> Option<Duration> {
        let granted_at = self.calls.get(&self.alone?)?;
        Some(granted_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at)))
    }

    /// Stops pausing other calls for a message that has run alone for too long. The message's call
    /// continues alongside the other calls, so a crash can no longer be attributed to that message.
    pub(crate) fn end_solo_run(&mut self) {
        let entry = self.alone.take().and_then(|offset| self.mark.entries.get_mut(&offset));
        if let Some(entry) = entry.filter(|entry| entry.stage == Stage::Trial) {
            entry.stage = Stage::Accused;
            self.is_dirty = true;
        }
    }

    /// Records the call of a suspected message in the crash mark, whether or not other calls are
    /// paused for it. If the process crashes during that call, a suspect advances to the stage
    /// `Accused`.
    pub(crate) fn record_call(&mut self, offset: u64, other_calls: OtherCalls, now: Instant) {
        let has_room = self.mark.has_room_for_fingerprint();
        if let Some(entry) = self.mark.entries.get_mut(&offset) {
            entry.is_vouched |= other_calls == OtherCalls::Succeeded;
            if entry.stage == Stage::Suspect && has_room {
                entry.stage = Stage::Alone;
                let delay = now.saturating_duration_since(self.since).as_millis();
                self.mark.delay_ms = u32::try_from(delay).unwrap_or(u32::MAX);
            } else if entry.stage == Stage::Suspect {
                entry.stage = Stage::Called;
            }
        }
        self.calls.insert(offset, None);
        self.is_dirty = true;
    }

    /// Counts the suspected messages that have a recent call recorded in the crash mark. A call is
    /// recent if less than the `age` duration has passed since it was allowed to start.
    pub(crate) fn starting_suspects(&self, age: Duration, now: Instant) -> usize {
        let running = self.mark.entries.iter().filter(|(_, entry)| entry.stage == Stage::Alone);
        let passes = running.filter_map(|(offset, _)| self.calls.get(offset));
        passes.filter(|granted_at| granted_at.is_none_or(|at| now < at + age)).count()
    }

    /// Returns whether a running message was also running during an earlier crash.
    pub(crate) fn runs_suspect(&self) -> bool {
        self.calls.keys().any(|offset| self.seen.contains_key(offset))
    }

    /// Updates the mark's record of how long this owner has had the queue, while a suspected
    /// message runs. The recorded time stays above half of the true time. The next process must
    /// survive for longer than this owner before a trial. Otherwise a process that is always killed
    /// at the same age would again die during a long call, and that call's message would be blamed.
    pub(super) fn note_age(&mut self, offset: u64, now: Instant) {
        let is_alone = self.mark.entries.get(&offset).is_some_and(|it| it.stage == Stage::Alone);
        let age = now.saturating_duration_since(self.since);
        if is_alone && age > Duration::from_secs(1).max(self.delay() * 3 / 2) {
            self.mark.delay_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
            self.is_dirty = true;
        }
    }

    /// Records in the crash mark whether the process is deliberately idle before a trial.
    pub(crate) fn set_idle(&mut self, is_idle: bool) {
        let (from, to) =
            if is_idle { (State::Open, State::Idle) } else { (State::Idle, State::Open) };
        if self.mark.state == from {
            (self.mark.state, self.is_dirty) = (to, true);
        }
    }

    /// Allows each fetched suspect to run alone for its trial. Called once the process has survived
    /// the idle period.
    pub(crate) fn allow_trials(&mut self) {
        self.seen.values_mut().for_each(|seen| seen.is_due = true);
    }

    /// Returns how long the previous owner had held the queue when it crashed while running a
    /// suspect.
    fn delay(&self) -> Duration {
        Duration::from_millis(self.mark.delay_ms.into())
    }
}
