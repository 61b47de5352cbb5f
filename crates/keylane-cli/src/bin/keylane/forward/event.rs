//! Encodes messages as CloudEvents 1.0: one in the HTTP binary mode, or several as a JSON batch.
//!
//! A message's bytes reach a header only percent-encoded, or after a check that they are printable
//! ASCII. The only header names that a message chooses are `ce-` followed by letters and digits.

use std::collections::BTreeMap;
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, HeaderName};
use keylane_cli::text::printable;
use keylane_service::{Bytes, Call, Error, Message, Settings};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use serde::de::IgnoredAny;
use serde_json::json;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::fields::{COMPONENT, Fields, Value, Writer};
use super::media_type;
use super::payloads::Decoded;
use super::selection::Selection;

/// The characters that the CloudEvents HTTP binding percent-encodes in a header value, besides
/// non-ASCII bytes.
const HEADER: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
/// The maximum total size of a request's headers. No common server accepts more.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The latest timestamp that is still within the year 9999 in every time zone.
const TIME_MS_MAX: u64 = 253_402_207_200_000;

/// A header name that is checked at compile time.
macro_rules! name {
    ($name:literal) => {
        const { HeaderName::from_static($name) }
    };
}

pub(super) struct Encoder {
    /// The default content type, for messages without a `content-type` header.
    content_type: Option<String>,
    event_type: String,
    selection: Selection,
}

/// A request, without URL and credentials.
pub(super) struct Encoded {
    id: String,
    pub(super) fields: Fields,
    pub(super) body: Bytes,
}

/// One message of a batch.
pub(super) struct Event {
    id: String,
    attempt: u32,
    json: String,
}

#[derive(Clone, Copy)]
enum Mode {
    Binary,
    Batch,
}

impl Encoded {
    /// Returns the request's `webhook-id`. It is the same for identical bodies and contains no
    /// dots, as Standard Webhooks requires.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn batch(events: &[Event]) -> Self {
        let ids: Vec<_> = events.iter().map(|event| event.id.as_str()).collect();
        // The body contains each event's attempt number. A retry therefore has a different body and
        // needs a different id, or a deduplicating receiver would drop it.
        let id = match &ids[..] {
            _ if events.iter().any(|event| event.attempt > 1) => {
                let attempts: Vec<_> = events.iter().map(|event| event.attempt).collect();
                format!("{:032x}", xxh3_128(format!("{} {attempts:?}", ids.join(" ")).as_bytes()))
            }
            [id] => (*id).to_owned(),
            _ => format!("{:032x}", xxh3_128(ids.join(" ").as_bytes())),
        };
        let mut fields = Writer::new();
        fields.add(CONTENT_TYPE, |value| value.text("application/cloudevents-batch+json"));
        let events: Vec<_> = events.iter().map(|event| event.json.as_str()).collect();
        Self { id, fields: fields.finish(), body: format!("[{}]", events.join(",")).into() }
    }
}

impl Event {
    /// The size of a batch without its events: the opening bracket. Each event accounts for the
    /// comma or closing bracket that follows it.
    pub(super) const BATCH_BYTES: usize = 1;

    /// Returns the number of bytes that this event adds to a batch.
    pub(super) fn bytes(&self) -> usize {
        self.json.len() + 1
    }
}

impl Mode {
    fn attribute<'a>(self, value: Value<'a>, text: &str) -> Value<'a> {
        match self {
            Self::Binary => value.encoded(text.as_bytes(), HEADER),
            Self::Batch => value.text(text),
        }
    }
}

impl Encoder {
    pub(super) fn new(settings: &mut Settings) -> Result<Self, Error> {
        let mut text = |name| match settings.take::<String>(name)? {
            Some(text) if !text.is_ascii() || attribute(text.as_bytes()).is_none() => {
                Err(settings.invalid(name, "must be printable ASCII"))
            }
            text => Ok(text),
        };
        let event_type = text("event_type")?.unwrap_or_else(|| "keylane.message".to_owned());
        let content_type = text("content_type")?;
        if content_type.as_ref().is_some_and(|text| !media_type::is_valid(text)) {
            log::warn!("{}", settings.invalid("content_type", "is not of the form type/subtype"));
        }
        Ok(Self { content_type, event_type, selection: Selection::new(settings)? })
    }

