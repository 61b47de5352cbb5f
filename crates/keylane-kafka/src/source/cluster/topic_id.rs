//! The topic id at the end of commit metadata. It is stored data, so every later release has to read
//! it.
//!
//! | form | text after `;topic-id=` |
//! | --- | --- |
//! | qualified | a hash of the cluster's id, a dot, and a hash of the topic's id |
//! | plain | the topic's id, as 0.1 wrote it with the option `commit_topic_ids` |
//!
//! The cluster's id tells offsets that were copied to a mirror from those of a deleted topic. Both
//! forms have 22 characters, because 0.1 discards metadata with a suffix of any other length.

use keylane_source::Commit;
use xxhash_rust::xxh3::xxh3_64;

const MARKER: &str = ";topic-id=";
const ID_LEN: usize = 22;
pub(crate) const ID_SUFFIX_LEN: usize = MARKER.len() + ID_LEN;

/// Identifies the topic that an offset belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicId(String);

impl TopicId {
    pub(super) fn qualified(cluster_id: &str, topic_id: &str) -> Self {
        let cluster = xxh3_64(cluster_id.as_bytes()) >> 32;
        let topic = xxh3_64(topic_id.as_bytes()) >> 12;
        Self(format!("{cluster:08x}.{topic:013x}"))
    }

    pub(super) fn plain(topic_id: &str) -> Self {
        Self(topic_id.to_owned())
    }

    /// Returns Kafka's id of the topic, if this is the plain form.
    pub(super) fn as_plain(&self) -> Option<&str> {
        self.cluster().is_none().then_some(&self.0)
    }

    /// Returns the hash of the cluster's id, if this is the qualified form. A plain id is Base64,
    /// which has no dot.
    pub(super) fn cluster(&self) -> Option<&str> {
        self.0.split_once('.').map(|(cluster, _)| cluster)
    }
}

/// Splits stored commit metadata into the engine's part and the topic id.
pub(crate) fn split_topic_id(metadata: &str) -> (&str, Option<TopicId>) {
    match metadata.rsplit_once(MARKER) {
        Some((rest, id)) if id.len() == ID_LEN => (rest, Some(TopicId(id.to_owned()))),
        _ => (metadata, None),
    }
}

pub(crate) fn with_topic_id(mut commit: Commit, id: Option<&TopicId>) -> Commit {
    commit.metadata.extend(id.into_iter().flat_map(|id| [MARKER, &id.0]));
    commit
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: &str = "q1Sh+9/ISia_zwGINzRvyQ";

    /// Another result would make every stored offset look like that of a deleted topic or a mirror.
    #[test]
    fn both_stored_forms_are_read() {
        let qualified = TopicId::qualified("5L6g3nShT-eMCtK--X86sw", TOPIC);
        let stored = "keylane1:AA;topic-id=efccc1f3.720357b9de0a4";
        assert_eq!(split_topic_id(stored), ("keylane1:AA", Some(qualified)));
        let stored = format!(";topic-id={TOPIC}");
        assert_eq!(split_topic_id(&stored), ("", Some(TopicId::plain(TOPIC))));
        assert_eq!(split_topic_id("a;topic-id=b"), ("a;topic-id=b", None));
    }
}
