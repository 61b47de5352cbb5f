//! Judges a group by its calls and its stored outputs. It knows nothing of the engine.
//!
//! A *lane* is one key's messages in one queue; a queue's messages without a key are one lane.

use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

use keylane_lab_member::{Call, End};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    /// Successful calls for a message that had succeeded before.
    pub(crate) repeats: usize,
    /// Calls that started while another call of their lane ran.
    pub(crate) overlaps: usize,
    /// Calls that overtook an earlier message of their lane. A lane may go back, but must then
    /// continue in order.
    pub(crate) reordered: usize,
}

/// What a group has done with the messages that were sent.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Verdict {
    /// The messages that had neither a successful call nor a dead letter: they were lost or stalled.
    pub(crate) unfinished: usize,
    pub(crate) faults: Faults,
    /// The dead letters of messages that are not poison.
    pub(crate) healthy_letters: usize,
    /// The successful messages without a stored output.
    pub(crate) lost_outputs: usize,
    /// The stored outputs that overtook an earlier one of their lane.
    pub(crate) reordered_outputs: usize,
    /// The median time for which a healthy message waited although its lane was free.
    pub(crate) median_wait: Duration,
    /// The longest such time.
    pub(crate) longest_wait: Duration,
    /// The finished messages per second, from the first call to the last.
    pub(crate) rate: f64,
}

/// What the judge sees.
pub(crate) struct Evidence<'a> {
    /// When each message was sent, by queue and offset.
    pub(crate) sent_us: &'a [Vec<u64>],
    /// The offset of each queue's poison message.
    pub(crate) poison_offset: Option<u64>,
    pub(crate) calls: Vec<Call>,
    /// The stored outputs in their topic's order, if the listener has any. Each reports its input.
    pub(crate) outputs: Option<Vec<Call>>,
}

impl AddAssign for Faults {
    fn add_assign(&mut self, other: Self) {
        self.repeats += other.repeats;
        self.overlaps += other.overlaps;
        self.reordered += other.reordered;
    }
}

/// Sorts the calls by their lanes and times, and returns each lane's calls.
fn lanes(calls: &mut [Call]) -> impl Iterator<Item = &[Call]> {
    calls.sort_by_key(|call| (call.queue, call.key, call.start_us, call.end_us));
    calls.chunk_by(|one, next| (one.queue, one.key) == (next.queue, next.key))
}

/// Returns the calls' distinct messages in their order.
fn messages<'a>(calls: impl Iterator<Item = &'a Call>) -> Vec<(u32, u64)> {
    let mut messages: Vec<_> = calls.map(|call| (call.queue, call.offset)).collect();
    messages.sort_unstable();
    messages.dedup();
    messages
}

/// Counts the messages with a successful call but no output.
pub(crate) fn lost_outputs(calls: &[Call], outputs: &[Call]) -> usize {
    let stored = messages(outputs.iter());
    let succeeded = messages(calls.iter().filter(|call| call.end == End::Done));
    succeeded.iter().filter(|message| stored.binary_search(message).is_err()).count()
}

impl Faults {
    pub(crate) fn among(mut calls: Vec<Call>) -> Self {
        let mut faults = Self::default();
        for lane in lanes(&mut calls) {
            faults.add_lane(lane);
        }
        faults
    }

    fn add_lane(&mut self, lane: &[Call]) {
        let messages = messages(lane.iter());
        let mut is_finished = vec![false; messages.len()];
        let mut next = 0;
        let mut busy_until_us = 0;
        let is_one_call = |one: &Call, next: &Call| {
            (one.start_us, one.end_us, one.end) == (next.start_us, next.end_us, next.end)
        };
        for batch in lane.chunk_by(is_one_call) {
            self.overlaps += usize::from(batch[0].start_us < busy_until_us);
            busy_until_us = batch[0].end_us.max(busy_until_us);
            let mut expected = next;
            for call in batch {
                let index = messages.partition_point(|(_, offset)| *offset < call.offset);
                self.reordered += usize::from(index > expected);
                expected = index + 1;
                if !call.has_failed() {
                    self.repeats += usize::from(is_finished[index]);
                    is_finished[index] = true;
                    next = expected;
                }
            }
        }
    }
}

impl Evidence<'_> {
    pub(crate) fn judge(mut self) -> Verdict {
        let finished = messages(self.calls.iter().filter(|call| !call.has_failed())).len();
        let mut letters = messages(self.calls.iter().filter(|call| call.end == End::DeadLetter));
        letters.retain(|(_, offset)| Some(*offset) != self.poison_offset);
        let first_us = self.calls.iter().map(|call| call.start_us).min().unwrap_or_default();
        let last_us = self.calls.iter().map(|call| call.end_us).max().unwrap_or_default();
        let mut verdict = Verdict {
            unfinished: self.sent_us.iter().map(Vec::len).sum::<usize>().saturating_sub(finished),
            healthy_letters: letters.len(),
            rate: finished as f64 / between(first_us, last_us.max(first_us + 1)).as_secs_f64(),
            ..Verdict::default()
        };
        if let Some(mut outputs) = self.outputs.take() {
            verdict.lost_outputs = lost_outputs(&self.calls, &outputs);
            for (position, output) in (0..).zip(&mut outputs) {
                (output.start_us, output.end_us) = (position, position);
            }
            verdict.reordered_outputs = Faults::among(outputs).reordered;
        }
        let mut waits = self.waits(first_us);
        waits.sort_unstable();
        verdict.median_wait = waits.get(waits.len() / 2).copied().unwrap_or_default();
        verdict.longest_wait = waits.last().copied().unwrap_or_default();
        Verdict { faults: Faults::among(self.calls), ..verdict }
    }

    /// Returns how long each healthy message waited for its first call. A wait begins when the
    /// message is sent, the group has begun its first call, and the lane's last call has ended.
    fn waits(&mut self, first_us: u64) -> Vec<Duration> {
        let mut waits = Vec::new();
        for lane in lanes(&mut self.calls) {
            let mut free_us = first_us;
            let mut highest = None;
            for call in lane {
                let sent_us = self.sent_us.get(call.queue as usize);
                let sent_us =
                    sent_us.and_then(|queue| queue.get(usize::try_from(call.offset).ok()?));
                if let Some(sent_us) = sent_us
                    && Some(call.offset) > highest
                    && Some(call.offset) != self.poison_offset
                {
                    waits.push(between(free_us.max(*sent_us), call.start_us));
                }
                highest = highest.max(Some(call.offset));
                free_us = free_us.max(call.end_us);
            }
        }
        waits
    }
}

impl Verdict {
    /// Returns the counts that no guarantee allows, with their names.
    pub(crate) fn violations(&self) -> [(&'static str, usize); 4] {
        [
            ("calls out of order", self.faults.reordered),
            ("overlaps", self.faults.overlaps),
            ("lost outputs", self.lost_outputs),
            ("outputs out of order", self.reordered_outputs),
        ]
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            ("unfinished", self.unfinished),
            ("healthy dead letters", self.healthy_letters),
            ("repeats", self.faults.repeats),
        ];
        for (name, count) in self.violations().into_iter().chain(counts) {
            if count > 0 {
                write!(f, "{count} {name}, ")?;
            }
        }
        let Self { median_wait, longest_wait, rate, .. } = self;
        write!(f, "waits of {median_wait:.1?} and up to {longest_wait:.1?}, {rate:.0} msg/s")
    }
}

pub(crate) fn between(earlier_us: u64, later_us: u64) -> Duration {
    Duration::from_micros(later_us.saturating_sub(earlier_us))
}

#[cfg(test)]
mod tests;