    /// Encodes one message as a request. Fails if its key and headers are too large for HTTP.
    pub(super) fn single<S>(&self, call: &Call<S>, decoded: Decoded) -> Result<Encoded, String> {
        let message = call.message();
        let id = id(message);
        let content_type = self.content_type(message, decoded.is_some());
        let mut fields = Writer::new();
        // In CloudEvents' structured mode, the payload already contains the attributes.
        if !content_type.is_some_and(|it| has_prefix(it, "application/cloudevents")) {
            self.add_attributes(&mut fields, call, &id, Mode::Binary);
        }
        self.add_delivery(&mut fields, call, &id);
        self.add_trace_context(&mut fields, message);
        if let Some(content_type) = content_type {
            fields.add(CONTENT_TYPE, |value| value.text(content_type));
        }
        let fields = fields.finish();
        if fields.size() > HEADER_BYTES_MAX {
            let largest = self.largest_part(call);
            return Err(format!("the key and headers exceed 64 KiB as HTTP headers; {largest}"));
        }
        let body = decoded.or_else(|| message.payload_bytes().cloned());
        Ok(Encoded { id, fields, body: body.unwrap_or_default() })
    }

    pub(super) fn event<S>(&self, call: &Call<S>, decoded: &Decoded) -> Event {
        let message = call.message();
        let id = id(message);
        let content_type = self.content_type(message, decoded.is_some());
        let mut fields = Writer::new();
        self.add_attributes(&mut fields, call, &id, Mode::Batch);
        self.add_trace_context(&mut fields, message);
        self.add_delivery(&mut fields, call, &id);
        let mut attributes = BTreeMap::new();
        let mut delivery = Vec::new();
        for (name, value) in fields.iter() {
            match name.strip_prefix("keylane-") {
                // CloudEvents attribute names may contain only letters and digits.
                Some(name) => {
                    delivery.push(format!("\"keylane{}\":{}", name.replace('-', ""), json!(value)))
                }
                None => _ = attributes.insert(name.strip_prefix("ce-").unwrap_or(name), value),
            }
        }
        attributes.extend(content_type.map(|it| ("datacontenttype", it)));
        let mut members: Vec<_> =
            attributes.iter().map(|(name, value)| format!("\"{name}\":{}", json!(value))).collect();
        members.extend(delivery);
        let is_json = content_type.is_some_and(media_type::is_json);
        members.extend(decoded.as_deref().or(message.payload()).map(|payload| {
            match as_json(payload) {
                // Embed the JSON verbatim: reserializing it would change numbers and the order of
                // members.
                Some(text) if is_json => format!("\"data\":{text}"),
                _ => format!("\"data_base64\":\"{}\"", STANDARD.encode(payload)),
            }
        }));
        Event { id, attempt: call.attempt(), json: format!("{{{}}}", members.join(",")) }
    }

    /// Describes the part of the message that contributes most to the size of its HTTP headers.
    pub(super) fn largest_part<S>(&self, call: &Call<S>) -> String {
        let size = |bytes: Option<&[u8]>| -> usize {
            percent_encode(bytes.unwrap_or_default(), COMPONENT).map(str::len).sum()
        };
        let message = call.message();
        let is_own_field = |name: &[u8]| name.starts_with(b"ce_") || name == b"tracestate";
        let own_fields = self.selection.visible(message).filter(|(name, _)| is_own_field(name));
        let headers = self.selection.listed(message).chain(own_fields);
        let headers = headers.map(|(name, value)| (size(Some(name)) + size(value), name));
        let routing = [(size(call.key()), "key"), (size(call.tenant()), "tenant")];
        let (routing_bytes, part) = routing[0].max(routing[1]);
        match headers.max() {
            Some((bytes, name)) if bytes > routing_bytes => format!(
                "the message header \"{}\" takes {bytes} bytes of the HTTP headers, \
                 and drop_headers would leave it out",
                printable(name, 64)
            ),
            _ => format!("the {part} takes {routing_bytes} bytes of the HTTP headers"),
        }
    }

