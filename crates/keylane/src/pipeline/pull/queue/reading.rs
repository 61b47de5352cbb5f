//! The source thread's state for one epoch: one uninterrupted period of consuming a queue.

use std::sync::Arc;
use std::vec::IntoIter;

use keylane_source::{Message, Position, SeekTo, SourceError, Watermark};

use super::EpochProgress;
use super::barrier::Barriers;
use super::control::Restart;
use super::level::Levelling;
use super::newest::Newest;
use super::retention::Oldest;
use super::uncommitted::Uncommitted;
use crate::observer::HeldBy;
use crate::pipeline::pull::backpressure::Account;
use crate::pipeline::pull::commit::{Ahead, Inherited};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::route::order::RoutedAhead;
use crate::pipeline::shard::Census;
use crate::pipeline::shared::epoch::Epoch;

/// The tracker, backlog and budget account of a queue's current epoch.
#[derive(Debug)]
pub(crate) struct Reading {
    /// The part of the epoch's state that is shared with the shards.
    pub(crate) epoch: Arc<Epoch>,
    /// The step in which the epoch last issued a seek. Fetches handled in that step predate the
    /// seek.
    pub(super) begun_in: u64,
    /// The epoch's start position, or zero if it did not start at a numeric offset.
    pub(super) start: Position,
    /// Whether the source has delivered a message in this epoch.
    pub(super) has_fetched: bool,
    pub(super) inherited: Inherited,
    /// Tracks the finished offsets. `None` until the first fetch if the start was not a numeric
    /// offset.
    pub(crate) tracker: Option<Tracker>,
    /// The epoch's share of the budget.
    pub(crate) account: Account,
    /// The total numbers of finished messages and bytes whose budget `take_finished` has already
    /// released.
    pub(super) accounted: (u64, u64),
    /// Fetched messages that wait for budget.
    pub(crate) backlog: IntoIter<Message>,
    /// The backlog's precomputed routing keys, if the `route_threads` option is set.
    pub(super) routed: RoutedAhead,
    pub(super) barriers: Barriers,
    /// Whether the backlog's messages have been copied out of their fetch buffer.
    pub(super) is_detached: bool,
    /// The read position after the last message of the backlog.
    pub(super) backlog_end: Position,
    /// The number of backlog messages that were dropped when the epoch ended.
    dropped: u64,
    /// Whether the queue is paused at the source because of its backlog.
    pub(crate) paused: bool,
    /// The keys that had unfinished messages when the epoch ended, kept for its last commits.
    pub(super) census: Option<Census>,
    pub(super) restart: Option<Restart>,
    pub(super) levelling: Levelling,
    pub(super) uncommitted: Option<Uncommitted>,
    /// An error that fails the queue once the fetched messages are finished.
    pub(super) failure: Option<SourceError>,
    /// The epoch that was ended by a seek, and the list of that epoch's finished messages. Both are
    /// kept until the seek's target offset is known, because uncommitted outputs below that offset
    /// must still be written.
    pub(super) sought_from: Option<(Arc<Epoch>, Ahead)>,
    pub(super) oldest: Oldest,
    pub(super) newest: Newest,
}

impl Reading {
    pub(super) fn new(
        epoch: Epoch,
        account: Account,
        from: SeekTo,
        finished_before: Ahead,
        step: u64,
    ) -> Self {
        let tracker = match from {
            SeekTo::Position(position) => Some(Tracker::new(position)),
            _ => None,
        };
        Self {
            epoch: Arc::new(epoch),
            begun_in: step,
            start: tracker.as_ref().map_or(Position::ZERO, Tracker::position),
            has_fetched: false,
            inherited: Inherited::new(finished_before),
            tracker,
            account,
            accounted: (0, 0),
            backlog: IntoIter::default(),
            routed: RoutedAhead::default(),
            barriers: Barriers::default(),
            is_detached: false,
            backlog_end: Position::ZERO,
            dropped: 0,
            paused: false,
            census: None,
            restart: None,
            levelling: Levelling::NotBegun,
            uncommitted: None,
            failure: None,
            sought_from: None,
            oldest: Oldest::default(),
            newest: Newest::default(),
        }
    }

    /// Returns how many of the epoch's messages the source thread has seen finish.
    pub(in crate::pipeline) fn finished(&self) -> u64 {
        self.accounted.0
    }

    /// Checks the inherited list against the routing, unless the evidence would be unreliable, and
    /// prepares the next owner's check.
    pub(super) fn check_inherited_order(&mut self, cx: &StepContext<'_>) {
        self.inherited.begin_trail(cx.config);
        if !cx.order.finishes_keys_in_order() {
            return;
        }
        // With transactional outputs, a contradiction stops the queue. Without `route_by`, that is
        // too high a price for a change of mode, under whose old rules the order was valid.
        if cx.config.route_by.is_none() && self.epoch.outputs.is_transactional() {
            self.inherited.find_overtaking();
        } else {
            self.inherited.check_order();
        }
    }

    /// Returns the offset below which every message is finished, or `None` if it is not known yet.
    pub(super) fn watermark(&mut self) -> Option<Watermark> {
        Some(self.tracker.as_mut()?.watermark())
    }

    /// Returns whether the backlog is waiting because a barrier (a message that must run alone) is
    /// next or is in flight.
    pub(crate) fn is_at_barrier(&self) -> bool {
        self.barrier().is_some()
    }

    pub(super) fn barrier(&self) -> Option<HeldBy> {
        self.barriers.holding(self.backlog.as_slice().first()?)
    }

    /// Counts the messages that were fetched but not finished, whether admitted or not.
    pub(super) fn unfinished(&self) -> u64 {
        let registered = self.tracker.as_ref().map_or(0, Tracker::unfinished);
        registered + self.backlog.len() as u64 + self.dropped
    }

    pub(super) fn progress(&mut self) -> EpochProgress {
        let watermark = self.watermark();
        let above = |tracker: &Tracker| tracker.span() - tracker.unfinished();
        let finished_above = self.tracker.as_ref().map_or(0, above);
        EpochProgress { watermark, unfinished: self.unfinished(), finished_above }
    }

    /// Copies the backlog's messages out of their fetch buffer. Otherwise a few waiting messages
    /// would keep the whole buffer in memory.
    pub(super) fn detach_backlog(&mut self) {
        if !std::mem::replace(&mut self.is_detached, true) {
            self.routed = RoutedAhead::default(); // Routing keys may point into the buffer too.
            for message in self.backlog.as_mut_slice() {
                *message = message.detach();
            }
        }
    }

    /// Drops the backlog. Its messages are redelivered later, to this consumer or another.
    pub(crate) fn drop_backlog(&mut self) {
        self.dropped += self.backlog.len() as u64;
        self.routed = RoutedAhead::default();
        // Reset `backlog_end` too, or the tracker would skip over the dropped messages.
        (self.backlog, self.backlog_end) = (IntoIter::default(), Position::ZERO);
    }
}
