//! Tracks a queue's end offset, which is used for lag, to validate seeks, and as the target of
//! `stop_at_end`.

use keylane_source::{EndOffset, Position, SourceError};

use super::{Queue, State};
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
pub(super) struct Ends {
    /// The position at which `stop_at_end` stops. This is the lowest reported end, since a queue
    /// can be truncated. Lookups can be too low, so the end offset from the first fetch replaces
    /// their results.
    target: Position,
    latest: Position,
    /// The first offset that is not due yet, if the source delays messages.
    due: Option<Position>,
    has_fetched: bool,
}

impl Ends {
    pub(super) fn target(self) -> Position {
        self.target
    }

    pub(super) fn latest(self) -> Position {
        self.latest
    }
}

impl Queue {
    pub(super) fn set_end(&mut self, end: EndOffset, origin: Origin, cx: &mut StepContext<'_>) {
        self.discard_truncated_list(cx);
        self.end = end;
        let EndOffset::At(end) = end else { return };
        self.note_end_of_scan(end, origin, cx);
        let info = cx.source.queue_info(self.id);
        let latest = info.end.unwrap_or(end);
        let before = self.ends.filter(|ends| ends.has_fetched || origin == Origin::LookUp);
        self.ends = Some(Ends {
            target: before.map_or(latest, |ends| ends.target.min(latest)),
            latest,
            due: info.due,
            has_fetched: before.map_or(origin == Origin::Fetch, |ends| ends.has_fetched),
        });
    }

    /// Exempts the messages up to the queue's last known end from the dead-letter budget.
    pub(in crate::pipeline) fn lift_budget(&self) {
        let Some(reading) = self.reading() else { return };
        let admitted = reading.tracker.as_ref().map_or(Position::ZERO, Tracker::position);
        let end = self.ends.map_or(Position::ZERO, Ends::latest);
        reading.epoch.lift_budget(end.max(admitted).max(reading.backlog_end));
    }

    /// Refreshes the first offset that is not yet due. Delayed messages become due even while
    /// backpressure keeps the queue from receiving events.
    pub(in crate::pipeline) fn watch_due(&mut self, cx: &StepContext<'_>) {
        if let Some(ends) = self.ends.as_mut().filter(|ends| ends.due.is_some()) {
            ends.due = cx.source.queue_info(self.id).due;
        }
    }

    /// Returns how many unfinished offsets the source is still delaying, or `None` if it does not
    /// delay messages.
    pub(super) fn delayed(&self) -> Option<u64> {
        let not_due = self.end.lag(self.ends?.due?)?;
        let reading = self.reading()?;
        let fetched = reading.tracker.as_ref()?.unfinished() + reading.backlog.len() as u64;
        Some(not_due.min(self.unfinished_to_end()?.saturating_sub(fetched)))
    }

    /// Returns whether all messages that the queue contained at its assignment are finished.
    pub(in crate::pipeline) fn is_at_end(&mut self) -> Result<bool, SourceError> {
        let watermark = self.watermark().map_or(Position::ZERO, Position::from);
        self.has_reached_target(watermark)
    }

    /// Returns whether all messages that the queue contained at its assignment have been admitted.
    pub(in crate::pipeline) fn is_admitted_to_end(&self) -> bool {
        let admitted = self.reading().and_then(|it| Some(it.tracker.as_ref()?.position()));
        self.has_reached_target(admitted.unwrap_or(Position::ZERO)).unwrap_or(true)
    }

    fn has_reached_target(&self, position: Position) -> Result<bool, SourceError> {
        match &self.state {
            State::Gone => Ok(true),
            State::Failed(error) => Err(error.clone()),
            State::Starting(_) | State::Closing(_) => {
                self.refusal_problem().map_or(Ok(false), |what| Err(SourceError::fatal(what)))
            }
            State::Reading(reading) => Ok(reading.restart.is_none()
                && reading.failure.is_none()
                && self.ends.is_some_and(|ends| position >= ends.target)),
        }
    }

    /// Returns how much work is left before the end of the queue. This counts the messages in
    /// flight, and the offsets that are neither admitted nor known to be finished. `None` while the
    /// end or the position is unknown.
    pub(super) fn unfinished_to_end(&self) -> Option<u64> {
        let reading = self.reading()?;
        let tracker = reading.tracker.as_ref()?;
        let ahead = self.end.lag(tracker.position())?;
        let finished = reading.inherited.list().runs_from(tracker.position().get());
        let finished: u64 = finished.map(|run| run.end - run.start).sum();
        Some(tracker.unfinished() + ahead.saturating_sub(finished))
    }
}
