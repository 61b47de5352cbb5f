//! A key that has fields, as a flat list of their values.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// The innermost fields of a key. A key that is a single value has one without a name.
#[derive(Debug, Default)]
pub(crate) struct Record(Vec<Leaf>);

#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) name: String,
    /// A string's content or another value's JSON. `None` if the value is zero, empty or null.
    pub(crate) value: Option<String>,
    /// The same for its declared default.
    pub(crate) default: Option<String>,
}

/// What Kafka Connect's `JsonConverter` writes by default.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    schema: ConnectSchema,
    #[serde(borrow)]
    payload: &'a RawValue,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConnectSchema {
    field: String,
    default: Value,
    fields: Vec<Self>,
}

impl ConnectSchema {
    fn collect_defaults(self, defaults: &mut Vec<(String, Value)>) {
        for mut field in self.fields {
            if !field.default.is_null() {
                defaults.push((std::mem::take(&mut field.field), field.default.take()));
            }
            field.collect_defaults(defaults);
        }
    }
}

fn envelope(json: &[u8]) -> Option<Envelope<'_>> {
    let has_schema = json.windows(8).any(|it| it == b"\"schema\"");
    has_schema.then(|| serde_json::from_slice(json).ok())?
}

/// Returns the payload of Kafka Connect's envelope, and any other text as it is.
pub(super) fn without_envelope(json: &[u8]) -> &[u8] {
    envelope(json).map_or(json, |it| it.payload.get().as_bytes())
}

impl Record {
    /// `defaults` has the fields' defaults by name, unless the key carries its own schema.
    pub(crate) fn parse(json: &[u8], defaults: &[(String, Value)]) -> Option<Self> {
        let mut own = Vec::new();
        let (json, defaults) = match envelope(json) {
            Some(Envelope { schema, payload }) => {
                schema.collect_defaults(&mut own);
                (payload.get().as_bytes(), &own[..])
            }
            None => (json, defaults),
        };
        let mut record = Self::default();
        record.add(String::new(), serde_json::from_slice(json).ok()?, None, defaults);
        Some(record)
    }

    /// The parser's limit on nesting bounds the recursion.
    fn add(
        &mut self,
        name: String,
        value: Value,
        default: Option<&Value>,
        all: &[(String, Value)],
    ) {
        let Value::Object(members) = value else {
            let default = default.cloned().and_then(text);
            return self.0.push(Leaf { name, value: text(value), default });
        };
        for (name, value) in members {
            let own = || all.iter().find(|(known, _)| *known == name).map(|(_, it)| it);
            let default = default.and_then(|outer| outer.get(&name)).or_else(own);
            self.add(name, value, default, all);
        }
    }

    pub(crate) fn leaves(&self) -> &[Leaf] {
        &self.0
    }
}

fn text(value: Value) -> Option<String> {
    let text = match value {
        Value::Null | Value::Bool(false) => return None,
        Value::Array(items) if items.is_empty() => return None,
        Value::String(text) => text,
        other => other.to_string(),
    };
    (!matches!(&*text, "" | "0" | "0.0")).then_some(text)
}