    /// Adds the CloudEvents attributes. A message that is already a CloudEvent, in the Kafka
    /// binding's binary mode, keeps its own attributes.
    fn add_attributes<S>(&self, fields: &mut Writer, call: &Call<S>, id: &str, mode: Mode) {
        let message = call.message();
        let key = call.key().and_then(attribute);
        if let Some(mut own) = self.own_attributes(message) {
            if let Some(key) = key {
                own.entry("partitionkey").or_insert(key);
            }
            for (name, text) in own {
                // The characters were validated, so this fails only for a name of 64 KiB or more.
                if let Ok(name) = HeaderName::try_from(["ce-", name].concat()) {
                    fields.add(name, |value| mode.attribute(value, text));
                }
            }
            return;
        }
        fields.add(name!("ce-id"), |value| value.text(id));
        if let Some(key) = key {
            fields.add(name!("ce-partitionkey"), |value| mode.attribute(value, key));
        }
        fields.add(name!("ce-source"), |value| {
            let topic = percent_encode(message.topic().as_bytes(), COMPONENT);
            topic.fold(value.text("/topics/"), |value, part| mode.attribute(value, part))
        });
        fields.add(name!("ce-specversion"), |value| value.text("1.0"));
        let time = message.timestamp_ms().and_then(|time| u64::try_from(time).ok());
        if let Some(time @ ..=TIME_MS_MAX) = time {
            fields.add(name!("ce-time"), |value| value.time(time));
        }
        fields.add(name!("ce-type"), |value| mode.attribute(value, &self.event_type));
    }

