//! The syntax of `java.util.Properties`. Values are trimmed, as Kafka's Java client does.

use std::collections::HashSet;

use super::has_prefix;
use crate::Error;
use crate::properties::property;

/// Secret and path properties that exist only in librdkafka. librdkafka's files have no escapes, so
/// a backslash in these values is literal.
const LITERAL: &str = "sasl.username sasl.password sasl.kerberos.keytab sasl.oauthbearer.config \
    sasl.oauthbearer.client.secret sasl.oauthbearer.token.file ssl.ca.location \
    ssl.certificate.location ssl.crl.location ssl.key.location https.ca.location";

pub(super) struct Entry {
    line: usize,
    pub(super) name: String,
    pub(super) value: String,
}

impl Entry {
    /// Returns an error for this line. The error omits the name unless it looks like a property
    /// name, because the line may be the rest of a wrapped secret.
    pub(super) fn error(&self, reason: &str) -> Error {
        let Self { line, name, value } = self;
        let is_dotted = name.contains('.') && !name.contains(char::is_uppercase);
        Error::new(if is_dotted && !value.is_empty() {
            format!("line {line}: {name}: {reason}")
        } else {
            format!("line {line}: {reason}")
        })
    }
}

/// Returns the last entry of each property.
pub(super) fn entries(text: &str) -> Result<Vec<Entry>, Error> {
    let text = text.replace("\r\n", "\n");
    // Each of several concatenated files may start with a byte order mark.
    let is_padding = |c: char| c.is_whitespace() || c == '\u{feff}';
    let mut lines = text.split(['\n', '\r']).map(|line| line.trim_matches(is_padding)).zip(1..);
    let mut entries = Vec::<Entry>::new();
    while let Some((first, line)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut joined = first.to_owned();
        let mut last = first;
        while is_continued(last) {
            joined.pop();
            last = lines.next().map_or("", |(next, _)| next);
            if has_prefix(last, "security. sasl. ssl.") && last.contains('=') {
                let reason = "its final backslash would swallow the next security setting";
                return Err(Error::new(format!("line {line}: {reason}")));
            }
            joined.push_str(last);
        }
        entries.push(entry(&joined, line)?);
    }
    let mut seen = HashSet::new();
    let mut latest = Vec::new();
    for entry in entries.into_iter().rev() {
        if seen.insert(property(&entry.name)) {
            latest.push(entry);
        }
    }
    latest.reverse();
    Ok(latest)
}

/// Whether a line ends with a backslash that is not itself escaped.
fn is_continued(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn entry(text: &str, line: usize) -> Result<Entry, Error> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "._-".contains(c));
    let name = &text[..text.len() - rest.len()];
    if name.is_empty() || !rest.starts_with(|c: char| c.is_whitespace() || "=:".contains(c)) {
        return Err(Error::new(format!(
            "line {line}: expected name=value; a line that continues must end with a backslash"
        )));
    }
    let value = rest.trim_start().strip_prefix(['=', ':']).unwrap_or(rest).trim();
    let mut entry = Entry { line, name: name.to_owned(), value: value.to_owned() };
    if !has_prefix(name, LITERAL) {
        entry.value = unescape(value).ok_or_else(|| entry.error("invalid \\u escape"))?;
    }
    Ok(entry)
}

fn unescape(text: &str) -> Option<String> {
    // Collect UTF-16 units, because two escapes can form a surrogate pair.
    let (mut units, mut chars) = (Vec::new(), text.chars());
    while let Some(mut next) = chars.next() {
        if next == '\\' {
            next = chars.next().map_or(' ', escaped);
            if next == 'u' {
                let (digits, rest) = chars.as_str().split_at_checked(4)?;
                units.push(u16::from_str_radix(digits, 16).ok()?);
                chars = rest.chars();
                continue;
            }
        }
        units.extend_from_slice(next.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

/// Returns the character that a backslash followed by `c` stands for.
pub(super) fn escaped(c: char) -> char {
    match c {
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        other => other,
    }
}
