//! Keeps the cases from overloading the machine, on which their times would mean nothing.

use std::panic::resume_unwind;
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Leaves room for the members that running cases have yet to start.
const BUSY_PERCENT_MAX: u64 = 65;
const SAMPLE: Duration = Duration::from_secs(1);
/// Other programs may keep the machine busy indefinitely.
const SAMPLES_MAX: u32 = 6;

/// Waits until the cores have room for another case. Only Linux can end the wait early.
pub(super) fn wait_for_room() {
    for _ in 0..SAMPLES_MAX {
        let before = ticks();
        thread::sleep(SAMPLE);
        if let Some(((busy_before, all_before), (busy, all))) = before.zip(ticks())
            && 100 * busy.saturating_sub(busy_before)
                <= BUSY_PERCENT_MAX * all.saturating_sub(all_before)
        {
            return;
        }
    }
}

/// The cores' busy and total time. Time at low priority does not count as busy.
fn ticks() -> Option<(u64, u64)> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<u64> = text.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let [_, nice, _, idle, io_wait, ..] = ticks[..] else { return None };
    let all: u64 = ticks.iter().sum();
    Some((all - nice - idle - io_wait, all))
}

/// Also returns how late a sleeping thread woke up at worst, which shows an overloaded machine.
pub(super) fn with_longest_stall<T: Send>(run: impl FnOnce() -> T + Send) -> (T, Duration) {
    const TICK: Duration = Duration::from_millis(100);
    thread::scope(|scope| {
        let (running, mut longest) = (scope.spawn(run), Duration::ZERO);
        while !running.is_finished() {
            let start = Instant::now();
            thread::sleep(TICK);
            longest = longest.max(start.elapsed().saturating_sub(TICK));
        }
        (running.join().unwrap_or_else(|panic| resume_unwind(panic)), longest)
    })
}
