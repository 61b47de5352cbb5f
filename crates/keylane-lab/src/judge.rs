//! Judges a group by its calls, its commits and its stored outputs. It knows nothing of the engine.
//!
//! A *lane* is one key's messages in one queue; a queue's messages without a key are one lane. A
//! *tenure* is the calls of one member in one queue, from one assignment to the next.

mod findings;
mod health;
mod lanes;
mod tenures;

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use crate::protocol::{Call, End};
pub use findings::{Findings, Symptom};
pub use health::Diagnosis;
pub(crate) use health::{HealthCheck, is_healthy};
pub(crate) use tenures::Account;

/// Whether a group has to handle a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// At least once.
    Required,
    /// It need not, because compaction may remove the message first.
    Optional,
    /// It must not, because the message precedes the group's start position.
    Skipped,
}

/// A message that a broker has acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sent {
    pub(crate) at_us: u64,
    pub(crate) expect: Expect,
}

impl Sent {
    pub(crate) fn is_required(&self) -> bool {
        self.expect == Expect::Required
    }
}

/// What a group has done with the messages that were sent.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Verdict {
    pub(crate) findings: Findings,
    /// The median time for which a healthy message waited although its lane was free.
    pub(crate) median_wait: Duration,
    /// The 99th percentile of those times.
    pub(crate) p99_wait: Duration,
    /// The longest of them.
    pub(crate) longest_wait: Duration,
    /// The finished messages per second, from the first call to the last.
    pub(crate) rate: f64,
}

/// What the judge sees.
#[derive(Default)]
pub(crate) struct Evidence {
    /// The messages, by queue and offset.
    pub(crate) sent: Vec<Vec<Sent>>,
    /// The offset of each queue's poison message.
    pub(crate) poison_offset: Option<u64>,
    /// Whether each queue is one lane, whatever its keys.
    pub(crate) is_queue_locked: bool,
    pub(crate) members: Vec<Account>,
    /// When a commit was first seen to cover each message, by queue and offset.
    pub(crate) committed_us: Vec<Vec<u64>>,
    /// The queue and the offset of each commit that was below the one before it.
    pub(crate) lower_commits: Vec<(u32, u64)>,
    /// The stored outputs in their topic's order, if the listener has any. Each reports its input.
    pub(crate) outputs: Option<Vec<Call>>,
}

/// Returns the entry for a call's message.
fn entry<'a, T>(by_queue: &'a [Vec<T>], call: &Call) -> Option<&'a T> {
    by_queue.get(call.queue as usize)?.get(usize::try_from(call.offset).ok()?)
}

pub(crate) fn is_required(sent: &[Vec<Sent>], call: &Call) -> bool {
    entry(sent, call).is_some_and(Sent::is_required)
}

impl Evidence {
    pub(crate) fn judge(mut self) -> Verdict {
        let mut findings = Findings::default();
        self.members.iter_mut().for_each(Account::excuse_frozen_calls);
        if self.is_queue_locked {
            self.members.iter_mut().flat_map(|it| &mut it.calls).for_each(|call| call.key = 0);
        }
        for &(queue, offset) in &self.lower_commits {
            findings.add(Symptom::LowerCommit, &Call { queue, offset, ..Call::default() });
        }
        tenures::check(&self.members, &mut findings);
        let mut calls: Vec<_> = self.members.iter().flat_map(|it| &it.calls).copied().collect();
        let finished = self.check_messages(&calls, &mut findings);
        lanes::check(
            &mut calls,
            |call| is_required(&self.sent, call),
            |symptom, call| {
                if !matches!(symptom, Symptom::Reversal | Symptom::StaleOutput) {
                    findings.add(symptom, call);
                }
            },
        );
        self.check_outputs(&calls, &mut findings);
        let first_us = calls.iter().map(|call| call.start_us).min().unwrap_or_default();
        let last_us = calls.iter().map(|call| call.end_us).max().unwrap_or_default();
        let mut waits = self.waits(&mut calls, first_us);
        waits.sort_unstable();
        Verdict {
            findings,
            median_wait: waits.get(waits.len() / 2).copied().unwrap_or_default(),
            p99_wait: waits.get(waits.len() * 99 / 100).copied().unwrap_or_default(),
            longest_wait: waits.last().copied().unwrap_or_default(),
            rate: finished as f64 / between(first_us, last_us.max(first_us + 1)).as_secs_f64(),
        }
    }

