//! Converts librdkafka's events and error codes into owned Rust values.

use std::ffi::{CStr, c_char};
use std::fmt;
use std::ptr::NonNull;

use keylane_source::QueueId;
use rdkafka::types::{RDKafkaErrorCode, RDKafkaRespErr};
use rdkafka_sys as sys;

use super::{Queue, Tag};

/// A librdkafka event other than a message.
#[derive(Debug)]
pub(crate) enum Event {
    /// The group assigns these partitions to this member.
    Assign(Vec<Partition>),
    /// The group revokes these partitions.
    Revoke(Vec<Partition>),
    /// The result of a commit, for the whole request and for each partition.
    Stored { tag: Tag, result: Result<(), Code>, partitions: Vec<Partition> },
    /// An error of the client or the group, rather than of one partition.
    Error { code: Code, fatal: bool, text: String },
    /// librdkafka needs an OAUTHBEARER token, either the first or a renewal before expiry.
    TokenWanted,
    /// A line of librdkafka's log, with its syslog level.
    Log { level: i32, facility: String, text: String },
    /// An event type that this crate does not handle.
    Other,
}

/// One entry of a topic partition list.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) queue: QueueId,
    pub(crate) offset: i64,
    pub(crate) metadata: String,
    pub(crate) leader_epoch: Option<i32>,
    pub(crate) code: Code,
}

impl Partition {
    pub(super) fn failed(queue: QueueId, code: Code) -> Self {
        Self { queue, offset: -1, metadata: String::new(), leader_epoch: None, code }
    }

    pub(crate) fn accepted(&self) -> Result<(), Code> {
        self.code.accepted()
    }
}

/// A Kafka (positive) or librdkafka (negative) error code; zero means no error. It is a plain
/// number, because brokers may send codes that this librdkafka has no name for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Code(i32);

/// Functions that return a broker's error code. They are redeclared here because the generated
/// bindings return the code as an enum, and an unknown enum value is undefined behavior.
pub(super) mod raw {
    use std::ffi::c_int;

    use rdkafka_sys as sys;

    use super::Code;

    type List = sys::rd_kafka_topic_partition_list_t;

    unsafe extern "C" {
        pub(crate) fn rd_kafka_committed(
            client: *mut sys::rd_kafka_t,
            list: *mut List,
            timeout_ms: c_int,
        ) -> Code;
        pub(crate) fn rd_kafka_offsets_for_times(
            client: *mut sys::rd_kafka_t,
            list: *mut List,
            timeout_ms: c_int,
        ) -> Code;
        pub(crate) fn rd_kafka_metadata(
            client: *mut sys::rd_kafka_t,
            all_topics: c_int,
            topic: *mut sys::rd_kafka_topic_t,
            result: *mut *const sys::rd_kafka_metadata,
            timeout_ms: c_int,
        ) -> Code;
        pub(crate) fn rd_kafka_event_error(event: *mut sys::rd_kafka_event_t) -> Code;
        pub(crate) fn rd_kafka_error_code(error: *const sys::rd_kafka_error_t) -> Code;
        pub(crate) fn rd_kafka_ConfigResource_error(
            resource: *const sys::rd_kafka_ConfigResource_t,
        ) -> Code;
        pub(crate) fn rd_kafka_topic_result_error(
            result: *const sys::rd_kafka_topic_result_t,
        ) -> Code;
    }
}

