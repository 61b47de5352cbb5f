//! Encodes messages as CloudEvents 1.0: one in the HTTP binary mode, or several as a JSON batch.
//!
//! A message's bytes reach a header only percent-encoded, or after a check that they are printable
//! ASCII. The only header names that a message chooses are `ce-` followed by letters and digits.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use keylane_service::{BoxError, Bytes, Call, Message};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};
use serde::de::IgnoredAny;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

/// What the CloudEvents HTTP binding encodes in a header value, besides non-ASCII bytes.
const HEADER: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
/// Everything but the unreserved characters of a URL.
const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// Servers close the connection on larger headers, which under HTTP/2 fails other keys' requests.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// The attributes of messages that do not have their own.
pub(super) struct Encoder {
    pub(super) content_type: Option<String>,
    pub(super) event_type: String,
}

/// A request, without URL and credentials.
pub(super) struct Encoded {
    /// The same for every attempt, and without dots, as Standard Webhooks requires.
    pub(super) id: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Encoder {
    /// Fails if the message's key and headers are too large for HTTP.
    pub(super) fn single<S>(&self, call: &Call<S>) -> Result<Encoded, BoxError> {
        let (message, mut headers) = (call.message(), HeaderMap::with_capacity(16));
        let mut size = 0;
        let mut add = |name: &str, value: &str| -> Result<(), BoxError> {
            size += name.len() + value.len() + 32;
            if size > HEADER_BYTES_MAX {
                return Err("the key and headers exceed 64 KiB as HTTP headers".into());
            }
            headers.try_insert(HeaderName::try_from(name)?, HeaderValue::try_from(value)?)?;
            Ok(())
        };
        let (id, content_type) = (id(message), self.content_type(message));
        // In structured mode, the payload has the attributes.
        if !content_type.is_some_and(|it| has_prefix(it, "application/cloudevents")) {
            for (name, value) in self.attributes(call, &id) {
                add(&["ce-", name].concat(), &encode(value.as_bytes(), HEADER))?;
            }
        }
        for (name, value) in delivery(call, &id) {
            add(&["keylane-", name].concat(), &value)?;
        }
        let others = trace_context(message).chain(content_type.map(|it| ("content-type", it)));
        others.into_iter().try_for_each(|(name, value)| add(name, value))?;
        Ok(Encoded { id, headers, body: message.payload_bytes().cloned().unwrap_or_default() })
    }

    pub(super) fn batch<S>(&self, calls: &[Call<S>]) -> Encoded {
        let ids: Vec<_> = calls.iter().map(|call| id(call.message())).collect();
        let events: Vec<_> = calls.iter().zip(&ids).map(|(it, id)| self.json(it, id)).collect();
        let id = match &ids[..] {
            [id] => id.clone(),
            _ => format!("{:032x}", xxhash_rust::xxh3::xxh3_128(ids.join(" ").as_bytes())),
        };
        let content_type = HeaderValue::from_static("application/cloudevents-batch+json");
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, content_type)]);
        Encoded { id, headers, body: format!("[{}]", events.join(",")).into() }
    }

    fn json<S>(&self, call: &Call<S>, id: &str) -> String {
        let (message, mut attributes) = (call.message(), self.attributes(call, id));
        let content_type = self.content_type(message);
        attributes.extend(content_type.map(|it| ("datacontenttype", it.into())));
        attributes.extend(trace_context(message).map(|(name, value)| (name, value.into())));
        let mut members: Vec<_> =
            attributes.iter().map(|(name, value)| format!("\"{name}\":{}", json!(value))).collect();
        let delivery = delivery(call, id);
        members.extend(delivery.map(|(name, value)| format!("\"keylane{name}\":{}", json!(value))));
        let essence = content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim();
        let is_json = essence.ends_with("/json") || essence.ends_with("+json");
        members.extend(message.payload().map(|payload| match as_json(payload) {
            // Not parsed and printed, which would change numbers and the order of members.
            Some(text) if is_json => format!("\"data\":{text}"),
            _ => format!("\"data_base64\":\"{}\"", STANDARD.encode(payload)),
        }));
        format!("{{{}}}", members.join(","))
    }

    /// The event's attributes. A message in the Kafka binding's binary mode keeps its own.
    fn attributes<'a, S>(
        &'a self,
        call: &'a Call<S>,
        id: &'a str,
    ) -> BTreeMap<&'a str, Cow<'a, str>> {
        let message = call.message();
        let own = message.headers().iter().filter_map(|(name, value)| {
            let name = str::from_utf8(name.strip_prefix(b"ce_")?).ok()?;
            let is_valid = name.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit());
            let is_reserved =
                name.starts_with("keylane") || matches!(name, "" | "data" | "datacontenttype");
            (is_valid && !is_reserved).then_some((name, Cow::from(attribute(value?)?)))
        });
        let mut all: BTreeMap<_, _> = own.collect();
        if !["specversion", "id", "source", "type"].iter().all(|name| all.contains_key(name)) {
            let topic = encode(message.queue().topic().as_bytes(), COMPONENT);
            all = BTreeMap::from([
                ("specversion", "1.0".into()),
                ("id", id.into()),
                ("source", format!("/topics/{topic}").into()),
                ("type", self.event_type.as_str().into()),
            ]);
            let time = message.timestamp_ms().filter(|time| *time >= 0);
            let time = time.and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
            all.extend(time.map(|time| ("time", time.to_string().into())));
        }
        if let Some(key) = call.key().and_then(attribute) {
            all.entry("partitionkey").or_insert(key.into());
        }
        all
    }

    fn content_type<'a>(&'a self, message: &'a Message) -> Option<&'a str> {
        // A payload must not pose as a batch, whose events state their own offsets.
        let own = header(message, "content-type")
            .filter(|it| it.contains('/') && !has_prefix(it, "application/cloudevents-batch"));
        let payload = message.payload()?;
        own.or(self.content_type.as_deref()).or_else(|| {
            let is_json = matches!(payload.trim_ascii_start(), [b'{' | b'[', ..])
                && as_json(payload).is_some();
            Some(if is_json { "application/json" } else { "application/octet-stream" })
        })
    }
}

