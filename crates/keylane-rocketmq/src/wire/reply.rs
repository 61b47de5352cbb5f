//! Decodes responses.

use keylane_source::Position;

use super::body::{self, Cluster, Connections, Locked, Members, MessageQueue, RouteData};
use super::code::response;
use super::{Frame, WireError};
use crate::Durability;

/// A response that reports an error or cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The server rejected the request.
    Refused { code: i32, remark: String },
    /// The response is malformed.
    Unreadable(WireError),
}

impl From<WireError> for Failure {
    fn from(error: WireError) -> Self {
        Self::Unreadable(error)
    }
}

impl Failure {
    pub(crate) fn refused(frame: &Frame) -> Self {
        Self::Refused { code: frame.code, remark: frame.remark().to_owned() }
    }
}

/// Decodes a response that has no content.
pub(crate) fn done(frame: &Frame) -> Result<(), Failure> {
    if frame.code == response::SUCCESS { Ok(()) } else { Err(Failure::refused(frame)) }
}

/// Returns whether a proxy responded to the heartbeat. A proxy adds its region to every response,
/// whereas a broker adds its region only when it responds to a send.
pub(crate) fn heartbeat(frame: &Frame) -> Result<bool, Failure> {
    done(frame)?;
    Ok(frame.fields.contains_key("MSG_REGION"))
}

/// Decodes a response with a required offset.
pub(crate) fn offset(frame: &Frame) -> Result<Position, Failure> {
    done(frame)?;
    Ok(position(frame, "offset")?)
}

/// The ordinal of version 5.2.0. Brokers before 5.1.4 ignore a search's `boundaryType`.
const SEARCHES_EXACTLY_SINCE: i32 = 453;

/// Decodes the result of a search by time. Returns `None` if the broker may have chosen any of the
/// messages that have exactly that time. A search for the preceding millisecond then skips none.
pub(crate) fn first_offset_of_time(frame: &Frame) -> Result<Option<Position>, Failure> {
    let found = offset(frame)?;
    Ok((frame.version >= SEARCHES_EXACTLY_SINCE).then_some(found))
}

/// Decodes the store time of a queue's first message. Returns `None` if there is none.
pub(crate) fn store_time(frame: &Frame) -> Result<Option<i64>, Failure> {
    done(frame)?;
    let time_ms = frame.number("timestamp")?;
    Ok((time_ms >= 0).then_some(time_ms))
}

/// Decodes a group's committed offset. Returns `None` if the group has never committed.
///
/// Some brokers report that as a negative offset instead of a response code.
pub(crate) fn committed(frame: &Frame) -> Result<Option<Position>, Failure> {
    if frame.code == response::QUERY_NOT_FOUND {
        return Ok(None);
    }
    done(frame)?;
    Ok(Position::from_i64(frame.number("offset")?))
}

pub(crate) fn route(frame: &Frame) -> Result<Option<RouteData>, Failure> {
    if frame.code == response::TOPIC_NOT_EXIST {
        return Ok(None);
    }
    done(frame)?;
    let route: RouteData = body::from_json(&frame.body)?;
    let mapped = route.topic_queue_mapping_by_broker.as_ref();
    if mapped.and_then(|value| value.as_object()).is_some_and(|map| !map.is_empty()) {
        return Err(
            WireError::new("a static topic (queues mapped to brokers): not supported").into()
        );
    }
    Ok(Some(route))
}

pub(crate) fn cluster(frame: &Frame) -> Result<Cluster, Failure> {
    done(frame)?;
    Ok(body::from_json(&frame.body)?)
}

pub(crate) fn members(frame: &Frame) -> Result<Vec<String>, Failure> {
    done(frame)?;
    Ok(body::from_json::<Members>(&frame.body)?.client_ids)
}

pub(crate) fn groups(frame: &Frame) -> Result<Vec<String>, Failure> {
    done(frame)?;
    Ok(body::from_json::<body::Groups>(&frame.body)?.names)
}

/// Decodes a topic's configuration, and returns whether it is a compaction topic.
pub(crate) fn is_compacted(frame: &Frame) -> Result<bool, Failure> {
    done(frame)?;
    let attributes = body::from_json::<body::TopicConfig>(&frame.body)?.attributes;
    let policy = attributes.and_then(|mut attributes| attributes.remove("cleanup.policy"));
    Ok(policy.is_some_and(|policy| policy == "COMPACTION"))
}

pub(crate) fn connections(frame: &Frame) -> Result<Connections, Failure> {
    done(frame)?;
    Ok(body::from_json(&frame.body)?)
}

pub(crate) fn locked(frame: &Frame) -> Result<Vec<MessageQueue>, Failure> {
    done(frame)?;
    Ok(body::from_json::<Locked>(&frame.body)?.queues)
}

/// The version and start time of a broker's process.
pub(crate) struct Runtime {
    /// The first number of the broker's version.
    pub(crate) major_version: u32,
    pub(crate) booted_ms: i64,
}

