//! The engine's metadata for one message: its route, its lane, its attempts and its failures.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use keylane_source::{Message, Offset, QueueId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::pipeline::shared::claim::Claim;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::retry::Retry;
use crate::pipeline::shared::failure::{FailureState, Input};
use crate::pipeline::shared::key_span::KeySpan;
use crate::pipeline::shared::page::PAGE_MESSAGES;
use crate::pipeline::shared::tenant::Tenant;

/// The routing key of messages that have none.
pub(crate) const NO_KEY: &[u8] = b"__nokey";

/// The engine's metadata for one message. It is small because it moves with the message. It
/// consists of whole words, because loading a value right after narrower stores stalls the CPU.
#[derive(Debug, Clone)]
pub(crate) struct Tag {
    /// Rarely needed data. A tenant's messages share one allocation, which is copied on write.
    pub(crate) extra: Option<Arc<Extra>>,
    /// Failed attempts (30 bits), [`STATE`] (1), [`LANE_IN_KEY`] (1), [`KeySpan`] (20), route (3),
    /// index in page (9).
    packed: u64,
}

const ROUTE_SHIFT: u32 = 9;
const SPAN_SHIFT: u32 = ROUTE_SHIFT + 3;
/// The flag for a span that is the lane's name in the message's key, and not a key in the payload.
const LANE_IN_KEY: u64 = 1 << u32::BITS;
/// The flag for a message that holds its key's complete state, which `newest_per_key` may replace.
const STATE: u64 = LANE_IN_KEY << 1;
/// The increment of `Tag::packed` for one failed attempt.
const ATTEMPT: u64 = STATE << 1;
const _: () = assert!(PAGE_MESSAGES <= 1 << ROUTE_SHIFT);
const _: () = assert!(SPAN_SHIFT + KeySpan::BITS == u32::BITS);

/// The destination of a message.
#[derive(Clone)]
pub(crate) struct Target {
    /// The index of the router's outbox. In key-sharded mode, this is also the shard's index.
    pub(crate) outbox: usize,
    pub(crate) route: Route,
    /// The [`KeySpan`] and the flags, at the same bit positions as in `Tag::packed`.
    packed: u64,
    pub(crate) extra: Option<Arc<Extra>>,
}

impl Target {
    pub(crate) fn new(outbox: usize, route: Route) -> Self {
        Self { outbox, route, packed: 0, extra: None }
    }

    pub(crate) fn with_extra(self, extra: Extra) -> Self {
        Self { extra: Some(Arc::new(extra)), ..self }
    }

    pub(crate) fn set_span(&mut self, span: KeySpan) {
        self.packed |= span.bits() << SPAN_SHIFT;
    }

    /// Names the lane by a part of the message's own key.
    pub(crate) fn with_lane_in_key(mut self, lane: KeySpan) -> Self {
        self.set_span(lane);
        self.packed |= LANE_IN_KEY;
        self
    }

    pub(crate) fn mark_as_state(&mut self) {
        self.packed |= STATE;
    }

    #[inline]
    pub(crate) fn into_tag(self, bit: u16) -> Tag {
        let Tag { extra, packed } = Tag::new(self.route, bit, self.extra);
        Tag { extra, packed: packed | self.packed }
    }
}

/// Where a message's routing key comes from, which determines the message's lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Route {
    /// The routing key is the message's own key.
    Key,
    /// The message has no key, and is routed by [`NO_KEY`].
    NoKey,
    /// The message has no key, and is in its queue's lane.
    NoKeyOfQueue,
    /// The message has no key, and is not ordered relative to any other message.
    Spread,
    /// The user's routing function returned the key. It is in the [`KeySpan`] or in [`Extra::key`].
    Custom,
    /// The user's routing function failed. The error is in [`Extra::error`].
    Unroutable,
    /// Like `Key` or `Custom`, but `order_by` or the source has named the lane. The name is in the
    /// [`KeySpan`] or in [`Extra::lane`].
    Merged,
    /// Like `Key`, but the source's default order has put the message in its queue's lane.
    KeyOfQueue,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Extra {
    pub(crate) key: Option<Bytes>,
    /// The lane name that `order_by` or the source's default order returned, unless it has a span.
    pub(crate) lane: Option<Box<[u8]>>,
    pub(crate) tenant: Option<Tenant>,
    /// The error of the user's routing function.
    pub(crate) error: Option<Arc<str>>,
    /// Only [`Tag::apply`] changes this.
    pub(crate) failure: Option<Box<FailureState>>,
    /// Set once the message waits for a token of the dead-letter budget.
    pub(crate) claim: Option<Arc<Claim>>,
}

