//! Detects commits that get no result.

use std::collections::HashMap;
use std::time::Instant;

use keylane_source::QueueId;

use super::Committer;
use crate::native::Code;
use crate::source::cluster::Leaders;
use crate::source::fetch::STALLED_AFTER;
use crate::source::requests::{Request, Requests};

impl Committer {
    /// Describes each overdue commit. librdkafka reports no error for such commits. Without a
    /// coordinator, it holds a commit for up to a session timeout. It retries a transaction
    /// indefinitely.
    pub(crate) fn overdue_commits(
        &mut self,
        requests: &Requests,
        leaders: &Leaders,
        now: Instant,
    ) -> HashMap<QueueId, String> {
        let mut overdue = HashMap::new();
        self.tags_at_ticks.push_back(requests.last_tag());
        if self.tags_at_ticks.len() as u64 > STALLED_AFTER {
            let newest = self.tags_at_ticks.pop_front();
            let old = requests.iter().filter(|(tag, _)| Some(**tag) <= newest);
            let mut queues: Vec<_> = old.flat_map(|(_, request)| request.committing()).collect();
            if !queues.is_empty() {
                // Unsent commits wait for the overdue request, so they are overdue too.
                queues.extend(self.commits.iter().map(|pending| pending.commit.queue));
            }
            for queue in queues {
                let cause = leaders.describe_coordinator(Code::TIMED_OUT, now);
                overdue.insert(queue, format!("commit: {cause}"));
            }
        }
        let Some(outgoing) = &mut self.outgoing else { return overdue };
        for (queue, text) in outgoing.tick_in_doubt(requests.values().flat_map(Request::in_doubt)) {
            // The text of a timed-out lookup already includes the coordinator's error.
            let error = leaders.recent_coordinator_error(now);
            overdue.insert(queue, if text.contains(&error) { text } else { text + &error });
        }
        if let Some((text, queues)) = outgoing.tick() {
            overdue.extend(queues.into_iter().map(|queue| (queue, text.clone())));
        }
        overdue
    }
}
