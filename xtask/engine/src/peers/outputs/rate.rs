//! Measures a copier's rate from the growth of its output topic.
//!
//! Transactions make that growth a staircase, so each window begins and ends at a step.

use std::thread;
use std::time::{Duration, Instant};

use super::copier::Copier;
use super::{THREADS, Topics};
use crate::outcome::{Ended, Failure};
use crate::peers::measured::own_cpu_seconds;

const WINDOW: Duration = Duration::from_secs(2);
const SAMPLE_EVERY: Duration = Duration::from_millis(20);
const STALL_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    /// Messages per second.
    pub(super) rate: f64,
    /// The copier's CPU time per message.
    pub(super) cpu_us: f64,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    readable: u64,
    cpu_time: Duration,
}

struct Meter<'a> {
    topics: &'a dyn Topics,
    copier: &'a mut Copier,
    /// A window ends early at this count, because a copier slows down as its queues run out.
    readable_max: u64,
}

/// Measures consecutive windows, after a warm-up that starts with the first output.
pub(super) fn measure(
    topics: &dyn Topics,
    copier: &mut Copier,
    backlog: u64,
    warm_up: Duration,
    windows: u32,
) -> Ended<Vec<Window>> {
    let mut meter = Meter { topics, copier, readable_max: backlog / 10 * 9 };
    let first = meter.next_step(0)?;
    let mut start = meter.step_after(first, warm_up)?;
    let mut measured = Vec::new();
    while measured.len() < windows as usize && start.readable < meter.readable_max {
        let end = meter.step_after(start, WINDOW)?;
        let messages = (end.readable - start.readable) as f64;
        let rate = messages / (end.at - start.at).as_secs_f64();
        let cpu_us = end.cpu_time.saturating_sub(start.cpu_time).as_secs_f64() * 1e6 / messages;
        measured.push(Window { rate, cpu_us });
        start = end;
    }
    if measured.is_empty() {
        return Err(Failure::other("measure a copier", "the backlog ended during the warm-up"));
    }
    Ok(measured)
}

impl Meter<'_> {
    fn step_after(&mut self, start: Sample, duration: Duration) -> Ended<Sample> {
        let mut last = start;
        while last.at < start.at + duration && last.readable < self.readable_max {
            last = self.next_step(last.readable)?;
        }
        Ok(last)
    }

    /// Waits until more than `readable` messages can be read.
    fn next_step(&mut self, readable: u64) -> Ended<Sample> {
        let start = Instant::now();
        while start.elapsed() < STALL_MAX {
            thread::sleep(SAMPLE_EVERY);
            let now_readable = self.topics.readable(self.copier.output())?;
            let cpu_time = self.copier.cpu_time()?;
            if now_readable > readable {
                return Ok(Sample { at: Instant::now(), readable: now_readable, cpu_time });
            }
        }
        Err(Failure::other("measure a copier", format!("no output for {STALL_MAX:?}")))
    }
}

/// Measures threads that only sleep, which is the limit for a listener that sleeps as long.
pub(super) fn of_bare_threads(work: Duration) -> Window {
    let cpu_before = own_cpu_seconds();
    let run = || {
        let start = Instant::now();
        let mut calls = 0.0;
        while start.elapsed() < WINDOW / 2 {
            thread::sleep(work);
            calls += 1.0;
        }
        [calls, calls / start.elapsed().as_secs_f64()]
    };
    let results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(run)).collect();
        threads.into_iter().map(|thread| thread.join().expect("it only sleeps")).collect()
    });
    let [calls, rate] = [0, 1].map(|field| results.iter().map(|result| result[field]).sum::<f64>());
    Window { rate, cpu_us: (own_cpu_seconds() - cpu_before) * 1e6 / calls }
}
