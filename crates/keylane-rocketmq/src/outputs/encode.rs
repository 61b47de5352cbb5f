//! Turns an output into a RocketMQ message: its key becomes the sharding key and `KEYS`, and its
//! headers become properties.

use bytes::BufMut;
use keylane_source::{DeadLetter, Output};

use crate::Outgoing;
use crate::batch::{DELIVERY_TIME, Feature, PROPERTIES_MAX, lacks_keys};
use crate::client::now_ms;
use crate::config::{RETRY_PREFIX, TOPIC_MAX, check_name};
use crate::dead_letter::REASON;
use crate::key::SHARDING_PROPERTIES;
use crate::source::fetch::decode::{FLAG, MESSAGE_ID};
use crate::wire::message::put_inner;
use crate::wire::properties::{
    AFTER_NAME, AFTER_VALUE, DELAY, KEYS, MAX_RECONSUME_TIMES, ORIGIN_ID, POP_RECEIPT, PRIORITY,
    RECONSUME_TIME, RETRY_TOPIC, SHARDING_KEY, TRANSACTION_PREPARED, TRANSFER, UNIQUE_ID, is_plain,
};

/// About what a broker adds to each message that it stores, without the topic.
const STORED_OVERHEAD: usize = 128;
/// How far ahead the time of a delivered timer message can be, because clocks differ.
const CLOCK_MARGIN_MS: i64 = 5_000;

/// Returns the output's key, or else a sharding key among its headers. RocketMQ has no empty values.
fn key(output: &Output) -> Option<&[u8]> {
    let own = output.key().filter(|key| !key.is_empty());
    own.or_else(|| output.headers().get(SHARDING_KEY).flatten()).filter(|key| !key.is_empty())
}

/// How the consumed messages that have only `KEYS` are ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InputOrder {
    ByQueue,
    ByKey,
}

/// Returns the text by which the output's queue is selected.
///
/// The exact copy of a message that is ordered by its queue has none. Its key is only `KEYS`, which
/// may differ for each message of an entity.
pub(super) fn sharding_key(output: &Output, order: InputOrder) -> Option<&str> {
    let key = key(output)?;
    let header = |name| output.headers().get(name).flatten();
    let is_copy = output.timestamp_ms().is_some()
        && header(KEYS) == Some(key)
        && SHARDING_PROPERTIES.iter().all(|name| header(name).is_none());
    if is_copy && order == InputOrder::ByQueue { None } else { str::from_utf8(key).ok() }
}

/// Returns the value of `KEYS`, by which a compaction topic keeps messages: the header, or else the
/// key. A copied header is replaced together with the key, or copies with different keys would
/// replace each other.
fn keys(output: &Output) -> Option<&[u8]> {
    let headers = output.headers();
    let header = |name| headers.get(name).flatten();
    let is_copied = is_delivered(output) && headers.first(KEYS) == headers.get(KEYS);
    let has_new_key = || SHARDING_PROPERTIES.iter().all(|name| header(name) != key(output));
    match header(KEYS) {
        own if lacks_keys(own) || own == header(SHARDING_KEY) => key(output),
        own if is_copied && has_new_key() => key(output).or(own),
        own => own,
    }
}

/// Returns whether the output has the headers of a delivered message, which always has an id.
fn is_delivered(output: &Output) -> bool {
    [UNIQUE_ID, MESSAGE_ID].iter().any(|name| output.headers().get(name).is_some())
}

/// Returns whether a compaction topic would drop the output.
pub(super) fn is_keyless(output: &Output) -> bool {
    lacks_keys(keys(output))
}

