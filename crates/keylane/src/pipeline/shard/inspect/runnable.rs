//! Estimates how many of a shard's messages wait only for a worker.

use ahash::HashMap;
use keylane_source::Message;

use crate::pipeline::shard::Shard;
use crate::pipeline::shard::lane::{Lane, LaneState};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::tenant::Tenant;

/// The sample size for estimating how many unsorted messages (those not yet in a lane) could run.
const SAMPLE: usize = 256;

impl Shard {
    /// Estimates how many messages could start if a worker were free. `incoming` is the number of
    /// messages on their way to this shard, and `is_served` returns whether a tenant would get a
    /// free worker.
    pub(crate) fn runnable(
        &self,
        incoming: usize,
        is_keyed: bool,
        is_served: impl Fn(&Tenant) -> bool,
    ) -> usize {
        let is_served_tag = |tag: &Tag| tag.tenant().is_none_or(&is_served);
        let is_ready = |lane: &&Lane| {
            matches!(lane.state, LaneState::Ready)
                && lane.head.is_none()
                && !self.lanes.is_held(lane)
                && lane.first().is_some_and(|first| is_served_tag(&first.tag))
        };
        let in_lanes: usize =
            self.lanes.iter().filter(is_ready).map(|lane| lane.rest.total()).sum();
        let backlogs = || {
            let all = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
            all.filter(|(queue, _)| is_served(&queue.tenant)).map(|(_, backlog)| backlog.waiting())
        };
        let unsorted = incoming
            + self.intake.pending_messages()
            + self.intake.returned().len()
            + backlogs().map(|waiting| waiting.total()).sum::<usize>();
        let of_tenants =
            backlogs().flat_map(|backlog| backlog.iter()).map(|entry| (&entry.message, &entry.tag));
        let sample: Vec<(&Message, &Tag)> =
            self.intake.messages().chain(of_tenants).take(SAMPLE).collect();
        if sample.is_empty() || !is_keyed {
            return in_lanes + unsorted;
        }
        let mut free = HashMap::<_, usize>::default();
        for (message, tag) in sample.iter().filter(|(_, tag)| is_served_tag(tag)) {
            *free.entry(tag.routing_key(message)).or_default() += 1;
        }
        for held in self.lanes.iter().filter(|lane| !is_ready(lane)).filter_map(Lane::first) {
            free.remove(&held.tag.routing_key(&held.message));
        }
        for active in self.in_flight.messages() {
            free.remove(&active.tag.routing_key(active.message));
        }
        in_lanes + unsorted * free.values().sum::<usize>() / sample.len()
    }
}
