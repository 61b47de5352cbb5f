//! Looking into a shard, also while its thread is in a listener that does not return.

use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{Message, Offset, QueueId};

use super::held::Held;
use super::lane::{Lane, LaneState};
use super::{Awaited, Running, Shard, ShardStats};
use crate::pipeline::shared::epoch::Epoch;
use crate::report::{Abandoned, HoldingState, ShownKey};

/// An unfinished message, as a report describes it.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) state: HoldingState,
    pub(crate) key: ShownKey,
    pub(crate) attempts: u32,
    pub(crate) last_error: Option<String>,
    pub(crate) routing_key: ShownKey,
    /// Its routing key, to be compared and not shown.
    pub(crate) raw_key: Option<Bytes>,
}

/// The message that a listener is looking at, as far as can be seen from outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watched {
    pub(crate) call: u64,
    /// The beginning of the call.
    pub(crate) since: Instant,
    /// False for a future that its runtime has not polled yet.
    pub(crate) has_started: bool,
    pub(crate) cursor: usize,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

/// Keys that the listener keeps postponing, and the message of the one that has waited longest.
#[derive(Debug, Clone)]
pub(crate) struct Postponed {
    pub(crate) keys: u64,
    pub(crate) since: Instant,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

impl Shard {
    /// A message of this queue, of whichever epoch, whose call, ticket or dead letter is under way.
    pub(crate) fn busy_with(&self, queue: QueueId) -> Option<(Offset, ShownKey)> {
        for (_, running) in &self.running {
            let mut index = 0;
            for run in &running.call.runs {
                if run.epoch.queue == queue {
                    let message = &running.call.messages[index];
                    return Some((message.offset(), self.key_of(message)));
                }
                index += run.len;
            }
        }
        let outside = self.outside().filter(|held| held.epoch.queue == queue);
        let outside = outside.min_by_key(|held| held.message.offset())?;
        Some((outside.message.offset(), self.shown_key(outside)))
    }

    /// Returns whether a call, a ticket or a dead letter is under way.
    pub(crate) fn is_busy(&self) -> bool {
        !self.running.is_empty() || !self.awaited.is_empty()
    }

    /// Aborts the futures of calls that have a message of such an epoch. The caller wakes them after
    /// unlocking the shard.
    pub(crate) fn abort_futures(&self, is_over: impl Fn(&Epoch) -> bool) -> Vec<Waker> {
        let calls = self.running.iter().map(|(_, running)| &running.call);
        let over = calls.filter(|call| call.runs.iter().any(|run| is_over(&run.epoch)));
        over.filter_map(|call| call.abort.set()).collect()
    }

    fn outside(&self) -> impl Iterator<Item = &Held> {
        self.awaited.values().map(|awaited| &awaited.held)
    }

    pub(super) fn routing_key(&self, held: &Held) -> ShownKey {
        ShownKey::new(held.tag.routing_key(&held.message), self.settings.hide_keys)
    }

    fn key_of(&self, message: &Message) -> ShownKey {
        ShownKey::new(message.key_bytes(), self.settings.hide_keys)
    }

