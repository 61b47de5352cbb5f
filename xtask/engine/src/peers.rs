//! `cargo xtask peers`: compares Keylane with other consumer libraries on the same broker and
//! topic.
//!
//! Each client, or *contestant*, runs as a separate process, including Keylane. All contestants
//! count the same things, and each prints one JSON object. Memory is measured from outside, in the
//! same way for each. A round runs every contestant once, so that a slowdown of the machine affects
//! all alike. With `--window`, the rounds are instead [`windows`] of one long-running process.
//!
//! An [`Arena`] defines one comparison on one broker, and has its own file.

#[cfg(any(feature = "kafka", feature = "rocketmq"))]
mod contest;
#[cfg(feature = "kafka")]
mod decaton;
#[cfg(feature = "kafka")]
mod kafka;
mod measured;
mod member;
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
mod outputs;
mod report;
#[cfg(feature = "rocketmq")]
mod rocketmq;
#[cfg(feature = "rocketmq")]
mod round_trip;
mod tally;
mod timed;
mod windows;

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::brokers::Broker;
use crate::outcome::{EXIT_STATUS, Ended, Failure, say};
use measured::Measured;
use report::Run;
use windows::{Schedule, Windows};

pub(crate) use member::{MemberFlags, run as run_member};
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
pub(crate) use outputs::{CopierFlags, run_copier};

/// Compares Keylane with Parallel Consumer, Decaton or RocketMQ's Java client on the same broker
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct PeersFlags {
    /// The broker, which is started if necessary and left running
    pub(crate) broker: Broker,
    /// What to compare
    #[arg(long, value_enum, default_value_t = Compared::Speed)]
    pub(crate) what: Compared,
    /// Runs a smoke test: few messages, one round
    #[arg(long)]
    pub(crate) quick: bool,
    /// The number of runs per client; the table shows medians [default: 3, with --quick 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=20))]
    pub(crate) rounds: Option<u32>,
    /// With --what speed, decaton or round-trip, starts each client once and warms it up;
    /// each round is then a window of this length [default: a new process per round, which
    /// understates a JVM; with round-trip 1, after a warm-up of 3]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=60))]
    pub(crate) window: Option<u32>,
    /// The time from the first message to the first window [default: as long as a window]
    #[arg(long, value_name = "SECONDS", requires = "window")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=300))]
    pub(crate) warm_up: Option<u32>,
    /// Prints one JSON object per run
    #[arg(long)]
    pub(crate) json: bool,
    /// With --what speed, outputs or round-trip, runs only the cases that match
    /// one of these patterns, such as 4queues-zipf,1ms. A case matches if its name has every
    /// word of the pattern. A pattern without a match prints the names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) cases: Vec<String>,
    /// With --what round-trip, also draws throughput by round-trip time into this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) chart: Option<PathBuf>,
}

/// The comparisons that `--what` selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Compared {
    /// Throughput, CPU time and memory
    Speed,
    /// Throughput of each way to copy one topic to another, and the delay of outputs
    Outputs,
    /// Speed compared with LINE's Decaton (Kafka only)
    Decaton,
    /// Throughput by round-trip time to the broker, on a temporary cluster (RocketMQ only)
    RoundTrip,
}

/// The workload and the concurrency that all contestants of a comparison get.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Setting {
    queues: u32,
    keys: u32,
    /// The exponent of the keys' Zipf distribution, or 0 for uniform keys.
    skew: f64,
    /// How many calls may run at the same time.
    threads: u32,
    /// How long a listener sleeps for each message.
    work: Duration,
    messages: u64,
}

/// One comparison on one broker: its settings, topics and contestants.
trait Arena {
    /// Returns the settings to measure. With `quick`, they are only large enough for a smoke test.
    fn settings(&self, quick: bool) -> Vec<Setting>;

    /// Returns the expected messages per second when the listener does no work. This estimate
    /// determines the size of the first backlog. A faster client gets a larger backlog.
    fn rate_guess(&self) -> f64 {
        500_000.0
    }

    /// Returns a topic with exactly the setting's messages.
    fn topic(&mut self, setting: &Setting) -> Ended<String>;

