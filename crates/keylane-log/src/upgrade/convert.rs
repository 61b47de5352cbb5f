//! Copies the topics of a format 1 log, and checks them against the log's manifest and progress
//! marks. The check is needed because the old store silently drops a damaged end of its journal.

use std::ops::Range;

use bytes::Buf;
use keylane_source::QueueId;

use super::format1::{Mark, OldLog};
use crate::Error;
use crate::block::NO_TIMESTAMP;
use crate::error::failed;
use crate::report::{Report, Totals};
use crate::state::{self, Registered};
use crate::store::Import;

struct Converter<'a, 'b> {
    old: &'a OldLog,
    import: &'a mut Import<'b>,
    report: Report,
    totals: Totals,
    /// Records are missing, and a power failure cannot explain their loss.
    lacks_records: bool,
}

/// Copies everything. Damage is an error, unless `repair` is set.
pub(super) fn run(old: &OldLog, import: &mut Import<'_>, repair: bool) -> Result<Report, Error> {
    let (report, totals) = Default::default();
    let mut converter = Converter { old, import, report, totals, lacks_records: false };
    let mut numbers = Vec::new();
    for (key, mut value) in old.states(state::TOPICS)? {
        let topic = state::number_of(&key)?;
        numbers.push(topic);
        if value.try_get_u8() == Ok(1) {
            converter.copy_topic(topic, &Registered::decode(value)?)?;
        }
    }
    let Converter { mut report, totals, lacks_records, .. } = converter;
    let next = numbers.last().map_or(1, |last| last.saturating_add(1));
    import.put(state::NEXT_TOPIC, &next.to_be_bytes());
    for topic in old.topics.iter().filter(|topic| numbers.binary_search(topic).is_err()) {
        report.add_damaged(format!("topic {topic} of the manifest is missing from the store"));
    }
    report.totals = Some(totals);
    if !repair && (lacks_records || !report.findings.is_empty()) {
        return Err(Error::damaged(format!(
            "the format 1 log is damaged; `keylane log upgrade --repair`, or the option `repair`, \
             migrates what is intact:\n{report}"
        )));
    }
    Ok(report)
}

impl Converter<'_, '_> {
    fn copy_topic(&mut self, topic: u32, entry: &Registered) -> Result<(), Error> {
        let Registered { name, queues } = entry;
        self.import.put(&state::topic_key(topic), &entry.encode());
        for prefix in [state::begins_prefix, state::groups_prefix, state::all_commits_prefix] {
            for (key, value) in self.old.states(&prefix(topic))? {
                self.import.put(&key, &value);
            }
        }
        let marks = self.old.marks(topic, *queues)?;
        // Missing marks are damage only if the manifest lists the topic. An interrupted creation
        // leaves a topic that has no marks and is not in the manifest.
        if marks.is_none() && self.old.topics.contains(&topic) {
            self.report.add_damaged(format!("marks/{topic} is missing or damaged"));
        }
        let marks = marks.unwrap_or_else(|| vec![Mark::default(); *queues as usize + 1]);
        if self.number(&[&b"c"[..], &topic.to_be_bytes()].concat())? < marks[0].required {
            self.report.add_damaged(format!("the latest commits of topic {name:?} are missing"));
        }
        let mut ends = Vec::new();
        for (queue, mark) in (0..).zip(&marks[1..]) {
            ends.push(self.copy_queue(topic, QueueId::new(name, queue), *mark)?);
        }
        self.import.put_ends(topic, &ends);
        self.totals.topics += 1;
        self.totals.queues += ends.len();
        Ok(())
    }

    /// Returns the queue's end offset and highest timestamp.
    fn copy_queue(&mut self, topic: u32, queue: QueueId, mark: Mark) -> Result<(u64, i64), Error> {
        let mut end = self.number(&state::begin_key(topic, queue.index()))?;
        let mut timestamp_max = NO_TIMESTAMP;
        for block in self.old.blocks(topic, queue.index()) {
            let Some((header, bytes)) = block?.filter(|(header, _)| header.base >= end) else {
                self.report
                    .add_damaged(format!("{queue}: a block from offset {end} on is corrupt"));
                continue;
            };
            self.lacks_records |= end < header.base;
            self.skip(topic, queue, end..header.base);
            self.import.add(&header, bytes).map_err(failed("write the upgraded log"))?;
            self.totals.records += u64::from(header.count);
            (end, timestamp_max) = (header.end(), header.timestamp_max);
        }
        self.lacks_records |= end < mark.required;
        self.skip(topic, queue, end..mark.acknowledged);
        Ok((end.max(mark.acknowledged), timestamp_max))
    }

    /// Reports lost offsets, and records them as a hole that consumers skip.
    fn skip(&mut self, topic: u32, queue: QueueId, lost: Range<u64>) {
        if !lost.is_empty() {
            let key = state::hole_key(topic, queue.index(), lost.start);
            self.import.put(&key, &lost.end.to_le_bytes());
            self.report.add_lost(queue, lost, "missing or corrupt in the format 1 store");
        }
    }

    fn number(&self, key: &[u8]) -> Result<u64, Error> {
        self.old.states(key)?.first().map_or(Ok(0), |(_, value)| state::number(value))
    }
}
