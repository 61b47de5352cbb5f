//! Turns the options into a plan: fills in defaults, and rejects contradictions.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use keylane_cli::csv::QueueBy;
use keylane_harness::workload::{Faults, Work};

use super::ceiling;
use super::progress::Shown;
use crate::flags::{Break, LoadFlags, Mode, SourceKind, work_duration};
use crate::input_file::InputFile;
use crate::outcome::{Ended, Failure};
use crate::shape::Shape;

/// The path of the bundled flights data.
pub(super) const FLIGHTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/flights-2013.csv.gz");
const SYNTHETIC_MESSAGES: u64 = 200_000;
/// The maximum number of messages for the baseline run. With all messages, the baseline would take
/// minutes. `SLICE_TIME` also limits its duration.
const SLICE: u64 = 12_000;
const SLICE_TIME: Duration = Duration::from_secs(5);
/// The maximum size of the log on disk, in bytes. Each message needs about `MESSAGE_OVERHEAD` in
/// addition to its payload.
const LOG_MAX: u64 = 256 << 30;
const MESSAGE_OVERHEAD: u64 = 50;
/// The target duration of each mode with `--quick`. The whole command must then finish within 20 s.
const QUICK: Duration = Duration::from_secs(4);

/// The plan of an invocation: one run per mode, over the same messages or a sample of them.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) runs: Vec<RunPlan>,
    pub(super) input: Input,
    pub(super) source: SourceKind,
    pub(super) shards: u32,
    pub(super) batch: Option<u32>,
    pub(super) shape: Option<Shape>,
    /// The limit on messages in flight, or `None` for the engine's default.
    pub(super) in_flight: Option<u32>,
    pub(super) spill: Option<PathBuf>,
    pub(super) spreads_keyless: bool,
    /// The length of each phase of the simulated service.
    pub(super) outage: Option<Duration>,
    pub(super) work: Work,
    pub(super) rate: Option<f64>,
    pub(super) faults: Faults,
    pub(super) seed: u64,
    pub(super) json: bool,
    pub(super) watch: bool,
    pub(super) shown: Shown,
    pub(super) report: PathBuf,
    pub(super) dir: Option<PathBuf>,
    pub(super) break_on_purpose: Option<Break>,
}

/// The plan of one mode's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RunPlan {
    pub(super) mode: Mode,
    /// The number of messages, taken proportionally from each queue. `None` means all.
    pub(super) messages: Option<u64>,
    /// The maximum number of rows to read from a file.
    pub(super) rows_max: Option<u64>,
    /// Whether the user has set `messages`, so that a shorter input is an error.
    pub(super) exact: bool,
    pub(super) newest_per_key: bool,
}

/// The origin of the messages to produce.
#[derive(Debug, Clone)]
pub(super) enum Input {
    File { file: InputFile, key: String, queue: QueueBy, flights: bool },
    Synthetic(Synthetic),
}

/// The parameters of synthetic messages.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Synthetic {
    pub(super) queues: u32,
    pub(super) keys: u32,
    pub(super) skew: f64,
    pub(super) hot_key: f64,
    pub(super) payload: u32,
}

impl Plan {
    /// Creates the plan, and checks that the options are consistent.
    pub(super) fn new(flags: &LoadFlags) -> Ended<Self> {
        let input = Input::new(flags);
        if flags.fail_rate + flags.panic_rate > 0.9 {
            return Err(Failure::usage(format!(
                "--fail-rate {} and --panic-rate {} are more than 0.9 together: a run in which \
                 nearly everything fails does not end",
                flags.fail_rate, flags.panic_rate
            )));
        }
        if flags.dir.is_some() && flags.source != SourceKind::Log {
            return Err(Failure::usage(format!(
                "--dir keeps the folder of the embedded log; it does not apply to --source {}",
                name(flags.source)
            )));
        }
        if flags.dir.is_some() && flags.rate.is_some() {
            return Err(Failure::usage(
                "--rate produces while it consumes, and --dir resumes existing messages: \
                 use one or the other",
            ));
        }
        let shape = shape(flags);
        let plan = Self {
            runs: runs(flags, &input),
            input,
            source: flags.source,
            shards: flags.shards,
            batch: flags.batch,
            shape,
            in_flight: flags.in_flight,
            spill: flags.spill.clone(),
            spreads_keyless: flags.newest_per_key,
            outage: flags.outage.map(Duration::from_secs),
            work: flags.outage.map_or(flags.work, |_| Work::None),
            rate: flags.rate,
            faults: Faults {
                seed: flags.seed,
                fail_rate: flags.fail_rate,
                panic_rate: flags.panic_rate,
            },
            seed: flags.seed,
            json: flags.json,
            watch: flags.watch,
            shown: Shown::here(),
            report: flags.report.clone().unwrap_or_else(|| {
                crate::folders::target_folder().join("keylane").join("load.html")
            }),
            dir: flags.dir.clone(),
            break_on_purpose: flags.break_on_purpose,
        };
        plan.check_size()?;
        Ok(plan)
    }