    /// The listener time that keys took in the last minute; of calls that run, until now.
    pub(crate) fn hot_keys(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (Option<&Bytes>, Duration)> {
        let running = self.running.iter().map(move |(_, Running { call, since, .. })| {
            (call.routing_key(call.cursor()), now.saturating_duration_since(*since))
        });
        let tickets = self.awaited.values().filter(|awaited| awaited.letter.is_none());
        let tickets = tickets.map(move |Awaited { held, since, .. }| {
            (held.tag.routing_key(&held.message), now.saturating_duration_since(*since))
        });
        self.hot_keys.last_minute(now).chain(running).chain(tickets)
    }

    /// Finds a message that is called or held back. `None`: it only waits for its turn.
    pub(crate) fn find(&self, epoch: u64, offset: Offset) -> Option<Found> {
        self.find_running(epoch, offset)
            .or_else(|| self.find_outside(epoch, offset))
            .or_else(|| self.find_in_lanes(epoch, offset))
    }

    fn find_running(&self, epoch: u64, offset: Offset) -> Option<Found> {
        let (call, index) = self.running.iter().find_map(|(_, Running { call, .. })| {
            let is_it = |&index: &usize| {
                call.messages[index].offset() == offset && call.run(index).epoch.number == epoch
            };
            Some((call, (0..call.len()).find(is_it)?))
        })?;
        Some(Found {
            state: HoldingState::Running,
            key: self.key_of(&call.messages[index]),
            attempts: call.attempt(index),
            last_error: call.tags[index].last_error().map(ToString::to_string),
            routing_key: ShownKey::new(call.routing_key(index), self.settings.hide_keys),
            raw_key: call.routing_key(index).cloned(),
        })
    }

    fn find_outside(&self, epoch: u64, offset: Offset) -> Option<Found> {
        let is_it = |held: &Held| held.message.offset() == offset && held.epoch.number == epoch;
        let awaited = self.awaited.values().find(|awaited| is_it(&awaited.held))?;
        if awaited.letter.is_some() {
            return Some(self.describe(&awaited.held, HoldingState::DeadLettering));
        }
        let mut found = self.describe(&awaited.held, HoldingState::Running);
        found.attempts += 1; // The one that is under way.
        Some(found)
    }

    fn find_in_lanes(&self, epoch: u64, offset: Offset) -> Option<Found> {
        let is_it = |held: &&Held| held.message.offset() == offset;
        self.lanes.iter().filter(|lane| lane.epoch == epoch).find_map(|lane| {
            if let Some(kept) = lane.kept.iter().find(is_it) {
                return Some(self.describe(kept, HoldingState::Uncommitted));
            }
            if let Some(head) = lane.head.as_deref().filter(is_it) {
                return Some(self.describe(head, head_state(lane)));
            }
            let rest = lane.rest.iter().find(is_it)?;
            Some(self.describe(rest, HoldingState::BehindItsKey))
        })
    }

    fn describe(&self, held: &Held, state: HoldingState) -> Found {
        Found {
            state,
            key: self.shown_key(held),
            attempts: held.attempts(),
            last_error: held.tag.last_error().map(ToString::to_string),
            routing_key: self.routing_key(held),
            raw_key: held.tag.routing_key(&held.message).cloned(),
        }
    }

    /// For each call that runs, the message that the listener is looking at now.
    pub(crate) fn watched(&self) -> impl Iterator<Item = Watched> {
        self.running.iter().map(|(_, Running { call, since, .. })| {
            let has_started = !self.settings.has_futures || call.has_started();
            let cursor = call.cursor();
            let message = &call.messages[cursor];
            let (queue, offset) = (message.queue(), message.offset());
            let (call, since, key) = (
                call.number,
                *since,
                ShownKey::new(call.routing_key(cursor), self.settings.hide_keys),
            );
            Watched { call, since, has_started, cursor, queue, offset, key }
        })
    }

    /// Tickets that have been open for at least `after`.
    pub(crate) fn old_tickets(
        &self,
        now: Instant,
        after: Duration,
    ) -> impl Iterator<Item = (QueueId, Offset, ShownKey, Duration)> {
        let tickets = self.awaited.values().filter(|awaited| awaited.letter.is_none());
        tickets.filter_map(move |Awaited { held, since, .. }| {
            let open_for = now.saturating_duration_since(*since);
            (open_for >= after).then(|| {
                (held.epoch.queue, held.message.offset(), self.routing_key(held), open_for)
            })
        })
    }

    /// The keys whose first message was first postponed at least `after` ago.
    pub(crate) fn postponed(&self, now: Instant, after: Duration) -> Option<Postponed> {
        let calls = self.running.iter().map(|(_, running)| &running.call);
        let running = calls.flat_map(|call| call.messages.iter().zip(&call.tags));
        let heads = self.lanes.iter().filter_map(|lane| lane.kept.first().or(lane.first()));
        let waiting = heads.chain(self.outside()).map(|held| (&held.message, &held.tag));
        let mut keys = 0;
        let (since, message, tag) = running
            .chain(waiting)
            .filter_map(|(message, tag)| Some((tag.postponed_at()?, message, tag)))
            .filter(|(since, ..)| now >= *since + after)
            .inspect(|_| keys += 1)
            .min_by_key(|(since, message, _)| (*since, message.offset()))?;
        let key = ShownKey::new(tag.routing_key(message), self.settings.hide_keys);
        Some(Postponed { keys, since, queue: message.queue(), offset: message.offset(), key })
    }

    /// The messages whose call or ticket is not over.
    pub(crate) fn abandoned(&self, now: Instant) -> Vec<Abandoned> {
        let shard = self.settings.index;
        let make = |message: &Message, since: Instant| Abandoned {
            queue: message.queue(),
            offset: message.offset(),
            shard,
            key: self.key_of(message),
            running_for: now.saturating_duration_since(since),
        };
        let running = self.running.iter().flat_map(|(_, running)| {
            // What the listener has already passed in this call counts as running too: nobody has
            // settled it.
            running.call.messages.iter().map(move |message| make(message, running.since))
        });
        let awaited = self.awaited.values().map(|it| make(&it.held.message, it.since));
        running.chain(awaited).collect()
    }

    /// The number of lanes that are held back.
    pub(crate) fn lanes_held(&self) -> usize {
        self.lanes.len()
    }

    /// The number of messages that wait behind the channel for their first call.
    pub(crate) fn waiting(&self) -> usize {
        self.pending_messages
    }

    /// The number of calls that run.
    pub(crate) fn running(&self) -> usize {
        self.running.len()
    }

    /// The number of messages handed to the listener, running calls included.
    pub(crate) fn delivered(&self) -> u64 {
        let running = self.running.iter().map(|(_, running)| &running.call);
        let calls = running.chain(self.cut.values().map(|cut| &cut.original));
        self.stats.delivered + calls.map(|call| call.delivered()).sum::<u64>()
    }

    pub(crate) fn stats(&self) -> &ShardStats {
        &self.stats
    }

    /// A message whose dead letter the sink has refused for good, in words, and how many more there are.
    pub(crate) fn refused_letters(&self) -> Option<String> {
        let heads = self.lanes.iter().filter_map(|lane| {
            lane.head.as_deref().filter(|_| matches!(lane.state, LaneState::Refused))
        });
        let others = heads.clone().count().saturating_sub(1);
        let head = heads.min_by_key(|head| (head.epoch.queue, head.message.offset()))?;
        let (queue, offset, key) =
            (head.epoch.queue, head.message.offset(), self.routing_key(head));
        let (shard, why) = (self.settings.index, head.tag.last_error()?);
        let more = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        Some(format!(
            "shard {shard}: a key is blocked indefinitely at {queue} offset {offset}, key {key}: {why}{more}"
        ))
    }

    /// Describes the oldest dead letter in flight that has failed before, or has waited for `after`.
    pub(crate) fn overdue_letter(&self, now: Instant, after: Duration) -> Option<String> {
        let letters = self.awaited.values().filter_map(|it| Some((it, it.letter.as_ref()?)));
        let (Awaited { held, .. }, letter) = letters
            .filter(|(it, letter)| {
                letter.failures > 0 || now.saturating_duration_since(it.since) >= after
            })
            .min_by_key(|(it, _)| it.since)?;
        let (queue, offset, key) =
            (held.epoch.queue, held.message.offset(), self.routing_key(held));
        let error = letter.error.as_deref().unwrap_or("no response");
        Some(format!("{queue} offset {offset}, key {key}: dead-letter sink: {error}"))
    }

    /// Lanes that wait for another attempt, with the last error of one of them.
    pub(crate) fn backing_off(&self) -> (usize, Option<String>) {
        let mut waiting = 0;
        let mut example = None;
        for lane in self.lanes.iter() {
            let backs_off =
                matches!(lane.state, LaneState::BackingOff(_) | LaneState::Resending(..));
            if let (true, Some(head)) = (backs_off, &lane.head) {
                waiting += 1;
                example.get_or_insert_with(|| {
                    let (queue, offset) = (head.epoch.queue, head.message.offset());
                    let (key, attempts) = (self.routing_key(head), head.attempts());
                    let mut text =
                        format!("{queue} offset {offset}, key {key}, failed {attempts} times");
                    text.extend(head.tag.last_error().map(|error| format!(": {error}")));
                    if let LaneState::Resending(_, letter) = &lane.state
                        && let Some(error) = &letter.error
                    {
                        text += &format!(": dead-letter sink: {error}");
                    }
                    text
                });
            }
        }
        (waiting, example)
    }
}

pub(super) fn head_state(lane: &Lane) -> HoldingState {
    match lane.state {
        LaneState::Resending(..) | LaneState::Refused => HoldingState::DeadLettering,
        LaneState::BackingOff(_) | LaneState::Stopped => HoldingState::BackingOff,
        LaneState::Postponed(_) | LaneState::Throttled { .. } => HoldingState::Throttled,
        LaneState::Ready
        | LaneState::Running
        | LaneState::Outside
        | LaneState::Behind
        | LaneState::Loading
        | LaneState::Purging
        | LaneState::Idle => HoldingState::Waiting,
    }
}
