//! Shared test helpers: a consumer on a scripted source that records every step, latches, and logs
//! that a test can wait on.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keylane::source::{Offset, Position, QueueId, Watermark};

mod kept;
mod kinds;
mod latch;
mod letters;
mod log;
mod logged;
mod rig;

pub(crate) use keylane_testkit::wait::until as eventually;
pub(crate) use kinds::{Delivery, Kind, Step, runtime};
pub(crate) use latch::Latch;
pub(crate) use letters::{Letters, Plan};
pub(crate) use log::{Events, Log};
pub(crate) use logged::{Lines, logged_by};
pub(crate) use rig::Rig;

/// How long a test waits for a condition before it fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns the test queue with this index.
pub(crate) fn q(index: u32) -> QueueId {
    QueueId::new("it", index)
}

pub(crate) fn offset(n: u64) -> Offset {
    Offset::new(n).expect("an offset")
}

pub(crate) fn position(n: u64) -> Position {
    Position::new(n).expect("a position")
}

pub(crate) fn watermark(n: u64) -> Watermark {
    Watermark::new(n).expect("a watermark")
}

/// Spawns a named thread.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).expect("a thread")
}

/// Panics without printing a message to standard error.
pub(crate) fn panics(payload: impl std::any::Any + Send) -> ! {
    std::panic::resume_unwind(Box::new(payload))
}

/// Returns the result of `run` and how long it took, for tests of deadlines with a generous bound.
pub(crate) fn timed<T>(run: impl FnOnce() -> T) -> (T, Duration) {
    let begin = now();
    let result = run();
    (result, begin.elapsed())
}

#[expect(clippy::disallowed_methods, reason = "tests measure deadlines")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the descriptions of a consumer's health problems, without their durations.
pub(crate) fn problems(consumer: &keylane::Consumer) -> Vec<String> {
    consumer.health().problems.into_iter().map(|problem| problem.what).collect()
}

/// Checks [`threads_named`] on Linux. Other systems do not list threads, and skip the check.
pub(crate) fn threads_match(prefix: &str, check: impl Fn(usize) -> bool) -> bool {
    !cfg!(target_os = "linux") || check(threads_named(prefix))
}

/// Counts this process's threads whose names start with `prefix`. The OS keeps 15 bytes of a name.
pub(crate) fn threads_named(prefix: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").expect("a list of threads");
    let name = |task: std::io::Result<std::fs::DirEntry>| {
        // A thread may exit before its name is read.
        std::fs::read_to_string(task.ok()?.path().join("comm")).ok()
    };
    tasks.filter_map(name).filter(|name| name.starts_with(prefix)).count()
}

/// Sends the key `"17"` to shard 17 modulo the number of shards, and keys without a number to 0.
pub(crate) fn by_number(key: &[u8]) -> u64 {
    std::str::from_utf8(key).ok().and_then(|key| key.parse().ok()).unwrap_or(0)
}

/// A policy that does not retry within a test.
pub(crate) fn no_retry() -> keylane::FailurePolicy {
    keylane::FailurePolicy::default().backoff(3_600 * SECOND, 3_600 * SECOND)
}

/// Tenants for keys that look like `tenant/key`.
pub(crate) fn by_prefix() -> keylane::Tenants {
    let prefix = |key: &keylane::Bytes| Some(key.slice(..key.iter().position(|it| *it == b'/')?));
    keylane::Tenants::by(move |message| Ok(message.key_bytes().and_then(prefix))).version(1)
}

/// Returns whether a consumer is well and has no problems, not even notices.
pub(crate) fn is_clean(consumer: &keylane::Consumer) -> bool {
    let health = consumer.health();
    health.is_well() && health.problems.is_empty()
}