    /// Returns the contestants' names, in the order of the table.
    fn contestants(&self, setting: &Setting) -> Vec<String>;

    /// Builds the Java contestants, and returns their class path.
    fn build_java(&self, broker: Broker) -> Ended<String> {
        class_path(broker)
    }

    /// Returns the command that consumes the topic once, as the only member of the entry's group.
    fn command(&self, contestant: &str, entry: &Entry<'_>, class_path: &str) -> Command;
}

/// The parameters of one contestant's run.
struct Entry<'a> {
    setting: &'a Setting,
    topic: &'a str,
    group: &'a str,
    /// The time after which the contestant must stop, even if it has not finished.
    within: Duration,
}

/// The JSON result that a contestant prints.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Printed {
    /// The number of distinct messages handled.
    delivered: u64,
    /// The seconds from the first message to the last one that was not a duplicate.
    elapsed_s: f64,
    order_violations: u64,
    /// The number of deliveries of messages that had already been handled.
    duplicates: u64,
    /// The CPU seconds from the consumer's start to the last message. This excludes a JVM's
    /// start-up.
    cpu_s: f64,
    /// The p50, p90, p99 and p99.9 of the time from a message's scheduled send to its call. Empty
    /// if the messages carry no schedule.
    #[serde(default)]
    waits_us: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    windows: Option<Windows>,
}

/// Runs `cargo xtask peers`.
pub(crate) fn run(flags: &PeersFlags) -> Ended {
    use Compared::{Decaton, Outputs, RoundTrip, Speed};
    let has_cases = matches!(flags.what, Speed | Outputs | RoundTrip);
    if !flags.cases.is_empty() && !has_cases {
        return Err(Failure::usage("--cases needs --what speed, outputs or round-trip"));
    }
    if flags.chart.is_some() && flags.what != RoundTrip {
        return Err(Failure::usage("--chart needs --what round-trip"));
    }
    let has_windows = matches!(flags.what, Speed | Decaton | RoundTrip);
    if flags.window.is_some() && !has_windows {
        return Err(Failure::usage("--window needs --what speed, decaton or round-trip"));
    }
    let arena = match flags.what {
        Speed => arena(flags.broker)?,
        Decaton => decaton_arena(flags.broker)?,
        Outputs => return run_outputs(flags),
        RoundTrip => return run_round_trip(flags),
    };
    let class_path = arena.build_java(flags.broker)?;
    let settings = select(arena.settings(flags.quick), Setting::name, &flags.cases)?;
    let mut runner = Runner { broker: flags.broker, arena, class_path, runs: Vec::new() };
    for setting in settings {
        match flags.schedule() {
            Some(schedule) => runner.run_windows(setting, schedule)?,
            None => runner.run_rounds(&setting, flags.rounds())?,
        }
    }
    report::print(&runner.runs, flags.json)?;
    judge(&runner.runs)
}

/// Runs an arena's contestants, and collects their results.
struct Runner {
    broker: Broker,
    arena: Box<dyn Arena>,
    class_path: String,
    runs: Vec<Run>,
}

impl Runner {
    fn run_rounds(&mut self, setting: &Setting, rounds: u32) -> Ended {
        let topic = self.fill(setting)?;
        for round in 1..=rounds {
            for contestant in self.arena.contestants(setting) {
                let (run, _) = self.launch(&contestant, setting, &topic, round, None)?;
                self.record(run);
            }
        }
        Ok(())
    }

    fn run_windows(&mut self, mut setting: Setting, schedule: Schedule) -> Ended {
        setting.messages = schedule.backlog(&setting, self.arena.rate_guess());
        let mut topic = self.fill(&setting)?;
        for contestant in self.arena.contestants(&setting) {
            // This loop terminates, because each retry doubles the backlog and a client's rate is
            // bounded.
            let (run, windows) = loop {
                match self.launch(&contestant, &setting, &topic, 1, Some(schedule))? {
                    (_, None) => return Err(Failure::other(contestant, "it received no message")),
                    (run, Some(it)) if !it.has_exhausted(setting.messages) => break (run, it),
                    _ => say(&format!("  {contestant} needs a larger backlog")),
                }
                setting.messages *= 2;
                topic = self.fill(&setting)?;
            };
            for window in run.split(&windows) {
                self.record(window);
            }
        }
        Ok(())
    }

