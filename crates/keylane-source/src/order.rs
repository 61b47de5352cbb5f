//! How a source's messages are ordered unless the consumer decides otherwise.

use crate::{Message, QueueId};

/// Assigns a source's messages to lanes, where a message's key alone would lose their order. See
/// [`Source::default_order`](crate::Source::default_order).
///
/// It changes only the order: listeners, rules, reports and dead letters get the message's own key.
/// The thread that polls the source calls these methods, so they must not block.
///
/// ```
/// use keylane_source::{DefaultOrder, Lane, Message};
///
/// /// Only messages with a header `group` were partitioned by their key.
/// struct ByGroup;
///
/// impl DefaultOrder for ByGroup {
///     fn version(&self) -> u32 {
///         1
///     }
///
///     fn lane(&self, message: &Message) -> Lane {
///         if message.headers().get("group").is_some() { Lane::Key } else { Lane::Queue }
///     }
/// }
/// ```
pub trait DefaultOrder: Send + Sync {
    /// Identifies this order in commit metadata that lists keys. It must change whenever a message
    /// may get another lane, also because of a setting of the source.
    fn version(&self) -> u32;

    /// Returns whether [`lane`](Self::lane) decides for this queue's messages. Otherwise they are
    /// ordered by their keys. It is called for each fetch, and must always return the same result
    /// for a queue. Default: `true`.
    fn applies_to(&self, _queue: QueueId) -> bool {
        true
    }

    /// Returns whether one entity of this queue can have messages both in [`Lane::Queue`] and in
    /// another lane. Wherever the queue changes between the two kinds, later messages then wait
    /// until all earlier ones are finished. It must always return the same result for a queue.
    /// Default: `false`.
    fn mixes_lanes(&self, _queue: QueueId) -> bool {
        false
    }

    /// Returns the lane of a message, with or without a key. It must always return the same lane
    /// for the same message. A panic counts as a failed attempt of the message.
    fn lane(&self, message: &Message) -> Lane;
}

/// The messages of its queue with which a message keeps its order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lane {
    /// Those with the same key. The consumer's `no_key` applies to a message without one.
    Key,
    /// All others with this lane, whatever their keys. If the consumer has set `no_key`, that
    /// applies to a message without a key instead.
    Queue,
    /// Those with this name, or with a key that equals it. For a message whose key is absent or
    /// empty, it means [`Key`](Self::Key).
    Named(Vec<u8>),
}