    /// Compares the calls with what was sent and committed. Returns how many messages are finished.
    fn check_messages(&self, calls: &[Call], findings: &mut Findings) -> usize {
        let mut finishes: Vec<_> = calls.iter().filter(|call| !call.has_failed()).collect();
        for call in &finishes {
            if entry(&self.sent, call).is_none_or(|sent| sent.expect == Expect::Skipped) {
                findings.add(Symptom::Unexpected, call);
            } else if entry(&self.committed_us, call).is_some_and(|at_us| *at_us < call.start_us) {
                findings.add(Symptom::CallBelowCommit, call);
            }
            if call.end == End::DeadLetter && Some(call.offset) != self.poison_offset {
                findings.add(Symptom::HealthyLetter, call);
            }
        }
        finishes.sort_unstable_by_key(|call| (call.queue, call.offset, call.end_us));
        finishes.dedup_by_key(|call| (call.queue, call.offset));
        let mut rest = finishes.iter().peekable();
        for (queue, sent) in (0..).zip(&self.sent) {
            for (offset, _) in (0..).zip(sent).filter(|(_, it)| it.is_required()) {
                while rest.next_if(|call| (call.queue, call.offset) < (queue, offset)).is_some() {}
                match rest.next_if(|call| (call.queue, call.offset) == (queue, offset)) {
                    None => findings
                        .add(Symptom::Unfinished, &Call { queue, offset, ..Call::default() }),
                    Some(call)
                        if entry(&self.committed_us, call).is_some_and(|at| *at < call.end_us) =>
                    {
                        findings.add(Symptom::EarlyCommit, call);
                    }
                    Some(_) => {}
                }
            }
        }
        finishes.len()
    }

    fn check_outputs(&self, calls: &[Call], findings: &mut Findings) {
        let Some(mut outputs) = self.outputs.clone() else { return };
        let lost = without_outputs(calls, &outputs).into_iter();
        lost.filter(|call| is_required(&self.sent, call))
            .for_each(|it| findings.add(Symptom::LostOutput, &it));
        for (position, output) in (0..).zip(&mut outputs) {
            (output.start_us, output.end_us) = (position, position);
        }
        lanes::check(
            &mut outputs,
            |call| is_required(&self.sent, call),
            |symptom, call| match symptom {
                Symptom::Overtake => findings.add(Symptom::OutputOvertake, call),
                Symptom::Reordered => findings.add(Symptom::ReorderedOutput, call),
                Symptom::Reversal => findings.add(Symptom::RepeatedOutput, call),
                Symptom::StaleOutput => findings.add(symptom, call),
                _ => {}
            },
        );
    }

    /// Returns how long each required, healthy message waited for its first call. A wait begins when
    /// the message is sent, the group has begun its first call, and the lane's last call has ended.
    /// A repeat of a finished message does not count as that call: it would hide a takeover's wait.
    fn waits(&self, calls: &mut [Call], first_us: u64) -> Vec<Duration> {
        let mut waits = Vec::new();
        for lane in lanes::split(calls) {
            let mut free_us = first_us;
            let mut highest = None;
            let mut finished = None;
            for call in lane {
                if let Some(sent) = entry(&self.sent, call).filter(|sent| sent.is_required())
                    && Some(call.offset) > highest
                    && Some(call.offset) != self.poison_offset
                {
                    waits.push(between(free_us.max(sent.at_us), call.start_us));
                }
                highest = highest.max(Some(call.offset));
                if Some(call.offset) > finished {
                    free_us = free_us.max(call.end_us);
                }
                if call.end == End::Done {
                    finished = finished.max(Some(call.offset));
                }
            }
        }
        waits
    }
}

/// Returns a successful call of each message that has no output.
pub(crate) fn without_outputs(calls: &[Call], outputs: &[Call]) -> Vec<Call> {
    let mut seen: HashSet<_> = outputs.iter().map(|it| (it.queue, it.offset)).collect();
    let is_missing = |call: &&Call| call.end == End::Done && seen.insert((call.queue, call.offset));
    calls.iter().filter(is_missing).copied().collect()
}

impl Findings {
    /// Checks only the order and the repeats of these calls.
    pub(crate) fn among(mut calls: Vec<Call>) -> Self {
        let mut findings = Self::default();
        lanes::check(&mut calls, |_| true, |symptom, call| findings.add(symptom, call));
        findings
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (symptom, count, _) in self.findings.found() {
            write!(f, "{count} {symptom}, ")?;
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