    fn fill(&mut self, setting: &Setting) -> Ended<String> {
        say(&format!("writing {} messages: {}", setting.messages, setting.title()));
        self.arena.topic(setting)
    }

    /// Runs one process in a new group.
    fn launch(
        &self,
        contestant: &str,
        setting: &Setting,
        topic: &str,
        round: u32,
        schedule: Option<Schedule>,
    ) -> Ended<(Run, Option<Windows>)> {
        let within = schedule.map_or_else(|| run_time_limit(setting), Schedule::time_limit);
        let entry = Entry { setting, topic, group: &unique_name("g"), within };
        let mut command = self.arena.command(contestant, &entry, &self.class_path);
        command.envs(schedule.map(|it| (windows::VARIABLE, it.encode())));
        let measured = entry.run(contestant, command)?;
        let printed = printed(contestant, &measured.stdout)?;
        let run = Run::new(self.broker, setting, contestant.to_owned(), round, &printed, &measured);
        Ok((run, printed.windows))
    }

    fn record(&mut self, run: Run) {
        say(&format!("  {}", run.line()));
        self.runs.push(run);
    }
}

/// Returns the cases whose names match one of the patterns, or all if there is none.
fn select<T>(mut cases: Vec<T>, name: fn(&T) -> String, patterns: &[String]) -> Ended<Vec<T>> {
    let matches = |case: &T, pattern: &str| {
        pattern.split('-').all(|word| name(case).split('-').any(|part| part == word))
    };
    let is_unknown = |pattern: &&String| !cases.iter().any(|case| matches(case, pattern));
    if let Some(pattern) = patterns.iter().find(is_unknown) {
        let names = cases.iter().map(name).collect::<Vec<_>>().join(", ");
        return Err(Failure::usage(format!("unknown case {pattern:?}; the cases are: {names}")));
    }
    cases.retain(|case| patterns.is_empty() || patterns.iter().any(|one| matches(case, one)));
    Ok(cases)
}

fn run_outputs(flags: &PeersFlags) -> Ended {
    if flags.json {
        return Err(Failure::usage("--what outputs takes no --json"));
    }
    #[cfg(any(feature = "kafka", feature = "rocketmq"))]
    return outputs::run(flags);
    #[cfg(not(any(feature = "kafka", feature = "rocketmq")))]
    Err(crate::again::with(flags.broker.name()))
}

fn run_round_trip(flags: &PeersFlags) -> Ended {
    if flags.broker != Broker::Rocketmq || flags.json {
        return Err(Failure::usage("--what round-trip needs rocketmq, and no --json"));
    }
    #[cfg(feature = "rocketmq")]
    return round_trip::run(flags);
    #[cfg(not(feature = "rocketmq"))]
    Err(crate::again::with("rocketmq"))
}

/// Writes the text to standard output.
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
fn write(text: &str) -> Ended {
    crate::outcome::print(text)
}

impl PeersFlags {
    fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(if self.quick { 1 } else { 3 })
    }

    fn schedule(&self) -> Option<Schedule> {
        let (window_s, rounds) = (self.window?, self.rounds());
        Some(Schedule { warm_up_s: self.warm_up.unwrap_or(window_s), window_s, rounds })
    }
}

impl Entry<'_> {
    fn run(&self, contestant: &str, command: Command) -> Ended<Measured> {
        let Self { setting, topic, group, within } = self;
        log::debug!("{contestant} reads {topic} as {group}: {}", setting.title());
        // Allow an extra minute for start-up and shutdown.
        measured::run(command, contestant, *within + Duration::from_secs(60))
    }
}

/// Returns the broker's arena for the speed comparison. If this build lacks the broker's client,
/// restarts the program with that client.
fn arena(broker: Broker) -> Ended<Box<dyn Arena>> {
    match broker {
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => Ok(Box::new(rocketmq::open(&contest::address(broker)?)?)),
        #[cfg(feature = "kafka")]
        Broker::Kafka => Ok(Box::new(kafka::open(&contest::address(broker)?))),
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => Err(crate::again::with(missing.name())),
    }
}

