//! Reports, in a single event, all queues whose locks are held by other members. It has no clock
//! and no I/O.

use std::time::{Duration, Instant};

use crate::observer::Event;
use crate::pipeline::pull::condition::Condition;

/// The delay before the first report. In a rebalance, the previous owner keeps its locks for its
/// running calls and its last commit, which by default take up to 12.5 s.
const GRACE: Duration = Duration::from_secs(15);
/// The minimum interval between reports. The locks of a killed member expire within this time, so a
/// restart causes only one warning.
const REPEAT: Duration = Duration::from_secs(120);

/// Tracks how long at least one queue has been waiting for another member's lock.
#[derive(Debug, Default)]
pub(super) struct LockWait(Option<Condition>);

impl LockWait {
    /// Records the number of queues that are locked out now, and returns an event if one is due.
    pub(super) fn update(
        &mut self,
        queues: usize,
        advice: Option<&'static str>,
        now: Instant,
    ) -> Option<Event> {
        self.0 = (queues > 0).then(|| self.0.unwrap_or(Condition::new(now, GRACE)));
        let lasting = self.0.as_mut()?.take_report(now, REPEAT)?;
        Some(Event::WaitingForLocks { queues, lasting, advice })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebalance_gets_no_warning_and_each_expiry_gets_one() {
        let (mut wait, start) = (LockWait::default(), crate::time::Clock.now());
        let reported = (0..220).filter(|second| {
            let queues = if matches!(second, 0..13 | 20..80 | 90..150) { 8 } else { 0 };
            wait.update(queues, None, start + Duration::from_secs(*second)).is_some()
        });
        assert_eq!(reported.collect::<Vec<_>>(), [35, 105]);
    }
}
