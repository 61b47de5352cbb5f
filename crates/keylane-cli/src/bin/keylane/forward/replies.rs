//! Turns successful responses into outputs, which the engine stores in the reply topic.

use std::num::NonZeroUsize;

use keylane_service::keylane::{Handled, Mode};
use keylane_service::{Bytes, Call, Error, Outcome, Output, Settings};

use super::event::Encoder;
use super::routes::peek;
use super::transport::{Content, Incomplete, Needed};

const TOPIC: &str = "reply_topic";
const EXACTLY_ONCE: &str = "kafka.exactly_once";
const BYTES_MAX: &str = "reply_bytes_max";
/// The default size limit of a reply. It leaves room for the key and headers within the producer's
/// default `message.max.bytes`.
const BYTES_MAX_DEFAULT: usize = 990_000;
const TOPIC_BYTES_MAX: usize = 249;

pub(super) struct Replies {
    topic: String,
    bytes_max: usize,
    /// Whether `key_field` or `key_header` is set. Replies then use that key, which keeps an
    /// entity's replies in one partition.
    has_selected_key: bool,
}

impl Replies {
    pub(super) fn new(settings: &mut Settings) -> Result<Option<Self>, Error> {
        let bytes_max = settings.take::<NonZeroUsize>(BYTES_MAX)?;
        let Some(topic) = settings.take::<String>(TOPIC)? else {
            return bytes_max
                .map_or(Ok(None), |_| Err(settings.invalid(BYTES_MAX, "needs reply_topic")));
        };
        if let Some(problem) = unsuitable_topic(&topic, settings)?.or(unsupported(settings)?) {
            return Err(settings.invalid(TOPIC, problem));
        }
        let is_other_source = peek::<String>(settings, "log.folder")?.is_some()
            || peek::<Vec<String>>(settings, "rocketmq.servers")?.is_some();
        if !is_other_source {
            *settings = std::mem::take(settings).set_default(EXACTLY_ONCE, true);
        }
        Ok(Some(Self {
            topic,
            bytes_max: bytes_max.map_or(BYTES_MAX_DEFAULT, NonZeroUsize::get),
            has_selected_key: peek::<Vec<String>>(settings, "key_field")?.is_some()
                || peek::<String>(settings, "key_header")?.is_some(),
        }))
    }

    pub(super) fn topic(&self) -> &str {
        &self.topic
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(super) fn needed(&self) -> Needed {
        Needed { bytes_max: self.bytes_max, ..Needed::new(200..300) }
    }

    /// Returns the outcome of a successful response, with its body as an output. An incomplete body
    /// counts as a failed attempt.
    pub(super) fn outcome<S>(
        &self,
        call: &Call<S>,
        encoder: &Encoder,
        content: &Content,
        body: Vec<u8>,
    ) -> Handled {
        match &content.incomplete {
            Some(why @ Incomplete::TooLarge(_)) => {
                return Err(format!("the reply {why}, the limit of {BYTES_MAX}").into());
            }
            Some(why) => return Err(format!("the reply {why}").into()),
            None if body.is_empty() => return Ok(Outcome::Done),
            None => {}
        }
        let of_response = |name| content.headers.get(name).map(|value| value.as_bytes());
        // `tracestate` belongs to its `traceparent`, so take both from the response or both from
        // the message.
        let trace = |name| match of_response("traceparent") {
            Some(_) => of_response(name),
            None => encoder.header(call.message(), name).map(str::as_bytes),
        };
        let origin_id = call.origin_id();
        let headers = [
            ("content-type", of_response("content-type")),
            ("content-encoding", of_response("content-encoding")),
            ("keylane-origin-id", Some(origin_id.as_bytes())),
            ("traceparent", trace("traceparent")),
            ("tracestate", trace("tracestate")),
        ];
        // Copy the values, so that a reply that waits for its commit does not keep a larger buffer
        // alive.
        let copy = Bytes::copy_from_slice;
        let headers = headers.into_iter().filter_map(|(name, it)| Some((name, Some(copy(it?)))));
        let key = match self.has_selected_key {
            true => call.output_key().map(|key| Bytes::copy_from_slice(&key)),
            false => call.message().key().map(copy),
        };
        let output = Output::to(&self.topic).with_headers(headers.collect());
        let output = key.into_iter().fold(output, Output::with_key);
        Ok(Outcome::DoneWith(vec![output.with_payload(body.into_boxed_slice())]))
    }
}

fn unsuitable_topic(topic: &str, settings: &Settings) -> Result<Option<&'static str>, Error> {
    let list = |name| peek::<Vec<String>>(settings, name).map(Option::unwrap_or_default);
    let is = |name| peek::<String>(settings, name).map(|it| it.as_deref() == Some(topic));
    // Patterns need no check, because the service excludes the reply topic from them.
    let is_consumed = list("topic")?.iter().any(|name| name == topic)
        || list("kafka.assign")?.iter().any(|queue| queue.split('/').next() == Some(topic));
    let is_valid = (1..=TOPIC_BYTES_MAX).contains(&topic.len())
        && topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    Ok(if !is_valid {
        Some("must be the name of one topic")
    } else if is_consumed {
        Some("is a consumed topic, so replies would be forwarded in a loop")
    } else if is("dead_letter_topic")? || is("state_topic")? {
        Some("must differ from dead_letter_topic and state_topic")
    } else {
        None
    })
}

fn unsupported(settings: &Settings) -> Result<Option<&'static str>, Error> {
    Ok(if peek::<NonZeroUsize>(settings, "batch")?.is_some() {
        Some("conflicts with batch, whose response is for several messages")
    } else if peek::<Mode>(settings, "mode")?.is_some_and(|mode| mode != Mode::KeySharded) {
        Some("needs the default mode, which keeps order per key")
    } else {
        None
    })
}
