//! One queue's crash isolation: its mark, and the calls that the mark allows.
//!
//! Invariants:
//!
//! 1. *A message gets its pass only after a mark that lists it is stored.*
//! 2. *While a changed mark is on its way, no call is added*, so that storing catches up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, QueueId};

use super::mark::{Mark, Stage, State, fingerprint};
use crate::observer::Event;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shared::epoch::Epoch;
use crate::report::ShownKey;

mod range;
mod suspects;

pub(crate) use self::range::Progress;
use self::range::Range;
pub(crate) use self::suspects::{Circumstances, Need, Witness};

/// An unused pass is withdrawn after this time: its message must not count as running.
const PASS_LASTS: Duration = Duration::from_secs(1);

/// Nothing waits for a call that has run for this long. It may hang, and keep all keys waiting.
pub(crate) const LONG_CALL: Duration = Duration::from_secs(2);

/// Tells an operator what turns it off.
const OPTION: &str = "(`isolate_crashes`)";

/// The state of one queue, for one assignment.
#[derive(Debug)]
pub(crate) struct Evidence {
    mark: Mark,
    /// The mark has changed since it was stored.
    is_dirty: bool,
    /// It was not dirty at the start of this round.
    may_add: bool,
    is_released: bool,
    since: Instant,
    range: Range,
    /// The recorded calls, and since when each has had its pass.
    calls: BTreeMap<u64, Option<Instant>>,
    /// The one of these whose turn it is during a pause.
    alone: Option<u64>,
    /// The messages of the mark that have been fetched.
    seen: BTreeMap<u64, Seen>,
    /// Why the mark cannot be stored.
    pub(crate) error: Option<String>,
}

#[derive(Debug)]
struct Seen {
    key: ShownKey,
    /// The process has survived the idle time before its trial.
    is_due: bool,
}

/// An open epoch, during one step of the source thread.
#[derive(Clone, Copy)]
pub(crate) struct Round<'a> {
    pub(crate) epoch: &'a Epoch,
    pub(crate) tracker: &'a Tracker,
    pub(crate) shards: &'a Shards,
    pub(crate) now: Instant,
}

impl Round<'_> {
    fn is_finished(&self, offset: u64) -> bool {
        offset < self.tracker.position().get() && !self.tracker.is_unfinished(offset)
    }

    fn wake(&self, offset: u64, shard: usize) {
        if let Some(cell) = self.shards.get(shard) {
            cell.shard.lock().wake_at_turnstile(self.epoch.number, offset);
            cell.notify();
        }
    }

    /// For how long the message has been running in this shard.
    fn running_for(&self, shard: usize, offset: u64) -> Option<Duration> {
        let shard = self.shards.get(shard)?.shard.lock();
        let mut running = shard.running_messages();
        let (.., since) = running.find(|it| (it.0, it.1) == (self.epoch.number, offset))?;
        Some(self.now.saturating_duration_since(since))
    }
}

impl Evidence {
    /// Takes over a stored mark. Also returns the number of crashes, if its owner has crashed.
    pub(crate) fn inherit(stored: &str, owner: u32, now: Instant) -> (Self, Option<u32>) {
        let mut mark = Mark::decode(stored).unwrap_or_default();
        // Its own mark may still say that a message runs alone.
        let is_dirty = mark.owner == owner && !mark.is_plain();
        let crashes = mark.inherit(owner).then_some(mark.crashes);
        let evidence = Self {
            mark,
            is_dirty,
            may_add: false,
            is_released: false,
            since: now,
            range: Range::default(),
            calls: BTreeMap::new(),
            alone: None,
            seen: BTreeMap::new(),
            error: None,
        };
        (evidence, crashes)
    }

