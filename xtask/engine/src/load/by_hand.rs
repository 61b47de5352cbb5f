//! The load generator's messages and work on [hand-written channels](benches::by_hand).

use std::time::Instant;

use keylane_harness::workload::Work;

use super::result::per_second;
use super::workload::Workload;
use crate::outcome::Ended;

/// The capacity of each channel. If it is small, the sender waits for the fullest channel while
/// other threads are idle.
const CAPACITY: usize = 1_024;

/// Returns the messages per second, measured from the first send.
pub(super) fn measure(workload: &Workload, threads: u32, work: Work) -> Ended<f64> {
    let mut messages = Vec::new();
    workload.each(|item| {
        messages.push((item.key, item.payload));
        Ok(())
    })?;
    let mut began = None;
    let messages = messages.into_iter().inspect(|_| _ = began.get_or_insert_with(Instant::now));
    benches::by_hand(threads as usize, CAPACITY, messages, |_| work.run());
    Ok(per_second(workload.messages, began.map(|at| at.elapsed()).unwrap_or_default()))
}
