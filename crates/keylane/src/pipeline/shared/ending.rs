//! The request to stop the consumer, and the result of its end.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex as Plain};

use crate::error::Error;
use crate::report::StopReport;
use crate::sync::Mutex;
use crate::time::{Clock, LONGEST};

/// See the module's description.
#[derive(Default)]
pub(crate) struct Ending {
    stop: Mutex<StopRequest>,
    result: Plain<Option<Result<StopReport, Error>>>,
    has_result: Condvar,
}

#[derive(Debug, Default)]
struct StopRequest {
    asked: Option<StopAsked>,
    is_interrupted: bool,
    /// A listener's, or the failure policy's: `wait` returns it as an error.
    by_listener: Option<String>,
    /// Our own fault.
    internal: Option<String>,
}

/// A stop that was asked for: once, or several times.
#[derive(Debug, Clone)]
pub(crate) struct StopAsked {
    /// The first reason.
    pub(crate) reason: String,
    /// The earliest time at which it has to be over.
    pub(crate) deadline: Instant,
    /// The time that was allowed when it was asked for.
    pub(crate) allowed: Duration,
    /// The most urgent kind that was requested.
    pub(crate) kind: StopKind,
}

/// Which further calls a stop starts, from the least urgent kind to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StopKind {
    /// Those for everything that was fetched.
    Drain,
    /// Those that level the queues.
    Graceful,
    /// None.
    Immediate,
}

impl Ending {
    /// Asks for a stop. Of several requests, the earliest deadline holds.
    pub(super) fn ask(&self, reason: &str, allowed: Duration, kind: StopKind, now: Instant) {
        let allowed = allowed.min(LONGEST);
        let deadline = now + allowed;
        let mut stop = self.stop.lock();
        let mut asked = match stop.asked.take() {
            None => StopAsked { reason: reason.to_owned(), deadline, allowed, kind },
            Some(first) if deadline < first.deadline => StopAsked { deadline, allowed, ..first },
            Some(first) => first,
        };
        asked.kind = asked.kind.max(kind);
        stop.asked = Some(asked);
    }

    /// Notes a signal, and returns whether there was an earlier one.
    pub(crate) fn interrupt(&self) -> bool {
        std::mem::replace(&mut self.stop.lock().is_interrupted, true)
    }

    pub(crate) fn asked(&self) -> Option<StopAsked> {
        self.stop.lock().asked.clone()
    }

    /// Notes that a listener has asked for the stop; the first one counts.
    pub(super) fn set_by_listener(&self, reason: &str) {
        self.stop.lock().by_listener.get_or_insert_with(|| reason.to_owned());
    }

    pub(crate) fn by_listener(&self) -> Option<String> {
        self.stop.lock().by_listener.clone()
    }

    /// Notes a fault of our own; the first one counts.
    pub(super) fn set_internal(&self, what: &str) {
        self.stop.lock().internal.get_or_insert_with(|| what.to_owned());
    }

    pub(crate) fn internal(&self) -> Option<String> {
        self.stop.lock().internal.clone()
    }

    /// Sets how it ended; the first result counts.
    pub(crate) fn end(&self, result: Result<StopReport, Error>) {
        self.result.lock().get_or_insert(result);
        self.has_result.notify_all();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.result.lock().is_some()
    }

    /// Waits until it has ended. `None`: `timeout` has passed first.
    pub(crate) fn wait(
        &self,
        timeout: Option<Duration>,
        clock: Clock,
    ) -> Option<Result<StopReport, Error>> {
        let mut result = self.result.lock();
        let until = timeout.map(|timeout| clock.now() + timeout.min(LONGEST));
        while result.is_none() {
            match until {
                None => self.has_result.wait(&mut result),
                Some(until) => {
                    if self.has_result.wait_until(&mut result, until).timed_out() {
                        break;
                    }
                }
            }
        }
        result.clone()
    }
}
