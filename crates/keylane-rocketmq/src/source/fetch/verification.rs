//! Checks a queue's [witness](super::witness) after a live message was delivered.
//!
//! A check before the delivery would add a round trip to each message of a quiet queue. Instead the
//! queue's commits wait for the check, so that a recreated topic is still replayed from its start.

use std::time::Instant;

use keylane_source::QueueId;

use super::decode::{Gaps, Pulled};
use super::reader::PullPlan;
use super::witness::Stamp;
use crate::Error;
use crate::source::Member;

impl Member {
    /// Starts the queue's deferred check, if one is due.
    pub(crate) fn verify_delivered(&mut self, queue: QueueId, now: Instant) {
        let Some(known) = self.queues.get(&queue) else { return };
        let Some(witness) = self.fetcher.witnesses.start_deferred(queue) else { return };
        let plan = PullPlan {
            from: witness.offset,
            hold: false,
            gaps: Gaps::Unconfirmed,
            generation: known.generation(),
            is_check: true,
            is_first: false,
            last_bytes: 0,
            may_return_backlog: false,
            verifies_access: false,
            window: None,
            verifies: Some(witness),
        };
        self.send_pull(queue, plan, None, now);
    }

    /// Handles the result of a deferred check. After a failure, the next pull or commit repeats it.
    pub(crate) fn handle_verification(
        &mut self,
        queue: QueueId,
        witness: Stamp,
        answer: Result<Pulled, Error>,
        now: Instant,
    ) {
        self.record_pull_result(queue, &answer, now);
        let has_passed = matches!(answer, Ok(Pulled::Nothing { .. }));
        let is_current = self.fetcher.witnesses.end_deferred(queue, witness, has_passed);
        let result = match answer {
            Ok(Pulled::Reset { to }) => {
                self.follow_reset(queue, to);
                Ok(())
            }
            Ok(Pulled::Diverged(divergence)) => {
                if is_current && let Some(known) = self.queues.get_mut(&queue) {
                    // A later pull may have found the divergence first.
                    let was_reading = known.stop_reading();
                    if was_reading {
                        self.examine_divergence(queue, divergence);
                    }
                }
                Err("the queue has reused its offsets".to_owned())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(format!("cannot tell whether its topic was recreated: {error}")),
        };
        if is_current || !self.fetcher.witnesses.has_deferred(queue) {
            self.resume_commits(queue, &result);
        }
    }
}
