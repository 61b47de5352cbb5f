//! Formats keys and errors for events and reports, with bounded length.

use std::cell::Cell;
use std::error::Error;
use std::fmt::{self, Write};

/// The maximum length in bytes of an error's text, and of each of its causes.
const ERROR_MAX: usize = 2_048;
const CAUSES_MAX: usize = 8;

/// The maximum number of a key's bytes that are shown.
pub(crate) const KEY_MAX: usize = 256;

thread_local! {
    static OMITS_KEYS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `format`, during which every [`ShownKey`](crate::status::ShownKey) prints as hidden. So
/// each text is written once, and serves both the log and the reports. A text that was formatted
/// earlier keeps its keys: store the `ShownKey`, and format on demand.
pub(crate) fn without_keys<T>(format: impl FnOnce() -> T) -> T {
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            OMITS_KEYS.set(self.0);
        }
    }

    let _restore = Restore(OMITS_KEYS.replace(true));
    format()
}

/// Returns whether this thread is inside [`without_keys`].
pub(crate) fn omits_keys() -> bool {
    OMITS_KEYS.get()
}

/// The errors of serde that quote their input: each one's kind, the start of its quotation, and the
/// texts that can follow the quotation.
const QUOTING: [(&str, &str, &[&str]); 4] = [
    ("invalid type", ": ", &[", expected "]),
    ("invalid value", ": ", &[", expected "]),
    ("unknown variant", " `", &[", expected ", ", there are no variants"]),
    ("unknown field", " `", &[", expected ", ", there are no fields"]),
];

/// Removes the part of a payload that an error of serde quotes, wherever that error is in the text.
///
/// The quoted value can contain anything, so it is taken to reach as far as it possibly can.
pub fn without_values(mut text: String) -> String {
    let quotation = |&(kind, opening, endings): &(&str, &str, &[&str])| {
        let mut starts = text.match_indices(kind).map(|(at, _)| at + kind.len());
        let start = starts.find(|&start| text[start..].starts_with(opening))?;
        let length = endings.iter().filter_map(|ending| text[start..].rfind(ending)).max()?;
        Some(start..start + length)
    };
    if let Some(range) = QUOTING.iter().filter_map(quotation).min_by_key(|range| range.start) {
        text.replace_range(range, "");
    }
    text
}

/// Prepares the text of a user's error or reason for events, logs and dead letters: removes
/// [quoted values](without_values), and bounds its length.
pub(crate) fn capped(text: String) -> String {
    let text = without_values(text);
    match text.len() {
        0..=ERROR_MAX => text,
        length => format!("{}… ({length} bytes)", &text[..text.floor_char_boundary(ERROR_MAX)]),
    }
}

/// Formats an error and its `source()` chain, omitting causes that the text already ends with.
pub(crate) fn error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = capped(error.to_string());
    for cause in std::iter::successors(error.source(), |&it| it.source()).take(CAUSES_MAX) {
        let cause = capped(cause.to_string());
        if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns whether a character can end a line, control a terminal, or change the direction of text.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, so that text from a payload cannot forge log lines or drive a
/// terminal.
pub(crate) struct OneLine<W>(pub(crate) W);

impl<W: Write> Write for OneLine<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for part in text.split_inclusive(is_unsafe) {
            let plain = part.trim_end_matches(is_unsafe);
            self.0.write_str(plain)?;
            write!(self.0, "{}", part[plain.len()..].escape_debug())?;
        }
        Ok(())
    }
}

/// Writes a key in quotes. Only unprintable characters and invalid UTF-8 are escaped.
pub(crate) fn write_key(f: &mut fmt::Formatter<'_>, key: &[u8]) -> fmt::Result {
    f.write_char('"')?;
    for chunk in key[..key.len().min(KEY_MAX)].utf8_chunks() {
        for part in chunk.valid().split_inclusive(|c: char| c.is_ascii_control()) {
            let text = part.trim_end_matches(|c: char| c.is_ascii_control());
            write!(f, "{}{}", text.escape_debug(), part.as_bytes()[text.len()..].escape_ascii())?;
        }
        write!(f, "{}", chunk.invalid().escape_ascii())?;
    }
    f.write_char('"')?;
    if key.len() > KEY_MAX { write!(f, "… ({} bytes)", key.len()) } else { Ok(()) }
}