/// The timestamp tells a recreated topic's messages from earlier ones with the same offsets.
fn id(message: &Message) -> String {
    let queue = message.queue();
    let topic = xxh3_64([queue.topic(), queue.broker().unwrap_or_default()].join("\0").as_bytes());
    let time = message.timestamp_ms().unwrap_or_default();
    format!("{topic:016x}-{}-{}-{time}", queue.index(), message.offset())
}

/// What Keylane says about this delivery, percent-encoded.
fn delivery<S>(call: &Call<S>, id: &str) -> impl Iterator<Item = (&'static str, String)> {
    let (message, queue) = (call.message(), call.message().queue());
    let text = |bytes| encode(bytes, COMPONENT).into_owned();
    let partition = match queue.broker() {
        Some(broker) => format!("{}/{}", text(broker.as_bytes()), queue.index()),
        None => queue.index().to_string(),
    };
    // A query string keeps what separate HTTP headers would lose: case, order and arbitrary names.
    let headers = message.headers().iter().map(|(name, value)| match value {
        Some(value) => format!("{}={}", text(name), text(value)),
        None => text(name),
    });
    let headers = headers.collect::<Vec<_>>().join("&");
    let all = [
        ("id", Some(id.to_owned())),
        ("topic", Some(text(queue.topic().as_bytes()))),
        ("partition", Some(partition)),
        ("offset", Some(message.offset().to_string())),
        ("attempt", Some(call.attempt().to_string())),
        ("key", call.key().map(text)),
        ("tenant", call.tenant().map(text)),
        ("headers", Some(headers).filter(|headers| !headers.is_empty())),
        ("tombstone", message.payload().is_none().then(|| true.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

fn trace_context(message: &Message) -> impl Iterator<Item = (&str, &str)> {
    ["traceparent", "tracestate"].into_iter().filter_map(|it| Some((it, header(message, it)?)))
}

/// The last header of this name, if HTTP can carry it unchanged.
fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    let all = message.headers().iter().filter(|it| it.0.eq_ignore_ascii_case(name.as_bytes()));
    attribute(all.last()?.1?).filter(|value| value.is_ascii())
}

/// CloudEvents strings are Unicode without control characters.
pub(super) fn attribute(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty() && !text.contains(char::is_control))
}

fn as_json(payload: &[u8]) -> Option<&str> {
    str::from_utf8(payload).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}

fn has_prefix(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

fn encode<'a>(bytes: &'a [u8], set: &'static AsciiSet) -> Cow<'a, str> {
    percent_encode(bytes, set).into()
}
