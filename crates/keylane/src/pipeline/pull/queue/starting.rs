//! What an assigned queue waits for before its epoch, and how it takes over the group's commit.

use std::time::Instant;

use keylane_source::{Fetch, QueueId, SeekTo, SourceError, Watermark};

use self::refusal::{Refusal, has_exactly_once_outputs};
use self::scan::Scan;
use super::carry::Suspended;
use super::{Queue, State};
use crate::observer::Event;
use crate::pipeline::pull::commit::{Ahead, Takeover};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::crashes::mark::split;
use crate::pipeline::shard::retry::INTERNAL_RETRY_POLICY;

mod refusal;
mod scan;

/// The state of an assigned queue that needs a response from the broker before it can be consumed.
#[derive(Debug)]
pub(crate) struct Starting {
    pub(super) waits_for: WaitsFor,
    /// When to send the next request. `None` while a response is awaited.
    pub(super) retry_at: Option<Instant>,
    pub(super) failures: u32,
    pub(super) last_error: Option<SourceError>,
    /// When the wait began.
    pub(super) since: Instant,
    /// The epoch that an expired lease has suspended. Only set while the queue waits for its lease.
    pub(super) suspended: Option<Box<Suspended>>,
    /// Only set while the queue waits for [`WaitsFor::Verification`].
    scan: Option<Box<Scan>>,
    /// Only set while the queue waits for [`WaitsFor::Operator`].
    refusal: Option<Refusal>,
}

/// The response that a starting queue is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitsFor {
    Lock,
    /// The renewal of an expired lease.
    Lease,
    CommittedOffset,
    /// The group's start position, which the source resolves because no offset is committed.
    Start,
    /// The messages from which it [verifies](scan) the stored list.
    Verification,
    /// A seek, because it has [refused](refusal) the stored list.
    Operator,
}

impl Starting {
    /// Records that the lookup of the committed offset has failed, and schedules the next one.
    pub(super) fn record_failure(
        &mut self,
        queue: QueueId,
        error: SourceError,
        cx: &mut StepContext<'_>,
    ) {
        let failures = self.failures.saturating_add(1);
        let again_in = INTERNAL_RETRY_POLICY.delay(failures, &mut cx.numbers.random);
        self.waits_for = WaitsFor::CommittedOffset;
        self.failures = failures;
        self.retry_at = Some(cx.now + again_in);
        self.last_error = Some(error.clone());
        cx.report(Event::LookUpFailed { queue, error, failures, again_in });
    }
}

impl State {
    /// Begins or continues the wait before an epoch.
    pub(super) fn start(&mut self, waits_for: WaitsFor, retry_at: Option<Instant>, now: Instant) {
        let since = match self {
            Self::Starting(starting) => starting.since,
            _ => now,
        };
        *self = Self::Starting(Starting {
            waits_for,
            retry_at,
            failures: 0,
            last_error: None,
            since,
            suspended: None,
            scan: None,
            refusal: None,
        });
    }
}

impl Queue {
    /// Continues a starting queue whose timer has expired, and which has its lock if it needs one.
    pub(super) fn continue_start(&mut self, cx: &mut StepContext<'_>) {
        let State::Starting(starting) = &self.state else { return };
        match starting.waits_for {
            WaitsFor::Lease => self.restart_if_leased(cx),
            WaitsFor::Verification => self.continue_scan(cx),
            WaitsFor::Operator => self.seek_past_refusal(cx),
            _ if self.commits.committer().is_storing_outputs() => self.look_up(cx),
            _ => cx.source.look_up_committed(self.id),
        }
    }

    pub(super) fn dispatch_fetch(&mut self, fetch: Fetch, cx: &mut StepContext<'_>) {
        match self.state.scan_mut() {
            Some(_) => self.scan_fetch(fetch, cx),
            None => self.handle_fetch(fetch, cx),
        }
    }

    /// Starts an epoch from the commit that a lookup has returned, unless its list must be verified
    /// or is refused.
    pub(super) fn take_over(
        &mut self,
        watermark: Watermark,
        metadata: String,
        cx: &mut StepContext<'_>,
    ) {
        let is_exactly_once = has_exactly_once_outputs(cx);
        // The crash mark is no part of the list of finished messages.
        let (list, _) = split(&metadata);
        let (ahead, trail) = match self.commits.take_over(
            list,
            watermark,
            is_exactly_once,
            cx.config,
        ) {
            Takeover::Skip(ahead, trail) => (ahead, trail),
            Takeover::Verify(verification) => return self.begin_scan(verification, cx),
            Takeover::Refuse => {
                self.commits.begin_from(Some(watermark), metadata);
                return self.refuse(watermark, cx);
            }
            Takeover::Rerouted => {
                cx.report(Event::RoutingChanged { queue: self.id });
                (Ahead::default(), None)
            }
            Takeover::Unverifiable => {
                log::warn!(
                    target: "keylane",
                    "{}: its commit metadata cannot be checked against the routing, because messages \
                     were deleted or a function has failed; everything from {watermark} on is \
                     redelivered",
                    self.id
                );
                (Ahead::default(), None)
            }
        };
        self.crashes.inherit(&metadata, cx);
        self.commits.begin_from(Some(watermark), metadata);
        self.open_epoch(SeekTo::Position(watermark.into()), ahead, cx);
        if let Some(reading) = self.reading_mut() {
            reading.inherited.continue_trail(trail);
        }
    }
}
