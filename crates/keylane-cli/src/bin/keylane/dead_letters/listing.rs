//! Dead letters as a table and as JSON. Payloads are never printed.

use jiff::Timestamp;
use keylane_cli::Result;
use keylane_cli::text::printable;
use keylane_source::redrive::Letter;
use serde_json::{Value, json};

use crate::output::print;

pub(super) fn print_table(letters: &[Letter], is_sent: impl Fn(&Letter) -> bool) -> Result {
    if letters.is_empty() {
        return Ok(());
    }
    let header =
        ["DEAD-LETTERED", "KEY", "ORIGIN", "ATTEMPTS", "REDRIVEN", "REASON"].map(String::from);
    let rows = || {
        [header.clone()]
            .into_iter()
            .chain(letters.iter().map(|letter| cells(letter, is_sent(letter))))
    };
    let widths = rows()
        .fold([0; 6], |widths, row| std::array::from_fn(|n| widths[n].max(row[n].chars().count())));
    print(rows().map(|row| {
        let line: String =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  ")).collect();
        line.trim_end().to_owned()
    }))
}

fn cells(letter: &Letter, is_sent: bool) -> [String; 6] {
    let origin = letter.origin().map(|(queue, offset)| format!("{queue}@{offset}"));
    [
        time(letter),
        Some(key(letter)),
        origin.as_deref().or(letter.origin_topic()).map(|origin| printable(origin.as_bytes(), 300)),
        letter.attempts().map(|attempts| attempts.to_string()),
        is_sent.then(|| "yes".to_owned()),
        letter.reason().map(|reason| printable(reason.as_bytes(), 200)),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

pub(super) fn object(letter: &Letter, is_sent: bool) -> Value {
    let (message, origin) = (letter.message(), letter.origin());
    let hex = |key: &[u8]| key.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    json!({
        "id": letter.id(),
        "partition": message.queue().index(),
        "offset": message.offset().get(),
        "time": time(letter),
        "key": message.key().map(String::from_utf8_lossy),
        "key_hex": message.key().map(hex),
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

/// Identifies a letter in an error.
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
