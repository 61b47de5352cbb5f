//! Runs cases side by side without overloading the machine, whose timings would then be meaningless.

use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};
use std::{fs, thread};

use xtask::outcome::Ended;

/// The highest CPU load at which another case starts. It leaves room for the members that running
/// cases have yet to start.
const BUSY_PERCENT_MAX: u64 = 65;
const SAMPLE: Duration = Duration::from_secs(1);
/// The minimum number of concurrent cases. While fewer cases run, another case starts after
/// [`IDLE_CPU_TIMEOUT`] regardless of the load, because other programs may keep the machine busy
/// indefinitely. Outside Linux the load is unknown, and these cases start without waiting.
const CASES_MIN: usize = 4;
/// How long to wait for idle CPU. It outlasts most cases with 20 ms calls, which need the most CPU.
const IDLE_CPU_TIMEOUT: Duration = Duration::from_secs(8);

/// Calls `run` for all items at once.
pub(crate) fn each<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    run: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let run = &run;
        let running: Vec<_> =
            items.into_iter().map(|item| scope.spawn(move || run(item))).collect();
        running.into_iter().map(join).collect()
    })
}

/// Starts `run` for one item after another, whenever the CPU has room. Keeps the items' order.
pub(crate) fn while_there_is_room<T: Send, R: Send>(
    items: Vec<T>,
    run: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let run = &run;
        let mut running = Vec::new();
        for item in items {
            running.push(scope.spawn(move || run(item)));
            wait_for_room(|| running.iter().filter(|thread| !thread.is_finished()).count());
        }
        running.into_iter().map(join).collect()
    })
}

/// Calls `run`, and meanwhile `repeat` at the end of each interval.
pub(crate) fn while_repeating<T>(
    interval: Duration,
    mut repeat: impl FnMut() -> Ended + Send,
    run: impl FnOnce() -> Ended<T>,
) -> Ended<T> {
    thread::scope(|scope| {
        let (running, stop) = mpsc::channel::<()>();
        let repeater = scope.spawn(move || {
            let mut due = Instant::now();
            loop {
                due += interval;
                let wait = due.saturating_duration_since(Instant::now());
                if stop.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                    return Ok(());
                }
                repeat()?;
            }
        });
        let result = run();
        drop(running);
        join(repeater).and(result)
    })
}

pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Waits until the CPU has room for another case. `running` returns the number of unfinished cases.
fn wait_for_room(running: impl Fn() -> usize) {
    let start = Instant::now();
    loop {
        let before = ticks();
        thread::sleep(SAMPLE);
        let has_room = before.zip(ticks()).is_some_and(|((busy_before, before), (busy, all))| {
            100 * busy.saturating_sub(busy_before) <= BUSY_PERCENT_MAX * all.saturating_sub(before)
        });
        let has_waited = before.is_none() || start.elapsed() >= IDLE_CPU_TIMEOUT;
        if has_room || (has_waited && running() < CASES_MIN) {
            return;
        }
    }
}

/// Returns the busy and the total CPU time of all cores, in ticks.
fn ticks() -> Option<(u64, u64)> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<u64> = text.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let [_, _, _, idle, io_wait, ..] = ticks[..] else { return None };
    let all: u64 = ticks.iter().sum();
    Some((all - idle - io_wait, all))
}

/// Calls `run`, and returns its result together with the longest delay of a timer during the call.
/// A long delay reveals an overloaded machine.
pub(crate) fn with_longest_stall<T: Send>(run: impl FnOnce() -> T + Send) -> (T, Duration) {
    const TICK: Duration = Duration::from_millis(100);
    thread::scope(|scope| {
        let (running, mut longest) = (scope.spawn(run), Duration::ZERO);
        while !running.is_finished() {
            let start = Instant::now();
            thread::sleep(TICK);
            longest = longest.max(start.elapsed().saturating_sub(TICK));
        }
        (join(running), longest)
    })
}
