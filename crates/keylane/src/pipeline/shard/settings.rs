//! The options that a shard needs, and the decisions that depend on nothing else.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::{Message, Offset, QueueId};

use super::Call;
use super::held::Held;
use crate::config::{Calls, FailurePolicy, Refused};
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::shared::chunk::{Chunk, Entry, LaneName, Run, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::report::ShownKey;

/// The options that a shard needs.
#[derive(Debug, Clone)]
pub(crate) struct ShardSettings {
    pub(crate) index: usize,
    pub(crate) batch_max: usize,
    /// The listener handles one message at a time, so the engine chooses the size of a call.
    pub(crate) per_message: bool,
    /// The listener is async.
    pub(crate) has_futures: bool,
    /// The listener is an instance with hooks, which may keep state about the queues it has seen.
    pub(crate) has_hooks: bool,
    /// A batch has at most one message of each lane.
    pub(crate) distinct_keys: bool,
    /// Parked messages, which wait behind their own key, stop counting against the limit on
    /// messages in flight.
    pub(crate) parks: bool,
    /// A newer message of a key replaces the key's waiting message, if both are *complete states*.
    /// A complete state carries the key's whole current value, and not just a change.
    pub(crate) newest_per_key: bool,
    /// Other threads may steal this shard's work while its own thread is in a long call.
    pub(crate) is_stealable: bool,
    pub(crate) linger: Duration,
    /// With at least this many running calls, a partial batch waits for more messages even if
    /// `linger` is zero.
    pub(crate) crowded_from: usize,
    pub(crate) failure: FailurePolicy,
    /// What to do if the sink permanently rejects a dead letter.
    pub(crate) refused: Refused,
    pub(crate) has_sink: bool,
    pub(crate) hide_keys: bool,
    /// A call gets messages of one lane only.
    pub(crate) one_lane: bool,
    /// A call for one lane may collect messages of its key that did not arrive consecutively.
    pub(crate) gathers_keys: bool,
    /// Set if the listener takes calls per key.
    pub(crate) per_key: Option<KeyCalls>,
    /// The listener or an independent topic takes calls per key.
    pub(crate) has_key_calls: bool,
    /// Newer messages may interrupt some of those calls.
    pub(crate) interrupts: bool,
    pub(crate) seed: u64,
    pub(crate) flow: Arc<Flow>,
}

/// The options of calls that take all waiting messages of one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyCalls {
    pub(crate) restarts_max: u8,
}

impl ShardSettings {
    /// Returns `None` unless the message's listener takes calls per key.
    pub(super) fn key_calls(&self, message: &Message) -> Option<KeyCalls> {
        self.key_calls_of(message.topic().as_bytes())
    }

    /// Like [`key_calls`](Self::key_calls), for a tenant, which may be an independent topic.
    pub(super) fn key_calls_of(&self, tenant: &[u8]) -> Option<KeyCalls> {
        self.per_key.or_else(|| match self.flow.independent.get(tenant)?.calls {
            Calls::PerKey { restarts_max } => Some(KeyCalls { restarts_max }),
            Calls::Each | Calls::Batches => None,
        })
    }

    /// Returns the failure policy of the message's independent topic, or else the consumer's.
    pub(super) fn failure_of(&self, message: &Message) -> &FailurePolicy {
        let topic = self.flow.independent.of(message);
        topic.and_then(|topic| topic.failure.as_ref()).unwrap_or(&self.failure)
    }

    /// Returns whether a message of this lane may join the call, if calls are limited to one lane.
    pub(super) fn joins(&self, call: &Call, name: LaneName<&[u8]>, epoch: &Epoch) -> bool {
        !self.one_lane || call.is_empty() || call.shares_lane(0, name, epoch)
    }

    /// Returns the maximum number of messages of one lane in a call.
    pub(super) fn per_lane(&self) -> usize {
        if self.distinct_keys { 1 } else { usize::MAX }
    }

    /// Returns whether the listener takes batches that span lanes.
    pub(super) fn batches_lanes(&self) -> bool {
        !self.per_message && !self.one_lane
    }

    pub(super) fn is_pinned(&self) -> bool {
        !self.is_stealable && !self.has_futures
    }

    /// Returns whether the message has no attempt left. Such a message waits in its lane while flow
    /// control decides whether the failure policy applies.
    #[inline]
    pub(super) fn is_exhausted(&self, message: &Message, tag: &Tag) -> bool {
        if tag.failed_attempts() == 0 {
            return false;
        }
        let attempts = message.broker_redeliveries().saturating_add(tag.failed_attempts());
        let limit = self.failure_of(message).limit();
        limit.is_some_and(|limit| attempts >= limit.get()) || tag.failure().is_exhausted()
    }

    pub(super) fn to_held(&self, entry: Entry, run: &Run, from: &Chunk) -> Held {
        let mut held = match self.has_futures {
            false if from.is_detached => Held::restored(entry, run, from.pulled_at),
            true => Held::shared(entry, run),
            false => Held::new(&entry.message, entry.tag, run),
        };
        held.pulled_at = Some(from.pulled_at);
        held
    }

    pub(super) fn show(&self, key: Option<&[u8]>) -> ShownKey {
        ShownKey::new(key, self.hide_keys)
    }

    pub(super) fn routing_key(&self, held: &Held) -> ShownKey {
        self.show(held.tag.routing_key(&held.message))
    }

    /// Formats a message's queue, offset and key for a health report.
    pub(super) fn place(&self, message: &Message, tag: &Tag) -> String {
        let key = self.show(tag.routing_key(message));
        format!("{} offset {}, key {key}", message.queue(), message.offset())
    }

    /// Returns the queue, offset and key that identify a message in events.
    pub(super) fn name(&self, held: &Held) -> (QueueId, Offset, ShownKey) {
        (held.epoch.queue, held.message.offset(), self.show(held.message.key()))
    }
}
