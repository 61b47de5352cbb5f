//! `keylane log append`: fills a topic of the embedded log from lines or CSV rows.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use keylane_cli::csv::{QueueBy, Rows, decode};
use keylane_cli::{Failure, Result};
use keylane_log::{Batch, Producer, Record};
use serde_json::json;
use serde_json::value::RawValue;

use crate::output::{Progress, note, print};

/// Input of up to this many bytes is validated before any of it is appended. Longer input is
/// appended in batches of this size.
const ATOMIC_BYTES: usize = 32 << 20;
/// The size of a batch of validated input, whose messages can be many times as large as their CSV
/// rows. It leaves room for the largest record in the log's largest batch.
const VALIDATED_BATCH_BYTES: usize = 192 << 20;
/// The maximum length of a line. The log refuses larger records.
const LINE_MAX: u64 = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The log's folder; created if it is missing
    folder: PathBuf,
    /// The topic; created if it is missing
    #[arg(long)]
    topic: String,
    /// The file to read; - is standard input. Without --key, each line is a message
    #[arg(long, value_name = "FILE", default_value = "-")]
    input: PathBuf,
    /// Reads CSV with this key column; each row becomes a JSON object of strings
    #[arg(long, value_name = "COLUMN")]
    key: Option<String>,
    /// Reads JSON lines, and takes the key from this field: a name or a JSON pointer
    #[arg(long, value_name = "FIELD", conflicts_with = "key")]
    key_field: Option<String>,
    /// The number of partitions of a new topic [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    partitions: Option<u32>,
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let (name, input): (_, Box<dyn Read>) = match flags.input.display().to_string() {
        name if name == "-" => ("standard input".to_owned(), Box::new(std::io::stdin())),
        name => match File::open(&flags.input) {
            Ok(file) => (name, Box::new(file)),
            Err(error) => return Err(Failure::other(format!("read {name}"), error)),
        },
    };
    let unreadable = |error| Failure::other(format!("read {name}"), error);
    let mut rest = decode::text(input).map_err(unreadable)?;
    let mut start = Vec::new();
    rest.by_ref().take(ATOMIC_BYTES as u64 + 1).read_to_end(&mut start).map_err(unreadable)?;
    let count = if start.len() <= ATOMIC_BYTES {
        let whole = Arc::<[u8]>::from(start);
        let open = || Input::open(Cursor::new(Arc::clone(&whole)), &name, flags);
        let trial = open()?;
        Writer::open(flags, VALIDATED_BATCH_BYTES)?.fill(|writer| {
            trial.read(&name, &mut |_| Ok(()))?;
            open()?.read(&name, &mut |record| writer.push(record))
        })?
    } else {
        let input = Input::open(Cursor::new(start).chain(rest), &name, flags)?;
        Writer::open(flags, ATOMIC_BYTES)?
            .fill(|writer| input.read(&name, &mut |record| writer.push(record)))?
    };
    print([match json {
        true => json!({ "topic": flags.topic, "appended": count }).to_string(),
        false => format!("appended {count} messages to {}", flags.topic),
    }])
}

/// Receives each message of the input.
type Visit<'a> = &'a mut dyn FnMut(Record<'_>) -> Result;

enum Input<'a> {
    Csv { rows: Box<Rows>, columns: Vec<String> },
    Lines { text: Box<dyn BufRead>, key_field: Option<&'a str> },
}

impl<'a> Input<'a> {
    fn open(text: impl Read + 'static, file: &str, flags: &'a Flags) -> Result<Self> {
        let mut text = Box::new(BufReader::new(text));
        let Some(key) = &flags.key else {
            return Ok(Self::Lines { text, key_field: flags.key_field.as_deref() });
        };
        if text.fill_buf().is_ok_and(looks_like_json) {
            return Err(Failure::Usage(format!(
                "--key reads CSV, but {file} has JSON lines; use --key-field {key}"
            )));
        }
        let rows = Rows::read(text, file, key, &QueueBy::new(None, Some(1)))?;
        Ok(Self::Csv { columns: columns(&rows, file)?, rows: Box::new(rows) })
    }

    /// Visits each message. Returns a description of the rows that were skipped, if any.
    fn read(self, file: &str, visit: Visit<'_>) -> Result<Option<String>> {
        match self {
            Self::Csv { mut rows, columns } => {
                csv(&mut rows, &columns, file, visit)?;
                Ok(rows.skipped())
            }
            Self::Lines { text, key_field } => lines(text, key_field, file, visit).map(|()| None),
        }
    }
}

/// Creates a record. Those without a key share a partition, which keeps the input's order for any
/// key that a consumer selects later.
fn record<'a>(key: Option<&'a [u8]>, payload: &'a str, is_json: bool) -> Record<'a> {
    const JSON: &[(&[u8], Option<&[u8]>)] = &[(b"content-type", Some(b"application/json"))];
    let record = Record::new().with_payload(payload);
    let record = record.with_headers(if is_json { JSON } else { &[] });
    key.map_or(record.to_queue(0), |key| record.with_key(key))
}

/// Returns whether the input starts with `{"`, like a JSON object and unlike any CSV header.
fn looks_like_json(start: &[u8]) -> bool {
    let start = start.trim_ascii_start();
    start.strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""))
}

/// Returns the column names as JSON strings.
fn columns(rows: &Rows, file: &str) -> Result<Vec<String>> {
    let mut seen = HashSet::new();
    let column = |name| match str::from_utf8(name).map(str::trim) {
        Ok(name) if name.is_empty() || seen.insert(name) => Ok(json!(name).to_string()),
        Ok(name) => Err(Failure::Usage(format!("{file} has several columns {name:?}"))),
        Err(_) => Err(Failure::Other(format!("{file}: the header is not UTF-8"))),
    };
    rows.names().map(column).collect()
}

