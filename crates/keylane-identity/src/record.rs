//! Flattens a structured key into a list of its field values.

use std::borrow::Cow;

use serde_json::Value;

use crate::declared::{Declared, text};
use crate::envelope::read_payload;
use crate::{IdentityVersion, leaves};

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

impl Record {
    /// Parses a JSON key. `declared` gives its fields' defaults, unless the key carries its own
    /// schema.
    pub fn parse(json: &[u8], declared: &[Declared], version: IdentityVersion) -> Option<Self> {
        read_payload(json, declared, |json, declared| {
            let mut record = Self::default();
            match version {
                IdentityVersion::V1 => {
                    record.add_v1(String::new(), serde_json::from_slice(json).ok()?, declared);
                }
                IdentityVersion::V2 => leaves::visit(json, declared, |path, field, value| {
                    record.add(path.to_string(), field, value.map(Cow::into_owned));
                })?,
            }
            Some(record)
        })
    }

    /// Adds a value's leaves as identity version 1 does. The JSON parser's nesting limit bounds the
    /// recursion.
    fn add_v1(&mut self, path: String, value: Value, declared: &[Declared]) {
        let Value::Object(members) = value else {
            let field = declared.iter().find(|it| it.path == path);
            return self.add(path, field, text(value));
        };
        for (name, value) in members {
            self.add_v1([&path, "/", &name].concat(), value, declared);
        }
    }

    fn add(&mut self, path: String, field: Option<&Declared>, value: Option<String>) {
        let field = field.cloned().unwrap_or(Declared { path, ..Declared::default() });
        self.0.push(Leaf { field, value });
    }

    /// Returns the leaf fields, sorted by name.
    pub fn leaves(&self) -> &[Leaf] {
        &self.0
    }
}
