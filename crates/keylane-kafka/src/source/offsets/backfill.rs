//! Confirms the end of a backfill ([`Source::confirm_end`](keylane_source::Source::confirm_end)).
//!
//! With KIP-848 or static membership, a killed member keeps its partitions until its session
//! expires, and a new member joins without them. So a member may stop only if it owns all
//! subscribed partitions, or has been a member for longer than such a session. The other members'
//! commits cannot prove that their partitions are finished. If a partition has an open transaction,
//! only a fetch reports where the partition ends.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError, SourceStatus};

use crate::source::cluster::catalog::Listing;
use crate::source::queues::Phase;
use crate::source::requests::{LOOK_UP_TIMEOUT, Request};
use crate::source::{KafkaSource, Topics};

/// The interval between attempts to list the subscribed partitions.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The longest heartbeat interval that a KIP-848 broker allows by default.
const HEARTBEAT_MAX: Duration = Duration::from_secs(15);

/// Tracks the lookup of all subscribed partitions. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(crate) struct PartitionScan {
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
    pub(crate) fn count_membership(&mut self, time: Duration) {
        self.member_for += time;
    }

    pub(crate) fn member_for(&self) -> Duration {
        self.member_for
    }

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
    pub(crate) fn on_listing(&mut self, selected: Option<Result<Listing, String>>) {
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

impl KafkaSource {
    pub(crate) fn is_backfill_complete(&mut self, now: Instant) -> Result<bool, SourceError> {
        // Require a fetch from each partition, because an offset lookup stops at an open
        // transaction and only a fetch reports the real end.
        let is_read = self.revoke.is_none()
            && !self.replacement.is_active()
            && self.queues.iter().all(|(_, state)| match state.phase {
                Phase::Open => state.paused || state.read.is_some(),
                Phase::Released => true,
                Phase::LookingUp | Phase::Revoking => false,
            });
        if matches!(self.options.topics, Topics::Assign(_)) {
            return Ok(is_read);
        }
        let Known::Partitions(all) = &self.partition_scan.known else {
            return self.continue_scan(now);
        };
        let foreign = all.iter().filter(|queue| self.queues.get(**queue).is_none()).count();
        let wait = self.dead_member_time().saturating_sub(self.partition_scan.member_for);
        if foreign == 0 || wait.is_zero() {
            return Ok(is_read);
        }
        if is_read
            && !self.partition_scan.member_for.is_zero()
            && !std::mem::replace(&mut self.partition_scan.has_logged, true)
        {
            let group = &self.options.group;
            log::info!(
                "kafka group {group}: waiting up to {wait:.0?} for {foreign} partitions of other members, which may have been killed"
            );
        }
        Ok(false)
    }

    /// Returns how long after joining this member can still receive the partitions of a killed
    /// member. The time is zero for a dynamic member of a classic group, because its join completes
    /// only after killed members have been removed.
    fn dead_member_time(&self) -> Duration {
        let is_static = self.options.properties.get("group.instance.id").is_some();
        match self.options.new_protocol || is_static {
            true => self.options.session + HEARTBEAT_MAX,
            false => Duration::ZERO,
        }
    }

    fn continue_scan(&mut self, now: Instant) -> Result<bool, SourceError> {
        if self.partition_scan.start_if_due(now) {
            let tag = self.register_request(Request::PartitionScan);
            self.client.list_topics(self.catalog.request(), LOOK_UP_TIMEOUT, tag);
        }
        match &self.partition_scan.known {
            Known::Missing(what) => Err(SourceError::fatal(what.clone())),
            Known::Nothing | Known::Partitions(_) => Ok(false),
        }
    }

    pub(crate) fn count_membership(&mut self, time: Duration) {
        if matches!(self.reach.status(), SourceStatus::Working) && !self.replacement.is_active() {
            self.partition_scan.count_membership(time);
        }
    }
}
