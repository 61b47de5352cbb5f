//! Executes a seek. The target offset is resolved first, so that the dry run, the response and the
//! log can report what is skipped.

use std::fmt;

use keylane::{ControlError, Position, QueueMetrics, SeekTo};

use super::{Node, assigned, too_large};
use crate::protocol::{Done, Refusal, Seek, SeekPlan, SeekTarget};

/// The effect that a seek would have.
struct Plan {
    queue: QueueMetrics,
    /// The current watermark: all lower offsets are finished.
    from: u64,
    /// The target's offset, or why it is unknown.
    to: Result<Position, String>,
}

/// Resolves the seek's target. The plan is `None` if the partition has no position yet, in which
/// case nothing can be skipped.
fn prepare(node: &Node, seek: &Seek) -> Result<(SeekTo, Option<Plan>), Refusal> {
    let requested = match seek.to {
        SeekTarget::Earliest => SeekTo::Earliest,
        SeekTarget::Latest => SeekTo::Latest,
        SeekTarget::Offset(it) => SeekTo::Position(Position::new(it).ok_or_else(too_large)?),
        SeekTarget::TimestampMs(timestamp) => SeekTo::TimestampMs(timestamp),
    };
    let plan = Plan::new(node, &seek.queue, requested)?;
    if seek.to.forbids_skipping(seek.no_skip) {
        plan.as_ref().ok_or(ControlError::NotAssigned)?.require_no_skip()?;
    }
    Ok((requested, plan))
}

pub(super) fn plan(node: &Node, seek: &Seek) -> Result<SeekPlan, Refusal> {
    Ok(prepare(node, seek)?.1.ok_or(ControlError::NotAssigned)?.describe())
}

/// Performs the seek, and returns the response and a line for the log.
pub(super) fn run(node: &Node, seek: &Seek) -> Result<(Done, String), Refusal> {
    let (requested, plan) = prepare(node, seek)?;
    let Some(plan) = plan else {
        let queue = assigned(&node.consumer.metrics(), &seek.queue)?.queue;
        node.consumer.seek(queue, requested)?;
        return Ok((Done::default(), format!("moving {queue} to {requested:?}")));
    };
    // Seek to exactly the offset that was validated. The exception is `latest` without `no_skip`,
    // which seeks to the current end, even if the partition has grown meanwhile.
    let to = match plan.to {
        Ok(position) if seek.no_skip == Some(true) || requested != SeekTo::Latest => {
            SeekTo::Position(position)
        }
        _ => requested,
    };
    node.consumer.seek(plan.queue.queue, to)?;
    let SeekPlan { to: offset, skipped, .. } = plan.describe();
    Ok((Done { offset, skipped, ..Done::default() }, plan.to_string()))
}

impl Plan {
    /// Computes the effect of a seek. Returns `None` if the partition has no position yet.
    fn new(node: &Node, name: &str, target: SeekTo) -> Result<Option<Self>, Refusal> {
        let id = assigned(&node.consumer.metrics(), name)?.queue;
        let locate = |timestamp_ms| match &node.member.broker {
            Some(broker) => broker.locate(id, timestamp_ms).map_err(|error| error.to_string()),
            None => Err("the program provides its own source".to_owned()),
        };
        let located = match target {
            SeekTo::TimestampMs(timestamp_ms) => Some(locate(Some(timestamp_ms))),
            SeekTo::Earliest => Some(locate(None)),
            _ => None,
        };
        // Read the metrics again, because the lookup takes time.
        let queue = assigned(&node.consumer.metrics(), name)?;
        let end = queue.end;
        // A queue that has never had a message has no watermark.
        let from = queue.watermark.map(|it| it.get());
        let Some(from) = from.or(end.map(Position::get).filter(|end| *end == 0)) else {
            return Ok(None);
        };
        let to = match (located, target) {
            // Clamp the target to the end offset that the engine knows. That offset may be slightly
            // stale, but the engine rejects a seek beyond it.
            (Some(located), _) => located.map(|to| end.map_or(to, |end| to.min(end))),
            (None, SeekTo::Position(position)) => Ok(position),
            (None, _) => end.ok_or_else(|| "the partition's end is not known yet".to_owned()),
        };
        if let Some(end) = end.filter(|end| to.as_ref().is_ok_and(|to| to > end)) {
            let text = format!("the queue ends at offset {end}");
            return Err(Refusal::new(409, "past_end", text));
        }
        Ok(Some(Self { queue, from, to }))
    }

    fn skipped(&self) -> Option<u64> {
        self.to.as_ref().ok().map(|to| to.get().saturating_sub(self.from))
    }

    fn replayed(&self) -> Option<u64> {
        self.to.as_ref().ok().map(|to| self.from.saturating_sub(to.get()))
    }

    /// Returns an upper bound on the number of unfinished messages that the seek skips. It is only
    /// a bound because some of the partition's unfinished messages may lie beyond the target.
    fn unfinished(&self) -> Option<u64> {
        self.skipped().map(|skipped| self.queue.unfinished.map_or(skipped, |it| it.min(skipped)))
    }

    fn require_no_skip(&self) -> Result<(), Refusal> {
        let (code, why) = match (&self.to, self.skipped()) {
            (_, Some(0)) => return Ok(()),
            (Ok(_), _) => ("would_skip", "this seek goes forward"),
            (Err(_), _) => ("unknown_target", "this seek might go forward"),
        };
        Err(Refusal::new(409, code, format!("{why}: {self}")))
    }

    fn describe(&self) -> SeekPlan {
        SeekPlan {
            queue: self.queue.queue.to_string(),
            from: self.from,
            to: self.to.as_ref().ok().map(|to| to.get()),
            end: self.queue.end.map(Position::get),
            skipped: self.skipped(),
            skipped_unfinished: self.unfinished(),
            replayed: self.replayed(),
            why_unknown: self.to.clone().err(),
            ..SeekPlan::default()
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "moving {} from {} to ", self.queue.queue, self.from)?;
        match (&self.to, self.skipped().zip(self.unfinished())) {
            (Err(why), _) => write!(f, "an unknown offset ({why})"),
            (Ok(to), Some((skipped @ 1.., unfinished))) => {
                write!(
                    f,
                    "{to} skips {skipped} offsets, with up to {unfinished} unfinished messages"
                )
            }
            (Ok(to), _) => write!(f, "{to} replays {} offsets", self.replayed().unwrap_or(0)),
        }
    }
}
