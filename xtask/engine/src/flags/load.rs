//! The options of `cargo xtask load`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use keylane_harness::workload::Work;

use super::value;
use crate::input_file::InputFile;
use crate::outcome::EXIT_STATUS;

const ABOUT: &str = "\
Produces messages, consumes them, and checks the guarantees.

By default it writes the flights that left New York in 2013 to a temporary embedded log, and
consumes them in order per key with a listener that sleeps 1 ms.";

/// Measures throughput and latency, and checks the guarantees
#[derive(Debug, Clone, Args)]
#[command(long_about = ABOUT, after_help = EXIT_STATUS)]
pub(crate) struct LoadFlags {
    /// The ordering mode [default: key-sharded, then queue-locked as a baseline; only key-sharded
    /// with --json, --dir, --outage, --burst, --runs, --poison or --stuck-key]
    #[arg(long, value_name = "MODE")]
    pub(crate) mode: Option<Mode>,

    /// The source to produce to and consume from
    #[arg(long, value_name = "SOURCE", default_value = "log")]
    pub(crate) source: SourceKind,

    /// A CSV file with a header, plain or gzip; - is standard input. Each row is a message
    /// [default: the flights that left New York in 2013]
    #[arg(long, value_name = "FILE", requires = "key")]
    #[arg(conflicts_with_all = ["keys", "skew", "hot_key", "payload", "shape"])]
    pub(crate) input: Option<InputFile>,

    /// The key column of --input; an empty field means no key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) key: Option<String>,

    /// The queue (partition) column of --input, with at most 65,536 distinct values [default: by
    /// key hash among --queues]
    #[arg(long, value_name = "COLUMN", requires = "input", conflicts_with = "queues")]
    pub(crate) queue: Option<String>,

    /// The number of queues (partitions) of synthetic messages or of --input, 1 to 65,536 [default:
    /// 4]
    #[arg(long, value_name = "Q", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) queues: Option<u32>,

    /// The number of synthetic keys, 1 to 10 million [default: 10,000]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: Option<u32>,

    /// The Zipf exponent of synthetic keys, 0 to 10 [default: 0, uniform]
    #[arg(long, value_name = "S", value_parser = value::exponent)]
    pub(crate) skew: Option<f64>,

    /// The share of synthetic messages that belong to one hot key, 0 to 1
    #[arg(long, value_name = "P", value_parser = value::key_share, conflicts_with = "skew")]
    pub(crate) hot_key: Option<f64>,

    /// Starts with this many messages of one key; --rate applies to the rest
    #[arg(long, value_name = "N", group = "shape", value_parser = value::count)]
    pub(crate) burst: Option<u64>,

    /// Gives each key this many consecutive messages, as in a sorted export
    #[arg(long, value_name = "N", group = "shape", value_parser = value::count)]
    #[arg(conflicts_with_all = ["skew", "hot_key"])]
    pub(crate) runs: Option<u64>,

    /// Starts with this many messages that fail until all others are done or stall
    #[arg(long, value_name = "N", group = "shape", value_parser = value::count)]
    pub(crate) poison: Option<u64>,

    /// Gives this share of the messages, 0 to 0.9, to a key that fails until all others are done or
    /// stall
    #[arg(long, value_name = "P", group = "shape", value_parser = value::share)]
    pub(crate) stuck_key: Option<f64>,

