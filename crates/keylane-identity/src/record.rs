//! Flattens a structured key into a list of its field values.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::IdentityVersion;
use crate::declared::{Declared, text};

/// The maximum nesting depth. Each level is parsed again, so this bounds both work and recursion.
const DEPTH_MAX: usize = 32;
/// The largest exponent that is expanded. It covers every `double`.
const EXPONENT_MAX: usize = 400;
const EMPTY: [&str; 3] = ["null", "false", "[]"];

/// An object's members, sorted by name regardless of which serde_json features a program enables.
type Members<'a> = BTreeMap<String, &'a RawValue>;

/// The leaf fields of a key, sorted by name. A key that is a single value has one leaf with an
/// empty path.
#[derive(Debug, Default)]
pub struct Record(Vec<Leaf>);

/// A field that has no fields of its own.
#[derive(Debug)]
pub struct Leaf {
    /// The field's path, and what its schema says about it.
    pub field: Declared,
    /// The field's value, or `None` if it is zero, empty or null.
    pub value: Option<String>,
}

/// The envelope that Kafka Connect's `JsonConverter` writes by default.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    payload: &'a RawValue,
}

thread_local! {
    /// Caches the latest envelope's parsed schema, which the next key nearly always repeats.
    static SCHEMA: RefCell<(String, Vec<Declared>)> = RefCell::default();
}

fn envelope(json: &[u8]) -> Option<Envelope<'_>> {
    let has_schema = json.windows(8).any(|it| it == b"\"schema\"");
    let envelope: Envelope<'_> = has_schema.then(|| serde_json::from_slice(json).ok())??;
    envelope.schema.get().starts_with('{').then_some(envelope)
}

/// Returns the payload of a Kafka Connect envelope. Any other text is returned unchanged.
pub fn without_envelope(json: &[u8]) -> &[u8] {
    envelope(json).map_or(json, |it| it.payload.get().as_bytes())
}

impl Record {
    /// Parses a JSON key. `declared` gives its fields' defaults, unless the key carries its own
    /// schema.
    pub fn parse(json: &[u8], declared: &[Declared], version: IdentityVersion) -> Option<Self> {
        let Some(Envelope { schema, payload }) = envelope(json) else {
            return Self::flat(json, declared, version);
        };
        SCHEMA.with_borrow_mut(|(known, declared)| {
            if known != schema.get() {
                *declared = Declared::list(&serde_json::from_str(schema.get()).ok()?);
                schema.get().clone_into(known);
            }
            Self::flat(payload.get().as_bytes(), declared, version)
        })
    }

    fn flat(json: &[u8], declared: &[Declared], version: IdentityVersion) -> Option<Self> {
        let mut record = Self::default();
        let path = String::new();
        match version {
            IdentityVersion::V1 => {
                record.add_v1(path, serde_json::from_slice(json).ok()?, declared)
            }
            IdentityVersion::V2 => {
                record.add(path, serde_json::from_slice(json).ok()?, declared, 0)?
            }
        }
        Some(record)
    }

    /// Adds a value's leaves as identity version 1 does. The JSON parser's nesting limit bounds the
    /// recursion.
    fn add_v1(&mut self, path: String, value: Value, declared: &[Declared]) {
        let Value::Object(members) = value else {
            return self.0.push(Leaf { field: declaration(path, declared), value: text(value) });
        };
        for (name, value) in members {
            self.add_v1([&path, "/", &name].concat(), value, declared);
        }
    }

    fn add(
        &mut self,
        path: String,
        json: &RawValue,
        declared: &[Declared],
        depth: usize,
    ) -> Option<()> {
        if json.get().starts_with('{') {
            return children::<Members<'_>>(json, depth)?.into_iter().try_for_each(|(name, it)| {
                self.add([&path, "/", &name].concat(), it, declared, depth + 1)
            });
        }
        let field = declaration(path, declared);
        let default = || compact(serde_json::from_str(field.default.as_deref()?).ok()?, depth);
        let value = match json.get().starts_with('"') {
            true => Some(serde_json::from_str(json.get()).ok()?),
            false => Some(compact(json, depth)?)
                .filter(|it| !EMPTY.contains(&it.as_str()) && default().as_ref() != Some(it)),
        };
        self.0.push(Leaf { field, value: value.and_then(|it| text(Value::String(it))) });
        Some(())
    }

    /// Returns the leaf fields, sorted by name.
    pub fn leaves(&self) -> &[Leaf] {
        &self.0
    }
}

fn declaration(path: String, declared: &[Declared]) -> Declared {
    let field = declared.iter().find(|it| it.path == path).cloned();
    field.unwrap_or(Declared { path, ..Declared::default() })
}

fn children<'a, T: Deserialize<'a>>(json: &'a RawValue, depth: usize) -> Option<T> {
    (depth < DEPTH_MAX).then(|| serde_json::from_str(json.get()).ok())?
}

/// Formats JSON canonically, so that equal values have equal text. This avoids [`Value`], which
/// would round numbers to 64 bits.
fn compact(json: &RawValue, depth: usize) -> Option<String> {
    let text = json.get();
    let child = |json| compact(json, depth + 1);
    Some(match text.as_bytes().first()? {
        b'{' => {
            let members = children::<Members<'_>>(json, depth)?.into_iter();
            let members =
                members.map(|(name, it)| Some(format!("{}:{}", Value::String(name), child(it)?)));
            format!("{{{}}}", members.collect::<Option<Vec<_>>>()?.join(","))
        }
        b'[' => {
            let items = children::<Vec<&RawValue>>(json, depth)?.into_iter().map(child);
            format!("[{}]", items.collect::<Option<Vec<_>>>()?.join(","))
        }
        b'"' => Value::String(serde_json::from_str(text).ok()?).to_string(),
        b'-' | b'0'..=b'9' => decimal(text).unwrap_or_else(|| text.to_owned()),
        _ => text.to_owned(),
    })
}

/// Writes a JSON number without an exponent and without needless zeros, because Java writes the
/// `double` 12500000 as `1.25E7`.
fn decimal(number: &str) -> Option<String> {
    let (sign, unsigned) = number.split_at(usize::from(number.starts_with('-')));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let exponent = exponent.parse::<isize>().ok().filter(|it| it.unsigned_abs() <= EXPONENT_MAX)?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let zeros = "0".repeat(exponent.unsigned_abs());
    let digits = [&zeros, whole, fraction, &zeros].concat();
    let (whole, fraction) =
        digits.split_at((zeros.len() + whole.len()).checked_add_signed(exponent)?);
    Some(match (whole.trim_start_matches('0'), fraction.trim_end_matches('0')) {
        ("", "") => "0".to_owned(),
        ("", fraction) => format!("{sign}0.{fraction}"),
        (whole, "") => [sign, whole].concat(),
        (whole, fraction) => format!("{sign}{whole}.{fraction}"),
    })
}
