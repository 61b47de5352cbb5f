//! Detects listener calls, tickets and hooks that do not complete. It interrupts nothing.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::execute::cell::Hook;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::finding::{Finding, Subject};
use crate::pipeline::shard::CallSnapshot;
use crate::report::ShownKey;

/// The running calls, tickets and hooks of each shard, as of the last check.
#[derive(Debug)]
pub(crate) struct Stalls {
    next_at: Instant,
    shards: Vec<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    calls: Vec<SeenCall>,
    /// The message of the oldest overdue ticket, and when the ticket was issued.
    ticket: Option<(QueueId, Offset, ShownKey, Instant)>,
    /// The stalled hook, if there is one.
    hook: Option<Hook>,
}

/// A running call, as seen at the last check.
#[derive(Debug)]
struct SeenCall {
    /// The message that the listener is processing. `since` is when it started on that message.
    watched: CallSnapshot,
    since: Instant,
    is_stalled: bool,
}

impl Stalls {
    pub(crate) fn new(next_at: Instant) -> Self {
        Self { next_at, shards: Vec::new() }
    }

    /// Returns when the next check is due.
    pub(crate) fn next_at(&self) -> Instant {
        self.next_at
    }

    /// Checks every shard for work that has been running for at least the `after`
    /// duration. Schedules the next check one `tick` later. The check is scheduled sooner if a
    /// running call or hook would become overdue before then.
    pub(crate) fn check(
        &mut self,
        shards: &Shards,
        (tick, after): (Duration, Duration),
        now: Instant,
    ) {
        self.next_at = now + tick;
        self.shards.resize_with(shards.len(), Seen::default);
        for (seen, cell) in self.shards.iter_mut().zip(shards.iter()) {
            let shard = cell.shard.lock();
            let watched: Vec<_> = shard.reports().watched().collect();
            let ticket = shard.reports().old_tickets(now, after).max_by_key(|old| old.3);
            drop(shard);
            seen.update_calls(watched.into_iter(), now);
            seen.ticket = ticket.map(|(queue, offset, key, age)| (queue, offset, key, now - age));
            for call in &mut seen.calls {
                call.is_stalled = now >= call.since + after;
                if !call.is_stalled {
                    self.next_at = self.next_at.min(call.since + after);
                }
            }
            seen.hook = cell.hook();
            if let Some(hook) = seen.hook.take_if(|hook| now < hook.since + after) {
                self.next_at = self.next_at.min(hook.since + after);
            }
        }
    }

    /// Returns each call, ticket and hook that was stalled at the last check.
    pub(crate) fn findings(&self, now: Instant) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut add = |subject, event| {
            findings.push(Finding::new(subject, ProblemKind::Stall, None, event));
        };
        for (shard, seen) in self.shards.iter().enumerate() {
            let stalled = |queue, offset, key, since, is_ticket| {
                let running_for = now.saturating_duration_since(since);
                Event::Stalled { queue, offset, key, shard, running_for, is_ticket }
            };
            for call in seen.calls.iter().filter(|call| call.is_stalled && call.watched.has_started)
            {
                let CallSnapshot { queue, offset, key, .. } = call.watched.clone();
                let subject = Subject::Call(queue, offset, call.since);
                add(subject, stalled(queue, offset, key, call.since, false));
            }
            if let Some((queue, offset, key, since)) = seen.ticket.clone() {
                add(Subject::Tickets(shard), stalled(queue, offset, key, since, true));
            }
            if let Some(Hook { what, since, .. }) = seen.hook {
                let running_for = now.saturating_duration_since(since);
                add(Subject::Hook(shard, since), Event::HookStalled { what, shard, running_for });
            }
        }
        findings
    }

    /// Returns a problem if async calls have stalled before their first poll.
    pub(crate) fn runtime_problem(&self) -> Option<Problem> {
        let calls = self.shards.iter().flat_map(|seen| &seen.calls);
        let unpolled = calls.filter(|call| call.is_stalled && !call.watched.has_started).count();
        let what = format!("the async runtime is blocked: {unpolled} calls wait for a worker");
        (unpolled > 0).then(|| Problem::new(ProblemKind::Stall, None, what))
    }
}

impl Seen {
    /// Updates the list of running calls, keeping the start time of those that have not progressed.
    fn update_calls(&mut self, watched: impl Iterator<Item = CallSnapshot>, now: Instant) {
        let mut before: HashMap<_, _> =
            self.calls.drain(..).map(|seen| (seen.watched.call, seen)).collect();
        self.calls.extend(watched.map(|watched| {
            match before.remove(&watched.call) {
                Some(seen) if seen.watched == watched => seen,
                // Time spent waiting for the async runtime does not count against the listener.
                Some(seen) if !seen.watched.has_started => {
                    SeenCall { watched, since: now, is_stalled: false }
                }
                _ => {
                    // The first message has been running since the call began. For a later message
                    // the start time is unknown, so count from now.
                    let since = if watched.cursor == 0 { watched.since } else { now };
                    SeenCall { watched, since, is_stalled: false }
                }
            }
        }));
    }
}
