//! The options of `cargo xtask compare`.

use std::path::PathBuf;

use clap::Args;
use keylane_harness::workload::Work;

use super::{SourceKind, value};
use crate::input_file::InputFile;
use crate::outcome::EXIT_STATUS;

/// Compares the modes key-sharded, queue-locked and concurrent with hand-written channels, and
/// writes a report with charts
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct CompareFlags {
    /// Compares fewer settings, which takes less than a minute
    #[arg(long)]
    pub(crate) quick: bool,
    /// The source to produce to and consume from; on a broker, each run creates a topic
    #[arg(long, value_name = "SOURCE", default_value = "memory")]
    pub(crate) source: SourceKind,
    /// A CSV file with a header, plain or gzip; - is standard input. Each run takes a sample of its
    /// rows [default: synthetic messages]
    #[arg(long, value_name = "FILE", requires = "key")]
    #[arg(conflicts_with_all = ["keys", "skew", "hot_key", "payload"])]
    pub(crate) input: Option<InputFile>,
    /// The key column of --input; an empty field means no key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) key: Option<String>,
    /// The queue (partition) column of --input [default: by key hash among --queues]
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) queue: Option<String>,
    /// The number of queues (partitions), 1 to 65,536 [default: 4]
    #[arg(long, value_name = "Q", conflicts_with = "queue")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) queues: Option<u32>,
    /// The number of synthetic keys, 1 to 10 million [default: 10,000]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: Option<u32>,
    /// The Zipf exponent of synthetic keys, 0 to 10 [default: 0, and without --quick also 1]
    #[arg(long, value_name = "S", value_parser = value::exponent)]
    pub(crate) skew: Option<f64>,
    /// The share of synthetic messages that belong to one hot key, 0 to 1
    #[arg(long, value_name = "P", value_parser = value::key_share, conflicts_with = "skew")]
    pub(crate) hot_key: Option<f64>,
    /// The size of synthetic payloads, 0 to 16 MiB [default: 100]
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=16 << 20))]
    pub(crate) payload: Option<u32>,
    /// The listener's work per message: none, sleep:DURATION or spin:DURATION [default: sleep:1ms,
    /// none, and without --quick also spin:10us]
    #[arg(long, value_name = "WORK", value_parser = value::work)]
    pub(crate) work: Option<Work>,
    /// The highest number of listener threads, 1 to 4,096 [default: 128, or 64 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub(crate) shards: Option<u32>,
    /// The number of messages in each run [default: enough for at most a few seconds]
    #[arg(long, value_name = "M", value_parser = value::count)]
    pub(crate) messages: Option<u64>,
    /// The maximum batch size, 1 to 65,536 [default: single messages]
    #[arg(long, value_name = "B", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) batch: Option<u32>,
    /// The limit on fetched but unfinished messages, 1 to 100 million [default: the engine's]
    #[arg(long, value_name = "M")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub(crate) in_flight: Option<u32>,
    /// The rate (whole msg/s) of the runs that measure latency [default: one that every mode
    /// sustains]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) rate: Option<u64>,
    /// The share of attempts that fail, 0 to 0.9. Hand-written channels cannot retry, and are left
    /// out
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) fail_rate: f64,
    /// The share of attempts that panic, 0 to 0.9; together with --fail-rate at most 0.9
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) panic_rate: f64,
    /// Prints one JSON object per run
    #[arg(long)]
    pub(crate) json: bool,
    /// Where to write the report, an HTML file [default: keylane/compare.html in the target folder]
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<PathBuf>,
    /// Also writes the throughput charts to this folder
    #[arg(long, value_name = "FOLDER")]
    pub(crate) svg: Option<PathBuf>,
    /// The random seed for the messages and failures
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub(crate) seed: u64,
}
