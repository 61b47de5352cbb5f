//! Extracts the defaults and logical types of a key's fields from an Avro schema, a JSON Schema or
//! Kafka Connect's envelope.

use serde_json::Value;

/// The maximum number of fields to list. Keys have few, but payload schemas are compiled by the
/// same code.
const FIELDS_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 512;

/// A field's declaration, with the properties that affect how its value is compared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declared {
    /// The field's path from the root, with a slash before each name.
    pub path: String,
    /// The default value, unless it is zero, empty or null.
    pub default: Option<String>,
    /// The field's logical type. If that changes, the same entity gets a different value.
    pub encoding: String,
}

/// Returns a string's content or another value's JSON, unless it is zero, empty or null.
pub(crate) fn text(value: Value) -> Option<String> {
    let text = match value {
        Value::Null | Value::Bool(false) => return None,
        Value::Array(items) if items.is_empty() => return None,
        Value::String(text) => text,
        other => other.to_string(),
    };
    (!is_zero(&text)).then_some(text)
}

/// Returns whether a value's text is zero or empty.
pub(crate) fn is_zero(text: &str) -> bool {
    matches!(text, "" | "0" | "0.0")
}

impl Declared {
    /// Lists the fields that have a default or an encoding. References to other types are not
    /// followed.
    pub fn list(schema: &Value) -> Vec<Self> {
        let mut all = Vec::new();
        collect(schema, "", &Value::Null, &mut all);
        all
    }
}

/// Collects the declarations of a schema's fields. The JSON parser's nesting limit bounds the
/// recursion.
fn collect(schema: &Value, path: &str, default: &Value, all: &mut Vec<Declared>) {
    if let Some(branches) = schema.as_array() {
        return branches
            .iter()
            .filter(|it| *it != "null")
            .for_each(|it| collect(it, path, default, all));
    }
    let listed =
        schema["fields"].as_array().into_iter().flatten().filter_map(|it| {
            match it["field"].as_str() {
                Some(name) => Some((name, it, it)),
                None => Some((it["name"].as_str()?, it, &it["type"])),
            }
        });
    let properties = schema["properties"].as_object().into_iter().flatten();
    let mut fields = listed.chain(properties.map(|(name, it)| (&**name, it, it))).peekable();
    if fields.peek().is_none() {
        let (default, encoding) = (text(default.clone()), encoding(schema));
        if all.len() < FIELDS_MAX && (default.is_some() || !encoding.is_empty()) {
            all.push(Declared { path: path.to_owned(), default, encoding });
        }
    }
    for (name, field, inner) in fields.filter(|it| path.len() + it.0.len() < PATH_BYTES_MAX) {
        collect(
            inner,
            &format!("{path}/{name}"),
            default.get(name).unwrap_or(&field["default"]),
            all,
        );
    }
}

fn encoding(schema: &Value) -> String {
    // Only Kafka Connect's schemas have `optional`, and their `name` is the logical type.
    let names = match schema.get("optional") {
        Some(_) if schema["type"] == "bytes" => {
            vec![&schema["type"], &schema["parameters"]["scale"]]
        }
        Some(_) => vec![&schema["name"]],
        None => vec![&schema["logicalType"], &schema["connect.name"]],
    };
    names.into_iter().filter_map(Value::as_str).collect()
}
