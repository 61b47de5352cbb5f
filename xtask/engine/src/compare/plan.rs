//! Chooses the runs of a comparison, and gives each run enough messages for its target duration.

use std::time::Duration;

use clap::Parser;
use keylane_harness::workload::Work;

use super::MODES;
use crate::flags::{CompareFlags, LoadFlags, Mode, work_duration};
use crate::load::{self, Parallelism, ceiling::busy_threads};
use crate::outcome::Ended;

const WORKS: [Work; 3] =
    [Work::Sleep(Duration::from_millis(1)), Work::None, Work::Spin(Duration::from_micros(10))];
/// The maximum number of messages in a run at full speed. They take about a second if the listener
/// does no work.
const MESSAGES_MAX: f64 = 400_000.0;
/// The maximum total payload size of a run. Runs with large payloads get fewer messages.
const BYTES_MAX: u64 = 256 << 20;
/// The minimum number of calls per thread. With fewer calls, start-up and shutdown would dominate
/// the measurement.
const CALLS_MIN: f64 = 80.0;
/// The approximate time limit of a run in seconds. With slow calls, it overrides `CALLS_MIN`.
const SECONDS_MAX: f64 = 5.0;
/// Latency is measured at this share of the slowest mode's capacity, up to `RATE_MAX`.
const UTILIZATION: f64 = 0.4;
const RATE_MAX: f64 = 50_000.0;

/// The parameters that vary between runs, apart from the mode and the number of threads.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Setting {
    pub(super) work: Work,
    pub(super) keys: Keys,
    pub(super) parallelism: Parallelism,
    /// The share of attempts that fail or panic.
    pub(super) failing: f64,
}

/// How messages are distributed over keys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Keys {
    File,
    Uniform,
    Zipf(f64),
    Hot(f64),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub(super) setting: Setting,
    pub(super) threads: u32,
    pub(super) mode: (Mode, &'static str),
    /// Messages per second; `None` is full speed.
    pub(super) rate: Option<u64>,
}

impl Keys {
    pub(super) fn skew(self) -> f64 {
        if let Self::Zipf(exponent) = self { exponent } else { 0.0 }
    }

    pub(super) fn title(self) -> String {
        match self {
            Self::File => "the file's keys".to_owned(),
            Self::Uniform => "uniform keys".to_owned(),
            Self::Zipf(exponent) => format!("Zipf({exponent}) keys"),
            Self::Hot(share) => format!("a hot key ({share})"),
        }
    }
}

impl Setting {
    /// Returns the work in the syntax of `--work`.
    pub(super) fn work_name(self) -> String {
        self.work.to_string().replace("000000us", "s").replace("000us", "ms")
    }

    pub(super) fn title(self) -> String {
        let (work, keys) = (self.work_name(), self.keys.title());
        format!("work {work}, {keys}, {} queues", self.parallelism.queues)
    }

    /// Returns how many messages the mode's ordering allows to run concurrently.
    fn lanes(self, mode: Mode) -> f64 {
        match mode {
            Mode::KeySharded => self.parallelism.by_key,
            Mode::QueueLocked => self.parallelism.by_queue,
            Mode::Concurrent => f64::INFINITY,
        }
    }

    /// How many of these threads the mode can keep busy with successful calls.
    fn usable(self, mode: Mode, threads: u32) -> f64 {
        self.lanes(mode).min(busy_threads(self.work, threads).into()) * (1.0 - self.failing)
    }

    /// Returns the highest message rate that the retry delays allow. At this rate, all lanes spend
    /// all their time waiting for retries. The result is infinite without failures.
    fn retry_limit(self, mode: Mode) -> f64 {
        // Retry n has the probability failing^n, and its delay doubles.
        let [first, longest] = [load::BACKOFF_MIN, load::BACKOFF_MAX].map(|it| it.as_secs_f64());
        let delay = |n| self.failing.powi(n) * (first * 2_f64.powi(n - 1)).min(longest);
        self.lanes(mode) / (1..100).map(delay).sum::<f64>()
    }

