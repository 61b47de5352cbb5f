//! Finds the delimiter and the header row, by the names of the requested columns.

use std::cmp::Reverse;

use csv::ByteRecord;

use super::QueueBy;
use super::records::{Records, is_blank, used_width};
use crate::text::printable;

const DELIMITERS: [u8; 4] = *b",\t;|";
/// The header must be among this many records.
const SEARCHED: usize = 50;

pub(super) struct Header {
    pub(super) delimiter: u8,
    /// The number of records above it.
    pub(super) index: usize,
    pub(super) names: ByteRecord,
    pub(super) key: usize,
    pub(super) queue: Option<usize>,
}

/// A record that might be the header.
struct Candidate {
    delimiter: u8,
    index: usize,
    names: ByteRecord,
    /// Whether the next row has no more columns than this one has names, unlike below a title.
    covers_next: bool,
}

impl Header {
    /// Searches the start of a file. An error continues a sentence that starts with the file's name.
    pub(super) fn find(prefix: &[u8], key: &str, queue: &QueueBy) -> Result<Self, String> {
        let queue = match queue {
            QueueBy::Column(name) => Some(name.as_str()),
            QueueBy::KeyHash(_) => None,
        };
        let mut syntax_error = None;
        let candidates = DELIMITERS
            .into_iter()
            .flat_map(|delimiter| candidates(prefix, delimiter, &mut syntax_error));
        let best = candidates.min_by_key(|Candidate { names, index, covers_next, .. }| {
            let wanted = [key].into_iter().chain(queue);
            let missing = wanted.filter(|name| matches(names, name).is_empty()).count();
            (missing, used_width(names) < 2, !covers_next, *index, Reverse(names.len()))
        });
        let Some(Candidate { delimiter, index, names, .. }) = best else {
            return Err(format!(
                "has no column {key:?}: {}",
                syntax_error.as_deref().unwrap_or("it is empty")
            ));
        };
        let column = |name: &str| match (&matches(&names, name)[..], &syntax_error) {
            ([index], _) => Ok(*index),
            ([], Some(error)) => Err(format!("has no column {name:?} before {error}")),
            (found, _) => {
                let problem = if found.is_empty() { "no column" } else { "several columns like" };
                let all: Vec<_> = names.iter().take(100).map(|name| printable(name, 60)).collect();
                Err(format!("has {problem} {name:?}; its columns are: {}", all.join(", ")))
            }
        };
        let (key, queue) = (column(key)?, queue.map(column).transpose()?);
        Ok(Self { delimiter, index, names, key, queue })
    }

    /// Whether a row has the header's columns, apart from empty ones at the end.
    pub(super) fn fits(&self, row: &ByteRecord) -> bool {
        row.len() == self.names.len()
            || (row.len() >= used_width(&self.names) && used_width(row) <= self.names.len())
    }
}

fn candidates(prefix: &[u8], delimiter: u8, syntax_error: &mut Option<String>) -> Vec<Candidate> {
    let mut records = Records::new(prefix, delimiter);
    let mut found: Vec<Candidate> = Vec::new();
    for index in 0..SEARCHED {
        let mut names = ByteRecord::new();
        match records.read(&mut names) {
            Ok(Some(_)) if is_blank(&names) => continue,
            Ok(Some(_)) => {}
            // Later errors may come from a wrong delimiter, or from the end of the prefix.
            Err(error) if found.is_empty() => {
                *syntax_error = Some(error);
                break;
            }
            Ok(None) | Err(_) => break,
        }
        if let Some(above) = found.last_mut() {
            above.covers_next = used_width(&names) <= used_width(&above.names);
        }
        found.push(Candidate { delimiter, index, names, covers_next: false });
    }
    found
}

/// The first column with exactly this name, or else all that differ only in case and word separators.
pub(super) fn matches(names: &ByteRecord, wanted: &str) -> Vec<usize> {
    if let Some(exact) = names.iter().position(|name| name == wanted.as_bytes()) {
        return vec![exact];
    }
    let normalized = |name: &str| {
        name.to_lowercase().replace(|c: char| c.is_whitespace() || "_-".contains(c), "")
    };
    let wanted = normalized(wanted);
    let is_similar = |index: &usize| normalized(&String::from_utf8_lossy(&names[*index])) == wanted;
    (0..names.len()).filter(is_similar).collect()
}
