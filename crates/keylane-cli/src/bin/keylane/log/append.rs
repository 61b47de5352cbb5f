//! `keylane log append`: fills a topic of the embedded log from lines or CSV rows.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;

use clap::Args;
use keylane_cli::csv::{QueueBy, Rows, decode};
use keylane_cli::{Failure, Result};
use keylane_log::{Batch, Producer, Record};
use serde_json::json;
use serde_json::value::RawValue;

use crate::output::{Progress, note, print};

/// Input of up to this many bytes is appended to the log atomically.
const BATCH_BYTES: usize = 32 << 20;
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
    let input =
        decode::text(input).map_err(|error| Failure::other(format!("read {name}"), error))?;
    let count = match &flags.key {
        Some(key) => {
            let mut input = BufReader::new(input);
            if input.fill_buf().is_ok_and(looks_like_json) {
                return Err(Failure::Usage(format!(
                    "--key reads CSV, but {name} has JSON lines; use --key-field {key}"
                )));
            }
            let rows = Rows::read(input, &name, key, &QueueBy::new(None, Some(1)))?;
            let columns = columns(&rows, &name)?;
            Writer::open(flags)?.fill(|writer| csv(rows, &columns, &name, writer))?
        }
        None => Writer::open(flags)?
            .fill(|writer| lines(input, flags.key_field.as_deref(), &name, writer))?,
    };
    print([match json {
        true => json!({ "topic": flags.topic, "appended": count }).to_string(),
        false => format!("appended {count} messages to {}", flags.topic),
    }])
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

fn csv(mut rows: Rows, columns: &[String], file: &str, writer: &mut Writer) -> Result {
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
        writer.push(row.key, format!("{{{}}}", members.join(",")).as_bytes(), true)?;
    }
    if let Some(skipped) = rows.skipped() {
        note(&skipped);
    }
    Ok(())
}

fn lines(input: impl Read, field: Option<&str>, file: &str, writer: &mut Writer) -> Result {
    let (mut input, mut line) = (BufReader::new(input), Vec::new());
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
            writer.push(key.as_deref().map(str::as_bytes), text.as_bytes(), field.is_some())?;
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
    appended: u64,
    progress: Progress,
}

impl Writer {
    fn open(Flags { folder, topic, partitions, .. }: &Flags) -> Result<Self> {
        // Do not upgrade the log's format: an older release that writes to the log could then no
        // longer open it.
        let log = keylane_log::Options::new().upgrade(false).open(folder)?;
        if partitions.is_some() || log.topic(topic).is_err() {
            log.ensure_topic(topic, partitions.unwrap_or(4))?;
        }
        let producer = log.producer(topic)?;
        let (batch, progress) = (producer.batch(), Progress::start("appending"));
        Ok(Self { producer, batch, appended: 0, progress })
    }

    /// Runs `read`, appends the last batch, and returns the number of appended messages. An error
    /// says how many were appended before it occurred.
    fn fill(mut self, read: impl FnOnce(&mut Self) -> Result) -> Result<u64> {
        let result = read(&mut self).and_then(|()| self.flush());
        match (result, self.appended) {
            (Ok(()), count) => Ok(count),
            (Err(error), 0) => Err(Failure::Other(format!("{error}; nothing was appended"))),
            (Err(error), count) => {
                Err(Failure::Other(format!("{error}; the first {count} messages were appended")))
            }
        }
    }

    fn push(&mut self, key: Option<&[u8]>, payload: &[u8], is_json: bool) -> Result {
        const JSON: &[(&[u8], Option<&[u8]>)] = &[(b"content-type", Some(b"application/json"))];
        let record = Record::new().with_payload(payload);
        let record = record.with_headers(if is_json { JSON } else { &[] });
        self.batch.push(&key.map_or(record, |key| record.with_key(key)))?;
        if self.batch.bytes() >= BATCH_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result {
        let count = self.batch.len() as u64;
        self.producer.append(&mut self.batch)?;
        self.appended += count;
        self.progress.update(self.appended, None);
        Ok(())
    }
}
