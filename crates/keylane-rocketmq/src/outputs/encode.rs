//! Turns an output into a RocketMQ message: its key becomes the sharding key, and its headers become
//! properties.

use bytes::BufMut;
use keylane_source::Output;

use crate::config::{RETRY_PREFIX, TOPIC_MAX, check_name};
use crate::source::fetch::decode::{FLAG, MESSAGE_ID};
use crate::wire::message::put_inner;
use crate::wire::properties::{
    self, AFTER_NAME, AFTER_VALUE, DELAY, MAX_RECONSUME_TIMES, RECONSUME_TIME, SHARDING_KEY,
    TRANSACTION_PREPARED, TRANSFER,
};

/// The protocol allows 32,767 bytes of properties, and a broker may append some of its own.
const PROPERTIES_MAX: usize = 32_000;

/// About what a broker adds to each message that it stores, without the topic.
const STORED_OVERHEAD: usize = 128;

/// Returns the text by which the output's queue is selected. RocketMQ has no empty values.
pub(super) fn sharding_key(output: &Output) -> Option<&str> {
    let own = output.key().filter(|key| !key.is_empty());
    let key = own.or_else(|| output.headers().get(SHARDING_KEY).flatten())?;
    str::from_utf8(key).ok().filter(|key| !key.is_empty())
}

/// Returns the headers that become properties. Those that describe the delivery of another message
/// are left out, because a listener may have copied all headers of its own.
fn headers(output: &Output) -> impl Iterator<Item = (&[u8], &[u8])> {
    const LEFT_OUT: [&str; 10] = [
        SHARDING_KEY,
        DELAY,
        TRANSACTION_PREPARED,
        TRANSFER,
        RECONSUME_TIME,
        MAX_RECONSUME_TIMES,
        MESSAGE_ID,
        FLAG,
        "REAL_TOPIC",
        "REAL_QID",
    ];
    output.headers().iter().filter_map(|(name, value)| {
        let is_left_out = name.is_empty()
            || LEFT_OUT.iter().any(|known| known.as_bytes() == name)
            || name.starts_with(b"TIMER_")
            || name.starts_with(b"INNER_");
        let value = value.filter(|value| !value.is_empty())?;
        (!is_left_out).then_some((name, value))
    })
}

/// Checks that a broker could store the output, whatever its state.
pub(super) fn check(output: &Output) -> Result<(), String> {
    let topic = output.topic();
    check_name("output topic", topic, TOPIC_MAX).map_err(|error| error.to_string())?;
    if topic.starts_with(RETRY_PREFIX) {
        return Err(format!("output topic {topic:?} is a retry topic, which takes no batches"));
    }
    let is_text = |bytes| str::from_utf8(bytes).is_ok_and(properties::is_plain);
    let key = output.key().filter(|key| !key.is_empty());
    let key = key.or_else(|| output.headers().get(SHARDING_KEY).flatten());
    let mut length = 0;
    for (name, value) in
        key.map(|key| (SHARDING_KEY.as_bytes(), key)).into_iter().chain(headers(output))
    {
        if !is_text(name) || !is_text(value) {
            return Err(format!(
                "the key and the headers of an output for {topic} must be UTF-8, without U+0001 \
                 and U+0002"
            ));
        }
        length += name.len() + value.len() + 2;
    }
    if length > PROPERTIES_MAX {
        return Err(format!(
            "the key and the headers of an output for {topic} have {length} bytes: at most \
             {PROPERTIES_MAX} fit"
        ));
    }
    Ok(())
}

/// Returns about how many bytes the output takes in a broker's log.
pub(super) fn stored_size(output: &Output) -> usize {
    output.size() + output.topic().len() + STORED_OVERHEAD
}

/// Appends an output that has passed the [check] to the body of a batch. `scratch` is overwritten.
pub(super) fn put(body: &mut Vec<u8>, output: &Output, scratch: &mut Vec<u8>) {
    scratch.clear();
    let key = sharding_key(output).map(|key| (SHARDING_KEY.as_bytes(), key.as_bytes()));
    for (name, value) in key.into_iter().chain(headers(output)) {
        scratch.put_slice(name);
        scratch.put_u8(AFTER_NAME);
        scratch.put_slice(value);
        scratch.put_u8(AFTER_VALUE);
    }
    let flag = output.headers().text(FLAG).and_then(|flag| flag.parse().ok()).unwrap_or(0);
    put_inner(body, flag, output.payload().unwrap_or_default(), scratch)
        .expect("the engine has checked its size");
}
