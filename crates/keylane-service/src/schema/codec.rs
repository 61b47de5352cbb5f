//! Converts Avro and Protobuf data to JSON, and finds one field without converting the rest.
//!
//! The data is untrusted. Work and output are proportional to its length, whatever it or its schema
//! claims. The fuzzer compiles this module, which uses nothing of its crate but `frame`.

use std::borrow::Cow;

use super::frame::Frame;

mod avro;
mod calendar;
mod decimal;
mod input;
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
    Json,
    Protobuf(protobuf::Schema),
}

impl Codec {
    /// Compiles the last of these texts. Each may refer to those before it.
    pub(crate) fn compile(language: Language, texts: &[String]) -> Result<Self, String> {
        assert!(!texts.is_empty(), "a schema has a text");
        match language {
            Language::Avro => avro::Schema::compile(texts).map(Self::Avro),
            Language::Json => Ok(Self::Json),
            Language::Protobuf => protobuf::Schema::compile(texts).map(Self::Protobuf),
        }
    }

    pub(crate) fn to_json<'a>(
        &self,
        frame: Frame<'a>,
        style: Style,
    ) -> Result<Cow<'a, [u8]>, Fault> {
        match self {
            Self::Avro(schema) => schema.to_json(frame.rest, style).map(Cow::Owned),
            Self::Json => Ok(Cow::Borrowed(frame.rest)),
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
            Self::Json => Ok(Located::Within(frame.rest.into(), path)),
            Self::Protobuf(schema) => schema.locate(frame, path),
        }
    }
}

/// Returns the depth of a value's children.
fn deeper(depth: usize) -> Result<usize, Fault> {
    if depth < DEPTH_MAX { Ok(depth + 1) } else { Err(TOO_DEEP) }
}
