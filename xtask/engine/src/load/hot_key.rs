//! Explains the throughput limit that the busiest key causes.

use keylane_harness::workload::Work;

use super::ceiling::busy_threads;

/// A key is named as the limit if it leaves more than this share of the threads idle.
const IDLE_SHARE: f64 = 0.2;

/// Describes the throughput limit that is caused by a key with the given share of the messages.
/// Returns `None` if the threads or the engine impose a lower limit.
pub(crate) fn limit(share: f64, work: Work, threads: u32) -> Option<String> {
    let speed_up_max = share.recip();
    let threads = f64::from(busy_threads(work, threads));
    if work == Work::None || speed_up_max >= threads * (1.0 - IDLE_SHARE) {
        return None;
    }
    Some(format!(
        "The limit is the busiest key, which has {:.1}% of the messages. They run one at a time, \
         so key-sharded mode can reach at most {speed_up_max:.1}× the throughput of one thread.",
        share * 100.0
    ))
}