fn csv(rows: &mut Rows, columns: &[String], file: &str, visit: Visit<'_>) -> Result {
    let mut number = 0_u64;
    while let Some(row) = rows.next_row()? {
        number += 1;
        let mut members = Vec::with_capacity(columns.len());
        for (name, field) in columns.iter().zip(row.fields()) {
            let field = str::from_utf8(field)
                .map_err(|_| Failure::Other(format!("{file}: row {number} is not UTF-8")))?;
            // Skip empty fields of unnamed columns, which spreadsheets often export.
            if name != "\"\"" || !field.is_empty() {
                members.push(format!("{name}:{}", json!(field)));
            }
        }
        visit(record(row.key, &format!("{{{}}}", members.join(",")), true))?;
    }
    Ok(())
}

fn lines(mut input: impl BufRead, field: Option<&str>, file: &str, visit: Visit<'_>) -> Result {
    let mut line = Vec::new();
    for number in 1_u64.. {
        let failed = |error: String| Failure::other(format!("{file}: line {number}"), error);
        line.clear();
        match input.by_ref().take(LINE_MAX).read_until(b'\n', &mut line) {
            Ok(0) => break,
            Ok(length) if length as u64 == LINE_MAX => return Err(failed("too long".into())),
            Ok(_) => {}
            Err(error) => return Err(failed(error.to_string())),
        }
        // UTF-16 without a byte order mark can be valid UTF-8, but then has NUL characters.
        let text = str::from_utf8(&line).ok().filter(|text| !text.contains('\0'));
        let text =
            text.ok_or_else(|| failed("not valid text; convert the input to UTF-8".into()))?;
        if number == 1 && !text.ends_with('\n') && text.trim_end().contains('\r') {
            return Err(failed("the lines end with CR alone; convert that to LF".into()));
        }
        let text = text.strip_suffix('\n').unwrap_or(text);
        let text = text.strip_suffix('\r').unwrap_or(text);
        if !text.trim_ascii().is_empty() {
            let key = field.map(|field| json_key(text, field)).transpose().map_err(failed)?;
            visit(record(key.as_deref().map(str::as_bytes), text, field.is_some()))?;
        }
    }
    Ok(())
}

/// Returns a string's value, or a number as it is written, because long ids do not fit a double.
fn json_key(text: &str, field: &str) -> std::result::Result<String, String> {
    let invalid = |error: serde_json::Error| {
        format!("invalid JSON at column {}; each line must be one whole value", error.column())
    };
    let root = serde_json::from_str(text).map_err(invalid)?;
    let found = match field.strip_prefix('/') {
        None => member(root, field),
        Some(pointer) => pointer.split('/').try_fold(root, |parent, token| {
            let name = token.replace("~1", "/").replace("~0", "~");
            member(parent, &name).or_else(|| item(parent, &name))
        }),
    };
    let key = found.map(RawValue::get).and_then(|json| match json.as_bytes() {
        [b'-' | b'0'..=b'9', ..] => Some(json.to_owned()),
        _ => serde_json::from_str(json).ok(),
    });
    key.ok_or_else(|| format!("the field {field:?} is missing, or is not a string or a number"))
}

fn member<'a>(object: &'a RawValue, name: &str) -> Option<&'a RawValue> {
    serde_json::from_str::<HashMap<String, &RawValue>>(object.get()).ok()?.remove(name)
}

fn item<'a>(array: &'a RawValue, index: &str) -> Option<&'a RawValue> {
    let items: Vec<&RawValue> = serde_json::from_str(array.get()).ok()?;
    items.get(index.parse::<usize>().ok()?).copied()
}

struct Writer {
    producer: Producer,
    batch: Batch,
    batch_bytes: usize,
    appended: u64,
    progress: Progress,
}

impl Writer {
    fn open(Flags { folder, topic, partitions, .. }: &Flags, batch_bytes: usize) -> Result<Self> {
        // Do not upgrade the log's format: an older release that writes to the log could then no
        // longer open it.
        let log = keylane_log::Options::new().upgrade(false).open(folder)?;
        if partitions.is_some() || log.topic(topic).is_err() {
            log.ensure_topic(topic, partitions.unwrap_or(4))?;
        }
        let producer = log.producer(topic)?;
        let (batch, progress) = (producer.batch(), Progress::start("appending"));
        Ok(Self { producer, batch, batch_bytes, appended: 0, progress })
    }

    /// Runs `read`, appends the last batch, and returns the number of appended messages. An error
    /// says how many were appended before it occurred.
    fn fill(mut self, read: impl FnOnce(&mut Self) -> Result<Option<String>>) -> Result<u64> {
        let result = read(&mut self).and_then(|skipped| {
            if let Some(skipped) = skipped {
                note(&skipped);
            }
            self.flush()
        });
        match (result, self.appended) {
            (Ok(()), count) => Ok(count),
            (Err(error), 0) => Err(Failure::Other(format!("{error}; nothing was appended"))),
            (Err(error), count) => {
                Err(Failure::Other(format!("{error}; the first {count} messages were appended")))
            }
        }
    }

    fn push(&mut self, record: Record<'_>) -> Result {
        self.batch.push(&record)?;
        if self.batch.bytes() >= self.batch_bytes { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result {
        let count = self.batch.len() as u64;
        self.producer.append(&mut self.batch)?;
        self.appended += count;
        self.progress.update(self.appended, None);
        Ok(())
    }
}
