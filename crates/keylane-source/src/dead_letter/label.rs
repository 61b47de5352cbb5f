//! Encodes a label (a routing key or a tenant) as a header value.
//!
//! RocketMQ's properties are non-empty text without U+0001 and U+0002, and have 32 KiB in all. One
//! encoding that meets those limits serves every source.

use std::borrow::Cow;

/// The maximum number of label bytes stored. A label can come from the payload, and must not make a
/// dead letter too large to store.
const BYTES_MAX: usize = 1_024;

/// Truncates a label to the prefix that is stored.
pub(crate) fn stored(label: &[u8]) -> &[u8] {
    &label[..label.len().min(BYTES_MAX)]
}

pub(crate) fn encode(label: &[u8]) -> String {
    if label.is_empty() {
        return "%".to_owned();
    }
    let mut text = String::new();
    for chunk in stored(label).utf8_chunks() {
        for c in chunk.valid().chars() {
            match c == '%' || c.is_ascii_control() {
                true => text += &format!("%{:02X}", u32::from(c)),
                false => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    text
}

/// Reverses [`encode`]. An incomplete escape, which only another program can have written, is left
/// unchanged.
pub(crate) fn decode(text: &[u8]) -> Cow<'_, [u8]> {
    if text == b"%" { Cow::Borrowed(&[]) } else { percent_encoding::percent_decode(text).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_become_plain_text_and_return() {
        for (label, text) in [
            ("Zoë 7".as_bytes(), "Zoë 7"),
            (b"", "%"),
            (b"%", "%25"),
            (b"%41", "%2541"),
            (b"\x01a\x02\xff\xc3", "%01a%02%FF%C3"),
        ] {
            assert_eq!(encode(label), text);
            assert_eq!(decode(text.as_bytes()), label);
        }
        assert_eq!(decode(b"50% %4"), &b"50% %4"[..]);
    }

    #[test]
    fn a_long_label_is_cut() {
        let long = format!("a{}", "é".repeat(BYTES_MAX));
        assert_eq!(decode(encode(long.as_bytes()).as_bytes()), &long.as_bytes()[..BYTES_MAX]);
    }
}
