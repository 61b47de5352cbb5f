//! The table of fuzz targets. Each target must accept arbitrary bytes without panicking. Some also
//! check that the parsed value round-trips.

use std::io::Cursor;

use clap::{CommandFactory, FromArgMatches, Parser};
use csv::ByteRecord;
use keylane_cli::csv::{QueueBy, Rows};
use keylane_rocketmq::{Config, RocketMqSource};

use crate::flags::LoadFlags;
use crate::value;

/// The entry point of a fuzz target.
pub(crate) type Target = fn(&[u8]);

/// All fuzz targets, with their names.
pub(crate) const TARGETS: [(&str, Target); 18] = [
    ("log-block", keylane_log::fuzz_block),
    ("log-records", keylane_log::fuzz_records),
    ("log-frames", keylane_log::fuzz_frames),
    ("log-index", keylane_log::fuzz_index),
    ("commit-metadata", crate::metadata::commit_metadata),
    ("crash-mark", crate::pipeline::crash_mark),
    ("json-field", crate::json_field::json_field),
    ("schema-data", crate::schema_data::schema_data),
    ("rocketmq-frames", keylane_rocketmq::fuzz::frames),
    ("rocketmq-messages", keylane_rocketmq::fuzz::messages),
    ("rocketmq-pull", keylane_rocketmq::fuzz::pull),
    ("rocketmq-json", keylane_rocketmq::fuzz::json),
    ("rocketmq-config", rocketmq_config),
    ("kafka-properties", keylane_kafka::fuzz::properties),
    ("csv", csv_rows),
    ("options", options),
    ("load-flags", load_flags),
    ("engine-options", crate::engine::options),
];

/// Returns the fuzz target with this name.
pub(crate) fn named(name: &str) -> Option<Target> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}

/// Returns the target that `KEYLANE_FUZZ_TARGET` names. Exits the process if there is no such
/// target.
#[cfg(keylane_fuzz)]
pub(crate) fn from_environment() -> Target {
    static TARGET: std::sync::OnceLock<Target> = std::sync::OnceLock::new();
    *TARGET.get_or_init(|| {
        let name = std::env::var("KEYLANE_FUZZ_TARGET").unwrap_or_default();
        named(&name).unwrap_or_else(|| {
            crate::outcome::write_directly();
            crate::outcome::say(&format!("KEYLANE_FUZZ_TARGET={name:?} is no target"));
            std::process::exit(2)
        })
    })
}

/// Fuzzes the load generator's CSV reader, with plain or gzip input. Each parsed row must
/// round-trip through a message's payload.
fn csv_rows(bytes: &[u8]) {
    let reader = Cursor::new(bytes.to_vec());
    let queue = QueueBy::Column("queue".to_owned());
    let Ok(mut rows) = Rows::read(reader, "fuzz.csv", "key", &queue) else { return };
    let mut text = Vec::new();
    while let Ok(Some(row)) = rows.next_row() {
        let (key, queue) = (row.key.map(<[u8]>::to_vec), row.queue.to_vec());
        row.write_to(&mut text);
        // Put the row on a second line, because this reader strips a byte order mark from the first
        // line.
        let lines = [b"\n", &text[..]].concat();
        let mut again = csv::ReaderBuilder::new().has_headers(false).from_reader(&lines[..]);
        let mut record = ByteRecord::new();
        let read = again.read_byte_record(&mut record);
        assert!(read.is_ok_and(|is_there| is_there), "the payload is no row: {text:?}");
        assert!(record.iter().eq(row.fields()), "other fields: {text:?}");
        let has = |field: &[u8]| record.iter().any(|there| there.trim_ascii() == field);
        assert!(has(&queue) && key.is_none_or(|key| has(&key)), "not the row: {text:?}");
    }
}

