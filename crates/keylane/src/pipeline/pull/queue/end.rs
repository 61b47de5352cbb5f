//! Tracks a queue's end offset, which is used for lag, to validate seeks, and as the target of
//! `stop_at_end`.

use keylane_source::{EndOffset, Position, QueueId, SourceError};

use super::{Queue, Reading, State};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::tracker::Tracker;

/// The kind of source event that reported an end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// An explicit lookup. Its result may be too low, because Kafka's lookup stops at an open
    /// transaction.
    LookUp,
    Fetch,
}

/// The end offsets that the source has reported during one assignment.
#[derive(Debug, Clone, Copy)]
struct Ends {
    /// The position at which `stop_at_end` stops. This is the lowest reported end, since a queue
    /// can be truncated. Lookups can be too low, so the end offset from the first fetch replaces
    /// their results.
    target: Position,
    latest: Position,
    /// The first offset that is not due yet, if the source delays messages.
    due: Option<Position>,
    has_fetched: bool,
}

/// What is known about the end of a queue in one assignment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueEnd {
    /// The end in the source's last event.
    reported: EndOffset,
    /// `None` until an event has had an end.
    ends: Option<Ends>,
}

impl Default for QueueEnd {
    fn default() -> Self {
        Self { reported: EndOffset::Unknown, ends: None }
    }
}

impl QueueEnd {
    fn record(&mut self, end: EndOffset, origin: Origin, queue: QueueId, cx: &StepContext<'_>) {
        self.reported = end;
        let EndOffset::At(end) = end else { return };
        let info = cx.source.queue_info(queue);
        let latest = info.end.unwrap_or(end);
        let before = self.ends.filter(|ends| ends.has_fetched || origin == Origin::LookUp);
        self.ends = Some(Ends {
            target: before.map_or(latest, |ends| ends.target.min(latest)),
            latest,
            due: info.due,
            has_fetched: before.map_or(origin == Origin::Fetch, |ends| ends.has_fetched),
        });
    }

    pub(super) fn reported(&self) -> EndOffset {
        self.reported
    }

    /// Returns the position at which `stop_at_end` stops.
    pub(super) fn target(&self) -> Option<Position> {
        Some(self.ends?.target)
    }

    pub(super) fn latest(&self) -> Option<Position> {
        Some(self.ends?.latest)
    }

    /// Refreshes the first offset that is not yet due. Delayed messages become due even while
    /// backpressure keeps the queue from receiving events.
    pub(crate) fn watch_due(&mut self, queue: QueueId, cx: &StepContext<'_>) {
        if let Some(ends) = self.ends.as_mut().filter(|ends| ends.due.is_some()) {
            ends.due = cx.source.queue_info(queue).due;
        }
    }

    /// Returns the number of offsets between the last admitted message and the end of the queue, or
    /// zero if either is unknown.
    pub(crate) fn unread(&self, reading: &Reading) -> u64 {
        let tracker = reading.tracker.as_ref();
        tracker.and_then(|tracker| self.reported.lag(tracker.position())).unwrap_or(0)
    }

    /// Returns how many unfinished offsets the source is still delaying, or `None` if it does not
    /// delay messages.
    pub(super) fn delayed(&self, reading: &Reading) -> Option<u64> {
        let not_due = self.reported.lag(self.ends?.due?)?;
        let fetched = reading.tracker.as_ref()?.unfinished() + reading.backlog.len() as u64;
        Some(not_due.min(self.unfinished(reading)?.saturating_sub(fetched)))
    }

    /// Returns how much work is left before the end of the queue. This counts the messages in
    /// flight, and the offsets that are neither admitted nor known to be finished. `None` while the
    /// end or the position is unknown.
    pub(super) fn unfinished(&self, reading: &Reading) -> Option<u64> {
        let tracker = reading.tracker.as_ref()?;
        let ahead = self.reported.lag(tracker.position())?;
        let finished = reading.inherited.list().runs_from(tracker.position().get());
        let finished: u64 = finished.map(|run| run.end - run.start).sum();
        Some(tracker.unfinished() + ahead.saturating_sub(finished))
    }

    /// Exempts the messages up to the queue's last known end from the dead-letter budget.
    pub(crate) fn lift_budget(&self, reading: &Reading) {
        let admitted = reading.tracker.as_ref().map_or(Position::ZERO, Tracker::position);
        let end = self.latest().unwrap_or(Position::ZERO);
        reading.epoch.lift_budget(end.max(admitted).max(reading.backlog_end));
    }

    fn is_reached(
        &self,
        queue: QueueId,
        state: &State,
        position: Position,
    ) -> Result<bool, SourceError> {
        match state {
            State::Gone => Ok(true),
            State::Failed(error) => Err(error.clone()),
            State::Starting(_) | State::Closing(_) => {
                state.refusal_problem(queue).map_or(Ok(false), |what| Err(SourceError::fatal(what)))
            }
            State::Reading(reading) => Ok(reading.restart.is_none()
                && reading.failure.is_none()
                && self.target().is_some_and(|target| position >= target)),
        }
    }
}

impl Queue {
    pub(super) fn set_end(&mut self, end: EndOffset, origin: Origin, cx: &mut StepContext<'_>) {
        self.discard_truncated_list(cx);
        self.end.record(end, origin, self.id, cx);
        if let EndOffset::At(end) = end {
            self.state.note_end_of_scan(end, origin, cx);
        }
    }

    /// Returns whether all messages that the queue contained at its assignment are finished.
    pub(in crate::pipeline) fn is_at_end(&mut self) -> Result<bool, SourceError> {
        let watermark = self.state.watermark().map_or(Position::ZERO, Position::from);
        self.end.is_reached(self.id, &self.state, watermark)
    }

    /// Returns whether all messages that the queue contained at its assignment have been admitted.
    pub(in crate::pipeline) fn is_admitted_to_end(&self) -> bool {
        let admitted = self.reading().and_then(|it| Some(it.tracker.as_ref()?.position()));
        self.end
            .is_reached(self.id, &self.state, admitted.unwrap_or(Position::ZERO))
            .unwrap_or(true)
    }
}
