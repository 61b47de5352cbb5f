//! Converts Avro and Protobuf data to JSON, and finds one field without converting the rest.
//!
//! The data is untrusted. Work and output are proportional to its length, whatever it or its schema
//! claims. The fuzzer compiles this module, which uses only `frame` and `declared` of its crate.

use std::borrow::Cow;

use super::declared::Declared;
use super::frame::Frame;

mod avro;
mod calendar;
mod decimal;
mod input;
mod json;
mod output;
mod protobuf;

/// Below the 128 levels that serde_json accepts.
const DEPTH_MAX: usize = 100;

/// Why data does not fit its schema. It never quotes the data.
pub(crate) type Fault = &'static str;

const TOO_DEEP: Fault = "it is nested more than 100 levels deep";

/// The languages of schemas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Language {
    Avro,
    Json,
    Protobuf,
}

/// Who reads the JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// A serde type: integers are numbers, and Protobuf has the schema's names and default values.
    Serde,
    /// Any language: integers that JavaScript would round are strings, and Protobuf is canonical.
    Web,
    /// The identity of a key: as for serde, but without what a compatible schema can change. Avro's
    /// times and Protobuf's enums are numbers.
    Key,
}

/// Whether a producer's Protobuf message indexes count the entry types that `map<>` fields imply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Indexes {
    /// Whichever gives a type that the data fits.
    #[default]
    Detect,
    /// They do not, as in Confluent's Java serializer.
    Java,
    /// They do, as in serializers that use the descriptor, such as Python's.
    Descriptor,
}

/// Where the search for a field has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Located<'a, 'p> {
    Absent,
    /// The content of a string.
    Text(&'a [u8]),
    /// A value as JSON, and the rest of the path within it.
    Within(Cow<'a, [u8]>, &'p [String]),
}

/// A compiled schema.
#[derive(Debug)]
pub(crate) enum Codec {
    Avro(avro::Schema),
    /// The data is JSON already. It is not validated against the schema.
    Json(json::Schema),
    Protobuf(protobuf::Schema),
}

impl Codec {
    /// Compiles the last of these texts. Each may refer to those before it.
    pub(crate) fn compile(
        language: Language,
        texts: &[String],
        indexes: Indexes,
    ) -> Result<Self, String> {
        assert!(!texts.is_empty(), "a schema has a text");
        match language {
            Language::Avro => avro::Schema::compile(texts).map(Self::Avro),
            Language::Json => Ok(Self::Json(json::Schema::compile(&texts[texts.len() - 1]))),
            Language::Protobuf => protobuf::Schema::compile(texts, indexes).map(Self::Protobuf),
        }
    }

    /// The full name of the data's type, or the title of a JSON Schema.
    pub(crate) fn type_name(&self, frame: Frame<'_>) -> Option<&str> {
        match self {
            Self::Avro(schema) => schema.type_name(frame.rest),
            Self::Json(schema) => schema.title(),
            Self::Protobuf(schema) => schema.type_name(frame),
        }
    }

    pub(crate) fn declared(&self) -> &[Declared] {
        match self {
            Self::Avro(schema) => schema.declared(),
            Self::Json(schema) => schema.declared(),
            Self::Protobuf(_) => &[],
        }
    }

    pub(crate) fn to_json<'a>(
        &self,
        frame: Frame<'a>,
        style: Style,
    ) -> Result<Cow<'a, [u8]>, Fault> {
        match self {
            Self::Avro(schema) => schema.to_json(frame.rest, style).map(Cow::Owned),
            Self::Json(_) => Ok(Cow::Borrowed(frame.rest)),
            Self::Protobuf(schema) => schema.to_json(frame, style).map(Cow::Owned),
        }
    }

    /// Follows the segments of a JSON pointer. The data behind the field may not be checked.
    pub(crate) fn locate<'a, 'p>(
        &self,
        frame: Frame<'a>,
        path: &'p [String],
    ) -> Result<Located<'a, 'p>, Fault> {
        match self {
            Self::Avro(schema) => schema.locate(frame.rest, path),
            Self::Json(_) => Ok(Located::Within(frame.rest.into(), path)),
            Self::Protobuf(schema) => schema.locate(frame, path),
        }
    }
}

/// Returns the depth of a value's children.
fn deeper(depth: usize) -> Result<usize, Fault> {
    if depth < DEPTH_MAX { Ok(depth + 1) } else { Err(TOO_DEEP) }
}