    /// A rate that every mode sustains on this many threads; `None` below one message per second.
    fn rate(self, threads: u32) -> Option<u64> {
        let usable =
            self.usable(Mode::KeySharded, threads).min(self.usable(Mode::QueueLocked, threads));
        // Short calls take longer than their nominal work, because each call needs a wake-up and
        // sleeps overshoot.
        let call = work_duration(self.work).max(Duration::from_micros(160)).as_secs_f64();
        let rate = if self.work == Work::None { RATE_MAX } else { UTILIZATION * usable / call };
        let retries = self.retry_limit(Mode::KeySharded).min(self.retry_limit(Mode::QueueLocked));
        let rate = rate.min(UTILIZATION * retries);
        (rate >= 1.0).then(|| count(rate))
    }
}

impl Run {
    pub(super) fn load_flags(self, flags: &CompareFlags) -> LoadFlags {
        let fitting = BYTES_MAX / u64::from(flags.payload.unwrap_or(0).max(1));
        LoadFlags {
            source: flags.source,
            payload: flags.payload,
            mode: Some(self.mode.0),
            work: self.setting.work,
            messages: flags.messages.or(Some(self.messages(flags.quick).clamp(1, fitting))),
            shards: self.threads,
            rate: self.rate.map(|rate| rate as f64),
            ..workload(flags, self.setting.keys)
        }
    }

    /// Returns enough messages for about a second, or longer with slow calls. `--quick` uses a
    /// quarter.
    fn messages(self, quick: bool) -> u64 {
        let per_second = work_duration(self.setting.work).as_secs_f64().recip();
        let share = if quick { 0.25 } else { 1.0 };
        let calls = (CALLS_MIN.clamp(per_second, per_second * SECONDS_MAX) * share).ceil();
        let most = MESSAGES_MAX.min(self.setting.retry_limit(self.mode.0) * SECONDS_MAX) * share;
        let at_full_speed = (calls * self.setting.usable(self.mode.0, self.threads)).min(most);
        match self.rate {
            // `--rate` can be far more than the mode sustains.
            Some(rate) => (rate * if quick { 1 } else { 2 }).min(count(at_full_speed * 4.0)),
            None => count(at_full_speed),
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "callers bound it")]
fn count(number: f64) -> u64 {
    number.round() as u64
}

pub(super) fn settings(flags: &CompareFlags) -> Ended<Vec<Setting>> {
    let keys = match (flags.skew, flags.hot_key) {
        _ if flags.input.is_some() => vec![Keys::File],
        (_, Some(share)) => vec![Keys::Hot(share)],
        (Some(exponent), _) if exponent > 0.0 => vec![Keys::Zipf(exponent)],
        (None, _) if !flags.quick => vec![Keys::Uniform, Keys::Zipf(1.0)],
        _ => vec![Keys::Uniform],
    };
    let survey = |keys| Ok((keys, load::parallelism(&workload(flags, keys))?));
    let keys: Vec<_> = keys.into_iter().map(survey).collect::<Ended<_>>()?;
    let works = match flags.work {
        Some(_) => flags.work.as_slice(),
        None if flags.quick => &WORKS[..2],
        None => &WORKS,
    };
    let failing = flags.fail_rate + flags.panic_rate;
    let of_work = |work| {
        keys.iter().map(move |&(keys, parallelism)| Setting { work, keys, parallelism, failing })
    };
    Ok(works.iter().copied().flat_map(of_work).collect())
}

/// Returns the thread counts to try: powers of two, or of four with `--quick`, up to `--shards`.
pub(super) fn threads(flags: &CompareFlags) -> Vec<u32> {
    let (factor, most) = if flags.quick { (4, 64) } else { (2, 128) };
    let most = flags.shards.unwrap_or(most);
    let powers = std::iter::successors(Some(1), |threads| Some(threads * factor));
    powers.take_while(|threads| *threads < most).chain([most]).collect()
}

/// Returns all runs in order. The three modes of each setting and thread count are adjacent.
pub(super) fn runs(flags: &CompareFlags, settings: &[Setting], threads: &[u32]) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut in_each_mode = |setting, threads, rate| {
        runs.extend(MODES.map(|mode| Run { setting, threads, mode, rate }));
    };
    let most = threads.last().copied().unwrap_or(1);
    let mut paced = if flags.quick { vec![4, 64] } else { vec![4, 16, 64] };
    paced.iter_mut().for_each(|threads| *threads = most.min(*threads));
    paced.dedup();
    for &setting in settings {
        threads.iter().for_each(|&threads| in_each_mode(setting, threads, None));
        let is_skipped = flags.quick && setting.work == Work::None;
        let rate = flags.rate.or(setting.rate(paced[0]).filter(|_| !is_skipped));
        if rate.is_some() {
            paced.iter().for_each(|&threads| in_each_mode(setting, threads, rate));
        }
    }
    runs
}

