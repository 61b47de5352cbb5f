//! Warns when a topic gains partitions, which moves keys between them.

/// Warns if this line of librdkafka's log reports that a topic has gained partitions.
pub(crate) fn warn_of_growth(facility: &str, line: &str) {
    if facility == "PARTCNT"
        && let Some((topic, from, to)) = parse(line)
        && (1..to).contains(&from)
    {
        log::warn!(
            "kafka: the topic {topic} has grown from {from} to {to} partitions. Producers now send \
             many keys to another partition, so a key's new messages can overtake its unfinished \
             ones; see \"Add partitions\" in the Kafka guide to keep their order"
        );
    }
}

fn parse(line: &str) -> Option<(&str, u32, u32)> {
    let (before, counts) = line.split_once(" partition count changed from ")?;
    let topic = before.split_once("Topic ")?.1.split(' ').next()?;
    let (from, to) = counts.split_once(" to ")?;
    Some((topic, from.parse().ok()?, to.parse().ok()?))
}
