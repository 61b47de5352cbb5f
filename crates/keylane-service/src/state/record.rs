//! The format of the state topic.
//!
//! A record is one JSON object: `keylane` is the format's version, `group` the group's name, `id`
//! is unique, and `kind` says what `body` is. Readers ignore unknown fields and kinds, so a new
//! version is needed only when an old reader would misunderstand a record.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::entries::Entry;
use super::history::Sample;
use super::shares::Demand;
use super::slots::Claim;

const VERSION: u64 = 1;
/// The maximum size of a record, which is below Kafka's default limit of 1 MiB.
pub(crate) const BYTES_MAX: usize = 900 << 10;

#[derive(Debug, Serialize)]
#[serde(tag = "kind", content = "body", rename_all = "snake_case")]
pub(crate) enum Record {
    Entry(Entry),
    Snapshot(Snapshot),
    Pulse(Pulse),
    Report(Report),
    Request(Request),
    Reply(Reply),
    Queue(QueueRecord),
    /// Announces that some member of the group consumes without storing commit metadata in this
    /// topic. That invalidates the metadata in all earlier queue records.
    Outsider {},
    /// A record without content. When its writer reads it back, the writer knows that it has read
    /// all earlier records.
    Marker {},
}

/// The commit metadata of a queue. The RocketMQ source writes and interprets it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueRecord {
    pub(crate) queue: String,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

/// A copy of the group's state. It lets a reader start near the end of the topic, and preserves the
/// state when retention deletes earlier records.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) time_ms: i64,
    /// Reports and queue records below this offset are no longer needed.
    pub(crate) from: u64,
    /// `entries` and `history` cover the records below this offset.
    pub(crate) through: u64,
    pub(crate) entries: Vec<Entry>,
    pub(crate) history: Vec<Sample>,
}

/// A member's heartbeat, with its activity during the last `span_ms`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Pulse {
    pub(crate) member: String,
    pub(crate) time_ms: i64,
    pub(crate) span_ms: u32,
    /// The time until the member's next pulse. A record without it stands for one second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_ms: Option<u32>,
    /// Whether the member has stopped.
    pub(crate) left: bool,
    pub(crate) partitions: u32,
    pub(crate) succeeded: u32,
    pub(crate) failed: u32,
    /// The number of messages that were skipped or dead-lettered.
    pub(crate) dropped: u32,
    /// The median call latency in seconds.
    pub(crate) p50: Option<f64>,
    pub(crate) p99: Option<f64>,
    pub(crate) demand: Demand,
    /// The demand of each tenant, by [tenant id](super::holds::tenant_id).
    pub(crate) tenants: BTreeMap<String, Demand>,
    /// The claims on the group's concurrent calls, by route. The service's own limit has no name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) calls: BTreeMap<String, Claim>,
}

/// A member's status. It is large, so it is kept as raw JSON and parsed on demand.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) member: String,
    pub(crate) status: Box<RawValue>,
    /// The member's first partition, which is part of the report's compaction key.
    #[serde(skip)]
    pub(crate) partition: String,
}

/// A request to the admin API of one member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) member: String,
    pub(crate) route: String,
    pub(crate) body: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Reply {
    /// The id of the request's record.
    pub(crate) request: String,
    /// The HTTP status code.
    pub(crate) status: u16,
    pub(crate) body: Value,
}

/// Why a record is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ignored {
    Damaged,
    Oversized,
    /// The record belongs to another group or another program.
    Foreign,
    /// The record has a later format version or an unknown kind.
    Future,
}

impl Ignored {
    pub(crate) const ALL: [Self; 4] = [Self::Damaged, Self::Oversized, Self::Foreign, Self::Future];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Oversized => "oversized",
            Self::Foreign => "foreign",
            Self::Future => "future",
        }
    }
}

#[derive(Deserialize)]
struct Envelope<'a> {
    keylane: Option<u64>,
    #[serde(borrow)]
    group: Option<&'a RawValue>,
    #[serde(borrow)]
    id: Option<&'a RawValue>,
    #[serde(borrow)]
    kind: Option<&'a RawValue>,
    #[serde(borrow)]
    body: Option<&'a RawValue>,
}

fn parse<'a, T: Deserialize<'a>>(field: Option<&'a RawValue>) -> Result<T, Ignored> {
    field.and_then(|raw| serde_json::from_str(raw.get()).ok()).ok_or(Ignored::Damaged)
}

