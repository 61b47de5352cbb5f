//! Runs seeds of the simulator. `cargo xtask sim` and `cargo xtask faults` build and call this
//! program.
//!
//! ```text
//! sim [--seed S] [--seeds N | --seconds T] [--corpus] [--flow | --crashes | --tenants | --newest]
//!     [--incidents | --histories | --waiting] [--keep-going] [--fault NAME]
//! sim --find-faults [--fault NAME] [--seed S] [--seeds N]
//! ```
//!
//! The first line of output is the seed. After a violation, the last line is the command that
//! replays it. The second form activates one planted fault at a time, and runs seeds until a seed
//! detects the fault. The exit status is 1 for a violation or an undetected fault, and 2 for
//! invalid options.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "it is a program that prints")]
#![expect(clippy::disallowed_methods, reason = "a program lives in real time")]

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane_verify::sim::{self, Failure};
use keylane_verify::{downstream, fault, incidents, promises};

mod find;

/// The real time after which a seed counts as hung. A seed normally takes milliseconds, and the
/// simulator has one thread, so any blocking wait lasts forever. Some planted faults cause such a
/// wait.
const SEED_MAX: Duration = Duration::from_secs(60);
const SEED_MAX_PLANTED: Duration = Duration::from_secs(15);
/// The interval between progress reports.
const PROGRESS: Duration = Duration::from_secs(10);
/// The number of trace lines printed for a failure.
const LINES: usize = 150;

/// What a seed selects.
#[derive(Debug, Default, Clone, Copy)]
enum Suite {
    #[default]
    Guarantees,
    /// An incident scenario, which checks that unaffected messages are not harmed.
    Incidents,
    /// One shard's history with that number. It checks when messages are dead-lettered.
    Histories,
    /// The hashes and call times of the checks that measure how long unrelated messages wait.
    Waiting,
}

/// The command-line options.
#[derive(Debug, Default)]
struct Options {
    seed: Option<u64>,
    seeds: Option<u64>,
    seconds: Option<u64>,
    corpus: bool,
    /// Skips the seeds without flow control.
    flow: bool,
    /// Skips the seeds without crash isolation.
    crashes: bool,
    /// Skips the seeds without tenants or rules.
    tenants: bool,
    /// Skips the seeds without `newest_per_key`.
    newest: bool,
    suite: Suite,
    /// Lists every seed that fails, without its trace.
    keep_going: bool,
    fault: Option<String>,
    find_faults: bool,
}

fn main() -> ExitCode {
    let options = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(wrong) => {
            println!("{wrong}");
            return ExitCode::from(2);
        }
    };
    if options.find_faults {
        return find::run(&options);
    }
    if let Some(Err(wrong)) = options.fault.as_deref().map(fault::wake) {
        println!("{wrong}");
        return ExitCode::from(2);
    }
    if run(&options) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(name) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{name}: its value is missing"));
        let number = |value: String| {
            value.parse::<u64>().map_err(|error| format!("{name} {value}: {error}"))
        };
        match name.as_str() {
            "--seed" => options.seed = Some(value().and_then(number)?),
            "--seeds" => options.seeds = Some(value().and_then(number)?),
            "--seconds" => options.seconds = Some(value().and_then(number)?),
            "--corpus" => options.corpus = true,
            "--incidents" => options.suite = Suite::Incidents,
            "--histories" => options.suite = Suite::Histories,
            "--waiting" => options.suite = Suite::Waiting,
            "--keep-going" => options.keep_going = true,
            "--flow" => options.flow = true,
            "--tenants" => options.tenants = true,
            "--newest" => options.newest = true,
            "--crashes" => options.crashes = true,
            "--fault" => options.fault = Some(value()?),
            "--find-faults" => options.find_faults = true,
            _ => return Err(format!("{name}: no such option")),
        }
    }
    Ok(options)
}

/// Runs the selected seeds, and returns whether all have passed.
fn run(options: &Options) -> bool {
    let first = options.seed.unwrap_or_else(drawn);
    let seeds: Box<dyn Iterator<Item = u64>> = match options {
        Options { corpus: true, .. } => Box::new(sim::corpus().into_iter()),
        Options { seeds: None, seconds: None, .. } => Box::new(std::iter::once(first)),
        Options { seeds, .. } => {
            Box::new((0..seeds.unwrap_or(u64::MAX)).map(move |n| first.wrapping_add(n)))
        }
    };
    let what = if options.corpus { "the corpus".to_owned() } else { format!("seed {first}") };
    println!("{what}");
    let end = options.seconds.map(|seconds| now() + Duration::from_secs(seconds));
    let running = watchdog(options.fault.clone(), options.suite);
    let (mut tell_at, mut sum) = (now() + PROGRESS, Sum::default());
    let mut broken = 0;
    let seeds = seeds.filter(|seed| !options.crashes || sim::has_crash_isolation(*seed));
    let seeds = seeds.filter(|seed| !options.tenants || sim::has_tenants(*seed));
    let seeds = seeds.filter(|seed| !options.newest || sim::has_newest_per_key(*seed));
    for seed in seeds.filter(|seed| !options.flow || sim::has_flow_control(*seed)) {
        if now() >= tell_at {
            println!("{}", sum.in_words());
            tell_at = now() + PROGRESS;
        }
        if end.is_some_and(|end| now() >= end) {
            break;
        }
        running.store(seed, Ordering::Relaxed);
        let result = match options.suite {
            Suite::Guarantees => sim::run(seed),
            Suite::Incidents => incidents::run(seed),
            Suite::Histories => promises::run(seed),
            Suite::Waiting => downstream::run_waiting(seed),
        };
        match result {
            Ok(summary) => sum.add(&summary),
            Err(failure) if options.keep_going => {
                println!("seed {seed} is broken: {}", failure.violation);
                broken += 1;
            }
            Err(failure) => {
                report(&failure, sum.seeds + 1, options);
                return false;
            }
        }
    }
    if broken > 0 {
        println!("{}; {broken} more are broken", sum.in_words());
        return false;
    }
    println!("{}, digest {:016x}; nothing is broken", sum.in_words(), sum.digest);
    true
}

