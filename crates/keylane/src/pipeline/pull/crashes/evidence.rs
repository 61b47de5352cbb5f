//! The crash isolation state of one queue: its mark (the stored crash record), and the calls that
//! the mark allows.
//!
//! Invariants:
//!
//! 1. *A message gets its pass (permission to run) only after a mark that lists it is stored.*
//! 2. *No call is added to the mark while a changed mark is being stored*. Otherwise the stored
//!    mark might never be up to date.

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
pub(crate) use self::suspects::{IsolationStep, OtherCalls, TrialConditions};

/// A message's permission to run is withdrawn if it is unused for this long. Otherwise the waiting
/// message would keep counting as running.
const PASS_TIMEOUT: Duration = Duration::from_secs(1);

/// Crash isolation stops waiting for a call after this long, because a hung call would hold up all
/// keys.
pub(crate) const LONG_CALL: Duration = Duration::from_secs(2);

/// Appended to health problems, so that an operator knows which option turns the feature off.
const OPTION: &str = "(`isolate_crashes`)";

/// The crash isolation state of one queue, for one assignment.
#[derive(Debug)]
pub(crate) struct CrashRecord {
    mark: Mark,
    /// Whether the mark has changed since it was last stored.
    is_dirty: bool,
    /// Whether calls may be added to the crash mark in this round. This is true only if all changes
    /// to the mark were already stored when the round began.
    may_add: bool,
    is_released: bool,
    since: Instant,
    range: Range,
    /// The offsets of the calls that the crash mark lists. Each maps to the time at which the call
    /// was allowed to run, or to `None` until it is allowed.
    calls: BTreeMap<u64, Option<Instant>>,
    /// The offset of the message that may run alone while crash isolation pauses all other calls.
    alone: Option<u64>,
    /// The messages listed in the mark that have been fetched, by offset.
    seen: BTreeMap<u64, Seen>,
    /// The error from the last attempt to load or store the mark, if it failed.
    pub(crate) error: Option<String>,
}

#[derive(Debug)]
struct Seen {
    key: ShownKey,
    /// Whether this message may now run alone, to decide whether it causes the crashes (its trial).
    /// Set once the process has survived the preceding idle period.
    is_due: bool,
}

/// A view of an open epoch during one step of the source thread.
#[derive(Clone, Copy)]
pub(crate) struct EpochView<'a> {
    pub(crate) epoch: &'a Epoch,
    pub(crate) tracker: &'a Tracker,
    pub(crate) shards: &'a Shards,
    pub(crate) now: Instant,
}

impl EpochView<'_> {
    fn is_finished(&self, offset: u64) -> bool {
        offset < self.tracker.position().get() && !self.tracker.is_unfinished(offset)
    }

    fn wake(&self, offset: u64, shard: usize) {
        if let Some(cell) = self.shards.get(shard) {
            cell.shard.lock().wake_at_turnstile(self.epoch.number, offset);
            cell.notify();
        }
    }

    /// Returns how long the message has been running in this shard, or `None` if it is not running.
    fn running_for(&self, shard: usize, offset: u64) -> Option<Duration> {
        let shard = self.shards.get(shard)?.shard.lock();
        let mut running = shard.in_flight().running_messages();
        let (.., since) = running.find(|it| (it.0, it.1) == (self.epoch.number, offset))?;
        Some(self.now.saturating_duration_since(since))
    }
}