impl Record {
    /// Returns the record and its id.
    pub(crate) fn decode(bytes: &[u8], group: &str) -> Result<(Self, String), Ignored> {
        if bytes.len() > BYTES_MAX {
            return Err(Ignored::Oversized);
        }
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(|_| Ignored::Damaged)?;
        match envelope.keylane {
            None => return Err(Ignored::Foreign),
            Some(VERSION) => {}
            Some(_) => return Err(Ignored::Future),
        }
        if parse::<Cow<'_, str>>(envelope.group)? != group {
            return Err(Ignored::Foreign);
        }
        let body = envelope.body;
        let record = match &*parse::<Cow<'_, str>>(envelope.kind)? {
            "entry" => Self::Entry(parse(body)?),
            "snapshot" => Self::Snapshot(parse(body)?),
            "pulse" => Self::Pulse(parse(body)?),
            "report" => Self::Report(parse(body)?),
            "request" => Self::Request(parse(body)?),
            "reply" => Self::Reply(parse(body)?),
            "queue" => Self::Queue(parse(body)?),
            "outsider" => Self::Outsider {},
            "marker" => Self::Marker {},
            _ => return Err(Ignored::Future),
        };
        Ok((record, parse(envelope.id)?))
    }

    /// Returns the group name of a snapshot, pulse or report, which only members write. Returns
    /// `None` for any other record.
    pub(crate) fn group_of_member(bytes: &[u8]) -> Option<String> {
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).ok()?;
        let is_of_member = matches!(parse(envelope.kind), Ok("snapshot" | "pulse" | "report"));
        parse(envelope.group).ok().filter(|_| is_of_member && envelope.keylane.is_some())
    }

    pub(crate) fn encode(&self, group: &str, id: &str) -> Vec<u8> {
        let (group, id) = (Value::from(group), Value::from(id));
        let own = serde_json::to_string(self).expect("a record has only text keys");
        format!(r#"{{"keylane":{VERSION},"group":{group},"id":{id},{}"#, &own[1..]).into_bytes()
    }

    /// Returns the record's Kafka compaction key. Short-lived records all share one key, so that
    /// compaction also removes the records of former members.
    pub(crate) fn key(&self, group: &str) -> String {
        match self {
            Self::Entry(entry) if entry.is_hold() => format!("{group}/hold"),
            Self::Entry(entry) => format!("{group}/entry/{}", entry.name),
            Self::Snapshot(_) => format!("{group}/snapshot"),
            Self::Report(report) => format!("{group}/report/{}", report.partition),
            _ => format!("{group}/transient"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Never change this file: later releases must read it.
    const SAMPLE: &str = include_str!("../../tests/samples/state-topic-1.jsonl");

    #[test]
    fn every_kind_of_version_1_is_read_and_written_as_in_the_sample() {
        let mut kinds = std::collections::HashSet::new();
        for line in SAMPLE.lines() {
            let (record, id) = Record::decode(line.as_bytes(), "hooks").expect(line);
            let written: Value = serde_json::from_slice(&record.encode("hooks", &id)).unwrap();
            assert_eq!(written, serde_json::from_str::<Value>(line).unwrap());
            kinds.insert(std::mem::discriminant(&record));
        }
        assert_eq!(kinds.len(), 9);
    }

    #[test]
    fn a_stored_report_keeps_its_routes() {
        let sample = include_bytes!("../../tests/samples/0.2.0-state-topic.jsonl");
        let Ok((Record::Report(report), _)) = Record::decode(sample, "notify") else {
            panic!("the sample is a report");
        };
        let stored: Value = serde_json::from_str(report.status.get()).unwrap();
        let status: crate::protocol::MemberStatus = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::json!(status.routes), stored["routes"]);
        assert!(status.routes[0].other.is_empty(), "{:?}", status.routes);
    }

    #[test]
    fn a_stored_pulse_keeps_its_claims_and_a_stored_report_its_waits() {
        let sample = include_str!("../../tests/samples/0.3.0-state-topic.jsonl");
        let (pulse, report) = sample.split_once('\n').unwrap();
        let (record, id) = Record::decode(pulse.as_bytes(), "notify").unwrap();
        let written: Value = serde_json::from_slice(&record.encode("notify", &id)).unwrap();
        assert_eq!(written, serde_json::from_str::<Value>(pulse).unwrap());

        let Ok((Record::Report(report), _)) = Record::decode(report.as_bytes(), "notify") else {
            panic!("the second sample is a report");
        };
        let stored: Value = serde_json::from_str(report.status.get()).unwrap();
        let status: crate::protocol::MemberStatus = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::json!(status.blocked), stored["blocked"]);
        assert_eq!(serde_json::json!(status.blocked_by), stored["blocked_by"]);
        let unknown = [&status.blocked.unwrap()[0].other, &status.blocked_by[0].other];
        assert!(unknown.iter().all(|fields| fields.is_empty()), "{unknown:?}");
    }

    #[test]
    fn unusable_records_are_told_apart() {
        let large = format!(r#"{{"keylane":1,"pad":"{}"}}"#, "x".repeat(BYTES_MAX));
        let rows = [
            ("", Ignored::Damaged),
            (r#"{"keylane":1,"group":"g","id":"a","kind":"entry","body":{}}"#, Ignored::Damaged),
            (r#"{"order":7,"kind":3}"#, Ignored::Foreign),
            (r#"{"keylane":1,"group":"other","id":"a","kind":"marker"}"#, Ignored::Foreign),
            (r#"{"keylane":2,"group":["g"]}"#, Ignored::Future),
            (r#"{"keylane":1,"group":"g","id":"a","kind":"new","body":1}"#, Ignored::Future),
            (&large, Ignored::Oversized),
        ];
        for (text, expected) in rows {
            assert_eq!(Record::decode(text.as_bytes(), "g").unwrap_err(), expected, "{text:.80}");
        }
        let extended =
            r#"{"keylane":1,"group":"g","id":"a","kind":"pulse","body":{"new":1},"x":2}"#;
        assert!(Record::decode(extended.as_bytes(), "g").is_ok());
    }

    proptest! {
        #[test]
        fn a_cut_record_is_damaged(line in 0..9_usize, at in any::<prop::sample::Index>()) {
            let line = SAMPLE.lines().nth(line).unwrap().as_bytes();
            let cut = Record::decode(&line[..at.index(line.len())], "hooks");
            prop_assert_eq!(cut.unwrap_err(), Ignored::Damaged);
        }
    }
}
