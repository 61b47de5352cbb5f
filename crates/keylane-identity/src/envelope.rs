//! Unwraps the envelope that Kafka Connect's `JsonConverter` writes by default.

use std::cell::RefCell;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::declared::Declared;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    payload: &'a RawValue,
}

/// The schema of a thread's latest envelope, which the next key nearly always repeats.
#[derive(Default)]
struct Latest {
    /// The envelope's text before its payload, if that includes the schema.
    head: Option<Vec<u8>>,
    schema: String,
    declared: Vec<Declared>,
}

thread_local!(static LATEST: RefCell<Latest> = RefCell::default());

fn mentions_schema(json: &[u8]) -> bool {
    json.windows(8).any(|it| it == b"\"schema\"")
}

fn envelope(json: &[u8]) -> Option<Envelope<'_>> {
    let envelope: Envelope<'_> =
        mentions_schema(json).then(|| serde_json::from_slice(json).ok())??;
    envelope.schema.get().starts_with('{').then_some(envelope)
}

/// Returns the payload of a Kafka Connect envelope. Any other text is returned unchanged.
pub fn without_envelope(json: &[u8]) -> &[u8] {
    envelope(json).map_or(json, |it| it.payload.get().as_bytes())
}

/// Passes an envelope's payload and declarations to `read`, or else `json` and `declared`.
///
/// `read` must return `None` unless it gets exactly one JSON value. That saves parsing an envelope
/// which starts like the latest one.
pub(crate) fn read_payload<'a, T>(
    json: &'a [u8],
    declared: &[Declared],
    read: impl Fn(&'a [u8], &[Declared]) -> Option<T>,
) -> Option<T> {
    if !mentions_schema(json) {
        return read(json, declared);
    }
    LATEST.with_borrow_mut(|latest| {
        let rest = latest.head.as_deref().and_then(|head| json.strip_prefix(head));
        if let Some(result) = rest.and_then(|rest| read(rest.strip_suffix(b"}")?, &latest.declared))
        {
            return Some(result);
        }
        let Some(envelope) = envelope(json) else { return read(json, declared) };
        latest.replace(json, &envelope)?;
        read(envelope.payload.get().as_bytes(), &latest.declared)
    })
}

impl Latest {
    /// Remembers `envelope`, which was parsed from `json`.
    fn replace(&mut self, json: &[u8], Envelope { schema, payload }: &Envelope<'_>) -> Option<()> {
        if self.schema != schema.get() {
            self.declared = Declared::list(&serde_json::from_str(schema.get()).ok()?);
            schema.get().clone_into(&mut self.schema);
        }
        let start = |part: &RawValue| part.get().as_ptr().addr() - json.as_ptr().addr();
        let head = &json[..start(payload)];
        let has_schema = start(schema) < head.len() && mentions_schema(head);
        self.head = (has_schema && head.starts_with(b"{")).then(|| head.to_vec());
        Some(())
    }
}
