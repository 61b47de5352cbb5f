//! The request and response codes that this crate uses, under their names in the protocol.

/// The client version in requests, which stands for 5.3.3. Name servers respond in strict JSON to
/// clients from 4.9.4 (401) on.
pub(crate) const VERSION: i32 = 479;

macro_rules! codes {
    ($($name:ident = $code:literal)*) => {
        $(pub(crate) const $name: i32 = $code;)*

        /// The protocol's name of a request, for error messages.
        pub(crate) fn name(code: i32) -> &'static str {
            match code {
                $($code => stringify!($name),)*
                _ => "REQUEST",
            }
        }
    };
}

codes! {
    PULL_MESSAGE = 11
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MSG_STORETIME = 32
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MSG_BACK = 36
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    CHECK_CLIENT_CONFIG = 46
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    GET_CONSUMER_CONNECTION_LIST = 203
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    GET_CONSUMER_RUNNING_INFO = 307
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    SEND_BATCH_MESSAGE = 320
    GET_TOPIC_CONFIG = 351
}

/// Describes the permission that a request needs, in the terms of version 5.3. `topic` and `group`
/// are empty unless the request's header names them.
pub(crate) fn permission(code: i32, topic: &str, group: &str) -> String {
    // Brokers check a retry topic against the permissions of its group.
    let retry_group = topic.strip_prefix("%RETRY%");
    let resource = match retry_group {
        Some(group) => format!("group {group}"),
        None => format!("topic {topic}"),
    };
    match code {
        GET_MAX_OFFSET
        | GET_MIN_OFFSET
        | SEARCH_OFFSET_BY_TIMESTAMP
        | GET_TOPIC_CONFIG
        | QUERY_TOPIC_CONSUME_BY_WHO => {
            format!("GET on {resource}")
        }
        _ if retry_group.is_some() => format!("SUB on {resource}"),
        GET_ROUTEINFO_BY_TOPIC => format!("SUB or PUB on {resource}"),
        SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE => format!("PUB on {resource}"),
        PULL_MESSAGE | QUERY_CONSUMER_OFFSET | UPDATE_CONSUMER_OFFSET => {
            format!("SUB on {resource} and on group {group}")
        }
        UNREGISTER_CLIENT | CONSUMER_SEND_MSG_BACK | GET_CONSUMER_LIST_BY_GROUP => {
            format!("SUB on group {group}")
        }
        HEART_BEAT | LOCK_BATCH_MQ | UNLOCK_BATCH_MQ | CHECK_CLIENT_CONFIG => {
            "SUB on the group and on its topics".to_owned()
        }
        GET_CONSUMER_CONNECTION_LIST => format!("GET on group {group}"),
        GET_BROKER_RUNTIME_INFO => "GET on the cluster".to_owned(),
        _ => "an administrator".to_owned(),
    }
}

/// Response codes.
pub(crate) mod response {
    pub(crate) const SUCCESS: i32 = 0;
    pub(crate) const SYSTEM_ERROR: i32 = 1;
    pub(crate) const SYSTEM_BUSY: i32 = 2;
    pub(crate) const REQUEST_CODE_NOT_SUPPORTED: i32 = 3;
    pub(crate) const FLUSH_DISK_TIMEOUT: i32 = 10;
    pub(crate) const SLAVE_NOT_AVAILABLE: i32 = 11;
    pub(crate) const FLUSH_SLAVE_TIMEOUT: i32 = 12;
    pub(crate) const MESSAGE_ILLEGAL: i32 = 13;
    pub(crate) const NO_PERMISSION: i32 = 16;
    pub(crate) const TOPIC_NOT_EXIST: i32 = 17;
    pub(crate) const PULL_NOT_FOUND: i32 = 19;
    pub(crate) const PULL_RETRY_IMMEDIATELY: i32 = 20;
    pub(crate) const PULL_OFFSET_MOVED: i32 = 21;
    pub(crate) const QUERY_NOT_FOUND: i32 = 22;
    pub(crate) const SUBSCRIPTION_PARSE_FAILED: i32 = 23;
    pub(crate) const SUBSCRIPTION_NOT_EXIST: i32 = 24;
    pub(crate) const SUBSCRIPTION_NOT_LATEST: i32 = 25;
    pub(crate) const SUBSCRIPTION_GROUP_NOT_EXIST: i32 = 26;
    pub(crate) const FILTER_DATA_NOT_EXIST: i32 = 27;
    pub(crate) const FLOW_CONTROL: i32 = 215;
}