/// Identifies a lane within its epoch. A *lane* is a sequence of messages that must run in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LaneName<K = Bytes> {
    Key(K),
    NoKeyOf(QueueId),
    Alone(QueueId, Offset),
    /// Like `Alone`, a lane of one message, but used when the routing function has failed.
    Unroutable(QueueId, Offset),
}

/// Identifies a lane within the consumer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LaneId {
    pub(crate) epoch: u64,
    pub(crate) name: LaneName,
}

impl Route {
    /// All variants, indexed by discriminant.
    const ALL: [Self; 8] = [
        Self::Key,
        Self::NoKey,
        Self::NoKeyOfQueue,
        Self::Spread,
        Self::Custom,
        Self::Unroutable,
        Self::Merged,
        Self::KeyOfQueue,
    ];

    /// Returns whether the message has a routing key that is not empty.
    pub(crate) fn has_key(self) -> bool {
        matches!(self, Self::Key | Self::Custom | Self::Merged | Self::KeyOfQueue)
    }
}

impl Tag {
    /// Creates the tag of a message that has not been attempted yet.
    pub(crate) fn new(route: Route, bit: u16, extra: Option<Arc<Extra>>) -> Self {
        debug_assert!(usize::from(bit) < PAGE_MESSAGES, "{bit} is no place in a page");
        Self { extra, packed: (route as u64) << ROUTE_SHIFT | u64::from(bit) }
    }

    pub(crate) fn packed(&self) -> u64 {
        self.packed
    }

    pub(crate) fn from_packed(packed: u64, extra: Option<Arc<Extra>>) -> Self {
        Self { extra, packed }
    }

    pub(crate) fn without_extra(&self) -> Self {
        Self { extra: None, packed: self.packed }
    }

    /// Moves the tag out, leaving `self` without its `extra`. `self` must not be used afterwards.
    pub(crate) fn take(&mut self) -> Self {
        Self { extra: self.extra.take(), packed: self.packed }
    }

    /// Copies the custom routing key, which may point into the message's fetch buffer.
    pub(crate) fn detach(&mut self) {
        if let Some(key) = self.extra.as_ref().and_then(|extra| extra.key.as_deref()) {
            self.extra_mut().key = Some(Bytes::copy_from_slice(key));
        }
    }

    fn extra_mut(&mut self) -> &mut Extra {
        Arc::make_mut(self.extra.get_or_insert_default())
    }

    /// Returns the index of the message's completion bit in its page.
    pub(crate) fn bit(&self) -> u16 {
        (self.packed & 0xFFFF) as u16 % (1 << ROUTE_SHIFT)
    }

    pub(crate) fn route(&self) -> Route {
        Route::ALL[usize::from((self.packed >> ROUTE_SHIFT & 0b111) as u8)]
    }

    pub(crate) fn is_state(&self) -> bool {
        self.packed & STATE != 0
    }

    /// Returns the number of failed attempts in this epoch.
    pub(crate) fn failed_attempts(&self) -> u32 {
        (self.packed / ATTEMPT) as u32
    }

    pub(crate) fn failure(&self) -> &FailureState {
        self.extra
            .as_ref()
            .and_then(|extra| extra.failure.as_deref())
            .unwrap_or(&FailureState::NONE)
    }

