//! Describes slow and failing commits, and the outputs that they wait for, as health problems.

use std::time::{Duration, Instant};

use super::Commits;
use crate::health::{Problem, ProblemKind};

/// A request without a response for this long is a problem.
const SLOW_REQUEST: Duration = Duration::from_secs(10);

impl Commits {
    pub(crate) fn problems(&self, now: Instant) -> Vec<Problem> {
        let Self { queue, committer, .. } = self;
        let problem = |what| Problem::new(ProblemKind::Commits, Some(*queue), what);
        let mut problems = Vec::new();
        let pending = committer.pending_since().map(|at| now.saturating_duration_since(at));
        if let Some(waited) = pending.filter(|waited| *waited >= SLOW_REQUEST) {
            problems.push(problem(format!("{queue}: no response to its commit")).lasting(waited));
        }
        if let (failures @ 1.., Some(error)) = (committer.failures(), committer.last_error()) {
            problems
                .push(problem(format!("{queue}: commits have failed {failures} times: {error}")));
        }
        problems
    }

    /// Returns a problem if the last batch of outputs has failed, or the one in flight is slow.
    pub(crate) fn sending_problem(&self, now: Instant) -> Option<Problem> {
        let queue = self.queue;
        let (since, error) = self.sending().delay()?;
        let lasting = now.saturating_duration_since(since);
        let what = match error {
            Some(error) => {
                format!("{queue}: its commits wait for outputs that have failed: {error}")
            }
            None if lasting >= SLOW_REQUEST => format!("{queue}: no response to its outputs"),
            None => return None,
        };
        Some(Problem::new(ProblemKind::Commits, Some(queue), what).lasting(lasting))
    }
}