#[derive(Parser)]
struct Options<T: clap::Args> {
    #[command(flatten)]
    flags: T,
}

/// The load generator's options that all runs on these keys share.
fn workload(flags: &CompareFlags, keys: Keys) -> LoadFlags {
    LoadFlags {
        input: flags.input.clone(),
        key: flags.key.clone(),
        queue: flags.queue.clone(),
        queues: flags.queues,
        keys: flags.keys,
        skew: Some(keys.skew()),
        hot_key: flags.hot_key,
        batch: flags.batch,
        in_flight: flags.in_flight,
        fail_rate: flags.fail_rate,
        panic_rate: flags.panic_rate,
        seed: flags.seed,
        ..Options::<LoadFlags>::parse_from(["load", "--source", "memory"]).flags
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(options: &str) -> Vec<Run> {
        let flags = Options::<CompareFlags>::parse_from(options.split(' ')).flags;
        runs(&flags, &settings(&flags).unwrap(), &threads(&flags))
    }

    #[test]
    fn every_setting_runs_in_every_mode_with_every_number_of_threads() {
        let runs = planned("compare");
        let at_full_speed = runs.iter().filter(|run| run.rate.is_none()).count();
        assert_eq!((at_full_speed, runs.len() - at_full_speed), (6 * 8 * 3, 6 * 3 * 3));
        assert!(runs.iter().all(|run| (400..=400_000).contains(&run.messages(false))));
    }

    #[test]
    fn payloads_failures_and_high_rates_reach_the_runs_and_shorten_them() {
        let locked = |options: &str, is_paced| {
            let options = format!("compare --quick --shards 1 {options}");
            let run = planned(&options).into_iter().find(|run| run.rate.is_some() == is_paced);
            run.unwrap().load_flags(&Options::parse_from(options.split(' ')).flags)
        };
        let large = locked("--work none --payload 1048576 --source log", false);
        assert_eq!((large.payload, large.messages), (Some(1 << 20), Some(256)));
        assert_eq!(large.source, crate::flags::SourceKind::Log);
        let failing = locked("--work none --fail-rate 0.3 --panic-rate 0.2", false);
        assert_eq!((failing.fail_rate, failing.panic_rate), (0.3, 0.2));
        assert!(failing.messages < Some(1_000));
        let fast = locked("--rate 1000000", true);
        assert_eq!((fast.rate, fast.messages), (Some(1e6), Some(1_000)));
    }

    #[test]
    fn runs_are_sized_by_the_work_and_by_what_each_mode_can_use() {
        let runs = planned("compare --quick --work sleep:50ms --queues 2 --shards 10");
        let runs = runs.iter().filter(|run| run.threads == 10);
        let messages: Vec<_> = runs.map(|run| run.messages(true)).collect();
        assert_eq!(messages, [40, 200, 200, 16, 16, 16]);
    }
}
