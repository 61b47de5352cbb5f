//! Finds the consumer groups that read a topic.
//!
//! Kafka has no request for that. So all groups are listed, and each is checked: by its members'
//! subscriptions, and else by its offsets. The offsets are read through a source, because
//! librdkafka's admin API is not safe if a coordinator lookup times out.

use std::thread;

use keylane_source::{QueueId, SourceError};
use rdkafka::groups::GroupInfo;

use super::{KafkaTopics, LOOKUP_TIMEOUT};
use crate::{KafkaSource, acl};

/// How many groups' offsets are read at once. Each needs a client of its own.
const LOOKUPS_AT_ONCE: usize = 16;

/// A group that no ACL is expected to name, so that only a login with Describe on all groups may
/// read its offsets. That lookup creates no group.
const ANY_GROUP: &str = "~any-group";

impl KafkaTopics {
    pub(super) fn readers(&self, queues: &[QueueId]) -> Result<Vec<String>, SourceError> {
        let Some(topic) = queues.first().map(|queue| queue.topic()) else { return Ok(Vec::new()) };
        let Self { servers, properties, .. } = self;
        let member = |group: &str| KafkaSource::builder(servers, group).properties(properties);
        let has_offsets = |group: &str| {
            let open = || super::GroupOffsets::open(member(group), queues);
            // Among many lookups, one can time out on a busy machine, so each gets a second try.
            let offsets = open().or_else(|_| open())?;
            Ok(queues.iter().any(|queue| offsets.committed(*queue).is_some()))
        };
        // A broker leaves the groups that a login may not describe out of its list, without an error.
        match has_offsets(ANY_GROUP) {
            Ok(_) => {}
            Err(error) if acl::is_named_by(&error) => return Err(denied("*")),
            Err(error) => return Err(error),
        }
        let list =
            crate::inspect::all_groups(&member(ANY_GROUP).assign([(topic, 0)]), LOOKUP_TIMEOUT)?;
        // A group of the new protocol, or without members so far, is listed without a type.
        let groups =
            list.groups().iter().filter(|group| matches!(group.protocol_type(), "consumer" | ""));
        let (subscribed, others): (Vec<_>, Vec<_>) =
            groups.partition(|group| subscribes(group, topic));
        let mut readers: Vec<_> = subscribed.iter().map(|group| group.name().to_owned()).collect();
        let others: Vec<_> = others.iter().map(|group| group.name()).collect();
        for groups in others.chunks(LOOKUPS_AT_ONCE) {
            let results: Vec<Result<_, SourceError>> = thread::scope(|scope| {
                let spawn = |&group| scope.spawn(move || has_offsets(group));
                let lookups: Vec<_> = groups.iter().map(spawn).collect();
                lookups
                    .into_iter()
                    .map(|lookup| lookup.join().expect("a lookup does not panic"))
                    .collect()
            });
            for (group, result) in groups.iter().zip(results) {
                match result {
                    Ok(true) => readers.push((*group).to_owned()),
                    Ok(false) => {}
                    Err(error) if acl::is_named_by(&error) => return Err(denied(group)),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(readers)
    }
}

fn denied(group: &str) -> SourceError {
    let acl = acl::to_describe_group(group);
    SourceError::fatal(format!("this login may not list all groups{acl}"))
}

fn subscribes(group: &GroupInfo, topic: &str) -> bool {
    let mut subscriptions = group.members().iter().filter_map(|member| member.metadata());
    subscriptions.any(|subscription| names(subscription, topic) == Some(true))
}

/// Returns whether a member's subscription names the topic, or `None` if it is malformed. In every
/// version, it begins with that version, the number of topics, and their names.
fn names(subscription: &[u8], topic: &str) -> Option<bool> {
    let (count, mut rest) = subscription.get(2..)?.split_first_chunk()?;
    for _ in 0..u32::from_be_bytes(*count) {
        let (length, tail) = rest.split_first_chunk()?;
        let (name, tail) = tail.split_at_checked(u16::from_be_bytes(*length).into())?;
        if name == topic.as_bytes() {
            return Some(true);
        }
        rest = tail;
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_names_only_its_topics() {
        let subscription = b"\0\x03\0\0\0\x02\0\x01a\0\x06orders\0\x04data";
        let found = ["a", "orders", "order", "data"].map(|topic| names(subscription, topic));
        assert_eq!(found, [true, true, false, false].map(Some));
        for length in 0..17 {
            assert_eq!(names(&subscription[..length], "orders"), None);
        }
    }
}
