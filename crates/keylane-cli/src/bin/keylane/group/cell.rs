//! Values of the admin API as printable cells. An absent or unknown value is `-`.

use keylane_cli::text::printable;
use serde_json::Value;

pub(super) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// A string, cut after `chars_max` characters, or a number.
pub(super) fn cut(value: &Value, chars_max: usize) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => printable(text.as_bytes(), chars_max),
        other => printable(other.to_string().as_bytes(), chars_max),
    }
}

/// Long enough for every key that the API shows as text, so that it can be copied.
pub(super) fn text(value: &Value) -> String {
    cut(value, 300)
}

/// A name such as `backing_off`, in words.
pub(super) fn words(value: &Value) -> String {
    text(value).replace('_', " ")
}

pub(super) fn duration(seconds: &Value) -> String {
    match seconds.as_f64() {
        None => "-".to_owned(),
        Some(seconds @ ..1.0) => format!("{:.1}ms", seconds * 1e3),
        Some(seconds @ ..120.0) => format!("{seconds:.1}s"),
        Some(seconds @ ..7_200.0) => format!("{:.0}m", seconds / 60.0),
        Some(seconds) => format!("{:.1}h", seconds / 3_600.0),
    }
}
