//! Prints a dead letter in full, including its payload and header values, which listings omit.

use std::io::{self, IsTerminal, Write};

use keylane_cli::text::printable;
use keylane_cli::{Failure, Result};
use keylane_source::redrive::Letter;
use serde_json::{Value, json};

use super::{Decoded, listing};
use crate::table::hex;

/// Returns the lines that show a dead letter: its name, headers and payload, then an empty line.
pub(super) fn lines(letter: &Letter, decoded: &Decoded) -> Vec<String> {
    let (message, text) = (letter.message(), |bytes| printable(bytes, usize::MAX));
    let mut lines = vec![printable(listing::name(letter).as_bytes(), usize::MAX)];
    for (name, value) in message.headers().iter() {
        lines.push(format!("  {}: {}", text(name), value.map_or("(none)".to_owned(), text)));
    }
    for (name, value) in [("decoded key", &decoded.key), ("not decoded", &decoded.error)] {
        lines.extend(value.as_ref().map(|value| format!("  {name}: {}", text(value.as_bytes()))));
    }
    match (letter.payload_left_out(), message.payload()) {
        (Some(size), _) => lines.push(format!("  payload: {}", left_out(size))),
        (None, None) => lines.push("  payload: (none)".to_owned()),
        (None, Some(payload)) => {
            let form = if decoded.json.is_some() { ", as JSON" } else { "" };
            lines.push(format!("  payload, {} bytes{form}:", payload.len()));
            let payload = decoded.json.as_ref().map_or(payload, String::as_bytes);
            // Indent every line of the payload, so that it cannot pose as the start of another dead
            // letter.
            let parts = payload.split(|byte| *byte == b'\n');
            lines.extend(parts.map(|line| format!("    {}", text(line))));
        }
    }
    lines.push(String::new());
    lines
}

/// Returns a dead letter as JSON: the fields of a listing, the headers, and the payload as text, or
/// as hex if it is not UTF-8.
pub(super) fn object(letter: &Letter, decoded: &Decoded, is_sent: bool) -> Value {
    let (message, mut object) = (letter.message(), listing::object(letter, is_sent));
    let headers =
        message.headers().iter().map(|(name, value)| json!([exact(name), value.map(exact)]));
    let payload = message.payload().filter(|_| letter.payload_left_out().is_none());
    let text = payload.and_then(|payload| str::from_utf8(payload).ok());
    object["headers"] = headers.collect();
    object["payload"] = json!(text);
    object["payload_hex"] = json!(payload.filter(|_| text.is_none()).map(hex));
    let Decoded { key, json, error } = decoded;
    for (name, text) in [("decoded_key", key), ("decoded_payload", json), ("decode_error", error)] {
        if let Some(text) = text {
            object[name] = json!(text);
        }
    }
    object
}

/// Returns UTF-8 as a string, and other bytes as `{"hex": …}`.
fn exact(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({ "hex": hex(bytes) }), Value::from)
}

pub(super) fn write_payload(letter: &Letter) -> Result {
    let mut out = io::stdout().lock();
    if out.is_terminal() {
        return Err(Failure::Usage("--raw does not write to a terminal; redirect it".to_owned()));
    }
    let missing = |why| Failure::Check(format!("{}: the payload is {why}", listing::name(letter)));
    let payload = match (letter.payload_left_out(), letter.message().payload()) {
        (Some(size), _) => return Err(missing(left_out(size))),
        (None, None) => return Err(missing("absent".to_owned())),
        (None, Some(payload)) => payload,
    };
    match out.write_all(payload).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::other("write the payload", error))
        }
        _ => Ok(()),
    }
}

fn left_out(size: usize) -> String {
    format!("only in the original message, because {size} bytes were too large to store")
}