    /// Shortens the baseline to about [`SLICE_TIME`], given the number of messages in each queue.
    pub(super) fn sized_baseline(&self, run: RunPlan, queues: &[u64]) -> RunPlan {
        let threads = ceiling::busy_threads(self.work, self.shards);
        let parallel = queue_parallelism(queues).min(threads.into());
        let attempts = 1.0 / (1.0 - self.faults.fail_rate - self.faults.panic_rate);
        let per_second = parallel / (work_duration(self.work).as_secs_f64() * attempts);
        let per_second = per_second.min(self.rate.unwrap_or(f64::INFINITY));
        #[expect(clippy::cast_possible_truncation, reason = "saturates if there is no work")]
        let in_time = (per_second * SLICE_TIME.as_secs_f64()).max(parallel).round() as u64;
        RunPlan { messages: run.messages.map(|most| most.min(in_time)), ..run }
    }

    /// Checks that synthetic messages fit on the disk. The memory source generates them on demand.
    fn check_size(&self) -> Ended {
        let Input::Synthetic(synthetic) = &self.input else { return Ok(()) };
        let most = self.runs.iter().filter_map(|run| run.messages).max().unwrap_or(0);
        if let Some(head) = self.shape.map(Shape::head).filter(|head| *head >= most) {
            return Err(Failure::usage(format!(
                "--messages includes those of --burst or --poison, so it must exceed {head}"
            )));
        }
        let wanted = most.saturating_mul(u64::from(synthetic.payload) + MESSAGE_OVERHEAD);
        if self.source == SourceKind::Memory || wanted <= LOG_MAX {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "--messages {most} with --payload {} take about {} GiB on the disk; allowed: {} GiB",
            synthetic.payload,
            wanted >> 30,
            LOG_MAX >> 30
        )))
    }
}

impl Input {
    fn new(flags: &LoadFlags) -> Self {
        if let (Some(file), Some(key)) = (&flags.input, &flags.key) {
            let (file, key) = (file.clone(), key.clone());
            let queue = QueueBy::new(flags.queue.clone(), flags.queues);
            return Self::File { file, key, queue, flights: false };
        }
        let made_up = flags.queues.is_some()
            || flags.keys.is_some()
            || flags.skew.is_some()
            || flags.hot_key.is_some()
            || shape(flags).is_some()
            || flags.outage.is_some()
            || flags.payload.is_some();
        if made_up {
            return Self::Synthetic(Synthetic {
                queues: flags.queues.unwrap_or(4),
                keys: flags.keys.unwrap_or(10_000),
                skew: flags.skew.unwrap_or(0.0),
                hot_key: flags.hot_key.unwrap_or(0.0),
                payload: flags.payload.unwrap_or(100),
            });
        }
        let (key, queue) = ("tailnum".to_owned(), QueueBy::Column("origin".to_owned()));
        Self::File { file: OsString::from(FLIGHTS).into(), key, queue, flights: true }
    }

    /// The number of queues, as far as it is known before the input is read.
    fn queues(&self) -> u32 {
        match self {
            Self::Synthetic(synthetic) => synthetic.queues,
            // The flights data has three queues. For other files this is a guess for `--quick`.
            Self::File { .. } => 3,
        }
    }
}

/// Returns the mean number of busy threads for queues of these lengths, if each queue runs one call
/// at a time.
pub(super) fn queue_parallelism(queues: &[u64]) -> f64 {
    let longest = queues.iter().copied().max().unwrap_or(0);
    (queues.iter().sum::<u64>() as f64 / longest.max(1) as f64).max(1.0)
}

fn shape(flags: &LoadFlags) -> Option<Shape> {
    (flags.burst.map(Shape::Burst))
        .or(flags.runs.map(Shape::Runs))
        .or(flags.poison.map(Shape::Poison))
        .or(flags.stuck_key.map(Shape::StuckKey))
}

/// Converts a mode to the engine's type.
pub(super) fn engine_mode(mode: Mode) -> keylane::Mode {
    match mode {
        Mode::KeySharded => keylane::Mode::KeySharded,
        Mode::QueueLocked => keylane::Mode::QueueLocked,
        Mode::Concurrent => keylane::Mode::Concurrent,
    }
}

/// The name of a run in tables and plots.
pub(super) fn label(mode: Mode, newest_per_key: bool) -> String {
    if newest_per_key { "newest-per-key".to_owned() } else { name(mode) }
}