/// Returns the properties of the output's message. Headers that describe the delivery of another
/// message are left out, because a listener may have copied all headers of its own.
fn properties<'a>(
    output: &'a Output,
    sharding_key: Option<&'a [u8]>,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let is_letter =
        || [DeadLetter::REASON, REASON].iter().any(|name| output.headers().get(name).is_some());
    let is_left_out = move |name: &[u8]| match str::from_utf8(name) {
        Ok("" | SHARDING_KEY | KEYS | FLAG | UNIQUE_ID | MESSAGE_ID | DELAY | PRIORITY)
        | Ok(TRANSACTION_PREPARED | TRANSFER | RECONSUME_TIME | MAX_RECONSUME_TIMES)
        | Ok(POP_RECEIPT | "REAL_TOPIC" | "REAL_QID" | "CLUSTER" | "WAIT" | "__CRC32#") => true,
        // A retry or a dead letter of the output would name the other message's topic and id.
        Ok(RETRY_TOPIC | ORIGIN_ID) => !is_letter(),
        _ => name.starts_with(b"TIMER_") || name.starts_with(b"INNER_"),
    };
    let own = [(SHARDING_KEY.as_bytes(), sharding_key), (KEYS.as_bytes(), keys(output))];
    let headers = output.headers().iter().filter(move |(name, _)| !is_left_out(name));
    let all = own.into_iter().chain(headers);
    all.filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)))
}

/// Returns a feature that the output asks for, and that a batch would ignore. The properties of a
/// delivered message do not count, because the broker has already acted on them.
fn ignored_feature(output: &Output) -> Option<Feature> {
    let has = |name| output.headers().get(name).is_some();
    let (mut levels, mut timers, mut has_timer) = (0, 0, false);
    for (name, value) in output.headers().iter() {
        let value = value.unwrap_or_default();
        match Feature::of(name, value, now_ms) {
            Some(Feature::Delay) if name == DELAY.as_bytes() => levels += 1,
            Some(Feature::Delay) if name == DELIVERY_TIME.as_bytes() => {
                let is_ahead = Feature::of(name, value, || now_ms() + CLOCK_MARGIN_MS).is_some();
                timers += 1 + usize::from(is_ahead);
                has_timer = true;
            }
            Some(Feature::Delay) => {
                timers += 1;
                has_timer = true;
            }
            None => timers += usize::from(name == DELIVERY_TIME.as_bytes()),
            Some(Feature::Transaction | Feature::Receipt) => {}
            Some(_) if is_delivered(output) => {}
            Some(feature) => return Some(feature),
        }
    }
    // A broker adds one property to a message that it has delayed by a level, and another to one
    // that it has delayed by a timer. Each accounts for one delay.
    let has_new_level = levels > usize::from(has("REAL_TOPIC"));
    let has_new_timer = has_timer && timers > usize::from(has("TIMER_DEQUEUE_MS"));
    (has_new_level || has_new_timer).then_some(Feature::Delay)
}

/// Checks that a broker could store the output, whatever its state.
pub(super) fn check(output: &Output) -> Result<(), String> {
    let topic = output.topic();
    check_name("output topic", topic, TOPIC_MAX).map_err(|error| error.to_string())?;
    if topic.starts_with(RETRY_PREFIX) {
        return Err(format!("output topic {topic:?} is a retry topic, which takes no batches"));
    }
    if let Some(feature) = ignored_feature(output) {
        return Err(format!(
            "an output for {topic} cannot have {feature}: send that message with Client::send"
        ));
    }
    let is_text = |bytes| str::from_utf8(bytes).is_ok_and(is_plain);
    let mut length = 0;
    for (name, value) in properties(output, key(output)) {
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
    output.size() + output.key().map_or(0, <[u8]>::len) + output.topic().len() + STORED_OVERHEAD
}

/// Appends an output that has passed the [check] to the body of a batch. `scratch` is overwritten.
pub(super) fn put(body: &mut Vec<u8>, output: &Output, order: InputOrder, scratch: &mut Vec<u8>) {
    scratch.clear();
    for (name, value) in properties(output, sharding_key(output, order).map(str::as_bytes)) {
        scratch.put_slice(name);
        scratch.put_u8(AFTER_NAME);
        scratch.put_slice(value);
        scratch.put_u8(AFTER_VALUE);
    }
    put_inner(body, flag(output), output.payload().unwrap_or_default(), scratch)
        .expect("the engine has checked its size");
}

/// Returns a keyless output that has passed the [check] as a message for a single send.
pub(super) fn outgoing(output: &Output) -> Outgoing {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    Outgoing {
        body: output.payload().unwrap_or_default().to_vec().into(),
        properties: properties(output, key(output))
            .map(|(name, value)| (text(name), text(value)))
            .collect(),
        flag: flag(output),
    }
}

fn flag(output: &Output) -> i32 {
    output.headers().text(FLAG).and_then(|flag| flag.parse().ok()).unwrap_or(0)
}