fn decaton_arena(broker: Broker) -> Ended<Box<dyn Arena>> {
    if broker != Broker::Kafka {
        return Err(Failure::usage("--what decaton needs kafka"));
    }
    #[cfg(feature = "kafka")]
    return Ok(Box::new(decaton::open(&contest::address(broker)?)));
    #[cfg(not(feature = "kafka"))]
    Err(crate::again::with("kafka"))
}

/// Returns a run's time limit. The limit is three times the duration of the work with one thread
/// per queue, plus the client's overhead and a minute to join the group.
fn run_time_limit(setting: &Setting) -> Duration {
    let one_thread_a_queue = setting.messages as f64 / f64::from(setting.queues);
    let work = one_thread_a_queue * setting.work.as_secs_f64();
    // Without work, every client handles at least 2,000 messages per second.
    Duration::from_secs_f64(60.0 + 3.0 * work + setting.messages as f64 / 2_000.0)
}

/// Parses a contestant's result from the last line of its output, and ignores earlier lines.
fn printed(contestant: &str, stdout: &str) -> Ended<Printed> {
    let line = stdout.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    let read = serde_json::from_str(line);
    read.map_err(|error| Failure::other(format!("read what {contestant} printed: {line}"), error))
}

/// Fails if Keylane has violated a guarantee. Other clients' violations are only shown.
fn judge(runs: &[Run]) -> Ended {
    let wrong: Vec<String> = runs.iter().filter_map(Run::violation).collect();
    match wrong.first() {
        None => Ok(()),
        Some(first) => Err(Failure::Broken(format!("{} runs: {first}", wrong.len()))),
    }
}

impl Setting {
    /// Returns the name that `--cases` matches.
    fn name(&self) -> String {
        let keys = if self.skew > 0.0 { "zipf" } else { "even" };
        format!("{}queues-{keys}-{}threads-{}ms", self.queues, self.threads, self.work.as_millis())
    }

    fn title(&self) -> String {
        let skew = match self.skew {
            0.0 => String::new(),
            skew => format!(", Zipf({skew})"),
        };
        let work = if self.work.is_zero() { "none".to_owned() } else { format!("{:?}", self.work) };
        let Self { queues, keys, threads, .. } = self;
        format!("{queues} queues, {keys} keys{skew}, {threads} threads, work {work}")
    }
}

/// Returns a unique name for a topic or group.
fn unique_name(what: &str) -> String {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let count = CREATED.fetch_add(1, Ordering::Relaxed);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("peers-{what}-{}-{}-{count}", now.as_millis(), std::process::id())
}

fn class_path(broker: Broker) -> Ended<String> {
    crate::brokers::peers(broker).map_err(|error| Failure::other("build the Java clients", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_select_settings_by_whole_words() {
        let work = Duration::from_millis(1);
        let few = Setting { queues: 4, keys: 1, skew: 0.0, threads: 8, work, messages: 1 };
        let all = vec![few, Setting { queues: 64, ..few }];
        assert_eq!(select(all.clone(), Setting::name, &[]).unwrap(), all);
        assert_eq!(select(all.clone(), Setting::name, &["1ms-4queues".to_owned()]).unwrap(), [few]);
        assert!(select(all, Setting::name, &["zipf".to_owned()]).is_err());
    }

    #[test]
    fn the_last_line_is_what_counts() {
        let object = r#"{"delivered":3,"elapsed_s":0.5,"order_violations":1,"duplicates":2,
            "cpu_s":0.25,"more":"is left out"}"#
            .replace('\n', "");
        let read = printed("x", &format!("hello\n{object}\n\n")).unwrap();
        let expected = Printed {
            delivered: 3,
            elapsed_s: 0.5,
            order_violations: 1,
            duplicates: 2,
            cpu_s: 0.25,
            waits_us: Vec::new(),
            windows: None,
        };
        assert_eq!(read, expected);
        let error = printed("x", &format!("{object}\nbye")).unwrap_err().to_string();
        assert!(error.starts_with("read what x printed: bye: "), "{error}");
        assert!(printed("x", "").is_err());
    }
}
