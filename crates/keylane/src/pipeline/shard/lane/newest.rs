//! Replaces the last waiting message of a lane with a newer one, for the option `newest_per_key`.
//! Only *states* are replaced: messages that carry their key's complete current value.
//!
//! The lane's state does not change, so a key keeps its place in line however often it is updated.

use keylane_source::states::lookup_keys;

use super::{Held, Lane, Lanes, Reason};
use crate::pipeline::flow::rules::Ruling;
use crate::pipeline::shared::tenant::Tenant;

impl Lanes {
    /// Parks a new message, and returns the older message that it has replaced. The caller must
    /// finish the older message. The keys of running calls must already be held (locked).
    pub(in crate::pipeline::shard) fn park_newest(&mut self, new: Held) -> Option<Held> {
        let Some(at) = self.blocking(new.lane_name(), &new.tag, new.epoch.number) else {
            self.park_ready(new);
            return None;
        };
        if !self.may_replace(&self.lanes[at.slot], &new) {
            self.park(at, new);
            return None;
        }
        let lane = &mut self.lanes[at.slot];
        let Some(old) = lane.rest.pop_back() else {
            let head = lane.head.as_deref_mut().expect("the lane has a waiting message");
            return Some(std::mem::replace(head, new));
        };
        lane.rest.push_back(new);
        Some(old)
    }

    fn may_replace(&self, lane: &Lane, new: &Held) -> bool {
        // Replace the lane's requeued first message only if it waits for its key's rate limit. Any
        // other wait, such as a backoff, concerns that particular message.
        let is_throttled = matches!(lane.reason(), Some(Reason::Throttled(_)));
        let Some(old) = lane.rest.back().or(lane.head.as_deref().filter(|_| is_throttled)) else {
            return false;
        };
        debug_assert!(old.message.offset() < new.message.offset(), "{new:?} is not newer");
        let was_called = old.pulled_at.is_none();
        // Do not replace a message that an operator has selected to be skipped or dead-lettered.
        let is_purged = |held: &Held| {
            lane.purge_reaches(held)
                || self.ruling(&held.message, &held.tag, &held.epoch) > Some(Ruling::Pause)
        };
        old.tag.is_state()
            && new.tag.is_state()
            && !was_called
            && identity(old) == identity(new)
            && old.epoch.is_below_ceiling(old.message.offset())
            && !is_purged(old)
            && !is_purged(new)
    }
}

/// Identifies the entity that a state describes. One lane can contain several entities, because of
/// `route_by`, `order_by`, tenants or RocketMQ's sharding key.
fn identity(Held { message, tag, .. }: &Held) -> [Option<&[u8]>; 4] {
    let tenant = tag.tenant().and_then(Tenant::known_name);
    [message.key(), lookup_keys(message), tag.routing_key(message), tenant]
}
