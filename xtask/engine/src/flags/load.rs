//! The options of `cargo xtask load`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use keylane_testkit::workload::Work;

use super::value;
use crate::outcome::EXIT_STATUS;

const ABOUT: &str = "\
Writes messages into a source, consumes them, and checks every guarantee meanwhile.

Without options it takes the flights that left New York in 2013, writes them into the embedded log
in a temporary folder, and consumes them in order per key. The listener waits a millisecond for
each.";

/// Consumes real flights and checks every guarantee meanwhile
#[derive(Debug, Clone, Args)]
#[command(long_about = ABOUT, after_help = EXIT_STATUS)]
pub(crate) struct LoadFlags {
    /// How much order to keep [default: per key, then per queue for comparison; with --json or
    /// --dir only per key]
    #[arg(long, value_name = "MODE")]
    pub(crate) mode: Option<Mode>,

    /// Where to write the messages, and consume them from
    #[arg(long, value_name = "SOURCE", default_value = "log")]
    pub(crate) source: SourceKind,

    /// A CSV file with a header, plain or gzip; each row is a message [default: the flights that
    /// left New York in 2013]
    #[arg(long, value_name = "FILE", requires_all = ["key", "queue"])]
    #[arg(conflicts_with_all = ["queues", "keys", "skew", "hot_key", "payload", "shape"])]
    pub(crate) input: Option<PathBuf>,

    /// The column of --input that is the key; an empty field means no key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) key: Option<String>,

    /// The column of --input that is the queue; at most 65,536 different values
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) queue: Option<String>,

    /// Makes up messages in this many queues, 1 to 65,536 [default: 4]
    #[arg(long, value_name = "Q", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) queues: Option<u32>,

    /// Makes up messages with this many keys, 1 to 10 million [default: 10,000]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: Option<u32>,

    /// Makes up messages whose keys follow Zipf's law with this exponent, 0 to 10 [default: 0, all
    /// keys equally often]
    #[arg(long, value_name = "S", value_parser = value::exponent)]
    pub(crate) skew: Option<f64>,

    /// Makes up messages of which this share, 0 to 1, has the same key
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

    /// Makes up messages with payloads of this many bytes, 0 to 16 MiB [default: 100]
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=16 << 20))]
    pub(crate) payload: Option<u32>,

    /// How many messages to consume [default: all rows of the file, or 200,000 made-up ones]
    #[arg(long, value_name = "M", value_parser = value::count)]
    pub(crate) messages: Option<u64>,

    /// How many listener calls run at the same time, each on its own thread, 1 to 4,096. The
    /// listener waits, so its threads need little CPU time
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub(crate) shards: u32,

    /// Gives the listener up to this many messages a call, 1 to 65,536 [default: one]
    #[arg(long, value_name = "B", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) batch: Option<u32>,

    /// The limit on fetched but unfinished messages, 1 to 100 million [default: 10,000; with --burst,
    /// --runs, --poison or --stuck-key the engine's defaults]
    #[arg(long, value_name = "M")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub(crate) in_flight: Option<u32>,

    /// What the listener does with each message: none, sleep:DURATION, or spin:DURATION to compute
    /// for so long. Durations end in us, ms or s; at most an hour
    #[arg(long, value_name = "WORK", default_value = "sleep:1ms", value_parser = value::work)]
    pub(crate) work: Work,

    /// Produces this many messages a second while they are consumed [default: writes all of them
    /// first, then consumes as fast as it can]
    #[arg(long, value_name = "R", value_parser = value::rate)]
    pub(crate) rate: Option<f64>,

    /// The share of attempts that fail, 0 to 0.9. A failed message comes again after 5 ms, then 10
    /// ms, up to 100 ms
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) fail_rate: f64,

    /// The share of attempts that panic, 0 to 0.9; together with --fail-rate at most 0.9
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = value::share)]
    pub(crate) panic_rate: f64,

    /// Decides the keys of made-up messages and which attempts fail. The same seed gives the same
    /// ones
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,

    /// Consumes only as many messages as take a few seconds
    #[arg(long, conflicts_with_all = ["full", "messages"])]
    pub(crate) quick: bool,

    /// Consumes all messages in every mode, which can take minutes [default: slower modes get some
    /// of them]
    #[arg(long)]
    pub(crate) full: bool,

    /// Prints one JSON object on standard output, and nothing else there
    #[arg(long)]
    pub(crate) json: bool,

    /// Show the run as it goes on: a screen on a terminal (compiled the first time), a line a second
    /// elsewhere
    #[arg(long, conflicts_with = "json")]
    pub(crate) watch: bool,

    /// Where to write the report, an HTML file [default: keylane/load.html in the target folder]
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,

    /// Keeps the log in this folder. If the run is killed, start it again with the same options and
    /// it continues. With --source log only
    #[arg(long, value_name = "DIR", conflicts_with_all = ["full", "shape"])]
    pub(crate) dir: Option<PathBuf>,

    /// Breaks a guarantee on purpose, to see that it is noticed
    #[arg(long = "break", value_name = "WHAT", hide = true)]
    pub(crate) break_on_purpose: Option<Break>,
}

/// How much order is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Order per key, any number of threads
    KeySharded,
    /// Order per queue, at most one call for each
    QueueLocked,
    /// No order
    Concurrent,
}

/// Where messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SourceKind {
    /// The embedded log: durable, without a broker
    Log,
    /// Messages in memory, to see the engine alone
    Memory,
    /// A Kafka broker (`cargo xtask brokers up kafka`)
    Kafka,
    /// A RocketMQ broker (`cargo xtask brokers up rocketmq`)
    Rocketmq,
}

/// Which guarantee is broken on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Break {
    /// A message is reported as done and was never handled
    Loss,
    /// Two messages of a key are handled the wrong way round
    Order,
    /// A commit passes an unfinished message
    Commit,
}
