//! Cuts a call of several messages down to the one that blocks it.
//!
//! The messages before that one are finished and those after it return to the shard, so only its own
//! key waits. This serves a thread that hangs, a future that computes, and a future that is pending.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::held::Held;
use super::{Call, Running, Shard, Verdict, Verdicts};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::Phase;

/// A call of several messages should take a twentieth of this. If it takes so long, one of them hangs,
/// or the thread waits for a processor.
pub(crate) const HANGS: Duration = Duration::from_millis(10);

/// A call that was cut while its runner was inside the listener.
#[derive(Debug)]
pub(super) struct Cut {
    /// The call that the runner still has.
    pub(super) original: Arc<Call>,
    /// The index of the remaining message in it.
    index: usize,
    /// The call that replaces it.
    remainder: Arc<Call>,
}

impl Shard {
    /// Cuts the calls that have run for `after`. Returns whether there was one.
    pub(crate) fn cut_calls(&mut self, after: Duration, now: Instant, out: &mut Effects) -> bool {
        let before = self.cut.len();
        let is_long = |since| now.saturating_duration_since(since) >= after;
        let long = self.calls_to_cut().filter(|(_, running)| is_long(running.since));
        for place in long.map(|(place, _)| place).collect::<Vec<_>>() {
            self.cut_call(place, now, out);
        }
        self.cut.len() > before
    }

    /// The number of cut calls whose runner has not returned yet.
    pub(crate) fn cuts(&self) -> usize {
        self.cut.len()
    }

    /// Returns whether a call is under way that is to be cut if it does not end.
    pub(crate) fn may_have_to_cut(&self) -> bool {
        self.calls_to_cut().next().is_some()
    }

    fn calls_to_cut(&self) -> impl Iterator<Item = (usize, &Running)> {
        self.running
            .iter()
            .filter(|(_, running)| self.settings.per_message && running.call.len() > 1)
    }

    /// Cuts the runner's own call, in which all earlier messages succeeded, and replaces it with the
    /// remainder.
    pub(crate) fn split(&mut self, call: &mut Arc<Call>, now: Instant, out: &mut Effects) {
        if !call.is_cut() {
            self.cut_call(call.place, now, out);
        }
        self.take_remainder(call);
    }

    pub(super) fn cut_call(&mut self, place: usize, now: Instant, out: &mut Effects) {
        let Some((index, all)) = self.running[place].call.cut() else { return };
        let (mut all, mut verdicts) = (Arc::new(all), Verdicts::default());
        let original = std::mem::replace(&mut self.running[place].call, Arc::clone(&all));
        verdicts.decide(&all, index, Verdict::GoesOn);
        verdicts.return_from(&all, index + 1);
        self.settle(&mut all, &mut verdicts, now, out);
        let remainder = self.going_on.take().expect("one message goes on");
        if original.abort.is_set() && remainder.runs[0].epoch.phase() == Phase::Fenced {
            remainder.abort.set(); // It has no waker yet.
        }
        self.cut.insert(original.number, Cut { original, index, remainder });
    }

    /// Gives the remaining message a call of its own, which holds its key.
    pub(super) fn go_on(&mut self, held: Held, call_number: u64, now: Instant) {
        let mut call = Call::default();
        call.push_held(held);
        call.is_remainder = true;
        let key = self.lanes.hold_key(call.lane_name(0), None);
        // The same number: a ticket may have been taken.
        (call.number, call.place) = (call_number, self.running.vacant_key());
        let (call, keys) = (Arc::new(call), key.into_iter().collect());
        self.running.insert(Running { call: Arc::clone(&call), since: now, keys });
        self.going_on = Some(call);
    }

    /// Replaces a call that was cut with its remainder. Returns the index that the message had.
    pub(super) fn take_remainder(&mut self, call: &mut Arc<Call>) -> usize {
        let cut = self.cut.remove(&call.number).expect("its message goes on");
        self.stats.delivered += call.delivered();
        *call = cut.remainder;
        cut.index
    }
}
