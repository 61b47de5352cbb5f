//! Finds partitions that this member, as the leader of a classic group, has assigned to nobody.
//!
//! librdkafka assigns from a metadata response of the coordinator, which may not know a new topic
//! or partition yet. librdkafka rejoins only if later metadata differs from its own list of
//! subscribed topics. If that list already has the new partition, librdkafka never rejoins, and the
//! partition stays unassigned. This module compares the list with the assignor's result. Both
//! appear in librdkafka's log.

use std::collections::BTreeMap;

/// The number of partitions of each topic.
type Counts = BTreeMap<String, u32>;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    subscribed: Counts,
    /// The number of partitions per topic that are missing from the assignor's result. A partition
    /// that is moving between members in a cooperative rebalance is in the result, so it is not
    /// counted.
    unassigned: Counts,
    /// Whether the rebalance has ended, so that the assignor's whole result has been logged.
    is_steady: bool,
}

impl Coverage {
    pub(super) fn on_log(&mut self, facility: &str, text: &str) {
        match facility {
            "SUBSCRIPTION" if text.contains("effective subscription list changed") => {
                self.subscribed.clear();
            }
            "SUBSCRIPTION" => self.subscribed.extend(subscribed_topic(text)),
            "ASSIGN" if text.contains(" member(s) finished in ") => {
                self.unassigned.clone_from(&self.subscribed);
            }
            "ASSIGN" => {
                if let Some(left) = assigned_topic(text).and_then(|it| self.unassigned.get_mut(it))
                {
                    *left = left.saturating_sub(1);
                }
            }
            "CGRPJOINSTATE" if text.contains("-> wait-join ") => {
                (self.unassigned, self.is_steady) = (Counts::new(), false);
            }
            "CGRPJOINSTATE" => self.is_steady = text.contains("-> steady "),
            _ => {}
        }
    }

    /// Returns a topic that has unassigned partitions after the latest rebalance. Each rebalance is
    /// reported only once.
    pub(super) fn take_gap(&mut self) -> Option<String> {
        let unassigned = self.is_steady.then(|| std::mem::take(&mut self.unassigned))?;
        unassigned.into_iter().find_map(|(topic, left)| (left > 0).then_some(topic))
    }
}

fn subscribed_topic(text: &str) -> Option<(String, u32)> {
    let (topic, count) = text.split_once(" Topic ")?.1.split_once(" with ")?;
    Some((topic.to_owned(), count.strip_suffix(" partition(s)")?.parse().ok()?))
}

fn assigned_topic(text: &str) -> Option<&str> {
    text.strip_suffix(']')?.rsplit_once(" [")?.0.rsplit(' ').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs a rebalance. `assigned` is the number of partitions in the result, if this member is
    /// the leader.
    fn rebalance(coverage: &mut Coverage, assigned: Option<u32>) {
        coverage.on_log("CGRPJOINSTATE", "changed join state init -> wait-join (state up)");
        if let Some(assigned) = assigned {
            coverage.on_log("ASSIGN", "[thrd:main]:   t [-1]");
            coverage.on_log("ASSIGN", "range assignment for 2 member(s) finished in 0.1ms:");
            assert_eq!(coverage.take_gap(), None);
            (0..assigned)
                .for_each(|it| coverage.on_log("ASSIGN", &format!("[thrd:main]:   t [{it}]")));
        }
        coverage.on_log("CGRPJOINSTATE", "changed join state wait-sync -> steady (state up)");
    }

    #[test]
    fn only_the_latest_assignment_of_a_leader_has_a_gap() {
        let coverage = &mut Coverage::default();
        for topic in ["deleted", "t"] {
            coverage.on_log("SUBSCRIPTION", "effective subscription list changed from 1 to 1");
            coverage.on_log(
                "SUBSCRIPTION",
                &format!("[thrd:main]:  Topic {topic} with 3 partition(s)"),
            );
        }
        for (assigned, gap) in [(0, Some("t")), (2, Some("t")), (3, None), (4, None)] {
            rebalance(coverage, Some(assigned));
            assert_eq!((coverage.take_gap().as_deref(), coverage.take_gap()), (gap, None));
        }
        rebalance(coverage, Some(0));
        rebalance(coverage, None);
        assert_eq!(coverage.take_gap(), None);
    }
}
