//! Measures the time from the send of a message until a reader has its output, under light load.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::check::Check;
use super::copier::Copier;
use super::{Bench, Case, Way};
use crate::outcome::{Ended, Failure, say};
use crate::peers::timed::now_us;

/// It shares no factor with a round commit interval, so messages arrive in every phase.
const INTERVAL: Duration = Duration::from_millis(7);
const WARM_UP: u64 = 150;
const MEASURED: u64 = 1_500;
const START_WITHIN: Duration = Duration::from_secs(60);

/// Returns the median and the 99th percentile, in milliseconds.
pub(super) fn measure(bench: &Bench) -> Ended<[f64; 2]> {
    say("measuring the delay");
    let input = bench.topics.create()?;
    let copier = Copier::start(bench, Case { way: Way::Outputs, work: Duration::ZERO }, &input)?;
    let messages = WARM_UP + if bench.quick { MEASURED / 5 } else { MEASURED };
    let check = Arc::new(Mutex::new(Check::new()));
    let topics = &*bench.topics;
    let send = || {
        topics.send(&input, 0, 0)?;
        let deadline = Instant::now() + START_WITHIN;
        while check.lock().count() == 0 && Instant::now() < deadline {
            thread::sleep(INTERVAL);
        }
        let mut due = Instant::now();
        for number in 1..messages {
            due += INTERVAL;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            topics.send(&input, number, if number < WARM_UP { 0 } else { now_us() })?;
        }
        Ok::<_, Failure>(())
    };
    thread::scope(|scope| {
        let sending = scope.spawn(send);
        let read = topics.read(copier.output(), Some(messages), &check);
        sending.join().expect("the sender does not panic").and(read)
    })?;
    copier.kill_and_check(bench)?;
    topics.delete(&input)?;
    let mut delays_us = check.lock().delays_us().to_vec();
    delays_us.sort_unstable();
    Ok([50, 99].map(|percent| delays_us[delays_us.len() * percent / 100] as f64 / 1e3))
}
