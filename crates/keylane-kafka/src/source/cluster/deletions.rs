//! Topics that were deleted while they were assigned. A state machine without clock or I/O.
//!
//! A deletion removes the group's offsets. librdkafka would retry a commit for a deleted topic,
//! which delays every other partition in the same request. So such a commit is not sent, and is
//! treated as if it had been stored just before the deletion. One broker's metadata may be
//! outdated, so a topic counts as deleted only after two consecutive reports.

use std::collections::HashMap;

use crate::native::{Code, Topic};

#[derive(Debug, Default)]
pub(super) struct Deletions {
    reports: HashMap<String, Reports>,
}

#[derive(Debug, Default)]
struct Reports {
    by_metadata: u8,
    by_coordinator: bool,
}

impl Deletions {
    pub(super) fn on_metadata(&mut self, topics: &[Topic]) {
        for topic in topics {
            if topic.partitions == Err(Code::UNKNOWN_TOPIC) {
                let reports = self.reports.entry(topic.name.clone()).or_default();
                reports.by_metadata = reports.by_metadata.saturating_add(1);
            } else {
                self.forget(&topic.name);
            }
        }
    }

    /// Records that the coordinator has rejected a commit request with "unknown topic", and that
    /// the request had no other topic.
    pub(super) fn on_unknown_topic(&mut self, topic: &str) {
        self.reports.entry(topic.to_owned()).or_default().by_coordinator = true;
    }

    /// Clears the reports for a topic that exists, or may have been created again.
    pub(super) fn forget(&mut self, topic: &str) {
        self.reports.remove(topic);
    }

    /// Whether the topic may be deleted, so that its commits need a separate request.
    pub(super) fn is_suspected(&self, topic: &str) -> bool {
        self.reports.contains_key(topic)
    }

    pub(super) fn is_deleted(&self, topic: &str) -> bool {
        let reports = self.reports.get(topic);
        reports.is_some_and(|it| it.by_metadata > u8::from(!it.by_coordinator))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_takes_two_reports_of_which_one_is_metadata() {
        let topic = |partitions| {
            [Topic { name: "t".to_owned(), partitions, leaders: Vec::new(), brokers: Vec::new() }]
        };
        let is_deleted = |reports: &str| {
            let mut deletions = Deletions::default();
            reports.chars().for_each(|report| match report {
                'c' => deletions.on_unknown_topic("t"),
                'm' => deletions.on_metadata(&topic(Err(Code::UNKNOWN_TOPIC))),
                _ => deletions.on_metadata(&topic(Ok(vec![0]))),
            });
            deletions.is_deleted("t")
        };
        assert_eq!(["m", "cc", "m+m", "cm+"].map(is_deleted), [false; 4]);
        assert_eq!(["mm", "cm", "mc"].map(is_deleted), [true; 3]);
    }
}
