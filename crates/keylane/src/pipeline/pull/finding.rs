//! A lasting problem that has an event of its own.
//!
//! A detector only says what is wrong now, and since when. The source loop lists the same findings
//! in health and raises their events, so the two cannot disagree.

use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use crate::health::{Problem, ProblemKind};
use crate::observer::Event;

/// Identifies a finding from one check to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    /// The source is unavailable, or the member has not joined its group.
    Source,
    Pause,
    Postponement,
    /// The queues whose locks other members hold.
    Locks,
    /// A queue's wait for its lock, its lease or its offset.
    Start(QueueId),
    Uncommitted(QueueId, Offset),
    /// The call for this message that began at this time.
    Call(QueueId, Offset, Instant),
    /// The overdue tickets of this shard.
    Tickets(usize),
    /// The hook of this shard that began at this time.
    Hook(usize, Instant),
    Keys(&'static str, ProblemKind),
    Saturation,
}

/// Something that is wrong now.
#[derive(Debug)]
pub(crate) struct Finding {
    subject: Subject,
    event: Event,
    /// The kind under which health lists the finding, and the queue that it names there.
    listing: Option<(ProblemKind, Option<QueueId>)>,
}

impl Finding {
    pub(crate) fn new(
        subject: Subject,
        kind: ProblemKind,
        queue: Option<QueueId>,
        event: Event,
    ) -> Self {
        Self { subject, event, listing: Some((kind, queue)) }
    }

    /// Creates a finding that is too young for health, or that health lists in another form.
    pub(crate) fn unlisted(subject: Subject, event: Event) -> Self {
        Self { subject, event, listing: None }
    }

    pub(crate) fn subject(&self) -> Subject {
        self.subject
    }

    pub(crate) fn age(&self) -> Duration {
        self.event.age().unwrap_or_default()
    }

    pub(crate) fn into_event(self) -> Event {
        self.event
    }

    /// Returns the entry in health. Its text is empty unless its kind `needs_text`.
    pub(crate) fn problem(&self, needs_text: impl Fn(ProblemKind) -> bool) -> Option<Problem> {
        let (kind, queue) = self.listing?;
        let text = needs_text(kind).then(|| self.event.without_age().to_string());
        let problem = Problem::new(kind, queue, text.unwrap_or_default());
        Some(Problem { lasting: self.event.age(), ..problem })
    }
}
