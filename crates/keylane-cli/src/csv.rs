//! Reads the rows of a CSV file as messages, in constant memory.
//!
//! Compression, encoding, delimiter and header row are detected. Errors name the file and the line.

pub mod decode;
mod header;
mod records;
mod skipped;
#[cfg(test)]
mod tests;

use std::fmt;
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::num::NonZeroU32;
use std::path::Path;

use csv::ByteRecord;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Failure, Result};
use header::Header;
use records::{Records, is_blank};
use skipped::Skipped;

/// The header must be within this many bytes.
const PREFIX: u64 = 256 << 10;

/// How a row is assigned to a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueBy {
    /// By the value of this column.
    Column(String),
    /// By the hash of its key, among this many queues. Keyless rows are spread round-robin.
    KeyHash(NonZeroU32),
}

impl QueueBy {
    /// Interprets the options `--queue` and `--queues`. The default is four queues by key hash.
    pub fn new(column: Option<String>, queues: Option<u32>) -> Self {
        let queues = NonZeroU32::new(queues.unwrap_or(4)).unwrap_or(NonZeroU32::MIN);
        column.map_or(Self::KeyHash(queues), Self::Column)
    }

    fn column(&self) -> Option<&str> {
        match self {
            Self::Column(name) => Some(name),
            Self::KeyHash(_) => None,
        }
    }
}

impl fmt::Display for QueueBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Column(name) => f.write_str(name),
            Self::KeyHash(queues) => write!(f, "by key hash among {queues}"),
        }
    }
}

/// The data rows of a file.
pub struct Rows {
    records: Records<Box<dyn BufRead>>,
    file: String,
    header: Header,
    queue_by: QueueBy,
    count: u64,
    skipped: Skipped,
    record: ByteRecord,
    hashed_queue: String,
}

/// One data row.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    /// The key; `None` for an empty field.
    pub key: Option<&'a [u8]>,
    /// The queue's name.
    pub queue: &'a [u8],
    record: &'a ByteRecord,
}

impl Rows {
    /// Opens a file whose header has these columns.
    pub fn open(path: &Path, key: &str, queue: &QueueBy) -> Result<Self> {
        let name = path.display().to_string();
        let file =
            File::open(path).map_err(|error| Failure::other(format!("read {name}"), error))?;
        Self::read(file, &name, key, queue)
    }

    /// Reads CSV from `bytes`. `file` is the name to use in error messages.
    pub fn read(
        bytes: impl Read + 'static,
        file: &str,
        key: &str,
        queue: &QueueBy,
    ) -> Result<Self> {
        let unreadable = |error| Failure::other(format!("{file}: header cannot be read"), error);
        let mut text = decode::text(bytes).map_err(unreadable)?;
        let mut prefix = Vec::new();
        text.by_ref().take(PREFIX).read_to_end(&mut prefix).map_err(unreadable)?;
        if is_json_lines(&prefix) {
            return Err(Failure::Usage(format!(
                "{file} is JSON Lines, not CSV; convert it with {}, and read the output with \
                 --input -",
                jq_command(key, queue)
            )));
        }
        let header = Header::find(&prefix, key, queue)
            .map_err(|why| Failure::Usage(format!("{file} {why}")))?;
        let text: Box<dyn BufRead> = Box::new(BufReader::new(Cursor::new(prefix).chain(text)));
        let (mut records, mut record) = (Records::new(text, header.delimiter), ByteRecord::new());
        let mut skipped = Skipped::default();
        for index in 0..=header.index {
            let line = records.read(&mut record).map_err(|error| Failure::other(file, error))?;
            if let Some(line) = line.filter(|_| index < header.index) {
                skipped.add("above the header", line);
            }
        }
        if header.is_ambiguous() {
            skipped.add("taken as the header despite its numbers", header.line);
        }
        let (file, queue_by, hashed_queue) = (file.to_owned(), queue.clone(), String::new());
        Ok(Self { records, file, header, queue_by, count: 0, skipped, record, hashed_queue })
    }

    /// Describes the rows that were skipped so far, if any. Callers show it after the last row.
    pub fn skipped(&self) -> Option<String> {
        self.skipped.describe().map(|rows| format!("{}: skipped {rows}", self.file))
    }

    /// Returns the index of the named column.
    pub fn column(&self, name: &str) -> Option<usize> {
        header::matches(&self.header.names, name).first().copied()
    }

    /// Returns the names of the columns.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.header.names.iter()
    }

    /// Returns the next row, or `None` at the end. Skips blank rows and repetitions of the header.
    pub fn next_row(&mut self) -> Result<Option<Row<'_>>> {
        let line = loop {
            let line = self.records.read(&mut self.record);
            let Some(line) = line.map_err(|error| Failure::other(&self.file, error))? else {
                return Ok(None);
            };
            let may_repeat = self.record.len() > 1 && !self.header.is_ambiguous();
            if is_blank(&self.record) {
                self.skipped.add("without content", line);
            } else if may_repeat && self.record == self.header.names {
                self.skipped.add("repeating the header", line);
            } else {
                break line;
            }
        };
        self.count += 1;
        if !self.header.fits(&self.record) {
            return Err(Failure::Other(format!(
                "{}: row {} has {} fields where the header has {} (line {line})",
                self.file,
                self.count,
                self.record.len(),
                self.header.names.len()
            )));
        }
        let field = |index| self.record.get(index).unwrap_or_default().trim_ascii();
        let key = Some(field(self.header.key)).filter(|key| !key.is_empty());
        if let QueueBy::KeyHash(queues) = self.queue_by {
            self.hashed_queue =
                (key.map_or(self.count, xxh3_64) % u64::from(queues.get())).to_string();
        }
        let queue = self.header.queue.map_or(self.hashed_queue.as_bytes(), field);
        Ok(Some(Row { key, queue, record: &self.record }))
    }
}

fn is_json_lines(prefix: &[u8]) -> bool {
    let first = prefix.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default();
    first.starts_with(b"{") && serde_json::from_slice::<serde::de::IgnoredAny>(first).is_ok()
}

/// Returns a `jq` command that converts the key and queue fields of JSON Lines to CSV with a
/// header.
fn jq_command(key: &str, queue: &QueueBy) -> String {
    let names = [key].into_iter().chain(queue.column());
    let names: Vec<_> = names.map(|name| serde_json::Value::from(name).to_string()).collect();
    let names = names.join(",").replace('\'', "\\u0027");
    format!("jq -rn '[{names}], (inputs | [.[{names}]]) | @csv'")
}

impl Row<'_> {
    /// Returns the fields, in the order of the columns.
    pub fn fields(&self) -> impl Iterator<Item = &[u8]> {
        self.record.iter()
    }

    /// Returns the approximate length of the row in bytes.
    pub fn size(&self) -> usize {
        self.record.as_slice().len() + self.record.len()
    }

    /// Replaces `text` with the row, comma-separated and without a line end.
    pub fn write_to(&self, text: &mut Vec<u8>) {
        text.clear();
        let mut writer = csv::Writer::from_writer(&mut *text);
        // Writing into memory does not fail.
        drop(writer.write_byte_record(self.record).and_then(|()| Ok(writer.flush()?)));
        drop(writer);
        if text.last() == Some(&b'\n') {
            text.pop();
        }
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("file", &self.file).finish_non_exhaustive()
    }
}