    /// Returns the CloudEvents attributes in the message's `ce_` headers, or `None` if a required
    /// one is missing.
    fn own_attributes<'a>(&'a self, message: &'a Message) -> Option<BTreeMap<&'a str, &'a str>> {
        let own = self.selection.visible(message).filter_map(|(name, value)| {
            let name = str::from_utf8(name.strip_prefix(b"ce_")?).ok()?;
            let is_valid = name.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit());
            let is_reserved =
                name.starts_with("keylane") || matches!(name, "" | "data" | "datacontenttype");
            (is_valid && !is_reserved).then_some((name, attribute(value?)?))
        });
        let own: BTreeMap<_, _> = own.collect();
        let required = ["specversion", "id", "source", "type"];
        required.iter().all(|name| own.contains_key(name)).then_some(own)
    }

    /// Adds the `keylane-*` headers that describe this delivery, with percent-encoded values.
    fn add_delivery<S>(&self, fields: &mut Writer, call: &Call<S>, id: &str) {
        let message = call.message();
        let queue = message.queue();
        fields.add(name!("keylane-id"), |value| value.text(id));
        fields.add(name!("keylane-origin-id"), |value| value.text(&call.origin_id()));
        fields.add(name!("keylane-topic"), |it| it.encoded(queue.topic().as_bytes(), COMPONENT));
        if message.topic() != queue.topic() {
            let topic = message.topic().as_bytes();
            fields.add(name!("keylane-original-topic"), |value| value.encoded(topic, COMPONENT));
        }
        fields.add(name!("keylane-partition"), |value| match queue.broker() {
            Some(name) => value.encoded(name.as_bytes(), COMPONENT).text("/").number(queue.index()),
            None => value.number(queue.index()),
        });
        fields.add(name!("keylane-offset"), |value| value.number(message.offset().get()));
        fields.add(name!("keylane-attempt"), |value| value.number(call.attempt()));
        if let Some(key) = call.key() {
            fields.add(name!("keylane-key"), |value| value.encoded(key, COMPONENT));
        }
        if let Some(tenant) = call.tenant() {
            fields.add(name!("keylane-tenant"), |value| value.encoded(tenant, COMPONENT));
        }
        if let Some(id) = call.schema_id() {
            fields.add(name!("keylane-schema-id"), |value| value.encoded(id.as_bytes(), COMPONENT));
        }
        if let Some(name) = call.type_name() {
            fields.add(name!("keylane-record-type"), |it| it.encoded(name.as_bytes(), COMPONENT));
        }
        // The message's headers are encoded as one query string, which preserves what separate HTTP
        // headers would lose: case, order and arbitrary names.
        let mut listed = self.selection.listed(message).enumerate();
        let is_blank = !listed.any(|(index, header)| index > 0 || header != (b"", None));
        if !is_blank {
            fields.add(name!("keylane-headers"), |mut value| {
                for (index, (name, bytes)) in self.selection.listed(message).enumerate() {
                    value = value.text(if index == 0 { "" } else { "&" }).encoded(name, COMPONENT);
                    if let Some(bytes) = bytes {
                        value = value.text("=").encoded(bytes, COMPONENT);
                    }
                }
                value
            });
        }
        if message.payload().is_none() {
            fields.add(name!("keylane-tombstone"), |value| value.text("true"));
        }
    }

    fn add_trace_context(&self, fields: &mut Writer, message: &Message) {
        for name in [name!("traceparent"), name!("tracestate")] {
            if let Some(text) = self.header(message, name.as_str()) {
                fields.add(name, |value| value.text(text));
            }
        }
    }

    fn content_type<'a>(&'a self, message: &'a Message, is_decoded: bool) -> Option<&'a str> {
        let payload = message.payload()?;
        // Refuse the batch content type, or a payload could pose as a batch and forge its events'
        // offsets.
        let is_usable = |text: &&str| {
            media_type::is_valid(text)
                && !has_prefix(text.trim_start(), "application/cloudevents-batch")
        };
        let own = self.header(message, "content-type").filter(is_usable);
        if is_decoded {
            // The payload was decoded to JSON, so a non-JSON content type no longer applies.
            let mut types = own.into_iter().chain(self.content_type.as_deref());
            return types.find(|it| media_type::is_json(it)).or(Some("application/json"));
        }
        own.or(self.content_type.as_deref()).or_else(|| {
            let is_json = matches!(payload.trim_ascii_start(), [b'{' | b'[', ..])
                && as_json(payload).is_some();
            Some(if is_json { "application/json" } else { "application/octet-stream" })
        })
    }

    /// Returns the value of the message's last header with this name, if HTTP can carry it
    /// unchanged.
    pub(super) fn header<'a>(&'a self, message: &'a Message, name: &str) -> Option<&'a str> {
        let all = self.selection.visible(message);
        let last = all.filter(|it| it.0.eq_ignore_ascii_case(name.as_bytes())).last();
        attribute(last?.1?).filter(|value| value.is_ascii())
    }
}

/// Returns the message's event id. It includes the timestamp, to distinguish a recreated topic's
/// messages from earlier ones with the same offsets.
fn id(message: &Message) -> String {
    let queue = message.queue();
    let mut id = String::with_capacity(64);
    id.extend([queue.topic(), "\0", queue.broker().unwrap_or_default()]);
    let topic = xxh3_64(id.as_bytes());
    id.clear();
    write!(id, "{topic:016x}").expect("a string takes any text");
    let mut number = itoa::Buffer::new();
    id.extend(["-", number.format(queue.index())]);
    id.extend(["-", number.format(message.offset().get())]);
    id.extend(["-", number.format(message.timestamp_ms().unwrap_or_default())]);
    id
}

/// Returns the bytes as a CloudEvents string, or `None` unless they are non-empty UTF-8 without
/// control characters.
fn attribute(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty() && !text.contains(char::is_control))
}

fn as_json(payload: &[u8]) -> Option<&str> {
    str::from_utf8(payload).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}

fn has_prefix(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}
