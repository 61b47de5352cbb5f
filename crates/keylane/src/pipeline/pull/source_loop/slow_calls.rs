//! Sees calls that take long though they were not expected to, and asks other threads to
//! [help](crate::pipeline::execute::help) with the messages behind them. Where a call has
//! several messages, all but the slow one are taken out of it.
//!
//! The source thread looks once a millisecond, and only as long as something waits that it has sent to a
//! thread which was not waiting for it: where every message finds its thread at rest, it sleeps.

use std::time::{Duration, Instant};

use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::listed::Listed;
use crate::pipeline::route::router::Router;
use crate::pipeline::shard::HANGS;
use crate::pipeline::shared::Shared;

/// The time between two looks.
const EVERY: Duration = Duration::from_millis(1);

/// The shards that were sent something that may have to wait.
#[derive(Debug, Default)]
pub(crate) struct SlowCalls {
    shards: Listed,
    next_at: Option<Instant>,
    /// The time from which on calls that hang are looked for: less often, since that takes each mutex.
    cut_at: Option<Instant>,
    /// Memory for the shards that something was sent to.
    sent: Vec<usize>,
}

impl SlowCalls {
    /// The time of the next look.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Asks for help where something was sent to a thread that is held up, or waits behind a call that
    /// turned out to be long.
    pub(crate) fn look(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        now: Instant,
    ) {
        router.take_sent(&mut self.sent);
        while let Some(shard) = self.sent.pop() {
            if shards.get(shard).is_some_and(|cell| cell.sent(now)) {
                self.add(shard, now);
            }
        }
        if self.next_at.is_some_and(|at| at <= now) {
            self.look_at_listed(shards, shared, now);
        }
    }

    fn add(&mut self, shard: usize, now: Instant) {
        self.shards.add(shard);
        let soon = now + EVERY;
        self.next_at = Some(self.next_at.map_or(soon, |at| at.min(soon)));
    }

    fn look_at_listed(&mut self, shards: &Shards, shared: &Shared, now: Instant) {
        // After a pause, all threads are told to look.
        let admits = shared.gate.admits();
        let cuts = self.cut_at.is_none_or(|at| at <= now);
        if cuts {
            self.cut_at = Some(now + HANGS);
        }
        // Where nothing waits, only a call that hangs is of interest.
        let mut next = HANGS;
        self.shards.retain(|shard| {
            let Some(cell) = shards.get(shard) else { return false };
            let Some(thread) = cell.thread().filter(|_| admits) else { return false };
            let may_hang =
                if cuts { cell.cut_calls(HANGS, now, shared) } else { thread.is_in_call() };
            let waits = cell.waiting() > 0 || cell.shard.lock().has_work(now, Some(now));
            if waits {
                next = EVERY;
                if thread.is_held_up(now) {
                    thread.ask();
                }
            }
            waits || may_hang
        });
        self.next_at = (!self.shards.is_empty()).then(|| now + next);
    }

    /// Gives memory of their own to messages that wait for a thread that is held up: a few of them
    /// would keep the buffers of their fetches alive. And cuts calls that hang on a helper's thread:
    /// nothing may have been sent to their shard since.
    pub(crate) fn look_at_all(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        now: Instant,
    ) {
        for cell in shards.iter() {
            cell.cut_calls(HANGS, now, shared);
            cell.shard.lock().detach_aged(now, shared.turnover());
        }
        for cell in shards.iter().filter(|cell| cell.is_held_up(now)) {
            self.add(cell.index, now);
            router.detach_overflow_of(cell.index);
            cell.detach_waiting(&shared.signals);
        }
    }
}