impl CrashRecord {
    /// Takes over the crash mark that the queue's previous owner has stored. Also returns the crash
    /// count if the mark's previous owner crashed.
    pub(crate) fn inherit(stored: &str, owner: u32, now: Instant) -> (Self, Option<u32>) {
        let mut mark = Mark::decode(stored).unwrap_or_default();
        // This consumer wrote the mark itself earlier. The mark may still say that a message is
        // running alone, so rewrite the mark.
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

    /// Records that the current [`text`](Self::text) has been stored.
    pub(crate) fn stored(&mut self) {
        self.is_dirty = false;
        self.range.stored(&self.mark);
    }

    /// Returns the offset below which the stored mark allows messages to be admitted.
    pub(crate) fn limit(&self) -> u64 {
        self.range.limit()
    }

    /// Returns whether crash isolation has no work for this queue until the queue is released.
    pub(crate) fn is_at_rest(&self, has_backlog: bool) -> bool {
        let is_ready = self.is_released || !has_backlog || self.limit() == u64::MAX;
        !self.is_dirty && self.mark.is_plain() && is_ready
    }

    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Counts the calls listed in the crash mark that have not yet become [long](LONG_CALL).
    pub(crate) fn recent_calls(&self, now: Instant) -> usize {
        let is_recent =
            |granted_at: &&Option<Instant>| granted_at.is_none_or(|at| now < at + LONG_CALL);
        self.calls.values().filter(is_recent).count()
    }

    /// Resets the state for a new epoch. `start` is its start position, if known.
    pub(crate) fn begin_epoch(&mut self, start: Option<u64>) {
        self.end_epoch();
        self.range = Range::default();
        if start.is_some_and(|start| start < self.mark.start) {
            self.mark.recorded_to = 0; // Recording every call would slow the whole replay.
        }
        (self.mark.start, self.mark.horizon) = (start.unwrap_or(self.mark.start), 0);
        self.is_released = false;
    }

    /// Forgets the calls that the crash mark lists for this epoch. A later crash is not attributed
    /// to any such call, even if the call is still running.
    pub(crate) fn end_epoch(&mut self) {
        self.is_dirty |= self.has_calls();
        self.mark.end_calls();
        self.calls.clear();
        self.alone = None;
        self.set_idle(false);
    }

    /// Closes the crash mark, to record that this consumer gave up the queue without crashing.
    pub(crate) fn release(&mut self) {
        if !std::mem::replace(&mut self.is_released, true) {
            self.end_epoch();
            (self.mark.state, self.is_dirty) = (State::Closed, true);
        }
    }

    /// Checks whether a fetch contains messages that the crash mark lists, before they are
    /// admitted. Returns the events to report.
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

    /// Tells the shards, through the epoch's turnstile, which messages need permission (a pass) to
    /// run. If `holds` is set, every message needs permission.
    pub(crate) fn restrict(&self, holds: bool, round: EpochView<'_>) {
        let named = self.mark.entries.iter().filter(|(_, entry)| entry.stage != Stage::Called);
        let below = if holds { u64::MAX } else { self.mark.recorded_to };
        let freed = round.epoch.turnstile.restrict(below, named.map(|(at, _)| *at).collect());
        freed.into_iter().for_each(|(offset, shard)| round.wake(offset, shard));
    }

    /// Starts a round of crash isolation. Allows the calls listed in the stored mark to run, and
    /// removes the calls that have ended. A call that has run for the `stall_after` duration counts
    /// as ended, because it would otherwise block all other calls.
    pub(crate) fn review(
        &mut self,
        holds: bool,
        (committed, stall_after): (u64, Duration),
        round: EpochView<'_>,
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
            let withdraws = must_yield || round.now >= granted_at + PASS_TIMEOUT;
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
            // A message that is blamed for a crash stays in the mark until its offset is committed,
            // because a restart may redeliver the message.
            Stage::Blamed => offset >= committed,
            _ => !round.is_finished(offset),
        });
        self.is_dirty |= self.mark.entries.len() < before;
        self.seen.retain(|offset, _| self.mark.entries.contains_key(offset));
    }

    fn end_call(&mut self, offset: u64, was_called: bool, round: EpochView<'_>) {
        round.epoch.turnstile.remove_pass(offset);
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

    /// Records in the crash mark the calls that are waiting for permission to run. `most` limits
    /// the total number of recorded calls, not counting long-running calls.
    pub(crate) fn record_calls(&mut self, most: usize, has_success: bool, round: EpochView<'_>) {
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
        // Also record the messages at the following offsets. Otherwise, if there are few keys, each
        // message would need its own commit before it could run.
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

    /// Evicts the least suspicious entry if the crash mark is full but lists no running call.
    /// Otherwise suspected messages that wait behind a stuck key could fill the mark, and no call
    /// could be recorded.
    fn make_room(&mut self) {
        let least = self.mark.entries.iter().rev().min_by_key(|(_, entry)| entry.stage);
        if let Some((&offset, _)) = least.filter(|_| self.calls.is_empty()) {
            self.mark.entries.remove(&offset);
            self.is_dirty = true;
        }
    }

    /// Ends a round of crash isolation. Records in the mark that the queue is in use and up to
    /// which offset messages may be admitted. Also forgets earlier crashes once the queue has
    /// progressed past their offsets.
    pub(crate) fn advance(&mut self, progress: &Progress, round: EpochView<'_>) {
        if self.may_add && !self.is_released {
            let is_busy =
                self.recent_calls(round.now) > 0 || !round.epoch.turnstile.requests(1).is_empty();
            self.is_dirty |= self.range.advance(&mut self.mark, progress, is_busy, round.now);
        }
    }

    /// Returns the delay until running calls should be checked again. The delay grows with the age
    /// of the calls.
    pub(crate) fn next_check_delay(&self, now: Instant) -> Option<Duration> {
        let newest = self.calls.values().map(|granted_at| granted_at.unwrap_or(now)).max()?;
        let wait = now.saturating_duration_since(newest) / 8;
        Some(wait.clamp(Duration::from_millis(1), PASS_TIMEOUT))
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

    /// Describes the queue's crash isolation as a health problem, if there is one.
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
