//! Identifies the options that decide which of a queue's messages are delivered, and with which
//! keys.
//!
//! A list of finished messages also covers the filtered-out offsets between those messages. With a
//! wider filter, trusting the list would therefore skip messages. With a different key rule,
//! trusting the list would reorder messages.

use std::collections::HashMap;

use keylane_source::QueueId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::filter::Filter;
use crate::{Config, Unreadable};

/// A hash of the filter, the key rule and whether unreadable messages are skipped. It is stored in
/// records, so equal options must hash equally in every release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Stream(u64);

/// The hash of the read options for each topic that a member reads.
#[derive(Debug, Clone, Default)]
pub(super) struct Streams {
    subscribed: HashMap<String, Stream>,
    /// The hash of the read options for the retry topic, which has no filter.
    unfiltered: Stream,
}

impl Streams {
    pub(super) fn new(config: &Config) -> Self {
        let skips = config.unreadable == Unreadable::Skip;
        let stream = |topic: &str, filter: &Filter| {
            let key = config.keys.name_in(topic);
            Stream(xxh3_64(format!("{}\0{key}\0{skips}", filter.canonical()).as_bytes()))
        };
        let subscribed = config.subscriptions.iter();
        let subscribed = subscribed.map(|(topic, filter)| (topic.clone(), stream(topic, filter)));
        Self {
            subscribed: subscribed.collect(),
            unfiltered: stream(&config.retry_topic(), &Filter::Expression("*".to_owned())),
        }
    }

    pub(super) fn of(&self, queue: QueueId) -> Stream {
        self.subscribed.get(queue.topic()).copied().unwrap_or(self.unfiltered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyFrom;

    fn config() -> Config {
        Config::new(["127.0.0.1:1"], "g")
    }

    fn stream(config: Config) -> Stream {
        Streams::new(&config).of(QueueId::new("t", 0))
    }

    #[test]
    fn only_other_messages_or_keys_make_another_stream() {
        let tags = || config().subscribe("t", "a || b");
        let same = [
            config().subscribe_tags("t", ["b", "a"]),
            tags().subscribe("other", "c").retries(false),
            tags().key(KeyFrom::ShardingKeyOrKeys).unreadable(Unreadable::AsStored),
            tags().subscribe("other", "c").topic_key("other", KeyFrom::Keys),
        ];
        let stored = Stream(xxh3_64(b"TAG a||b\0sharding_key_or_keys\0false"));
        assert_eq!(same.map(stream), [stored; 4]);
        let different = [
            tags(),
            config().subscribe("t", "a"),
            config().subscribe("t", "*"),
            config().subscribe_sql("t", "a"),
            config().subscribe_sql("t", "a > 1"),
            tags().key(KeyFrom::Keys),
            tags().topic_key("t", KeyFrom::FirstKey),
            tags().unreadable(Unreadable::Skip),
        ]
        .map(stream);
        for (index, one) in different.iter().enumerate() {
            assert!(!different[..index].contains(one), "{index}");
        }
    }
}
