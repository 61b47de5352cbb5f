//! Describes the messages that are in flight or blocked, for health checks and the stop report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use crate::health::cause_of;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::in_flight::{Active, InFlight};
use crate::pipeline::shard::lane::{LaneState, Lanes, Reason, Wait, Watch};
use crate::pipeline::shard::{Shard, ShardSettings};
use crate::pipeline::shared::chunk::Route;
use crate::pipeline::shared::failure::LastResult;
use crate::report::{Abandoned, ShownKey};

/// The maximum number of distinct errors whose cause is determined. This bounds the work under the
/// shard's lock.
const ERRORS_MAX: usize = 1_000;

/// Keys that wait for a retry, with the description and the error of one such key.
#[derive(Debug)]
pub(crate) struct Retries {
    /// `None` for the keys beyond [`ERRORS_MAX`] distinct errors.
    pub(crate) cause: Option<String>,
    pub(crate) keys: usize,
    pub(crate) example: String,
    pub(crate) error: String,
}

/// A snapshot of a running call, and of the message that its listener is handling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CallSnapshot {
    pub(crate) call: u64,
    /// When the call started.
    pub(crate) since: Instant,
    /// False for a future that its runtime has not polled yet.
    pub(crate) has_started: bool,
    pub(crate) cursor: usize,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

/// Keys that the listener keeps postponing, and the message that has been postponed longest.
#[derive(Debug, Clone)]
pub(crate) struct Postponed {
    pub(crate) keys: u64,
    pub(crate) since: Instant,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

/// A read-only view of a shard's lanes and of its work in flight.
#[derive(Clone, Copy)]
pub(crate) struct Reports<'a> {
    pub(super) settings: &'a ShardSettings,
    pub(super) lanes: &'a Lanes,
    pub(super) in_flight: &'a InFlight,
}

impl Shard {
    pub(crate) fn reports(&self) -> Reports<'_> {
        Reports { settings: &self.settings, lanes: &self.lanes, in_flight: &self.in_flight }
    }
}

