//! Confirms the end of a backfill ([`Source::confirm_end`](keylane_source::Source::confirm_end)).
//!
//! With KIP-848 or static membership, a killed member keeps its partitions until its session
//! expires, and a new member joins without them. So a member may stop only if it owns all
//! subscribed partitions, or has been a member for longer than such a session. The other members'
//! commits cannot prove that their partitions are finished. If a partition has an open transaction,
//! only a fetch reports where the partition ends.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError, SourceStatus};

use super::Offsets;
use crate::config::{Options, Topics};
use crate::source::cluster::{Cluster, Listing};
use crate::source::context::Context;
use crate::source::queues::Phase;
use crate::source::requests::{LOOK_UP_TIMEOUT, Request};

/// The interval between attempts to list the subscribed partitions.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The longest heartbeat interval that a KIP-848 broker allows by default.
const HEARTBEAT_MAX: Duration = Duration::from_secs(15);

/// Tracks the lookup of all subscribed partitions. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(super) struct PartitionScan {
    known: Known,
    is_requested: bool,
    retry_at: Option<Instant>,
    /// How long the source has been a working member of its group.
    member_for: Duration,
    has_logged: bool,
}

#[derive(Debug, Default)]
enum Known {
    #[default]
    Nothing,
    /// Why the subscription cannot be read.
    Missing(String),
    Partitions(Vec<QueueId>),
}

impl PartitionScan {
    /// Returns whether to send the next request now.
    fn start_if_due(&mut self, now: Instant) -> bool {
        let is_due = !self.is_requested && self.retry_at.is_none_or(|at| at <= now);
        if is_due {
            (self.is_requested, self.retry_at) = (true, Some(now + RETRY_INTERVAL));
        }
        is_due
    }

    /// Records the subscribed topics, or why they are missing. `None` means that the request
    /// failed.
    fn on_listing(&mut self, selected: Option<Result<Listing, String>>) {
        self.is_requested = false;
        let partitions = |(topic, count): (String, u32)| {
            (0..count).map(move |index| QueueId::new(&topic, index))
        };
        match selected {
            Some(Ok(topics)) => {
                self.known = Known::Partitions(topics.into_iter().flat_map(partitions).collect());
            }
            Some(Err(missing)) => self.known = Known::Missing(missing),
            None => {}
        }
    }
}

impl Offsets {
    /// `is_rebalancing` means that a revoke or a client replacement is in progress.
    pub(crate) fn is_backfill_complete(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        is_rebalancing: bool,
        now: Instant,
    ) -> Result<bool, SourceError> {
        // Require a fetch from each partition, because an offset lookup stops at an open
        // transaction and only a fetch reports the real end.
        let is_read = !is_rebalancing
            && cx.queues.iter().all(|(_, state)| match state.phase {
                Phase::Open => state.paused || state.read.is_some(),
                Phase::Released => true,
                Phase::LookingUp | Phase::Revoking => false,
            });
        if matches!(cx.options.topics, Topics::Assign(_)) {
            return Ok(is_read);
        }
        let Known::Partitions(all) = &self.partition_scan.known else {
            return self.continue_scan(cx, cluster, now);
        };
        let foreign = all.iter().filter(|queue| cx.queues.get(**queue).is_none()).count();
        let wait = dead_member_time(cx.options).saturating_sub(self.partition_scan.member_for);
        if foreign == 0 || wait.is_zero() {
            return Ok(is_read);
        }
        if is_read
            && !self.partition_scan.member_for.is_zero()
            && !std::mem::replace(&mut self.partition_scan.has_logged, true)
        {
            let group = &cx.options.group;
            log::info!(
                "kafka group {group}: waiting up to {wait:.0?} for {foreign} partitions of other members, which may have been killed"
            );
        }
        Ok(false)
    }

    fn continue_scan(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        now: Instant,
    ) -> Result<bool, SourceError> {
        if self.partition_scan.start_if_due(now) {
            let tag = cx.requests.register(Request::PartitionScan);
            cx.client.list_topics(cluster.catalog().request(), LOOK_UP_TIMEOUT, tag);
        }
        match &self.partition_scan.known {
            Known::Missing(what) => Err(SourceError::fatal(what.clone())),
            Known::Nothing | Known::Partitions(_) => Ok(false),
        }
    }

    /// Records a listing of the subscribed topics. `None` means that the request failed.
    pub(crate) fn on_partition_scan(&mut self, cluster: &Cluster, listing: Option<Listing>) {
        self.partition_scan.on_listing(listing.map(|listing| cluster.catalog().select(listing)));
    }

    /// Returns how long the source has been a working member of its group.
    pub(crate) fn member_for(&self) -> Duration {
        self.partition_scan.member_for
    }

    pub(crate) fn count_membership(
        &mut self,
        cluster: &Cluster,
        is_replacing: bool,
        time: Duration,
    ) {
        if matches!(cluster.status(), SourceStatus::Working) && !is_replacing {
            self.partition_scan.member_for += time;
        }
    }
}

/// Returns how long after joining this member can still receive the partitions of a killed
/// member. The time is zero for a dynamic member of a classic group, because its join completes
/// only after killed members have been removed.
fn dead_member_time(options: &Options) -> Duration {
    let is_static = options.properties.get("group.instance.id").is_some();
    match options.new_protocol || is_static {
        true => options.session + HEARTBEAT_MAX,
        false => Duration::ZERO,
    }
}
