//! Marks the messages that carry a key's complete state. With the `newest_per_key` option, a newer
//! message may supersede such a message.

use std::panic::{AssertUnwindSafe, catch_unwind};

use keylane_source::states::is_republished;
use keylane_source::{Message, Position, QueueId};

use crate::config::IsState;
use crate::pipeline::shared::chunk::{Tag, Target};
use crate::pipeline::shared::user_code::panic_text;

/// Decides which messages of one queue may replace another, or be replaced.
pub(crate) struct States<'a> {
    is_state: &'a IsState,
    /// The placeholder key that RocketMQ's `ShardingKeyOrQueue` gives to messages that have no key.
    fallback_key: Option<String>,
    /// The target position of `stop_at_end`. The consumer may stop before it processes a message
    /// beyond that position, so such a message must not supersede an earlier message.
    end: Option<Position>,
}

impl<'a> States<'a> {
    pub(crate) fn new(is_state: &'a IsState, queue: QueueId, end: Option<Position>) -> Self {
        Self { is_state, fallback_key: queue.broker().map(|_| queue.to_string()), end }
    }

    pub(super) fn mark(&self, message: &Message, mut target: Target) -> Target {
        let is_state = || catch_unwind(AssertUnwindSafe(|| (self.is_state)(message)));
        if message.payload().is_some()
            && !is_republished(message)
            && self.end.is_none_or(|end| Position::from(message.offset()) < end)
            && self.is_identified(message, &target.clone().into_tag(0))
            && is_state().map_err(panic_text).unwrap_or(false)
        {
            target.mark_as_state();
        }
        target
    }

    /// Returns whether the message has a key of its own and, with tenants, a known tenant.
    fn is_identified(&self, message: &Message, tag: &Tag) -> bool {
        tag.route().has_key()
            && tag.routing_key(message) != self.fallback_key.as_deref().map(str::as_bytes)
            && tag.tenant().is_none_or(|tenant| tenant.known_name().is_some())
    }
}