/// Returns a value's command-line name, which tables and JSON also use.
pub(super) fn name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

fn runs(flags: &LoadFlags, input: &Input) -> Vec<RunPlan> {
    let modes = match flags.mode {
        Some(mode) => vec![mode],
        // `--json` prints one object and `--dir` keeps one log, so both imply one mode.
        None if flags.json || flags.dir.is_some() => vec![Mode::KeySharded],
        // No baseline, because a sample of these workloads would have a different shape.
        None if shape(flags).is_some() || flags.outage.is_some() => vec![Mode::KeySharded],
        // Key-sharded mode, and queue-locked mode as its baseline.
        None => vec![Mode::KeySharded, Mode::QueueLocked],
    };
    let run = |mode| {
        let (messages, exact) = messages(flags, input, mode);
        RunPlan { mode, messages, rows_max: flags.messages, exact, newest_per_key: false }
    };
    if flags.newest_per_key {
        let baseline = run(Mode::KeySharded);
        let newest = RunPlan { newest_per_key: true, ..baseline };
        return if flags.json { vec![newest] } else { vec![newest, baseline] };
    }
    modes.into_iter().map(run).collect()
}

/// Returns the number of messages for a mode, and whether the user has set it.
fn messages(flags: &LoadFlags, input: &Input, mode: Mode) -> (Option<u64>, bool) {
    let all = match input {
        Input::File { .. } => None,
        Input::Synthetic(_) => Some(SYNTHETIC_MESSAGES),
    };
    if flags.quick {
        let few = quick(flags, input, mode).min(all.unwrap_or(u64::MAX));
        return (Some(few), false);
    }
    let for_outage = flags.outage.map(Duration::from_secs).map(super::service::Service::messages);
    let all = flags.messages.or(for_outage).or(all);
    // The main mode gets all messages, and an implicit baseline only a sample.
    if mode == Mode::KeySharded || flags.mode.is_some() || flags.full {
        return (all, flags.messages.is_some());
    }
    (Some(all.unwrap_or(SLICE).min(SLICE)), false)
}

/// Returns the number of messages for `--quick`: a few seconds' worth at the tightest bottleneck.
fn quick(flags: &LoadFlags, input: &Input, mode: Mode) -> u64 {
    const MOST: f64 = 100_000.0;
    let work = work_duration(flags.work).as_secs_f64();
    let threads = match (mode, flags.work) {
        (Mode::QueueLocked, _) => flags.shards.min(input.queues()),
        (_, Work::Spin(_)) => flags.shards.min(2),
        _ => flags.shards,
    };
    // Allow for sleeps that overshoot by 0.1 ms, and for unevenly loaded shards.
    let per_message = (work * 2.0 + 100e-6) / f64::from(threads);
    // The hottest key's messages run sequentially.
    let hottest = match input {
        Input::Synthetic(s) if s.skew > 0.0 => s.hot_key.max(0.5),
        Input::Synthetic(s) => s.hot_key,
        Input::File { .. } => 0.0,
    };
    let per_message = per_message.max(work * 1.2 * hottest);
    // Failed attempts are retried after a backoff.
    let per_message = per_message * (1.0 + 10.0 * (flags.fail_rate + flags.panic_rate));
    let by_work = QUICK.as_secs_f64() / per_message;
    let by_rate = flags.rate.map_or(MOST, |rate| rate * QUICK.as_secs_f64());
    #[expect(clippy::cast_possible_truncation, reason = "between 1 and MOST")]
    let few = by_work.min(by_rate).clamp(1.0, MOST) as u64;
    few
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::flags::{Task, Tasks};

    fn baseline(options: &str, queues: &[u64]) -> Option<u64> {
        let arguments = ["xtask", "load"].into_iter().chain(options.split_whitespace());
        let Task::Load(flags) = Tasks::parse_from(arguments).task else { unreachable!() };
        let plan = Plan::new(&flags).unwrap();
        plan.sized_baseline(plan.runs[1], queues).messages
    }

    #[test]
    fn the_baseline_is_sized_by_time() {
        assert_eq!(baseline("", &[120_835, 111_279, 104_662]), Some(12_000));
        assert_eq!(baseline("--work none", &[50_000]), Some(12_000));
        assert_eq!(baseline("--work sleep:50ms", &[9_000; 3]), Some(300));
        assert_eq!(baseline("--work sleep:50ms", &[9_000, 450, 450]), Some(110));
        assert_eq!(baseline("--work sleep:50ms --shards 8", &[9_000; 100]), Some(800));
        assert_eq!(baseline("--work sleep:60s", &[9_000; 3]), Some(3));
        assert_eq!(baseline("--rate 100", &[9_000; 3]), Some(500));
    }
}