impl Code {
    const ASSIGN: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS as i32);
    /// The response has no result for a partition.
    pub(crate) const MISSING: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__PARTIAL as i32);
    pub(crate) const WRONG_STATE: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__STATE as i32);
    pub(crate) const UNKNOWN: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN as i32);
    pub(crate) const REBOOTSTRAP_REQUIRED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBOOTSTRAP_REQUIRED as i32);
    pub(crate) const UNKNOWN_PARTITION: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__UNKNOWN_PARTITION as i32);
    pub(crate) const UNKNOWN_TOPIC: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART as i32);
    pub(crate) const INVALID_TOPIC: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_EXCEPTION as i32);
    pub(crate) const END_OF_PARTITION: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__PARTITION_EOF as i32);
    pub(crate) const OFFSET_RESET: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__AUTO_OFFSET_RESET as i32);
    pub(crate) const TOPIC_EXISTS: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_ALREADY_EXISTS as i32);
    pub(crate) const INVALID: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__INVALID_ARG as i32);
    pub(super) const QUEUE_FULL: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__QUEUE_FULL as i32);
    pub(crate) const TIMED_OUT: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__TIMED_OUT as i32);
    /// The group's coordinator is moving, starting or loading its groups.
    pub(super) const NO_COORDINATOR: [Self; 3] = [
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR as i32),
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE as i32),
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS as i32),
    ];
    /// The coordinator accepts no commits until the group's members have rejoined.
    pub(crate) const REBALANCING: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS as i32);
    /// The commit metadata exceeds the broker's size limit.
    pub(crate) const METADATA_TOO_LONG: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_OFFSET_METADATA_TOO_LARGE as i32);
    /// The client was not polled within `max.poll.interval.ms`, so it has left the group.
    pub(crate) const MAX_POLL_EXCEEDED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__MAX_POLL_EXCEEDED as i32);
    /// Another member id has taken over `group.instance.id`.
    pub(crate) const FENCED_INSTANCE: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID as i32);
    /// KIP-848: a member with this `group.instance.id` still has a session.
    pub(crate) const INSTANCE_IN_USE: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNRELEASED_INSTANCE_ID as i32);
    pub(crate) const GROUP_NOT_FOUND: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_ID_NOT_FOUND as i32);
    /// The group's members have no assignor in common with this member.
    pub(crate) const OTHER_ASSIGNOR: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_INCONSISTENT_GROUP_PROTOCOL as i32);
    pub(crate) const UNSUPPORTED_VERSION: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNSUPPORTED_VERSION as i32);
    pub(crate) const TOPIC_DENIED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED as i32);
    pub(crate) const GROUP_DENIED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED as i32);
    pub(crate) const CLUSTER_DENIED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_CLUSTER_AUTHORIZATION_FAILED as i32);
    pub(crate) const TRANSACTIONAL_ID_DENIED: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TRANSACTIONAL_ID_AUTHORIZATION_FAILED as i32);
    /// A connection was lost. This is routine, because librdkafka reconnects by itself.
    pub(crate) const TRANSPORT: Self = Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT as i32);
    /// No broker is reachable or accepts the client.
    pub(crate) const ALL_DOWN: Self =
        Self(RDKafkaRespErr::RD_KAFKA_RESP_ERR__ALL_BROKERS_DOWN as i32);

    pub(crate) fn is_from_broker(self) -> bool {
        self.0 >= Self::UNKNOWN.0
    }

    /// Whether a fetch error means that librdkafka could not decode a batch, and may skip it.
    pub(crate) fn is_unreadable_batch(self) -> bool {
        let no_topic = Self::from(RDKafkaRespErr::RD_KAFKA_RESP_ERR__UNKNOWN_TOPIC);
        !self.is_from_broker() && self != Self::UNKNOWN_PARTITION && self != no_topic
    }

    /// Whether a metadata error says that a topic is missing, invalid or forbidden.
    pub(crate) fn rejects_topic(self) -> bool {
        self == Self::UNKNOWN_TOPIC || self == Self::INVALID_TOPIC || self == Self::TOPIC_DENIED
    }

    /// Whether the error concerns the connection to one broker.
    pub(crate) fn is_connection_error(self) -> bool {
        use RDKafkaRespErr as Error;
        [
            Error::RD_KAFKA_RESP_ERR__TRANSPORT,
            Error::RD_KAFKA_RESP_ERR__RESOLVE,
            Error::RD_KAFKA_RESP_ERR__AUTHENTICATION,
            Error::RD_KAFKA_RESP_ERR__SSL,
            Error::RD_KAFKA_RESP_ERR__TIMED_OUT,
            // The peer does not speak the Kafka protocol, for example on a TLS port.
            Error::RD_KAFKA_RESP_ERR__BAD_MSG,
            Error::RD_KAFKA_RESP_ERR_SASL_AUTHENTICATION_FAILED,
        ]
        .into_iter()
        .any(|one| self == Self::from(one))
    }

    /// Converts an error code of the `rdkafka` crate.
    pub(crate) fn of(code: RDKafkaErrorCode) -> Self {
        Self(code as i32)
    }

    pub(crate) fn accepted(self) -> Result<(), Self> {
        if self.0 == 0 { Ok(()) } else { Err(self) }
    }
}

