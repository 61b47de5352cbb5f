//! A key that has fields, as a flat list of their values.

use std::cell::RefCell;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::schema::declared::{Declared, text};

/// The innermost fields of a key. A key that is a single value has one with an empty path.
#[derive(Debug, Default)]
pub(crate) struct Record(Vec<Leaf>);

#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) field: Declared,
    /// `None` if it is zero, empty or null.
    pub(crate) value: Option<String>,
}

/// What Kafka Connect's `JsonConverter` writes by default.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    payload: &'a RawValue,
}

thread_local! {
    /// The latest envelope's schema, which the next key nearly always repeats.
    static SCHEMA: RefCell<(String, Vec<Declared>)> = RefCell::default();
}

fn envelope(json: &[u8]) -> Option<Envelope<'_>> {
    let has_schema = json.windows(8).any(|it| it == b"\"schema\"");
    let envelope: Envelope<'_> = has_schema.then(|| serde_json::from_slice(json).ok())??;
    envelope.schema.get().starts_with('{').then_some(envelope)
}

/// Returns the payload of Kafka Connect's envelope, and any other text as it is.
pub(super) fn without_envelope(json: &[u8]) -> &[u8] {
    envelope(json).map_or(json, |it| it.payload.get().as_bytes())
}

impl Record {
    /// `declared` applies unless the key carries its own schema.
    pub(crate) fn parse(json: &[u8], declared: &[Declared]) -> Option<Self> {
        let Some(Envelope { schema, payload }) = envelope(json) else {
            return Self::flat(json, declared);
        };
        SCHEMA.with_borrow_mut(|(known, declared)| {
            if known != schema.get() {
                *declared = Declared::list(&serde_json::from_str(schema.get()).ok()?);
                schema.get().clone_into(known);
            }
            Self::flat(payload.get().as_bytes(), declared)
        })
    }

    fn flat(json: &[u8], declared: &[Declared]) -> Option<Self> {
        let mut record = Self::default();
        record.add(String::new(), serde_json::from_slice(json).ok()?, declared);
        Some(record)
    }

    /// The parser's limit on nesting bounds the recursion.
    fn add(&mut self, path: String, value: Value, declared: &[Declared]) {
        let Value::Object(members) = value else {
            let field = declared.iter().find(|it| it.path == path).cloned();
            let field = field.unwrap_or(Declared { path, ..Declared::default() });
            return self.0.push(Leaf { field, value: text(value) });
        };
        for (name, value) in members {
            self.add([&path, "/", &name].concat(), value, declared);
        }
    }

    pub(crate) fn leaves(&self) -> &[Leaf] {
        &self.0
    }
}
