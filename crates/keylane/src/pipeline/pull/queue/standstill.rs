//! Notices a queue that does not move, and says which message it stands behind.

use std::time::{Duration, Instant};

use keylane_source::Offset;

use super::{Queue, Reading, State};
use crate::observer::{Event, HeldBy, LONG_HOLD};
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::pull::tracker::{Tracker, Unfinished};
use crate::pipeline::pull::turn::Turn;
use crate::report::{HoldingState, ShownKey};

/// A queue whose backlog gets no budget: it has stood behind the same message since then.
#[derive(Debug)]
pub(super) struct Standstill {
    /// The first unfinished message; `None` where nothing is in flight.
    behind: Option<Offset>,
    condition: Condition,
    /// The cause, and the last event in words with the limit that was reached.
    told: Option<(HeldBy, String)>,
}

impl Standstill {
    /// The problem that a report on health names, and how long it has lasted. A message that fails
    /// is a problem at once, the span or a barrier after ten seconds, and a full budget after the option
    /// `stall_after`.
    pub(super) fn problem(&self, now: Instant, after: Duration) -> Option<(&str, Duration)> {
        let (by, what) = self.told.as_ref()?;
        let lasting = self.condition.lasting(now);
        let after = match by {
            HeldBy::Budget => after,
            HeldBy::Span | HeldBy::Barrier => after.min(LONG_HOLD),
            _ => Duration::ZERO,
        };
        (lasting >= after).then_some((what, lasting))
    }
}

impl Reading {
    /// Returns whether an event has named the message that it stalls behind.
    pub(super) fn is_stalled(&self) -> bool {
        self.standstill.as_ref().is_some_and(|it| it.told.is_some())
    }

    /// Returns whether it has stood behind the same message since the last look.
    fn stands_still(&self) -> bool {
        let first = self.tracker.as_ref().and_then(Tracker::first_unfinished);
        let behind = first.map(|first| first.offset);
        self.standstill.as_ref().is_some_and(|before| before.behind == behind)
    }
}

impl Queue {
    /// Says that the queue has waited for too long to be read.
    pub(in crate::pipeline) fn watch_start(&mut self, turn: &Turn<'_>) {
        let State::Starting(starting) = &mut self.state else { return };
        let (after, waits_for) = (turn.config.stall_after, starting.waits_for.in_words());
        if starting.condition.lasting(turn.now) >= after
            && let Some(waiting) = starting.condition.take_report(turn.now, after)
        {
            turn.report(Event::NotRead { queue: self.id, waits_for, waiting });
        }
    }

    /// Looks at a queue whose messages wait for budget, and says so if it has stood behind the same one
    /// since the last look. `tick` is the time between two looks.
    pub(in crate::pipeline) fn watch_backlog(&mut self, tick: Duration, turn: &Turn<'_>) {
        let (queue, end, now) = (self.id, self.end, turn.now);
        let (slot, waits_for_mark) = (self.slot, self.waits_for_mark());
        let Some(reading) = self.reading_mut().filter(|_| !waits_for_mark) else { return };
        if reading.stands_still() {
            reading.detach_backlog();
        }
        let is_at_barrier = reading.is_at_barrier();
        let Some(tracker) = &mut reading.tracker else { return };
        let is_full = !tracker.has_room(turn.config.span_max);
        let first = tracker.first_unfinished();
        if first.is_none() && reading.used.messages > 0 {
            return; // All of it was finished just now, and its budget comes back next.
        }
        let behind = first.as_ref().map(|first| first.offset);
        let new = || Standstill { behind, condition: Condition::new(now, tick), told: None };
        let standstill = reading.standstill.get_or_insert_with(new);
        if standstill.behind != behind {
            *standstill = new(); // It moves.
        }
        let Some(lasting) = standstill.condition.take_report(now, turn.config.stall_after) else {
            return;
        };
        let lag = end.lag(tracker.watermark().into());
        let (by, offset, key) = match first {
            // A queue with nothing in flight may have any message that there is room for.
            None => {
                let Some(message) = reading.backlog.as_slice().first() else { return };
                let key = ShownKey::new(message.key(), turn.config.hide_keys);
                let by = if is_at_barrier { HeldBy::Barrier } else { HeldBy::Size };
                (by, message.offset(), Some(key))
            }
            Some(first) => {
                let (by, key) = cause(first, is_full, reading.epoch.number, slot, turn);
                // A window that can still grow is full of runnable messages.
                let is_busy = !is_full && turn.budget.awaits_growth(reading.used);
                let by = if is_busy { HeldBy::Budget } else { by };
                let is_cause = is_at_barrier && by != HeldBy::Uncommitted;
                (if is_cause { HeldBy::Barrier } else { by }, first.offset, key)
            }
        };
        let event = Event::Held { queue, by, offset, key, lag, lasting };
        let what = match (by, is_full) {
            (HeldBy::Failure, true) => format!("{event}; {}", HeldBy::Span),
            (HeldBy::Failure, false) => format!("{event}; {}", HeldBy::Budget),
            _ => event.to_string(),
        };
        standstill.told = Some((by, what));
        turn.report(event);
    }
}

/// Why the first unfinished message holds its queue back, and the message's key.
fn cause(
    first: Unfinished,
    is_full: bool,
    epoch: u64,
    slot: usize,
    turn: &Turn<'_>,
) -> (HeldBy, Option<ShownKey>) {
    let shard = turn.order.shard_of(slot, first.outbox);
    let found = turn.shards.find(shard, epoch, first.offset).map(|(_, found)| found);
    let by = match found.as_ref().map(|found| found.state) {
        Some(HoldingState::Uncommitted) => HeldBy::Uncommitted,
        Some(HoldingState::BackingOff | HoldingState::DeadLettering) => HeldBy::Failure,
        _ if is_full => HeldBy::Span,
        _ => HeldBy::Budget,
    };
    (by, found.map(|found| found.routing_key))
}