impl From<RDKafkaRespErr> for Code {
    fn from(code: RDKafkaRespErr) -> Self {
        Self(code as i32)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(code) = RDKafkaRespErr::try_from(self.0) else {
            return write!(f, "Kafka error {}", self.0);
        };
        // SAFETY: the call returns a static string.
        let text = unsafe { sys::rd_kafka_err2str(code) };
        // SAFETY: the text is static and zero-terminated.
        f.write_str(&unsafe { text_at(text) })
    }
}

impl std::error::Error for Code {}

impl Queue {
    /// Returns the next event without blocking. Polling the consumer queue resets librdkafka's
    /// `max.poll.interval.ms` timer.
    pub(crate) fn next(&self) -> Option<Event> {
        // SAFETY: the queue is alive, and we own the returned event.
        let raw = unsafe { sys::rd_kafka_queue_poll(self.raw.as_ptr(), 0) };
        Some(Raw(NonNull::new(raw)?).decode())
    }
}

/// An owned librdkafka event, destroyed on drop.
struct Raw(NonNull<sys::rd_kafka_event_t>);

impl Drop for Raw {
    fn drop(&mut self) {
        // SAFETY: we own this object, and destroy it once.
        unsafe { sys::rd_kafka_event_destroy(self.0.as_ptr()) }
    }
}

impl Raw {
    fn decode(&self) -> Event {
        // SAFETY: the event is alive.
        let kind = unsafe { sys::rd_kafka_event_type(self.0.as_ptr()) };
        match kind {
            sys::RD_KAFKA_EVENT_REBALANCE => self.rebalance(),
            sys::RD_KAFKA_EVENT_OFFSET_COMMIT => Event::Stored {
                tag: self.tag(),
                result: self.code().accepted(),
                partitions: self.partitions(),
            },
            sys::RD_KAFKA_EVENT_ERROR => self.error(),
            sys::RD_KAFKA_EVENT_OAUTHBEARER_TOKEN_REFRESH => Event::TokenWanted,
            sys::RD_KAFKA_EVENT_LOG => self.log(),
            _ => Event::Other,
        }
    }

    fn rebalance(&self) -> Event {
        match self.code() {
            Code::ASSIGN => Event::Assign(self.partitions()),
            // A revoke or an error. librdkafka expects an unassign in both cases.
            _ => Event::Revoke(self.partitions()),
        }
    }

    fn error(&self) -> Event {
        // SAFETY: the event is alive.
        let fatal = unsafe { sys::rd_kafka_event_error_is_fatal(self.0.as_ptr()) } != 0;
        Event::Error { code: self.code(), fatal, text: self.text() }
    }

    fn log(&self) -> Event {
        let (mut facility, mut text, mut level) = (std::ptr::null(), std::ptr::null(), 0);
        let (f, t, l) = (&raw mut facility, &raw mut text, &raw mut level);
        // SAFETY: the event is alive. The call writes the level, and two pointers to the event's
        // strings.
        if unsafe { sys::rd_kafka_event_log(self.0.as_ptr(), f, t, l) } != 0 {
            return Event::Other;
        }
        // SAFETY: the string lives as long as the event.
        let facility = unsafe { text_at(facility) };
        // SAFETY: the string lives as long as the event.
        let text = unsafe { text_at(text) };
        Event::Log { level, facility, text }
    }

    fn code(&self) -> Code {
        // SAFETY: the event is alive.
        unsafe { raw::rd_kafka_event_error(self.0.as_ptr()) }
    }

    fn text(&self) -> String {
        // SAFETY: the event is alive.
        let text = unsafe { sys::rd_kafka_event_error_string(self.0.as_ptr()) };
        // SAFETY: the text is NULL, or lives as long as the event.
        unsafe { text_at(text) }
    }

    fn tag(&self) -> Tag {
        // SAFETY: the event is alive. The pointer is our tag, and is never dereferenced.
        unsafe { sys::rd_kafka_event_opaque(self.0.as_ptr()) }.addr()
    }

