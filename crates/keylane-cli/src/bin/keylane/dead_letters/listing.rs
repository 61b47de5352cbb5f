//! Dead letters as a table and as JSON. A listing has no payloads.

use jiff::Timestamp;
use keylane_cli::Result;
use keylane_cli::text::printable;
use keylane_source::redrive::Letter;
use serde_json::{Value, json};

use crate::table::{self, hex};

pub(super) fn print_table(letters: &[Letter], is_sent: impl Fn(&Letter) -> bool) -> Result {
    table::print_table(
        [
            "DEAD-LETTERED",
            "KEY",
            "ROUTING-KEY",
            "TENANT",
            "ORIGIN",
            "ATTEMPTS",
            "REDRIVEN",
            "REASON",
        ],
        &["ROUTING-KEY", "TENANT"],
        letters.iter().map(|letter| cells(letter, is_sent(letter))),
    )
}

fn cells(letter: &Letter, is_sent: bool) -> [String; 8] {
    let routing_key = letter.routing_key().filter(|key| Some(&**key) != letter.message().key());
    let origin = letter.origin().map(|(queue, offset)| format!("{queue}@{offset}"));
    [
        time(letter),
        Some(key(letter)),
        routing_key.map(|key| printable(&key, 64)),
        letter.tenant().map(|tenant| printable(&tenant, 64)),
        origin.as_deref().or(letter.origin_topic()).map(|origin| printable(origin.as_bytes(), 300)),
        letter.attempts().map(|attempts| attempts.to_string()),
        is_sent.then(|| "yes".to_owned()),
        letter.reason().map(|reason| printable(reason.as_bytes(), 200)),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

pub(super) fn object(letter: &Letter, is_sent: bool) -> Value {
    let (message, origin) = (letter.message(), letter.origin());
    let (routing_key, tenant) = (letter.routing_key(), letter.tenant());
    json!({
        "id": letter.id(),
        "partition": message.queue().index(),
        "offset": message.offset().get(),
        "time": time(letter),
        "key": message.key().and_then(text),
        "key_hex": message.key().map(hex),
        "routing_key": routing_key.as_deref().and_then(text),
        "routing_key_hex": routing_key.as_deref().map(hex),
        "tenant": tenant.as_deref().and_then(text),
        "tenant_hex": tenant.as_deref().map(hex),
        "origin_topic": letter.origin_topic(),
        "origin_partition": origin.map(|(queue, _)| queue.index()),
        "origin_offset": origin.map(|(_, offset)| offset.get()),
        "attempts": letter.attempts(),
        "reason": letter.reason(),
        "payload_bytes": message.payload().map(<[u8]>::len),
        "payload_left_out": letter.payload_left_out(),
        "redriven": is_sent,
    })
}

fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok()
}

/// Returns the text that identifies a dead letter in an error message.
pub(super) fn name(letter: &Letter) -> String {
    let message = letter.message();
    format!("{} offset {}, key {}", message.queue(), message.offset(), key(letter))
}

fn key(letter: &Letter) -> String {
    letter.message().key().map_or_else(|| "(none)".to_owned(), |key| printable(key, 64))
}

fn time(letter: &Letter) -> Option<String> {
    Some(format!("{:.3}", Timestamp::from_millisecond(letter.time_ms()?).ok()?))
}
