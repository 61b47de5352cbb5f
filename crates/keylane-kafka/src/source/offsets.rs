//! Looks up offsets, and moves partitions to them. A missing or invalid result is a failed request.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId, SeekTo};

use super::cluster::Leaders;
use super::context::Context;
use super::queues::Epoch;
use super::requests::{LOOK_UP_TIMEOUT, Request};
use crate::native::Partition;

mod backfill;
mod begins;
mod committed;
mod ends;
mod first_lookups;
mod history;
mod latest;
mod leader_epochs;
mod resets;
mod seeks;
mod start;

use backfill::PartitionScan;
use begins::Begins;
pub(super) use committed::committed_of;
pub(super) use ends::{on_ends, request_ends, wake_fetchers};
use first_lookups::FirstLookups;
pub(super) use history::History;
use latest::Latest;
pub(super) use leader_epochs::LeaderEpochs;
pub(super) use resets::{Range, check_end, report_gap_if_drained, report_reset};
use start::Starts;
pub(super) use start::{Start, on_start_recheck, on_start_stored, on_start_topics};

/// The delay before a refused seek is retried. Failed lookups wait ten times as long.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The seeks and offset lookups that are queued, and the state of those that take several steps.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    /// Partitions with a pending seek.
    seeks: BTreeSet<QueueId>,
    /// Partitions whose position was rejected, and whose first and last offsets must be looked up.
    ranges: Vec<Range>,
    /// Lookups that the engine has requested and that are not sent yet.
    committed_lookups: HashMap<QueueId, Epoch>,
    /// New partitions whose first lookup is not sent yet.
    unopened: Vec<(QueueId, Epoch)>,
    first_lookups: FirstLookups,
    begins: Begins,
    /// When to retry failed seeks and lookups. No seek or lookup is sent before this time.
    retry_at: Option<Instant>,
    starts: Starts,
    latest: Latest,
    partition_scan: PartitionScan,
}

impl Offsets {
    /// Returns the time at which the next timer expires.
    pub(super) fn due(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Ends the delay after a failure if it has passed. Returns whether seeks and lookups may be
    /// sent.
    pub(super) fn end_delay(&mut self, now: Instant) -> bool {
        if self.retry_at.is_some_and(|at| now < at) {
            return false;
        }
        self.retry_at = None;
        true
    }

    pub(super) fn retry_later(&mut self) {
        self.retry_at.get_or_insert(Instant::now() + RETRY_AFTER * 10);
    }

    pub(super) fn begin_position(&self, queue: QueueId) -> Option<Position> {
        self.begins.get(queue)
    }

    pub(super) fn send_begins(&mut self, cx: &mut Context<'_>, now: Instant) {
        if let Some(queues) = self.begins.take_due(now).filter(|_| !cx.closed) {
            let wanted = queues.iter().map(|queue| (*queue, SeekTo::Earliest)).collect();
            cx.request_offsets(Request::Begins(queues), wanted, LOOK_UP_TIMEOUT);
        }
    }

    /// Handles the response to an offset lookup other than that of [`request_ends`].
    pub(super) fn on_offsets(
        &mut self,
        cx: &mut Context<'_>,
        leaders: &Leaders,
        request: Request,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) {
        match request {
            Request::Start(start) => self.on_start_offsets(cx, leaders, start, result, now),
            Request::SeekTargets(targets) => {
                for target in targets {
                    self.on_seek_target(cx, target, position_in(result, target.0));
                }
            }
            Request::Begins(queues) => {
                let found = |queue| Some((queue, position_in(result, queue).ok()?));
                for (queue, begin) in queues.into_iter().filter_map(found) {
                    self.begins.set(queue, begin);
                }
            }
            Request::Ranges(ranges) => {
                ranges.into_iter().for_each(|range| self.on_range(cx, range, result));
            }
            _ => {}
        }
    }
}

/// Returns one partition's position from the result of an offset lookup.
fn position_in(
    result: &Result<Vec<Partition>, String>,
    queue: QueueId,
) -> Result<Position, String> {
    let partitions = result.as_ref().map_err(Clone::clone)?;
    position_of(partitions.iter().find(|partition| partition.queue == queue))
}

fn position_of(one: Option<&Partition>) -> Result<Position, String> {
    let one = one.ok_or("the response omits the partition")?;
    one.accepted().map_err(|code| code.to_string())?;
    Position::from_i64(one.offset).ok_or_else(|| format!("{} is not an offset", one.offset))
}