    fn partitions(&self) -> Vec<Partition> {
        // SAFETY: the event is alive.
        let list = unsafe { sys::rd_kafka_event_topic_partition_list(self.0.as_ptr()) };
        // SAFETY: the list is NULL, or lives as long as the event.
        unsafe { partitions(list) }
    }
}

/// Copies the entries of a topic partition list.
///
/// # Safety
///
/// The list is NULL, or alive and not changed during the call.
pub(super) unsafe fn partitions(
    list: *const sys::rd_kafka_topic_partition_list_t,
) -> Vec<Partition> {
    // SAFETY: the caller guarantees that the list is NULL or alive.
    let Some(list) = (unsafe { list.as_ref() }) else { return Vec::new() };
    let count = usize::try_from(list.cnt).unwrap_or(0);
    let mut all = Vec::with_capacity(count);
    for index in 0..count {
        // SAFETY: the list has `cnt` entries.
        let entry = unsafe { list.elems.add(index) };
        // SAFETY: the entry is in range, and lives as long as the list.
        all.extend(unsafe { partition_at(entry) });
    }
    all
}

/// Copies one list entry. Returns `None` if it names only a topic, without a partition.
///
/// # Safety
///
/// The entry is alive.
unsafe fn partition_at(entry: *const sys::rd_kafka_topic_partition_t) -> Option<Partition> {
    // SAFETY: the caller guarantees that the entry is alive. Its code is not read as an enum.
    let entry = unsafe { &*entry };
    // SAFETY: `err` is a field of a live entry.
    let code = unsafe { code_at(&raw const entry.err) };
    // SAFETY: the name is zero-terminated, and lives as long as the entry.
    let topic = unsafe { text_at(entry.topic) };
    let metadata = if entry.metadata.is_null() {
        String::new()
    } else {
        // SAFETY: the metadata has `metadata_size` bytes, and lives as long as the entry.
        let bytes =
            unsafe { std::slice::from_raw_parts(entry.metadata.cast::<u8>(), entry.metadata_size) };
        String::from_utf8_lossy(bytes).into_owned()
    };
    let queue = QueueId::new(&topic, u32::try_from(entry.partition).ok()?);
    // SAFETY: the entry is alive.
    let epoch = unsafe { sys::rd_kafka_topic_partition_get_leader_epoch(entry) };
    let leader_epoch = (epoch != -1).then_some(epoch);
    Some(Partition { queue, offset: entry.offset, metadata, leader_epoch, code })
}

/// Reads an error code as a number, because the generated enum may have no variant for it.
///
/// # Safety
///
/// `code` must point to a live value.
pub(super) unsafe fn code_at(code: *const RDKafkaRespErr) -> Code {
    // SAFETY: the enum has the size and layout of an `i32`, and the caller guarantees that it is
    // alive.
    Code(unsafe { code.cast::<i32>().read() })
}

/// Copies a C string. NULL becomes the empty string.
///
/// # Safety
///
/// `text` must be NULL, or point to a live, zero-terminated string.
pub(super) unsafe fn text_at(text: *const c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: `text` is not NULL, and the caller guarantees that it is alive and zero-terminated.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_without_a_name_are_shown_as_numbers() {
        assert_eq!(Code(9_999).to_string(), "Kafka error 9999");
        assert_eq!(Code(25).to_string(), "Broker: Unknown member");
        assert_eq!(Code(0).accepted(), Ok(()));
        assert_eq!(Code(25).accepted(), Err(Code(25)));
    }

    #[test]
    fn lists_are_read_whole_and_entries_without_partition_are_left_out() {
        let mut list = rdkafka::TopicPartitionList::new();
        list.add_topic_unassigned("pattern");
        let mut entry = list.add_partition("t", 3);
        entry.set_offset(rdkafka::Offset::Offset(7)).unwrap();
        entry.set_metadata("beside");
        // SAFETY: the list is alive.
        let all = unsafe { partitions(list.ptr()) };
        assert_eq!(all.len(), 1);
        assert_eq!((all[0].queue, all[0].offset), (QueueId::new("t", 3), 7));
        assert_eq!(all[0].metadata, "beside");
        // SAFETY: NULL is allowed.
        assert!(unsafe { partitions(std::ptr::null()) }.is_empty());
    }
}