/// Fuzzes RocketMQ's configuration. A line `name=value` sets an option, a line `topic expression`
/// subscribes, and any other line sets the client id. Invalid input must be rejected with an error
/// message. The source connects only when polled, so this target uses no network.
fn rocketmq_config(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let mut config = Config::new([""; 0], "");
    for line in text.lines() {
        config = match (line.split_once('='), line.split_once(' ')) {
            (Some((name, value)), _) => match config.clone().set(name, value) {
                Ok(with) => with,
                Err(error) => {
                    assert!(error.to_string().contains(name), "{name:?}: {error}");
                    config
                }
            },
            (None, Some((topic, expression))) => config.subscribe(topic, expression),
            (None, None) => config.client_id(line),
        };
    }
    if let Err(error) = RocketMqSource::new(config) {
        assert!(!error.to_string().is_empty(), "refused without a word: {text:?}");
    }
}

/// Fuzzes the parsers of the load generator's flag values, such as rates and shares.
fn options(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Ok(work) = value::work(text) {
        assert!(value::work_duration(work).as_secs() <= 3_600, "{text}");
    }
    assert!(value::count(text) != Ok(0), "{text}");
    let within = |number: Result<f64, String>, low: f64, high: f64| {
        let Ok(number) = number else { return };
        assert!(number >= low && number <= high, "{text}: {number}");
    };
    within(value::share(text), 0.0, 0.9);
    within(value::exponent(text), 0.0, 10.0);
    within(value::key_share(text), 0.0, 1.0);
    within(value::rate(text), 0.001, 1e9);
}

/// The load generator's command line.
#[derive(Debug, Parser)]
struct Load {
    #[command(flatten)]
    flags: LoadFlags,
}

/// Fuzzes the flags of `cargo xtask load`, with one argument per line. Rejected flags must produce
/// an error message, and accepted values must lie within the bounds that the help states.
fn load_flags(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let arguments = std::iter::once("load").chain(text.lines());
    let matches = Load::command().try_get_matches_from(arguments);
    let flags = match matches.and_then(|matches| Load::from_arg_matches(&matches)) {
        Ok(load) => load.flags,
        Err(error) => return assert!(!error.to_string().is_empty(), "refused without a word"),
    };
    assert!((1..=4_096).contains(&flags.shards), "{flags:?}");
    assert!(flags.in_flight.is_none_or(|limit| (1..=100_000_000).contains(&limit)), "{flags:?}");
    assert!(flags.messages != Some(0), "{flags:?}");
    assert!(flags.batch.is_none_or(|batch| (1..=65_536).contains(&batch)), "{flags:?}");
    assert!(flags.queues.is_none_or(|queues| (1..=65_536).contains(&queues)), "{flags:?}");
    assert!(flags.keys.is_none_or(|keys| (1..=10_000_000).contains(&keys)), "{flags:?}");
    assert!(flags.payload.is_none_or(|bytes| bytes <= 16 << 20), "{flags:?}");
    assert!(flags.rate.is_none_or(|rate| rate > 0.0 && rate.is_finite()), "{flags:?}");
    assert!((0.0..=0.9).contains(&flags.fail_rate), "{flags:?}");
    assert!((0.0..=0.9).contains(&flags.panic_rate), "{flags:?}");
    assert!(value::work_duration(flags.work).as_secs() <= 3_600, "{flags:?}");
    let has_all = flags.input.is_none() || flags.key.is_some();
    assert!(has_all && !(flags.quick && flags.full), "they do not go together: {flags:?}");
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn seeds_and_what_was_found_break_nothing() {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut replayed = 0;
        for (name, target) in TARGETS {
            target(&[]);
            for folder in ["seeds", "found"] {
                let Ok(files) = std::fs::read_dir(here.join(folder).join(name)) else { continue };
                for file in files {
                    target(&std::fs::read(file.unwrap().path()).unwrap());
                    replayed += 1;
                }
            }
        }
        assert!(replayed >= TARGETS.len(), "seeds are missing: {replayed} files");
    }
}
