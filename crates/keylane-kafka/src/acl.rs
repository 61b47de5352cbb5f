//! Names the ACL that a denied request lacks.
//!
//! Kafka's errors name neither the resource nor the operation. Each function returns a suffix for an
//! error's text, which is empty unless the code is a denial.

use keylane_source::SourceError;

use crate::native::Code;

const NEEDS: &str = "; it needs an ACL that allows";

/// Returns the ACL hint for a consumer's request about a topic, or about its group and that topic.
pub(crate) fn to_consume(code: Code, group: &str, topic: &str) -> String {
    match code {
        Code::TOPIC_DENIED => needs("Read", "topic", topic),
        _ => to_join(code, group),
    }
}

/// Returns the ACL hint for a request about a group. The hint names the operation Read even if
/// Describe would do for this request, because the next request needs Read.
pub(crate) fn to_join(code: Code, group: &str) -> String {
    match code {
        Code::GROUP_DENIED => needs("Read", "group", group),
        _ => String::new(),
    }
}

/// Returns the ACL hint for a producer's request.
pub(crate) fn to_produce(code: Code, topic: &str) -> String {
    match code {
        Code::TOPIC_DENIED => needs("Write", "topic", topic),
        // Since Kafka 2.8, a client gets a producer id if it may write to any topic.
        Code::CLUSTER_DENIED => {
            needs("Write", "topic", topic)
                + " (before Kafka 2.8, also IdempotentWrite on the cluster)"
        }
        _ => String::new(),
    }
}

/// Returns the ACL hint for a failed transaction. One denied topic fails all outputs, and
/// librdkafka names that topic only in its log.
pub(crate) fn to_add_outputs(reason: &str) -> String {
    match reason.contains(&Code::TOPIC_DENIED.to_string()) && !reason.contains(NEEDS) {
        true => format!("{NEEDS} Write on each output topic"),
        false => String::new(),
    }
}

/// Returns the ACL hint for a metadata lookup that may precede reading or writing.
pub(crate) fn to_look_up(code: Code, topic: &str) -> String {
    match code {
        Code::TOPIC_DENIED => needs("Describe", "topic", topic) + ", which Read and Write include",
        _ => String::new(),
    }
}

pub(crate) fn to_create(code: Code, topic: &str) -> String {
    match code {
        Code::TOPIC_DENIED | Code::CLUSTER_DENIED => needs("Create", "topic", topic),
        _ => String::new(),
    }
}

pub(crate) fn to_describe_configs(code: Code, group: &str) -> String {
    match code {
        Code::GROUP_DENIED => needs("DescribeConfigs", "group", group),
        _ => String::new(),
    }
}

pub(crate) fn to_describe_topic_configs(code: Code, topic: &str) -> String {
    match code {
        Code::TOPIC_DENIED => needs("DescribeConfigs", "topic", topic),
        _ => String::new(),
    }
}

/// Returns the ACL hint for reading a group's offsets from outside the group.
pub(crate) fn to_describe_group(group: &str) -> String {
    needs("Describe", "group", group)
}

/// Whether the error's text contains an ACL hint.
pub(crate) fn is_named_by(error: &SourceError) -> bool {
    error.to_string().contains(NEEDS)
}

fn needs(operation: &str, kind: &str, name: &str) -> String {
    format!("{NEEDS} {operation} on the {kind} {name:?}")
}