impl Reports<'_> {
    /// Returns a message of this queue, from any epoch, whose call, ticket or dead letter is in
    /// flight.
    pub(crate) fn busy_with(self, queue: QueueId) -> Option<(Offset, ShownKey)> {
        let is_of_queue = |active: &Active<'_>| active.epoch.queue == queue;
        let Active { message, .. } = self.in_flight.called().find(is_of_queue).or_else(|| {
            self.in_flight
                .outside()
                .filter(is_of_queue)
                .min_by_key(|active| active.message.offset())
        })?;
        Some((message.offset(), self.settings.show(message.key())))
    }

    /// Returns, for each running call, the message that the listener is handling.
    pub(crate) fn watched(self) -> impl Iterator<Item = CallSnapshot> {
        self.in_flight.calls().map(move |(call, since)| {
            let has_started = !self.settings.has_futures || call.has_started();
            let cursor = call.cursor();
            let message = &call.messages[cursor];
            let key = self.settings.show(call.routing_key(cursor));
            let queue = message.queue();
            let offset = message.offset();
            CallSnapshot { call: call.number, since, has_started, cursor, queue, offset, key }
        })
    }

    /// Returns the tickets that have been open for at least the `after` duration.
    pub(crate) fn old_tickets(
        self,
        now: Instant,
        after: Duration,
    ) -> impl Iterator<Item = (QueueId, Offset, ShownKey, Duration)> {
        self.in_flight.ticket_ages(now).filter(move |(_, age)| *age >= after).map(
            move |(ticket, age)| {
                (
                    ticket.epoch.queue,
                    ticket.message.offset(),
                    self.settings.show(ticket.tag.routing_key(ticket.message)),
                    age,
                )
            },
        )
    }

    /// Summarizes the keys whose first message has been postponed for at least the `after`
    /// duration.
    pub(crate) fn postponed(self, now: Instant, after: Duration) -> Option<Postponed> {
        let heads = self.lanes.iter().filter_map(|lane| lane.kept.first().or(lane.first()));
        let mut keys = 0;
        let (since, message, tag) =
            (self.in_flight.messages().map(|active| (active.message, active.tag)))
                .chain(heads.map(|held| (&held.message, &held.tag)))
                .filter_map(|(message, tag)| Some((tag.postponed_at()?, message, tag)))
                .filter(|(since, ..)| now >= *since + after)
                .inspect(|_| keys += 1)
                .min_by_key(|(since, message, _)| (*since, message.offset()))?;
        let key = self.settings.show(tag.routing_key(message));
        Some(Postponed { keys, since, queue: message.queue(), offset: message.offset(), key })
    }

    /// Returns the messages in flight, for the stop report. This includes those that the listener
    /// has already handled in a call that is still running.
    pub(crate) fn abandoned(self, now: Instant) -> Vec<Abandoned> {
        let describe = |Active { message, since, .. }| Abandoned {
            queue: message.queue(),
            offset: message.offset(),
            shard: self.settings.index,
            key: self.settings.show(message.key()),
            running_for: now.saturating_duration_since(since),
        };
        self.in_flight.messages().map(describe).collect()
    }

    /// Returns the number of messages that wait for an orderly listener's commit.
    pub(crate) fn uncommitted(self) -> usize {
        self.lanes.iter().map(|lane| lane.kept.len()).sum()
    }

    /// Returns the number of stored lanes.
    pub(crate) fn lanes_held(self) -> usize {
        self.lanes.len()
    }

    /// Describes a message whose dead letter the sink has permanently refused, and how many more
    /// there are.
    pub(crate) fn refused_letters(self) -> Option<String> {
        let heads = self.lanes.iter().filter_map(|lane| {
            lane.head.as_deref().filter(|_| matches!(lane.state, LaneState::Blocked(Wait::Refused)))
        });
        let others = heads.clone().count().saturating_sub(1);
        let head = heads.min_by_key(|head| (head.epoch.queue, head.message.offset()))?;
        let shard = self.settings.index;
        let place = self.settings.place(&head.message, &head.tag);
        let more = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        let why = head.tag.last_error()?;
        Some(format!("shard {shard}: a key is blocked indefinitely at {place}: {why}{more}"))
    }

    /// Describes the oldest dead letter in flight that has failed before, or has waited for the
    /// `after` duration.
    pub(crate) fn overdue_letter(self, now: Instant, after: Duration) -> Option<String> {
        let letters = self.in_flight.outside().filter_map(|active| Some((active, active.letter?)));
        let overdue =
            letters.filter(|(active, letter)| letter.failures > 0 || now >= active.since + after);
        let (Active { message, tag, .. }, letter) =
            overdue.min_by_key(|(active, _)| active.since)?;
        let error = letter.error.as_deref().unwrap_or("no response");
        Some(format!("{}: dead-letter sink: {error}", self.settings.place(message, tag)))
    }

    /// Returns the number of keys that the dead-letter budget blocks, and a description of one such
    /// key.
    pub(crate) fn over_budget(self) -> Option<(usize, String)> {
        let lanes = self.lanes.iter().filter(|lane| lane.is_over_budget());
        let head = lanes.clone().next()?.head.as_deref()?;
        let place = self.settings.place(&head.message, &head.tag);
        let error = head.tag.last_error()?;
        let advice = match head.tag.route() {
            Route::NoKey => " (it has no key, so `no_key` decides which messages wait for it)",
            _ => "",
        };
        Some((lanes.count(), format!("{place}{advice}: {error}")))
    }

    /// Returns the keys that wait for another attempt, grouped by the cause of their error.
    pub(crate) fn backing_off(self) -> Vec<Retries> {
        let heads = self.lanes.iter().filter_map(|lane| match lane.reason()? {
            Reason::Backoff | Reason::Watching(Watch::RetryAfter { .. }) => {
                Some((lane.head.as_deref()?, None))
            }
            Reason::Resend(letter) => Some((lane.head.as_deref()?, letter.error.as_ref())),
            Reason::OverBudget
            | Reason::Watching(Watch::Malformed { .. } | Watch::Rejected { .. })
            | Reason::Postponed
            | Reason::Throttled(_)
            | Reason::Isolation => None,
        });
        let describe = |head: &Held, sink_error: Option<&String>| {
            let place = self.settings.place(&head.message, &head.tag);
            let attempts = head.attempts();
            let is_suspended = head.tag.failure().last_result() == LastResult::Suspended;
            let mut text = match attempts {
                0 if is_suspended => format!("{place}, failed in a batch, which will be split"),
                0 => format!("{place}, refused by the service"),
                attempts => format!("{place}, failed {attempts} times"),
            };
            text.extend(head.tag.last_error().map(|error| format!(": {error}")));
            text.extend(sink_error.map(|error| format!(": dead-letter sink: {error}")));
            text
        };
        let mut all = Vec::new();
        let mut by_error = BTreeMap::new();
        let mut by_cause = BTreeMap::new();
        for (head, sink_error) in heads {
            let error = sink_error
                .map_or(head.tag.last_error().map_or("", |error| &error[..]), String::as_str);
            let examined = (by_error.len() < ERRORS_MAX || by_error.contains_key(&Some(error)))
                .then_some(error);
            let index = *by_error.entry(examined).or_insert_with(|| {
                *by_cause.entry(examined.map(cause_of)).or_insert_with_key(|cause| {
                    let example = describe(head, sink_error);
                    let error = error.to_owned();
                    all.push(Retries { cause: cause.clone(), keys: 0, example, error });
                    all.len() - 1
                })
            });
            all[index].keys += 1;
        }
        all
    }
}
