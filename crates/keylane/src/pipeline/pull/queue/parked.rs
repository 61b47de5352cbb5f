//! Accounts for a queue's parked messages, and reports a key whose backlog blocks the queue.

use std::time::{Duration, Instant};

use keylane_source::Offset;

use super::{Queue, Reading};
use crate::observer::{Event, HeldBy};
use crate::pipeline::pull::budget::{Budget, Parked, Used};
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shard::Backlogs;

/// Head-of-line blocking is reported after this long, and is over when it was not seen for as long.
const NOTICED: Duration = Duration::from_secs(1);

/// The shortest time between two events about it.
const REPORT_AGAIN: Duration = Duration::from_secs(60);

/// A queue is under backpressure because of one key's backlog, while workers are idle.
#[derive(Debug)]
pub(super) struct Blocking {
    condition: Condition,
    seen_at: Instant,
    front: Front,
    /// `None` unless one key dominates and is stuck: a catch-up on few keys fills the limits too.
    description: Option<String>,
}

/// The progress of the longest backlog's first message.
#[derive(Debug, Clone, Copy)]
struct Front {
    offset: Offset,
    since: Instant,
    /// The longest that an earlier message has stayed first.
    slowest: Duration,
}

impl Front {
    fn new(offset: Offset, now: Instant) -> Self {
        Self { offset, since: now, slowest: Duration::ZERO }
    }

    fn advanced_to(self, offset: Offset, now: Instant) -> Self {
        let slowest = self.slowest.max(now.saturating_duration_since(self.since));
        if offset == self.offset { self } else { Self { offset, since: now, slowest } }
    }

    /// Slow calls are not stuck, so the wait is measured against the earlier ones.
    fn is_stuck(self, now: Instant) -> bool {
        now >= self.since + NOTICED.max(4 * self.slowest)
    }
}

impl Blocking {
    pub(super) fn problem(&self, now: Instant) -> Option<(&str, Duration)> {
        let is_current =
            self.condition.lasting(self.seen_at) >= NOTICED && now < self.seen_at + NOTICED;
        let description = self.description.as_deref().filter(|_| is_current)?;
        Some((description, self.condition.lasting(now)))
    }
}

impl Reading {
    /// Returns finished messages to the budget. They may still be counted as parked.
    pub(super) fn release(&mut self, messages: usize, bytes: usize, budget: &mut Budget) {
        let excess = (messages + 1).saturating_sub(self.used.messages);
        if excess > 0 && self.parked.resident.messages > 0 {
            let mut parked = self.parked;
            parked.resident.messages = parked.resident.messages.saturating_sub(excess);
            let parked = if parked.messages() == 0 { Parked::default() } else { parked };
            budget.count_parked(&mut self.used, &mut self.parked, parked);
        }
        budget.release(&mut self.used, messages, bytes);
    }

    /// Moves parked messages out of the working window. Their number grows only if that may find
    /// work for an idle worker, or another tenant.
    fn park(&mut self, found: &Backlogs, may_grow: bool, budget: &mut Budget) {
        let Backlogs { mut resident, mut spilled, heads, index, .. } = *found;
        resident += heads;
        // Spilled messages cannot return to the window, so their part is always charged.
        let of_spilled = index / (resident.messages + spilled.messages).max(1) * spilled.messages;
        (spilled.overhead, resident.overhead) =
            (spilled.overhead + of_spilled, resident.overhead + index - of_spilled);
        // One message stays: a queue without any is admitted whatever the limits say.
        let growth = if may_grow { self.used.messages.saturating_sub(1) } else { 0 };
        let allowed = (self.parked.messages() + growth).saturating_sub(spilled.messages);
        let room = budget.free_bytes() + self.parked.overhead + spilled.bytes;
        let room = room.saturating_sub(self.parked.spilled.bytes + spilled.overhead);
        let each = |total: usize| total / resident.messages.max(1);
        let messages = resident.messages.min(allowed).min(room / each(resident.overhead).max(1));
        let parked = Parked {
            resident: Used { messages, bytes: messages * each(resident.bytes) },
            spilled: Used { messages: spilled.messages, bytes: spilled.bytes },
            overhead: messages * each(resident.overhead) + spilled.overhead,
            index: spilled.overhead,
        };
        budget.count_parked(&mut self.used, &mut self.parked, parked);
    }
}

impl Queue {
    /// Takes what a sweep of the shards has found of this queue. `is_growing`: the window is full,
    /// and grows if workers stay idle.
    pub(in crate::pipeline) fn swept(
        &mut self,
        found: &Backlogs,
        is_idle: bool,
        is_growing: bool,
        turn: &mut Turn<'_>,
    ) {
        let has_budget = self.has_budget();
        let is_blocked = is_idle && !is_growing && self.has_backlog();
        let Some(reading) = self.reading_mut().filter(|_| has_budget) else { return };
        if turn.config.parks() {
            // A narrowed window counts only runnable messages, as far as the largest one has room.
            let has_room = turn.budget.is_narrowed()
                && turn.budget.in_flight().messages < turn.config.in_flight_max;
            reading.park(found, is_idle || has_room || turn.config.tenants.is_some(), turn.budget);
        }
        if is_blocked {
            self.note_blocking(found, turn);
        }
    }

    /// Returns whether it is stuck with parked messages in memory that now belongs to other queues.
    /// Large messages can fill the budget before a sweep sees that they are parked.
    pub(in crate::pipeline) fn occupies_reserves(&self, found: &Backlogs, turn: &Turn<'_>) -> bool {
        let (Some(reading), reserve) = (self.reading(), turn.budget.reserve_bytes()) else {
            return false;
        };
        let stall = reading.standstill.as_ref();
        turn.config.parks()
            && turn.budget.is_overcommitted()
            && reading.reserve_max > reserve
            && found.resident.bytes + found.heads.bytes > reserve
            && stall.is_some_and(|it| it.problem(turn.now, turn.config.stall_after).is_some())
    }

    fn note_blocking(&mut self, found: &Backlogs, turn: &Turn<'_>) {
        let (queue, end, now) = (self.id, self.end, turn.now);
        let (Some(reading), Some(longest)) = (self.reading_mut(), &found.longest) else { return };
        let in_flight = reading.used.messages + reading.parked.messages();
        let is_dominant = 8 * longest.messages >= in_flight;
        // Otherwise the queue has runnable messages, and waits for them.
        let runnable = in_flight.saturating_sub(found.resident.messages + found.spilled.messages);
        if longest.messages < 32 || runnable > (in_flight / 8).min(turn.config.fetch_max) {
            return;
        }
        let lag = reading.watermark().and_then(|watermark| end.lag(watermark.into()));
        let before = reading.blocking.take().filter(|it| now < it.seen_at + NOTICED);
        let front = before.as_ref().map_or(Front::new(longest.offset, now), |it| it.front);
        let front = front.advanced_to(longest.offset, now);
        let mut condition = before.map_or(Condition::new(now, NOTICED), |it| it.condition);
        let (key, messages) = (&longest.key, longest.messages);
        if !reading.is_stalled()
            && let Some(lasting) = condition.take_report(now, REPORT_AGAIN)
        {
            let (offset, key) = (longest.offset, Some(key.clone()));
            turn.report(Event::Held { queue, by: HeldBy::Key, offset, key, lag, lasting });
        }
        let description = (is_dominant && front.is_stuck(now)).then(|| {
            format!("{queue}: head-of-line blocking: {messages} messages wait behind key {key}")
        });
        reading.blocking = Some(Blocking { condition, seen_at: now, front, description });
    }
}