pub(crate) fn runtime(frame: &Frame) -> Result<Runtime, Failure> {
    done(frame)?;
    let body: serde_json::Value = body::from_json(&frame.body)?;
    let text = |name: &str| body["table"][name].as_str();
    let missing = |name: &str| WireError::new(format!("the response has no valid {name}"));
    // The format is `V5_3_3`. The numeric `brokerVersion` is missing in 5.5.
    let major_version = text("brokerVersionDesc")
        .and_then(|name| name.strip_prefix('V')?.split('_').next()?.parse().ok())
        .ok_or_else(|| missing("brokerVersionDesc"))?;
    let booted_ms = text("bootTimestamp")
        .and_then(|number| number.parse().ok())
        .ok_or_else(|| missing("bootTimestamp"))?;
    Ok(Runtime { major_version, booted_ms })
}

/// Where a message was stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) message_id: String,
    pub(crate) queue: u32,
    pub(crate) offset: Position,
    pub(crate) durability: Durability,
}

/// Decodes the response to a send, for callers that do not need the message's location.
///
/// Three codes mean that the message is stored, but not yet as durably as the broker's settings
/// require.
pub(crate) fn stored(frame: &Frame) -> Result<Durability, Failure> {
    Ok(match frame.code {
        response::SUCCESS => Durability::AsConfigured,
        response::FLUSH_DISK_TIMEOUT => Durability::FlushTimedOut,
        response::FLUSH_SLAVE_TIMEOUT => Durability::ReplicationTimedOut,
        response::SLAVE_NOT_AVAILABLE => Durability::ReplicaUnavailable,
        _ => return Err(Failure::refused(frame)),
    })
}

pub(crate) fn sent(frame: &Frame) -> Result<Sent, Failure> {
    let durability = stored(frame)?;
    let queue = frame.number("queueId")?;
    Ok(Sent {
        message_id: frame.field("msgId")?.to_owned(),
        queue: u32::try_from(queue).map_err(|_| WireError::new(format!("queueId is {queue}")))?,
        offset: position(frame, "queueOffset")?,
        durability,
    })
}

/// Returns a required field as a position.
pub(crate) fn position(frame: &Frame, name: &'static str) -> Result<Position, WireError> {
    let number = frame.number(name)?;
    Position::from_i64(number).ok_or_else(|| WireError::new(format!("{name} is {number}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn frame(code: i32, fields: &[(&str, &str)], body: &'static [u8]) -> Frame {
        let fields = fields.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        let body = Bytes::from_static(body);
        Frame {
            code,
            version: 0,
            opaque: 1,
            flag: 1,
            remark: Some("because".to_owned()),
            fields,
            body,
            transfer_time: std::time::Duration::ZERO,
        }
    }

    #[test]
    fn none_and_failed_are_two_things() {
        let none = committed(&frame(22, &[], b""));
        assert_eq!(none, Ok(None));
        assert_eq!(committed(&frame(0, &[("offset", "-1")], b"")), Ok(None));
        assert_eq!(committed(&frame(0, &[("offset", "0")], b"")), Ok(Some(Position::ZERO)));
        let failed = committed(&frame(1, &[("offset", "0")], b""));
        assert_eq!(failed, Err(Failure::Refused { code: 1, remark: "because".to_owned() }));
        assert!(committed(&frame(0, &[], b"")).is_err());
        assert!(committed(&frame(0, &[("offset", "x")], b"")).is_err());
    }

    #[test]
    fn an_offset_is_never_negative() {
        let error = offset(&frame(0, &[("offset", "-1")], b"")).unwrap_err();
        assert_eq!(error, Failure::Unreadable(WireError::new("offset is -1")));
    }

    #[test]
    fn a_message_stored_less_safely_is_sent() {
        let fields = [("msgId", "7F"), ("queueId", "3"), ("queueOffset", "9")];
        for code in [0, 10, 11, 12] {
            let Sent { message_id, queue, offset, .. } = sent(&frame(code, &fields, b"")).unwrap();
            assert_eq!((&message_id[..], queue, offset.get()), ("7F", 3, 9), "{code}");
        }
        assert!(sent(&frame(13, &fields, b"")).is_err());
    }

    #[test]
    fn only_the_fields_in_use_are_required() {
        assert_eq!(stored(&frame(0, &[], b"")), Ok(Durability::AsConfigured));
        let table = br#"{"table":{"brokerVersionDesc":"V5_5_1","bootTimestamp":"17"}}"#;
        let broker = runtime(&frame(0, &[], table)).unwrap();
        assert_eq!((broker.major_version, broker.booted_ms), (5, 17));
        let readable = br#"{"queueDatas":[{"brokerName":"a","perm":4,"readQueueNums":2}]}"#;
        assert_eq!(route(&frame(0, &[], readable)).unwrap().unwrap().queue_datas.len(), 1);
        let group = br#"{"subscriptionTable":{"t":{"topic":"t","codeSet":null}}}"#;
        assert_eq!(connections(&frame(0, &[], group)).unwrap().subscriptions.len(), 1);
    }

    #[test]
    fn a_static_topic_is_refused_by_name() {
        let plain = br#"{"queueDatas":[],"brokerDatas":[],"topicQueueMappingByBroker":{}}"#;
        assert!(route(&frame(0, &[], plain)).unwrap().is_some());
        let mapped = br#"{"queueDatas":[],"brokerDatas":[],"topicQueueMappingByBroker":{"a":{}}}"#;
        let Failure::Unreadable(error) = route(&frame(0, &[], mapped)).unwrap_err() else {
            panic!("readable");
        };
        assert!(error.to_string().contains("static topic"), "{error}");
        assert!(route(&frame(17, &[], b"")).unwrap().is_none());
    }
}
