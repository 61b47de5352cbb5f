//! The handle of a running consumer.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "tokio")]
use parking_lot::Mutex;

use self::watchdog::{Finding, Watchdog};
use crate::error::Error;
use crate::pipeline::{Shared, Threads};
use crate::report::StopReport;

// Declared first, because rustdoc lists `impl` blocks in the order of their modules.
mod common;

#[cfg(feature = "tokio")]
mod awaited;
mod control;
mod dropped;
mod limits;
mod watchdog;

/// How long past a stop's deadline the caller keeps waiting before it abandons the source thread.
const GRACE: Duration = Duration::from_millis(500);

/// The time allowed for the final commit after a second signal.
const INTERRUPT_WAIT: Duration = Duration::from_secs(1);

/// A running consumer: threads that pull messages, call a listener and commit.
///
/// All methods may be called from any thread.
///
/// # Dropping
///
/// Dropping a consumer [stops](Self::stop) it, and waits up to about 3 s for running calls, the
/// final commit and leaving the group. Futures that take longer are dropped. A blocking call or
/// ticket cannot be interrupted, so the stop then continues in the background until `stop_timeout`.
/// Inside the consumer's own listener, observer or sink, the drop does not wait. Nor does it wait
/// beyond the deadline of an earlier stop.
///
/// On the only thread of a tokio runtime, the drop returns at once if futures, tickets or dead
/// letters are pending, and after half a second if a blocking call is running. The stop then
/// continues in the background, and the runtime's shutdown waits for it.
#[must_use = "a consumer that is dropped stops"]
pub struct Consumer {
    threads: Arc<Threads>,
    /// How long the source thread may be blocked before `health` reports the consumer as not live.
    stall_after: Duration,
    is_async: bool,
    /// The listener, if it is async. The reference is weak, so that the listener is dropped when
    /// the consumer stops.
    #[cfg(feature = "tokio")]
    futures: Option<std::sync::Weak<dyn crate::listener::Futures>>,
    #[cfg(feature = "tokio")]
    ended: Mutex<Option<awaited::Ended>>,
}

impl Threads {
    fn wait(&self) -> Result<StopReport, Error> {
        self.wait_with(Watchdog::new(self.config.stall_after))
    }

    /// Waits until the consumer has stopped, and fails it if the source thread stays blocked.
    fn wait_with(&self, mut watchdog: Watchdog) -> Result<StopReport, Error> {
        loop {
            let timeout = Some(watchdog.interval());
            if let Some(result) = self.shared.ending.wait(timeout, self.shared.clock) {
                return self.after_threads(result, GRACE);
            }
            match watchdog.check(self.shared.overdue()) {
                None => {}
                Some(Finding::Blocked { lasting, fails_after }) => log::error!(
                    target: "keylane",
                    "the source thread has been blocked for {lasting:.0?} by the source, a routing \
                     function or an observer, so nothing is fetched or committed. The consumer \
                     fails if that lasts for {fails_after:.0?}"
                ),
                Some(Finding::Recovered) => {
                    log::info!(target: "keylane", "the source thread is running again");
                }
                Some(Finding::Failed { lasting }) => {
                    let error = Error::no_answer(Duration::from_secs(lasting.as_secs()));
                    log::error!(target: "keylane", "{error}. Restart the process");
                    self.shared.ending.end(Err(error));
                    // If the source thread unblocks later, it must not continue to consume.
                    self.shared.request_stop("the source thread was blocked");
                }
            }
        }
    }

    fn stop(&self, deadline: Duration) -> Result<StopReport, Error> {
        let patience = deadline.saturating_add(GRACE);
        let began = self.shared.clock.now();
        match self.shared.ending.wait(Some(patience), self.shared.clock) {
            Some(result) => {
                let waited = self.shared.clock.now().saturating_duration_since(began);
                self.after_threads(result, patience.saturating_sub(waited))
            }
            None => Err(Error::no_answer(patience)),
        }
    }

    /// Waits a limited time for the consumer's threads to exit, then returns `result`. Does not
    /// wait if there is no report or a call was abandoned.
    fn after_threads(
        &self,
        result: Result<StopReport, Error>,
        most: Duration,
    ) -> Result<StopReport, Error> {
        let report = result.as_ref().map_or_else(Error::report, Some);
        if report.is_some_and(|report| report.abandoned.is_empty()) {
            self.handles.wait(most);
        }
        result
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}

/// Requests a stop of a [`Consumer`]. Cheap to clone; does not keep the consumer running.
#[derive(Clone)]
pub struct Stopper(pub(crate) Arc<Shared>);

impl Stopper {
    /// Handles a signal such as Ctrl-C or SIGTERM, for a program with its own handler. Otherwise,
    /// use the builder's `stop_on_signal`. Does not block.
    ///
    /// The first call requests a [graceful stop](Self::stop_gracefully). A second call, on any
    /// clone, completes the stop within a second: finished messages are committed, and running
    /// calls are abandoned.
    ///
    /// ```no_run
    /// # fn run(consumer: keylane::Consumer) -> Result<(), keylane::BoxError> {
    /// let stopper = consumer.stopper();
    /// ctrlc::set_handler(move || stopper.interrupt())?;
    /// println!("{}", consumer.wait()?);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("signal", "sigterm", "ctrl_c"))]
    pub fn interrupt(&self) {
        if self.0.ending.interrupt() {
            self.0.request_stop_within("a second signal", INTERRUPT_WAIT);
        } else {
            self.0.request_graceful_stop("a signal", self.0.stop_timeout);
        }
    }

    /// Requests a [graceful stop](Consumer::stop_gracefully) within `stop_timeout`. Does not block.
    pub fn stop_gracefully(&self) {
        self.0.request_graceful_stop("Stopper::stop_gracefully was called", self.0.stop_timeout);
    }

    /// Requests a [stop](Consumer::stop) within `stop_timeout`. Does not block.
    pub fn stop(&self) {
        self.0.request_stop("Stopper::stop was called");
    }
}

impl fmt::Debug for Stopper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stopper")
    }
}
