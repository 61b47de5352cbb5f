//! Measures the throughput of *bare threads*, which only do the work. That is the ceiling for any
//! engine.
//!
//! A 1 ms sleep takes longer than 1 ms, and more so with many threads. So the ceiling is measured
//! on this machine, rather than computed as `threads / 1 ms`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keylane_harness::workload::Work;

use crate::flags::work_duration;

const MEASURE: Duration = Duration::from_millis(500);

/// Returns how many of these threads can do this work at once. Spinning needs a core per thread.
pub(crate) fn busy_threads(work: Work, threads: u32) -> u32 {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    match work {
        Work::Spin(_) => threads.min(u32::try_from(cores).unwrap_or(u32::MAX)),
        Work::None | Work::Sleep(_) => threads,
    }
}

/// Returns the messages per second of `threads` bare threads. Returns `None` if there is no work,
/// or if one message takes too long for a meaningful measurement.
pub(crate) fn measure(threads: u32, what: Work) -> Option<f64> {
    if work_duration(what).is_zero() || work_duration(what) > MEASURE / 4 {
        return None;
    }
    let over = AtomicBool::new(false);
    let start = Instant::now();
    let done = thread::scope(|scope| {
        let bare = || {
            let mut done = 0_u64;
            while !over.load(Ordering::Relaxed) {
                what.run();
                done += 1;
            }
            done
        };
        let spawn = |_| thread::Builder::new().name("bare".to_owned()).spawn_scoped(scope, bare);
        let threads: Vec<_> = (0..threads).filter_map(|n| spawn(n).ok()).collect();
        thread::sleep(MEASURE);
        over.store(true, Ordering::Relaxed);
        threads.into_iter().map(|thread| thread.join().unwrap_or(0)).sum::<u64>()
    });
    Some(done as f64 / start.elapsed().as_secs_f64())
}
