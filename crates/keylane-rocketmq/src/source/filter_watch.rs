//! Reports a filter that has skipped many messages and matched none.
//!
//! The group commits past skipped messages, so a misspelled tag would lose them unnoticed.

use std::collections::HashMap;

use keylane_source::{
    Fetch, Hazard, Position, ProblemChange, ProblemReporter, QueueId, SeekTo, SourceEvent,
};

use crate::Config;

/// The number of offsets that a filter may skip before its first match. A filter that selects one
/// message in a hundred practically never skips this many.
const SKIPPED_MAX: u64 = 1_000;

pub(super) struct FilterWatch {
    group: String,
    /// The topics whose filter has not matched yet.
    topics: HashMap<String, Unmatched>,
    problems: ProblemReporter,
}

struct Unmatched {
    filter: String,
    skipped: u64,
    /// Where each queue's next fetch starts. It is unknown after a seek to the end or to a time.
    starts: HashMap<QueueId, SeekTo>,
}

impl FilterWatch {
    pub(super) fn new(config: &Config, problems: ProblemReporter) -> Self {
        let mut topics = HashMap::new();
        for (topic, filter) in &config.subscriptions {
            let data = filter.subscription(topic, 0);
            if !config.has_rare_matches && (data.is_sql() || !data.tags_set.is_empty()) {
                let filter = data.sub_string;
                let unmatched = Unmatched { filter, skipped: 0, starts: HashMap::new() };
                topics.insert(topic.clone(), unmatched);
            }
        }
        Self { group: config.group.clone(), topics, problems }
    }

    /// Records a seek, whose distance does not count as skipped.
    pub(super) fn on_seek(&mut self, queue: QueueId, to: SeekTo) {
        if let Some(unmatched) = self.topics.get_mut(queue.topic()) {
            unmatched.starts.insert(queue, to);
        }
    }

    /// Forgets a queue that the member no longer reads. Without a queue of the topic, the member
    /// could never see a match, so the problem ends.
    pub(super) fn on_removed(&mut self, queue: QueueId) {
        let Some(unmatched) = self.topics.get_mut(queue.topic()) else { return };
        unmatched.starts.remove(&queue);
        if unmatched.starts.is_empty() {
            unmatched.skipped = 0;
            self.problems.report(Hazard::SkippedMessages, queue.topic(), ProblemChange::Ended);
        }
    }

    /// Examines the new events of a poll. `first_offset` returns a queue's oldest retained offset.
    pub(super) fn observe(
        &mut self,
        events: &[SourceEvent],
        first_offset: impl Fn(QueueId) -> Option<Position>,
    ) {
        if self.topics.is_empty() {
            return;
        }
        for event in events {
            match event {
                SourceEvent::Fetched(fetch) => self.on_fetch(fetch, first_offset(fetch.queue)),
                SourceEvent::Lost { queue, .. } => self.on_removed(*queue),
                _ => {}
            }
        }
    }

    fn on_fetch(&mut self, fetch: &Fetch, first_offset: Option<Position>) {
        let topic = fetch.queue.topic();
        let Some(unmatched) = self.topics.get_mut(topic) else { return };
        if !fetch.messages.is_empty() {
            self.topics.remove(topic);
            return self.problems.report(Hazard::SkippedMessages, topic, ProblemChange::Ended);
        }
        if unmatched.skipped >= SKIPPED_MAX {
            return;
        }
        let start = match unmatched.starts.insert(fetch.queue, SeekTo::Position(fetch.position)) {
            Some(SeekTo::Position(start)) => Some(start),
            Some(SeekTo::Earliest) => first_offset,
            _ => None,
        };
        let Some(start) = start else { return };
        unmatched.skipped += fetch.position.get().saturating_sub(start.get());
        if unmatched.skipped < SKIPPED_MAX {
            return;
        }
        let Unmatched { filter, skipped, .. } = unmatched;
        let text = format!(
            "{topic}: the filter {filter:?} has matched none of {skipped} messages, and the group \
             commits past them. Tags are case-sensitive, and separated by \"||\". If the filter is \
             wrong, correct it, and then read the skipped messages with `mqadmin resetOffsetByTime \
             -n NAME_SERVER -g {} -t {topic} -s MILLISECONDS_SINCE_1970`. If matches are rare, set \
             `rare_selectors` (in a program, the option `rare_matches`)",
            self.group
        );
        self.problems.report(Hazard::SkippedMessages, topic, ProblemChange::Began(text));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use keylane_source::EndOffset;

    use super::*;

    #[test]
    fn the_problem_ends_when_the_member_has_no_queue_of_the_topic() {
        let (sender, reports) = channel();
        let problems = ProblemReporter::new(move |problem| sender.send(problem.change).unwrap());
        let config = Config::new(["127.0.0.1:1"], "g").subscribe("t", "rare");
        let mut watch = FilterWatch::new(&config, problems);
        let queues = [0, 1].map(|index| QueueId::on_broker("t", "a", index));
        for queue in queues {
            watch.on_seek(queue, SeekTo::Earliest);
            let end = Position::new(SKIPPED_MAX / 2).unwrap();
            let fetch = Fetch::new(queue, Vec::new(), end, EndOffset::At(end));
            watch.on_fetch(&fetch, Some(Position::ZERO));
        }
        watch.on_removed(queues[0]);
        assert!(matches!(Vec::from_iter(reports.try_iter())[..], [ProblemChange::Began(_)]));
        watch.on_removed(queues[1]);
        assert_eq!(reports.try_recv(), Ok(ProblemChange::Ended));
    }
}
