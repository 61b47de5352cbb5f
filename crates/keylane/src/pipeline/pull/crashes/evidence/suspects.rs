//! Chooses the message of a queue that runs alone next.

use std::time::{Duration, Instant};

use super::Evidence;
use crate::pipeline::pull::crashes::mark::{Stage, State};
use crate::pipeline::shared::turnstile::Turnstile;

/// An accused message waits this long for another one to succeed; the others may only fail.
/// Then it has its trial if it is vouched for. Otherwise it runs without being blamed for a crash: all
/// keys may be accused, after a release in which every call aborted.
const WAITS_FOR_SUCCESS: Duration = Duration::from_secs(20);

/// What a message needs next, in ascending order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    Call,
    /// The idle time before a trial.
    Idle,
    Trial,
}

/// Whether other messages show that the listener works in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witness {
    Succeeded,
    /// Others are running or waiting.
    Pending,
    /// The same, and some have returned without success.
    Failing,
    None,
}

impl Evidence {
    /// The most urgent message that waits to run alone. Of equals it is the newest, because an old one
    /// is more likely to hang.
    pub(crate) fn candidate(
        &self,
        turnstile: &Turnstile,
        witness: Witness,
        now: Instant,
    ) -> Option<(Need, u64)> {
        let has_waited = now >= self.since + WAITS_FOR_SUCCESS;
        let candidates = self.mark.entries.iter().filter_map(|(&offset, entry)| {
            let is_witnessed = match witness {
                Witness::Succeeded => true,
                Witness::Pending => false,
                Witness::Failing => entry.is_vouched && has_waited,
                Witness::None => entry.is_vouched,
            };
            let need = match entry.stage {
                // A blamed message asks only after an operator has requested a retry.
                Stage::Suspect | Stage::Blamed => Need::Call,
                Stage::Accused if is_witnessed && self.seen.get(&offset)?.is_due => Need::Trial,
                Stage::Accused if is_witnessed => Need::Idle,
                Stage::Accused if has_waited => Need::Call,
                _ => return None,
            };
            turnstile.is_requested(offset).then_some((need, offset))
        });
        candidates.max().filter(|_| self.mark.state != State::Closed)
    }

    /// Records that this message is the only call of the process.
    pub(crate) fn run_alone(
        &mut self,
        (need, offset): (Need, u64),
        witness: Witness,
        now: Instant,
    ) {
        let Some(entry) = self.mark.entries.get_mut(&offset) else { return };
        debug_assert!(self.calls.is_empty() && self.mark.state == State::Open);
        entry.is_vouched |= witness == Witness::Succeeded;
        if entry.stage == Stage::Suspect {
            entry.stage = Stage::Alone;
            let delay = now.saturating_duration_since(self.since).as_millis();
            self.mark.delay_ms = u32::try_from(delay).unwrap_or(u32::MAX);
        } else if need == Need::Trial {
            entry.stage = Stage::Trial;
        }
        self.calls.insert(offset, None);
        (self.alone, self.is_dirty) = (Some(offset), true);
    }

    /// Keeps the stored delay above half of the queue's age while a suspect runs alone. Otherwise a
    /// kill at a fixed age would hit a long call again after the idle time.
    pub(super) fn note_age(&mut self, offset: u64, now: Instant) {
        let is_alone = self.mark.entries.get(&offset).is_some_and(|it| it.stage == Stage::Alone);
        let age = now.saturating_duration_since(self.since);
        if is_alone && age > Duration::from_secs(1).max(self.delay() * 3 / 2) {
            self.mark.delay_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
            self.is_dirty = true;
        }
    }

    pub(crate) fn runs_alone(&self) -> bool {
        self.alone.is_some()
    }

    /// Records whether the process idles before a trial.
    pub(crate) fn set_idle(&mut self, is_idle: bool) {
        let (from, to) =
            if is_idle { (State::Open, State::Idle) } else { (State::Idle, State::Open) };
        if self.mark.state == from {
            (self.mark.state, self.is_dirty) = (to, true);
        }
    }

    /// The process has survived the idle time.
    pub(crate) fn allow_trials(&mut self) {
        self.seen.values_mut().for_each(|seen| seen.is_due = true);
    }

    /// How long after its start the crash happened in which a message ran alone.
    pub(crate) fn delay(&self) -> Duration {
        Duration::from_millis(self.mark.delay_ms.into())
    }
}