/// The totals of the runs so far.
struct Sum {
    began: Instant,
    seeds: u64,
    delivered: u64,
    steps: u64,
    digest: u64,
    virtual_time: Duration,
}

impl Default for Sum {
    fn default() -> Self {
        let (seeds, delivered, steps, digest) = (0, 0, 0, 0);
        Self { began: now(), seeds, delivered, steps, digest, virtual_time: Duration::ZERO }
    }
}

impl Sum {
    fn add(&mut self, summary: &sim::Summary) {
        self.seeds += 1;
        self.delivered += summary.delivered;
        self.steps += summary.steps;
        self.digest = self.digest.rotate_left(1) ^ summary.digest;
        self.virtual_time += summary.virtual_time;
    }

    fn in_words(&self) -> String {
        let Self { seeds, delivered, steps, virtual_time, began, .. } = self;
        let took = now() - *began;
        // Use CPU time, so that other load on the machine does not lower the rate.
        let busy = benches::Usage::thread().cpu_time().filter(|it| !it.is_zero()).unwrap_or(took);
        let rate = *delivered as f64 / busy.as_secs_f64().max(1e-9);
        format!(
            "{seeds} seeds, {delivered} messages, {steps} steps, {virtual_time:.0?} in {took:.1?}, \
             {busy:.1?} of a core: {rate:.0} messages/s"
        )
    }
}

fn report(failure: &Failure, seeds: u64, options: &Options) {
    println!("{}", failure.plan);
    let skipped = failure.trace.len().saturating_sub(LINES);
    failure.trace.iter().skip(skipped).for_each(|line| println!("{line}"));
    println!("broken after {seeds} seeds: {}", failure.violation);
    println!("{}", replay_line(failure.seed, options.fault.as_deref(), options.suite));
}

fn replay_line(seed: u64, fault: Option<&str>, suite: Suite) -> String {
    match (fault, suite) {
        (None, Suite::Guarantees) => format!("replay: cargo xtask sim --seed {seed}"),
        (None, Suite::Incidents) => format!("replay: cargo xtask sim --incidents --seed {seed}"),
        (None, Suite::Histories) => format!("replay: cargo xtask sim --histories --seed {seed}"),
        (None, Suite::Waiting) => format!("replay: cargo xtask sim --downstream --seeds {seed}"),
        (Some(fault), _) => format!("replay: cargo xtask faults --only {fault} --seed {seed}"),
    }
}

/// Starts a thread that exits the process if a seed hangs. The caller stores the running seed in
/// the returned atomic.
fn watchdog(fault: Option<String>, suite: Suite) -> Arc<AtomicU64> {
    let running = Arc::new(AtomicU64::new(0));
    let watched = Arc::clone(&running);
    let longest = if fault.is_some() { SEED_MAX_PLANTED } else { SEED_MAX };
    let watch = move || {
        let (mut seed, mut since) = (watched.load(Ordering::Relaxed), unstarved_now());
        loop {
            std::thread::park_timeout(Duration::from_secs(1));
            let current = watched.load(Ordering::Relaxed);
            if current != seed {
                (seed, since) = (current, unstarved_now());
            } else if unstarved_now() - since > longest {
                println!("broken: seed {seed} waits for something, and nothing can come");
                println!("{}", replay_line(seed, fault.as_deref(), suite));
                std::process::exit(1);
            }
        }
    };
    std::thread::spawn(watch);
    running
}

/// Returns the current time, minus the time that the main thread has waited for a core (on Linux).
/// Otherwise a busy machine would make a seed look hung, and that false hang could count as finding
/// a planted fault.
fn unstarved_now() -> Instant {
    let statistics = std::fs::read_to_string("/proc/self/schedstat").unwrap_or_default();
    let nanos = statistics.split(' ').nth(1).and_then(|it| it.parse().ok());
    now() - Duration::from_nanos(nanos.unwrap_or(0))
}

/// Returns an arbitrary seed, derived from the current time.
fn drawn() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(1, |time| u64::from(time.subsec_nanos()) ^ time.as_secs() << 20)
}

fn now() -> Instant {
    Instant::now()
}
