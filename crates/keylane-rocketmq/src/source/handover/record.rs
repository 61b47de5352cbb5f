//! The handover's records in the state topic.
//!
//! A record is one JSON object: `keylane` is the format's version, `group` the group's name, `id`
//! is unique, and `kind` says what `body` is. A service writes further kinds to the same topic.

use keylane_source::Message;
use serde::{Deserialize, Serialize};

use super::ledger::QueueRecord;

const VERSION: u64 = 1;
/// The largest message that is parsed. It is above any handover record, whose metadata has at most
/// 48 KiB, and skips the large records of a service.
const BYTES_MAX: usize = 64 << 10;

pub(super) const OUTSIDER_TAG: &str = "outsider";

/// Returns the tag of a queue's records. The tag is a hash, because a topic's name may contain
/// `||`.
pub(super) fn queue_tag(queue: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(queue.as_bytes()))
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "body", rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "nearly all records are the large one")]
pub(super) enum Record {
    Queue(QueueRecord),
    /// A member that takes no part in the handover was seen. This invalidates all earlier queue
    /// records.
    Outsider {},
    /// A read barrier without content. Once a marker is readable, so is every earlier record.
    Marker {},
}

#[derive(Serialize, Deserialize)]
struct Envelope<T, R> {
    keylane: u64,
    group: T,
    id: T,
    #[serde(flatten)]
    record: R,
}

impl Record {
    /// Returns the record and its id, unless it is damaged, or of another group, version or kind.
    pub(super) fn decode(message: &Message, group: &str) -> Option<(Self, String)> {
        let is_intact = message.headers().last("keylane.unreadable").is_none();
        let bytes = message.payload().filter(|bytes| is_intact && bytes.len() <= BYTES_MAX)?;
        let mut read: Envelope<String, Self> = serde_json::from_slice(bytes).ok()?;
        if let Self::Queue(record) = &mut read.record {
            record.place = message.offset().get();
            record.stored_ms = message.timestamp_ms().unwrap_or_default();
        }
        (read.keylane == VERSION && read.group == group).then_some((read.record, read.id))
    }

    /// Returns the tag of the message that stores this record.
    pub(super) fn tag(&self) -> String {
        match self {
            Self::Queue(record) => queue_tag(&record.queue),
            Self::Outsider {} => OUTSIDER_TAG.to_owned(),
            Self::Marker {} => "marker".to_owned(),
        }
    }

    pub(super) fn encode(&self, group: &str, id: &str) -> Vec<u8> {
        let envelope = Envelope { keylane: VERSION, group, id, record: self };
        serde_json::to_vec(&envelope).expect("a record has only text keys")
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    /// Never change these files: later releases must read them.
    const SAMPLES: [&str; 5] = [
        include_str!("../../../tests/samples/handover-0.1.7.jsonl"),
        include_str!("../../../tests/samples/handover-0.1.8.jsonl"),
        include_str!("../../../tests/samples/handover-by-key-0.1.8.jsonl"),
        include_str!("../../../tests/samples/handover-0.1.9.jsonl"),
        include_str!("../../../tests/samples/handover-0.2.0.jsonl"),
    ];

    fn decode(text: &str) -> Option<(Record, String)> {
        let message = Message::new(QueueId::new("state", 0), Offset::ZERO);
        Record::decode(&message.with_payload(text.to_owned()), "hooks")
    }

    #[test]
    fn released_records_are_read_and_written_byte_for_byte() {
        for line in SAMPLES.iter().flat_map(|sample| sample.lines()) {
            let (record, id) = decode(line).expect(line);
            assert_eq!(String::from_utf8(record.encode("hooks", &id)).unwrap(), line);
        }
    }

    #[test]
    fn unknown_fields_are_accepted_and_other_records_are_ignored() {
        for line in SAMPLES[0].lines() {
            assert_eq!(decode(&line.replace(r#""id""#, r#""new":1,"id""#)), decode(line));
            for (own, other) in [(":1,", ":2,"), ("hooks", "other"), (r#"kind":""#, r#"kind":"x"#)]
            {
                assert_eq!(decode(&line.replace(own, other)), None, "{other}");
            }
            assert!((0..line.len()).all(|end| decode(&line[..end]).is_none()));
        }
    }
}
