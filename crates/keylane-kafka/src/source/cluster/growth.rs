//! Reports when a topic gains partitions, which moves keys between them.

use keylane_source::{Hazard, ProblemChange, ProblemReporter};

/// Reports a problem if this line of librdkafka's log says that a topic has gained partitions.
pub(crate) fn report_growth(facility: &str, line: &str, problems: &ProblemReporter) {
    if facility == "PARTCNT"
        && let Some((topic, from, to)) = parse(line)
        && (1..to).contains(&from)
    {
        let text = format!(
            "kafka: the topic {topic} has grown from {from} to {to} partitions. Producers now send \
             many keys to another partition, so a key's new messages can overtake its unfinished \
             ones; see \"Add partitions\" in the guide to order, to keep their order"
        );
        problems.report(Hazard::KeysMoved, topic, ProblemChange::Occurred(text));
    }
}

fn parse(line: &str) -> Option<(&str, u32, u32)> {
    let (before, counts) = line.split_once(" partition count changed from ")?;
    let topic = before.split_once("Topic ")?.1.split(' ').next()?;
    let (from, to) = counts.split_once(" to ")?;
    Some((topic, from.parse().ok()?, to.parse().ok()?))
}
