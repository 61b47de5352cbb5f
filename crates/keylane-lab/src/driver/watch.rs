//! Follows a running group's commits and health. It has no clock and does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Stalls;
use crate::judge::{Evidence, HealthCheck};
use crate::protocol::Health;

#[derive(Default)]
pub(super) struct Watch {
    /// When the brokers first had a commit that covers each message, by queue and offset.
    committed_us: Vec<Vec<u64>>,
    /// The latest commits that the brokers have had.
    commits: Vec<u64>,
    lower_commits: Vec<(u32, u64)>,
    /// The commits that the members have reported, which are known while the brokers are down.
    reported: BTreeMap<u32, u64>,
    /// How long each queue of a former member has been without an owner under this check.
    orphans: BTreeMap<u32, Duration>,
    stalls: Stalls,
    check: HealthCheck,
}

impl Watch {
    pub(super) fn explain(&mut self, stalls: Stalls, check: HealthCheck) {
        (self.stalls, self.check) = (stalls, check);
        self.orphans.values_mut().for_each(|time| *time = Duration::ZERO);
    }

    pub(super) fn on_commits(&mut self, offsets: &[u64], now_us: u64) {
        let changes = (0..).zip(offsets).zip(&self.commits);
        self.lower_commits.extend(
            changes.filter(|((_, new), old)| new < old).map(|((queue, new), _)| (queue, *new)),
        );
        self.commits = offsets.to_vec();
        self.committed_us.resize(offsets.len(), Vec::new());
        for (covered, offset) in self.committed_us.iter_mut().zip(offsets) {
            covered.extend((covered.len() as u64..*offset).map(|_| now_us));
        }
    }

    /// Records that a member with this health was stopped or killed.
    pub(super) fn on_departure(&mut self, member: &Health) {
        self.orphans.extend(member.queues.iter().map(|(queue, _)| (*queue, Duration::ZERO)));
    }

    /// Checks the staying members' health, given each queue's end.
    pub(super) fn observe(
        &mut self,
        elapsed: Duration,
        ends: &[u64],
        members: &[Health],
    ) -> Result<(), String> {
        for (queue, offset) in members.iter().flat_map(|member| &member.queues) {
            self.orphans.remove(queue);
            let reported = self.reported.entry(*queue).or_default();
            *reported = (*offset).max(*reported);
        }
        self.orphans.values_mut().for_each(|time| *time += elapsed);
        let backlog = (0..).zip(ends).filter_map(|(queue, end)| {
            let position = self.committed(queue).max(self.reported.get(&queue).map_or(0, |it| *it));
            let orphaned = self.orphans.get(&queue);
            let counts = match self.stalls {
                Stalls::Unobservable => false,
                Stalls::WithBacklog(grace) => {
                    position < *end && orphaned.is_none_or(|it| *it > grace)
                }
                Stalls::Everywhere => orphaned.is_none(),
            };
            counts.then_some((queue, position))
        });
        let backlog = backlog.collect();
        self.check.observe(elapsed, &backlog, members)
    }

    pub(super) fn committed(&self, queue: u32) -> u64 {
        self.commits.get(queue as usize).copied().unwrap_or_default()
    }

    pub(super) fn explains_all_stalls(&self) -> bool {
        self.check.explains_all_stalls()
    }

    /// Returns what the judge needs of the commits.
    pub(super) fn into_evidence(self) -> Evidence {
        Evidence {
            committed_us: self.committed_us,
            lower_commits: self.lower_commits,
            ..Evidence::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::QueueId;

    use super::*;
    use crate::judge::Diagnosis;

    /// Returns after how many seconds a silent queue with one message counts as a violation.
    fn violation(stalls: Stalls, is_orphan: bool, committed: u64) -> Option<u64> {
        let mut watch = Watch::default();
        watch.explain(stalls, HealthCheck::new(Diagnosis::default(), &[QueueId::new("t", 0)]));
        watch.on_commits(&[committed], 0);
        if is_orphan {
            watch.on_departure(&Health { queues: vec![(0, 0)], ..Health::default() });
        }
        (1..100).find(|_| watch.observe(Duration::from_secs(1), &[1], &[]).is_err())
    }

    #[test]
    fn a_commit_that_goes_back_is_noted_and_no_longer_counts() {
        let mut watch = Watch::default();
        watch.on_commits(&[2], 10);
        watch.on_commits(&[1], 20);
        assert_eq!(watch.committed(0), 1);
        let Evidence { committed_us, lower_commits, .. } = watch.into_evidence();
        assert_eq!((committed_us, lower_commits), (vec![vec![10, 10]], vec![(0, 1)]));
    }

    #[test]
    fn a_silent_stall_counts_only_with_a_backlog_and_an_orphan_only_after_its_grace() {
        let backlog = Stalls::WithBacklog(Duration::from_secs(10));
        assert_eq!(violation(backlog, false, 0), Some(21));
        assert_eq!(violation(backlog, true, 0), Some(31));
        assert_eq!(violation(backlog, false, 1), None);
        assert_eq!(violation(Stalls::Everywhere, false, 1), Some(21));
        assert_eq!(violation(Stalls::Unobservable, false, 0), None);
    }
}