    /// Calls a simulated service under adaptive concurrency. The service has four phases: 32
    /// connections, an outage, 32 connections again, and 8 connections. Each phase lasts this many
    /// seconds, 1 to 20
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=20))]
    #[arg(conflicts_with_all = ["shape", "work", "input", "dir", "quick"])]
    pub(crate) outage: Option<u64>,

    /// Measures quiet tenants' latency during another tenant's flood, without and with the option
    /// `tenants`. The workload is fixed: only --quick, --json and --report apply
    #[arg(long, conflicts_with_all = [
        "mode", "source", "input", "key", "queue", "queues", "keys", "skew", "hot_key", "shape",
        "outage", "payload", "messages", "shards", "batch", "in_flight", "spill", "work", "rate",
        "fail_rate", "panic_rate", "seed", "full", "watch", "dir", "break_on_purpose",
    ])]
    pub(crate) noisy_tenant: bool,

    /// Treats messages as states, of which only each key's newest has to be delivered, and checks
    /// each key's last state. The baseline delivers every message. In both runs, keyless messages
    /// have no order
    #[arg(long, conflicts_with_all = [
        "mode", "shape", "outage", "noisy_tenant", "dir", "break_on_purpose",
    ])]
    pub(crate) newest_per_key: bool,

    /// The size of synthetic payloads, 0 to 16 MiB [default: 100]
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=16 << 20))]
    pub(crate) payload: Option<u32>,

    /// The number of messages [default: all rows of the file, or 200,000 synthetic ones]
    #[arg(long, value_name = "M", value_parser = value::count)]
    pub(crate) messages: Option<u64>,

    /// The concurrency: the number of listener threads, 1 to 4,096
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub(crate) shards: u32,

    /// The maximum batch size, 1 to 65,536 [default: single messages]
    #[arg(long, value_name = "B", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) batch: Option<u32>,

    /// The limit on unfinished messages that are not parked behind their key, 1 to 100 million
    /// [default: the engine's, which follows throughput]
    #[arg(long, value_name = "M")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub(crate) in_flight: Option<u32>,

    /// Spills parked messages to this folder, up to 16 GiB
    #[arg(long, value_name = "DIR", requires = "shape", conflicts_with_all = ["in_flight", "mode"])]
    pub(crate) spill: Option<PathBuf>,

    /// The listener's work per message: none, sleep:DURATION or spin:DURATION. Durations end in us,
    /// ms or s; at most an hour
    #[arg(long, value_name = "WORK", default_value = "sleep:1ms", value_parser = value::work)]
    pub(crate) work: Work,

    /// Produces at this rate (msg/s) while consuming [default: produces everything first]
    #[arg(long, value_name = "R", value_parser = value::rate)]
    pub(crate) rate: Option<f64>,

    /// The share of attempts that fail, 0 to 0.9. They are retried with a backoff of 5 to 100 ms
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) fail_rate: f64,

    /// The share of attempts that panic, 0 to 0.9; together with --fail-rate at most 0.9
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) panic_rate: f64,

    /// The random seed for synthetic keys and failures
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,

    /// Limits the run to a few seconds
    #[arg(long, conflicts_with_all = ["full", "messages"])]
    pub(crate) quick: bool,

    /// Consumes all messages in every mode, which can take minutes [default: a sample for the
    /// baseline]
    #[arg(long)]
    pub(crate) full: bool,

    /// Prints the result as one JSON object
    #[arg(long)]
    pub(crate) json: bool,

    /// Shows live metrics: a dashboard on a terminal (compiled on first use), otherwise a line per
    /// second
    #[arg(long, conflicts_with = "json")]
    pub(crate) watch: bool,

    /// Where to write the report, an HTML file [default: keylane/load.html in the target folder]
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,

    /// Keeps the embedded log in this folder, so that a killed run resumes with the same options
    #[arg(long, value_name = "DIR", conflicts_with_all = ["full", "shape"])]
    pub(crate) dir: Option<PathBuf>,

    /// Violates a guarantee on purpose, to test that the checks detect it
    #[arg(long = "break", value_name = "WHAT", hide = true)]
    pub(crate) break_on_purpose: Option<Break>,
}

/// The ordering mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Per-key ordering
    KeySharded,
    /// Per-partition ordering
    QueueLocked,
    /// No ordering
    Concurrent,
}

/// Where messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SourceKind {
    /// The embedded log: durable, without a broker
    Log,
    /// Memory, to measure the engine alone
    Memory,
    /// A Kafka broker (`cargo xtask brokers up kafka`)
    Kafka,
    /// A RocketMQ broker (`cargo xtask brokers up rocketmq`)
    Rocketmq,
}

/// Which guarantee is broken on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Break {
    /// A message is reported as done without being handled
    Loss,
    /// Two messages of a key are handled in the wrong order
    Order,
    /// A commit passes an unfinished message
    Commit,
}
