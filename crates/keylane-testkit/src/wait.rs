//! Waits for a condition, in blocking and async tests.
//!
//! `#[tokio::test]` runs the test and an async listener on one thread, so a blocking wait stalls
//! the listener. There, await [`until_async`] or
//! [`Script::wait_for_async`](crate::script::Script::wait_for_async), which work on any runtime,
//! and await the consumer's `stopped()` instead of calling `stop`.

use std::future::poll_fn;
use std::sync::mpsc;
use std::task::{Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_millis(1);

/// Blocks until the condition holds.
///
/// # Panics
///
/// After 30 s, with `what` in the message.
#[track_caller]
pub fn until(what: &str, condition: impl FnMut() -> bool) {
    let held = poll(TIMEOUT, INTERVAL, condition);
    assert!(held, "timed out after {TIMEOUT:?} waiting for: {what}");
}

/// For Keylane's own suites: checks the condition every `interval` until it holds. Returns `false`
/// on timeout.
#[doc(hidden)]
#[must_use]
pub fn poll(timeout: Duration, interval: Duration, mut condition: impl FnMut() -> bool) -> bool {
    retry(timeout, interval, || condition().then_some(()).ok_or(())).is_ok()
}

/// For Keylane's own suites: repeats an attempt every `interval` until it succeeds.
///
/// # Errors
///
/// On timeout, the error of the last attempt.
#[doc(hidden)]
pub fn retry<T, E>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => thread::sleep(interval),
            result => return result,
        }
    }
}

/// Resolves when the condition holds, and lets other tasks run meanwhile.
///
/// # Panics
///
/// After 30 s of real time, with `what` in the message.
pub async fn until_async(what: &str, condition: impl FnMut() -> bool) {
    let held = holds_within(condition, TIMEOUT).await;
    assert!(held, "timed out after {TIMEOUT:?} waiting for: {what}");
}

pub(crate) async fn holds_within(mut condition: impl FnMut() -> bool, timeout: Duration) -> bool {
    // Use a thread, because the runtime's timer may be absent or paused. The thread exits when the
    // future is dropped.
    let (timer, wakers) = mpsc::channel::<Waker>();
    thread::spawn(move || {
        for waker in wakers {
            thread::sleep(INTERVAL);
            waker.wake();
        }
    });
    let start = Instant::now();
    poll_fn(move |context| {
        let holds = condition();
        if holds || start.elapsed() >= timeout {
            return Poll::Ready(holds);
        }
        timer.send(context.waker().clone()).expect("the timer outlives its sender");
        Poll::Pending
    })
    .await
}