    /// Applies an input to the message's [failure state](FailureState::next). It allocates only
    /// once there is something to store besides the count of attempts, which saturates.
    pub(crate) fn apply(&mut self, input: Input<'_>) -> Option<Retry> {
        let mut attempts = self.failed_attempts();
        let retry = if self.extra.as_ref().is_some_and(|extra| extra.failure.is_some()) {
            self.extra_mut().failure.as_mut()?.next(&mut attempts, input)
        } else {
            let mut state = FailureState::NONE;
            let retry = state.next(&mut attempts, input);
            if state != FailureState::NONE {
                self.extra_mut().failure = Some(Box::new(state));
            }
            retry
        };
        self.packed = self.packed % ATTEMPT + u64::from(attempts).min(u64::MAX / ATTEMPT) * ATTEMPT;
        retry
    }

    pub(crate) fn claim(&self) -> Option<&Claim> {
        self.extra.as_ref()?.claim.as_deref()
    }

    pub(crate) fn set_claim(&mut self, claim: Claim) {
        self.extra_mut().claim = Some(Arc::new(claim));
    }

    pub(crate) fn postponed_at(&self) -> Option<Instant> {
        self.failure().postponed_at()
    }

    /// Returns the error of the message's last failure, or else that of the routing function.
    pub(crate) fn last_error(&self) -> Option<&Arc<str>> {
        let extra = self.extra.as_ref()?;
        extra.failure.as_ref().and_then(|failure| failure.error()).or(extra.error.as_ref())
    }

    /// Returns when the message's first counted attempt failed.
    pub(crate) fn failed_at(&self) -> Option<Instant> {
        self.failure().failed_at()
    }

    /// Returns the message's tenant, or `None` without the option `tenants`.
    #[inline]
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.extra.as_ref()?.tenant.as_ref()
    }

    fn span(&self) -> KeySpan {
        KeySpan::from_bits(self.packed >> SPAN_SHIFT)
    }

    fn has_lane_in_key(&self) -> bool {
        self.packed & LANE_IN_KEY != 0
    }

    /// Returns the key that the user's `route_by` function produced, if any.
    #[inline]
    pub(crate) fn custom_key<'a>(&'a self, message: &'a Message) -> Option<&'a [u8]> {
        let in_payload =
            self.span().slice(|| message.payload().filter(|_| !self.has_lane_in_key()));
        in_payload.or_else(|| self.extra.as_ref()?.key.as_deref())
    }

    /// Returns the key from `route_by`, or else the message's own key.
    pub(crate) fn routing_key<'a>(&'a self, message: &'a Message) -> Option<&'a [u8]> {
        let custom = self.custom_key(message);
        match self.route() {
            Route::NoKey => custom.or(message.key().filter(|key| key.is_empty())),
            _ => custom.or(message.key()),
        }
    }

    /// Returns the name of a [merged](Route::Merged) lane, unless the message's key contains it.
    #[inline]
    pub(crate) fn allocated_lane(&self) -> Option<&[u8]> {
        self.extra.as_ref()?.lane.as_deref()
    }

    /// Returns the name that the lane would have if it had only this message's routing key. Rules
    /// and operators select messages by this name.
    #[inline(always)]
    pub(crate) fn own_name<'a>(
        &'a self,
        message: &'a Message,
        epoch: &Epoch,
    ) -> LaneName<&'a [u8]> {
        match self.route() {
            Route::Merged | Route::KeyOfQueue => {
                LaneName::Key(self.routing_key(message).unwrap_or(NO_KEY))
            }
            _ => self.lane_name(message, epoch),
        }
    }

    /// Returns the name under which the epoch's commit metadata lists the message.
    pub(crate) fn listed_name<'a>(
        &'a self,
        message: &'a Message,
        epoch: &Epoch,
    ) -> LaneName<&'a [u8]> {
        match epoch.lists_own_keys {
            true => self.own_name(message, epoch),
            false => self.lane_name(message, epoch),
        }
    }

    /// Returns the owned id of the message's lane.
    pub(crate) fn lane(&self, message: &Message, epoch: &Epoch) -> LaneId {
        let owned = |key| match message.key_bytes() {
            Some(own) if self.route() == Route::Key => own.clone(),
            _ => Bytes::copy_from_slice(key),
        };
        LaneId { epoch: epoch.number, name: self.lane_name(message, epoch).map(owned) }
    }

    /// Returns the name of the message's lane, borrowed for a lookup.
    #[inline(always)]
    pub(crate) fn lane_name<'a>(
        &'a self,
        message: &'a Message,
        epoch: &Epoch,
    ) -> LaneName<&'a [u8]> {
        let key = match self.route() {
            Route::Key => message.key(),
            Route::NoKey => None,
            Route::NoKeyOfQueue | Route::KeyOfQueue => return LaneName::NoKeyOf(epoch.queue),
            Route::Spread => return LaneName::Alone(epoch.queue, message.offset()),
            Route::Unroutable => return LaneName::Unroutable(epoch.queue, message.offset()),
            Route::Custom => self.custom_key(message),
            Route::Merged if self.has_lane_in_key() => self.span().slice(|| message.key()),
            Route::Merged => self.allocated_lane(),
        };
        LaneName::Key(key.unwrap_or(NO_KEY))
    }
}

