//! Reads and routes the messages of a [`Verification`], without delivering any.
//!
//! The queue has no epoch meanwhile, so it commits nothing and holds at most one fetch. Afterwards
//! it looks the commit up again, because another member may have owned the queue during the scan.

use std::collections::VecDeque;

use keylane_source::{Fetch, Message, Position, SeekTo};

use super::super::end::Origin;
use super::{Queue, State, WaitsFor};
use crate::pipeline::pull::commit::{Verdict, Verification};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::route::order::{Admit, RoutedAhead};
use crate::pipeline::shared::chunk::Target;
use crate::pipeline::shared::epoch::Epoch;

#[derive(Debug)]
pub(super) struct Scan {
    verification: Verification,
    /// Only names the lanes of messages; no shard ever sees it.
    epoch: Epoch,
    /// The step of the seek. Fetches handled in that step predate it.
    begun_in: u64,
    /// Fetched messages that wait for a step with time to route them.
    backlog: VecDeque<Message>,
    /// The read position after the last message of the backlog.
    backlog_end: Position,
    routed: RoutedAhead,
    /// The queue's end, and how the source has reported it.
    end: Option<(Position, Origin)>,
}

/// The messages that are routed at once.
struct Slice<'a> {
    messages: &'a [Message],
    verification: &'a mut Verification,
    epoch: &'a Epoch,
}

impl Admit for Slice<'_> {
    fn waiting(&self) -> &[Message] {
        self.messages
    }

    fn run(&mut self, mut target: impl FnMut(&Message) -> Target) {
        for message in self.messages {
            self.verification.record(message, &target(message).into_tag(0), self.epoch);
        }
    }
}

impl Scan {
    /// Routes the backlog, until the step's time for routing is used up.
    fn route(&mut self, slot: usize, cx: &mut StepContext<'_>) {
        let Self { verification, epoch, backlog, routed, .. } = self;
        while !backlog.is_empty() {
            let most = cx.pace.as_mut().map_or(Some(usize::MAX), |pace| pace.next_slice(slot));
            let Some(count) = most.map(|most| most.min(backlog.len())) else { return };
            let messages = &backlog.make_contiguous()[..count];
            let began = cx.shared.clock.now();
            cx.order.admit(slot, &mut Slice { messages, verification, epoch }, routed, None);
            if let Some(pace) = &mut cx.pace {
                let took = cx.shared.clock.now().saturating_duration_since(began);
                pace.record(slot, count, took, true);
            }
            backlog.drain(..count);
        }
        verification.skip_to(self.backlog_end);
    }
}

impl State {
    pub(super) fn scan_mut(&mut self) -> Option<&mut Scan> {
        let Self::Starting(starting) = self else { return None };
        starting.scan.as_deref_mut()
    }

    /// Tells a scan where the queue ends, so that it does not wait for messages that are gone. A
    /// lookup's result can be too low, so it never replaces that of a fetch.
    pub(in crate::pipeline::pull::queue) fn note_end_of_scan(
        &mut self,
        end: Position,
        origin: Origin,
        cx: &StepContext<'_>,
    ) {
        let Self::Starting(starting) = self else { return };
        let Some(scan) = &mut starting.scan else { return };
        if origin == Origin::Fetch || scan.end.is_none_or(|(_, known)| known == Origin::LookUp) {
            scan.end = Some((end, origin));
            starting.retry_at = Some(cx.now);
        }
    }
}

impl Queue {
    pub(super) fn begin_scan(&mut self, verification: Verification, cx: &mut StepContext<'_>) {
        let from = verification.position();
        // The verification may need no message, so it is due at once.
        self.state.start(WaitsFor::Verification, Some(cx.now), cx.now);
        let State::Starting(starting) = &mut self.state else { return };
        starting.scan = Some(Box::new(Scan {
            verification,
            epoch: Epoch::new(self.id, 0, self.slot, None),
            begun_in: cx.numbers.step,
            backlog: VecDeque::new(),
            backlog_end: from,
            routed: RoutedAhead::default(),
            end: None,
        }));
        cx.source.seek(self.id, SeekTo::Position(from));
    }

    pub(super) fn scan_fetch(&mut self, fetch: Fetch, cx: &mut StepContext<'_>) {
        let Some(scan) = self.state.scan_mut().filter(|scan| scan.begun_in != cx.numbers.step)
        else {
            return;
        };
        scan.backlog.extend(fetch.messages);
        scan.backlog_end = scan.backlog_end.max(fetch.position);
        self.set_end(fetch.end, Origin::Fetch, cx);
        self.continue_scan(cx);
    }

    pub(super) fn continue_scan(&mut self, cx: &mut StepContext<'_>) {
        let State::Starting(starting) = &mut self.state else { return };
        let Some(scan) = &mut starting.scan else { return };
        starting.retry_at = None;
        if cx.is_stopping {
            return cx.source.pause(self.id);
        }
        scan.route(self.slot, cx);
        let end = scan.end.map(|(end, _)| end);
        if !scan.backlog.is_empty() {
            starting.retry_at = Some(cx.now);
            cx.source.pause(self.id);
        } else if let Some(verdict) = scan.verification.verdict(end) {
            self.end_scan(verdict, cx);
        } else {
            cx.source.resume(self.id);
        }
    }

    /// Ends the scan, if there is one.
    pub(in crate::pipeline::pull::queue) fn end_scan(
        &mut self,
        verdict: Verdict,
        cx: &mut StepContext<'_>,
    ) {
        let State::Starting(starting) = &mut self.state else { return };
        let Some(scan) = starting.scan.take() else { return };
        self.commits.record_verdict(verdict, scan.verification);
        cx.source.pause(self.id);
        self.look_up(cx);
    }
}
