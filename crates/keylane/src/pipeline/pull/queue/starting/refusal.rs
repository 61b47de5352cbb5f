//! Holds a queue whose stored list was written under another routing, if its outputs are exactly
//! once.
//!
//! Skipping the listed messages could lose others or break their order, and repeating them would
//! store their outputs twice. So the queue neither reads nor commits, which leaves the list to a
//! release that can read it. A seek ends the wait, as it replays messages on purpose.

use std::time::Instant;

use keylane_source::{QueueId, SeekTo, SourceError, Watermark};

use super::{Queue, State, WaitsFor};
use crate::observer::Event;
use crate::pipeline::pull::commit::Withdrawn;
use crate::pipeline::pull::context::StepContext;

#[derive(Debug)]
pub(super) struct Refusal {
    watermark: Watermark,
    /// The target of a seek that the next step carries out.
    seek: Option<SeekTo>,
}

pub(super) fn has_exactly_once_outputs(cx: &mut StepContext<'_>) -> bool {
    cx.source.transactions().is_some() && !cx.order.is_orderly_by_key()
}

fn describe(queue: QueueId, watermark: Watermark) -> String {
    format!(
        "the routing has changed while its commit lists finished messages, and repeating them \
         would store their outputs twice. Either run the previous release until no key is stuck, \
         stop all members gracefully, and then deploy. Or accept the duplicates, and seek to \
         offset {watermark}: with `keylane seek --partition {queue} --to {watermark}` for a \
         service, or by resetting the stopped group to that offset"
    )
}

impl Queue {
    pub(super) fn refuse(&mut self, watermark: Watermark, cx: &mut StepContext<'_>) {
        self.state.start(WaitsFor::Operator, None, cx.now);
        if let State::Starting(starting) = &mut self.state {
            starting.refusal = Some(Refusal { watermark, seek: None });
        }
        cx.source.pause(self.id);
        let error = SourceError::retryable(describe(self.id, watermark));
        cx.report(Event::QueueTrouble { queue: self.id, error });
    }

    /// Ends the epoch instead of a replay, if the outputs are exactly once and a message has shown
    /// that the routing has changed. Returns whether it did; the next lookup then refuses the list.
    pub(in crate::pipeline::pull::queue) fn refuse_replay(
        &mut self,
        cause: Withdrawn,
        cx: &mut StepContext<'_>,
    ) -> bool {
        let is_rerouted = matches!(cause, Withdrawn::Rerouted | Withdrawn::OutOfOrder(_));
        if !is_rerouted || !has_exactly_once_outputs(cx) {
            return false;
        }
        self.commits.record_contradiction();
        self.fence(cx);
        self.restart_from_commit(cx);
        true
    }

    pub(super) fn seek_past_refusal(&mut self, cx: &mut StepContext<'_>) {
        let State::Starting(starting) = &self.state else { return };
        if let Some(Refusal { seek: Some(to), .. }) = starting.refusal
            && !cx.is_stopping
        {
            self.begin_at_target(to, cx);
        }
    }
}

impl State {
    /// Returns the committed offset, if the queue has refused the list that goes with it.
    pub(in crate::pipeline::pull::queue) fn refused_at(&self) -> Option<Watermark> {
        let Self::Starting(starting) = self else { return None };
        Some(starting.refusal.as_ref()?.watermark)
    }

    /// Describes the refusal and the ways out, if there is one.
    pub(in crate::pipeline::pull::queue) fn refusal_problem(
        &self,
        queue: QueueId,
    ) -> Option<String> {
        Some(format!("{queue}: is not read: {}", describe(queue, self.refused_at()?)))
    }

    /// Leaves a seek for the next step, if the queue has refused its list.
    pub(in crate::pipeline::pull::queue) fn request_replay(&mut self, to: SeekTo, now: Instant) {
        if let Self::Starting(starting) = self
            && let Some(refusal) = &mut starting.refusal
        {
            refusal.seek = Some(to);
            starting.retry_at = Some(now);
        }
    }
}