impl<K: AsRef<[u8]>> LaneName<K> {
    pub(crate) fn map<T>(self, convert: impl FnOnce(K) -> T) -> LaneName<T> {
        match self {
            Self::Key(key) => LaneName::Key(convert(key)),
            Self::NoKeyOf(queue) => LaneName::NoKeyOf(queue),
            Self::Alone(queue, offset) => LaneName::Alone(queue, offset),
            Self::Unroutable(queue, offset) => LaneName::Unroutable(queue, offset),
        }
    }

    /// Returns the lane's hash for commit metadata. It must never change between releases.
    pub(crate) fn stable_hash(&self, salt: u64) -> u64 {
        match self {
            Self::Key(key) => xxh3_64_with_seed(key.as_ref(), salt),
            Self::NoKeyOf(_) => xxh3_64_with_seed(&[], !salt),
            Self::Alone(_, offset) | Self::Unroutable(_, offset) => {
                xxh3_64_with_seed(&offset.get().to_le_bytes(), !salt)
            }
        }
    }

    pub(crate) fn borrowed(&self) -> LaneName<&[u8]> {
        match self {
            Self::Key(key) => LaneName::Key(key.as_ref()),
            Self::NoKeyOf(queue) => LaneName::NoKeyOf(*queue),
            Self::Alone(queue, offset) => LaneName::Alone(*queue, *offset),
            Self::Unroutable(queue, offset) => LaneName::Unroutable(*queue, *offset),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_in_the_key_is_no_routing_key() {
        let queue = QueueId::new("t", 0);
        let key = &br#"{"id":7}"#[..];
        let message = Message::new(queue, Offset::ZERO).with_key(key).with_payload("a payload");
        let lane = KeySpan::find(b"7", key).unwrap();
        let tag = Target::new(0, Route::Merged).with_lane_in_key(lane).into_tag(0);
        let epoch = Epoch::new(queue, 1, 0, None);
        assert_eq!(tag.lane_name(&message, &epoch), LaneName::Key(&b"7"[..]));
        assert_eq!(tag.own_name(&message, &epoch), LaneName::Key(key));
        assert_eq!((tag.custom_key(&message), tag.is_state()), (None, false));
    }

    #[test]
    fn a_tag_keeps_its_parts_apart() {
        let mut tag = Tag::new(Route::Unroutable, 511, None);
        for _ in 0..3 {
            tag.apply(Input::Dismissed);
        }
        assert_eq!((tag.failed_attempts(), tag.route(), tag.bit()), (3, Route::Unroutable, 511));
        tag.packed |= u64::from(u32::MAX) << 32;
        tag.apply(Input::Dismissed);
        assert_eq!(
            (tag.failed_attempts(), tag.route(), tag.bit()),
            (u32::MAX / 4, Route::Unroutable, 511)
        );
        tag.apply(Input::Outage);
        assert!(tag.extra.is_none(), "a count needs no allocation");
        assert_eq!((tag.failed_attempts(), tag.is_state()), (0, true));
        for (number, route) in (0..).zip(Route::ALL) {
            assert_eq!((route as u8, Tag::new(route, 0, None).route()), (number, route));
        }
    }
}
