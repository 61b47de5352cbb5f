//! The events and errors that wait for the engine's next poll.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::{SourceError, SourceEvent};

use super::EVENTS_PER_ROUND;
use crate::native::Code;

/// A non-fatal error is not reported if the same error has already occurred within this time.
const ERROR_REPEAT_WINDOW: Duration = Duration::from_secs(2);

/// What the parts have to report to the engine.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Events for the engine that `poll` has not returned yet, oldest first.
    pending_events: VecDeque<SourceEvent>,
    pending_errors: VecDeque<SourceError>,
    last_error: Option<(Code, Instant)>,
}

impl Outbox {
    pub(super) fn push(&mut self, event: SourceEvent) {
        self.pending_events.push_back(event);
    }

    pub(super) fn extend(&mut self, events: impl Iterator<Item = SourceEvent>) {
        self.pending_events.extend(events);
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = SourceEvent> {
        self.pending_events.drain(..)
    }

    pub(super) fn retain_commit_results(&mut self) {
        self.pending_events.retain(|event| matches!(event, SourceEvent::CommitResult { .. }));
    }

    pub(super) fn push_error(&mut self, error: SourceError) {
        self.pending_errors.push_back(error);
    }

    pub(super) fn pop_error(&mut self) -> Option<SourceError> {
        self.pending_errors.pop_front()
    }

    /// Queues an error of librdkafka's client, unless it repeats the last one or the queue is full.
    pub(super) fn push_client_error(&mut self, code: Code, fatal: bool, text: String) {
        let now = Instant::now();
        let again = self.last_error.replace((code, now));
        if !fatal
            && again.is_some_and(|(known, at)| known == code && now - at < ERROR_REPEAT_WINDOW)
        {
            // librdkafka repeats the error ten times a second while a broker is down.
            log::debug!("{text}");
            return;
        }
        let error = if fatal { SourceError::fatal(text) } else { SourceError::retryable(text) };
        if self.pending_errors.len() < EVENTS_PER_ROUND {
            self.pending_errors.push_back(error);
        }
    }
}