    pub(crate) fn text(&self) -> String {
        self.mark.encode()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// The present [`text`](Self::text) is stored.
    pub(crate) fn stored(&mut self) {
        self.is_dirty = false;
        self.range.stored(&self.mark);
    }

    /// Messages below this offset may be admitted.
    pub(crate) fn limit(&self) -> u64 {
        self.range.limit()
    }

    /// Returns whether it has nothing to do until the queue is released.
    pub(crate) fn is_at_rest(&self, has_backlog: bool) -> bool {
        let is_ready = self.is_released || !has_backlog || self.limit() == u64::MAX;
        !self.is_dirty && self.mark.is_plain() && is_ready
    }

    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// The recorded calls that are not [long](LONG_CALL).
    pub(crate) fn recent_calls(&self, now: Instant) -> usize {
        let is_recent =
            |granted_at: &&Option<Instant>| granted_at.is_none_or(|at| now < at + LONG_CALL);
        self.calls.values().filter(is_recent).count()
    }

    /// `start` is the position of the new epoch, if it is known.
    pub(crate) fn begin_epoch(&mut self, start: Option<u64>) {
        self.end_epoch();
        self.range = Range::default();
        if start.is_some_and(|start| start < self.mark.start) {
            self.mark.recorded_to = 0; // A replay would be slow all the way.
        }
        (self.mark.start, self.mark.horizon) = (start.unwrap_or(self.mark.start), 0);
        self.is_released = false;
    }

    /// No further call of the epoch starts. One that is still running leaves no evidence.
    pub(crate) fn end_epoch(&mut self) {
        self.is_dirty |= self.has_calls();
        self.mark.end_calls();
        self.calls.clear();
        self.alone = None;
        self.set_idle(false);
    }

    /// The queue leaves this consumer without a crash.
    pub(crate) fn release(&mut self) {
        if !std::mem::replace(&mut self.is_released, true) {
            self.end_epoch();
            (self.mark.state, self.is_dirty) = (State::Closed, true);
        }
    }

    /// Recognizes the mark's messages in a fetch, before they are admitted. Returns the events.
    pub(crate) fn fetched(
        &mut self,
        messages: &[Message],
        epoch: &Epoch,
        hide: bool,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        self.mark.entries.retain(|&at, entry| {
            let found = messages.binary_search_by_key(&at, |message| message.offset().get());
            let Ok(message) = found.map(|index| &messages[index]) else { return true };
            let before = std::mem::replace(&mut entry.fingerprint, fingerprint(message));
            if entry.stage.has_fingerprint() && before != entry.fingerprint {
                self.is_dirty = true;
                return false;
            }
            let key = ShownKey::new(message.key(), hide);
            let seen = Seen { key: key.clone(), is_due: false };
            let is_new = self.seen.insert(at, seen).is_none();
            match entry.stage {
                Stage::Accused if is_new => {
                    let (queue, offset) = (epoch.queue, message.offset());
                    events.push(Event::CrashSuspected { queue, offset, key });
                }
                Stage::Blamed => epoch.turnstile.blame(at),
                _ => {}
            }
            true
        });
        events
    }

    /// Tells the turnstile which messages need a pass: all of them while the consumer `holds` its calls.
    pub(crate) fn restrict(&self, holds: bool, round: Round<'_>) {
        let named = self.mark.entries.iter().filter(|(_, entry)| entry.stage != Stage::Called);
        let below = if holds { u64::MAX } else { self.mark.recorded_to };
        let freed = round.epoch.turnstile.restrict(below, named.map(|(at, _)| *at).collect());
        freed.into_iter().for_each(|(offset, shard)| round.wake(offset, shard));
    }

    /// Starts a round: issues the passes of the stored mark, and takes out the calls that have ended. A
    /// call that has run for `stall_after` counts as ended, or it would prevent all others.
    pub(crate) fn review(
        &mut self,
        holds: bool,
        (committed, stall_after): (u64, Duration),
        round: Round<'_>,
    ) {
        self.may_add = !self.is_dirty;
        if !self.may_add && !holds {
            return;
        }
        let turnstile = &round.epoch.turnstile;
        for (offset, granted_at) in self.calls.clone() {
            let must_yield = holds && self.alone != Some(offset);
            let Some(granted_at) = granted_at else {
                if must_yield {
                    self.end_call(offset, false, round);
                } else if self.may_add {
                    self.calls.insert(offset, Some(round.now));
                    turnstile.grant(offset).into_iter().for_each(|it| round.wake(offset, it));
                }
                continue;
            };
            let withdraws = must_yield || round.now >= granted_at + PASS_LASTS;
            match turnstile.used_by(offset, withdraws).map(|it| round.running_for(it, offset)) {
                Some(Some(time)) if time < stall_after => self.note_age(offset, round.now),
                Some(_) => self.end_call(offset, true, round),
                None if withdraws => self.end_call(offset, false, round),
                None => {}
            }
        }
        let before = self.mark.entries.len();
        self.mark.entries.retain(|&offset, entry| match entry.stage {
            _ if self.calls.contains_key(&offset) => true,
            // Until then a restart may redeliver it.
            Stage::Blamed => offset >= committed,
            _ => !round.is_finished(offset),
        });
        self.is_dirty |= self.mark.entries.len() < before;
        self.seen.retain(|offset, _| self.mark.entries.contains_key(offset));
    }

    fn end_call(&mut self, offset: u64, was_called: bool, round: Round<'_>) {
        round.epoch.turnstile.collect(offset);
        self.calls.remove(&offset);
        self.alone.take_if(|alone| *alone == offset);
        self.is_dirty = true;
        let Some(entry) = self.mark.entries.get_mut(&offset) else { return };
        // A call that has returned, even with an error, has not crashed the process.
        match entry.stage.at_rest().filter(|_| !was_called) {
            Some(stage) => entry.stage = stage,
            None => drop(self.mark.entries.remove(&offset)),
        }
    }

    /// Records calls that wait for a pass, up to `most` in all. Long calls do not count.
    pub(crate) fn record_calls(&mut self, most: usize, has_success: bool, round: Round<'_>) {
        if !self.may_add || self.is_released || self.mark.state == State::Closed {
            return;
        }
        let mut requests = round.epoch.turnstile.requests(most);
        requests.retain(|&offset| {
            let is_finished = round.is_finished(offset);
            if is_finished {
                round.epoch.turnstile.forget(offset);
            }
            !is_finished && !self.calls.contains_key(&offset)
        });
        let Some(&last) = requests.last() else { return };
        // With few keys, the next messages would otherwise need a commit each.
        let next = (last + 1..self.mark.recorded_to).take(most / 2);
        let next = next.filter(|&offset| round.tracker.is_unfinished(offset));
        let wanted = requests.into_iter().map(|it| (it, most)).chain(next.map(|it| (it, most / 2)));
        let mut length = self.mark.encode().len();
        let mut calls = self.recent_calls(round.now);
        for (offset, most) in wanted {
            if calls >= most || self.mark.entries.contains_key(&offset) {
                continue;
            }
            if !self.mark.add_call(offset, has_success, &mut length) {
                return self.make_room();
            }
            self.calls.insert(offset, None);
            self.is_dirty = true;
            calls += 1;
        }
    }

    /// Suspects behind a stuck key must not keep every call out of the mark.
    fn make_room(&mut self) {
        let least = self.mark.entries.iter().rev().min_by_key(|(_, entry)| entry.stage);
        if let Some((&offset, _)) = least.filter(|_| self.calls.is_empty()) {
            self.mark.entries.remove(&offset);
            self.is_dirty = true;
        }
    }

    /// Ends a round: opens the mark, moves its horizon, and forgets crashes that the queue has passed.
    pub(crate) fn advance(&mut self, progress: &Progress, round: Round<'_>) {
        if self.may_add && !self.is_released {
            let is_busy =
                self.recent_calls(round.now) > 0 || !round.epoch.turnstile.requests(1).is_empty();
            self.is_dirty |= self.range.advance(&mut self.mark, progress, is_busy, round.now);
        }
    }

    /// The time after which running calls have to be checked. It grows with their age.
    pub(crate) fn check_in(&self, now: Instant) -> Option<Duration> {
        let newest = self.calls.values().map(|granted_at| granted_at.unwrap_or(now)).max()?;
        let wait = now.saturating_duration_since(newest) / 8;
        Some(wait.clamp(Duration::from_millis(1), PASS_LASTS))
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.range.is_recording(&self.mark) || self.alone.is_some() || self.accused().is_some()
    }

    pub(crate) fn suspects(&self) -> u64 {
        let is_suspect = |stage| (Stage::Suspect..=Stage::Trial).contains(&stage);
        self.mark.entries.values().filter(|entry| is_suspect(entry.stage)).count() as u64
    }

    fn accused(&self) -> Option<u64> {
        let mut entries = self.mark.entries.iter();
        entries.find(|(_, it)| matches!(it.stage, Stage::Accused | Stage::Trial)).map(|it| *it.0)
    }

    /// The queue's health problem.
    pub(crate) fn problem(&self, queue: QueueId, tracker: Option<&Tracker>) -> Option<String> {
        let name = |at: u64| {
            let key = self.seen.get(&at).map(|seen| format!(", key {}", seen.key));
            Offset::new(at).map(|at| format!("{queue}: offset {at}{}", key.unwrap_or_default()))
        };
        let mut blamed = self.mark.entries.iter().filter(|(at, entry)| {
            entry.stage == Stage::Blamed && tracker.is_some_and(|it| it.is_unfinished(**at))
        });
        if let Some(error) = &self.error {
            Some(format!("{queue}: the crash mark cannot be stored: {error}"))
        } else if let Some(name) = self.accused().and_then(name) {
            Some(format!("{name}: was running in two crashes, and waits to run alone {OPTION}"))
        } else if let Some(name) = blamed.next().and_then(|(at, _)| name(*at)) {
            Some(format!("{name}: crashed the process, and blocks its key"))
        } else {
            let Mark { crashes, recorded_to, .. } = self.mark;
            let what = format!("after {crashes} crashes, calls are recorded up to {recorded_to}");
            self.is_isolated()
                .then(|| format!("{queue}: {what}; suspects: {} {OPTION}", self.suspects()))
        }
    }
}
