//! Finds the first unfinished message of selected keys, also if they only wait for a worker.

use std::time::{Duration, Instant};

use keylane_source::Message;

use super::control::heads;
use crate::control::{BlockedKey, SelectsKey, TenantState};
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shared::chunk::{Chunk, Tag};
use crate::report::HoldingState;

impl Shard {
    /// Describes the selected keys' lanes, and each of their messages that is not in a lane yet.
    /// `unsent` are chunks that the router still has.
    pub(crate) fn messages_of<'a>(
        &self,
        selects: SelectsKey<'_>,
        unsent: impl Iterator<Item = &'a Chunk>,
        now: Instant,
    ) -> Vec<BlockedKey> {
        let is_selected = |message: &Message, tag: &Tag| {
            tag.routing_key(message).is_some_and(|key| selects(message.queue(), key))
        };
        let mut found = Vec::new();
        for (_, head) in heads(&self.lanes, &self.in_flight) {
            if is_selected(head.message, head.tag) {
                found.push(self.describe_head(&head, now));
            }
        }
        let mut add = |message: &Message, tag: &Tag, since: Option<Instant>, state| {
            if is_selected(message, tag) {
                let age =
                    since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
                found.push(BlockedKey { age, ..self.describe_message(message, tag, state) });
            }
        };
        let mut add_chunk = |chunk: &Chunk| {
            for entry in chunk.entries() {
                add(&entry.message, &entry.tag, Some(chunk.pulled_at), HoldingState::Waiting);
            }
        };
        for chunk in self.intake.pending() {
            add_chunk(chunk);
        }
        for chunk in unsent {
            add_chunk(chunk);
        }
        let mut add_held = |held: &Held, state| {
            add(&held.message, &held.tag, held.waiting_since(), state);
        };
        for held in self.intake.returned() {
            add_held(held, HoldingState::Waiting);
        }
        for (queue, backlog) in self.tenants.iter().flat_map(|tenants| tenants.backlogs()) {
            let is_stopped = queue.denied > Some(TenantState::Limited);
            let state = if is_stopped { HoldingState::Throttled } else { HoldingState::Waiting };
            for held in backlog.waiting().iter() {
                add_held(held, state);
            }
        }
        found
    }
}
