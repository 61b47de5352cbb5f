//! Tracks what the transaction thread is waiting for, and why.
//!
//! librdkafka retries most failures of a transaction internally, and its calls only time out. The
//! errors appear only in its log, and retriable broker errors only at debug level. The producer
//! therefore runs with [`DEBUG_CONTEXTS`], and the last error in its log is kept as the probable
//! cause.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::release::Release;
use crate::properties::Properties;

/// The values of librdkafka's `debug` that report retries and a broker's request versions. They log
/// per request, not per message.
pub(crate) const DEBUG_CONTEXTS: &str = "eos,msg,feature";

/// Part of the error text of `CONCURRENT_TRANSACTIONS`. That error is routine: a transaction that
/// closely follows another usually gets it once.
const ROUTINE: &str = "concurrent operation";

/// How long a connection error counts as current. librdkafka logs a recurring error only every
/// 30 s, and the additional time allows for the reconnect backoff.
const RELOGGED_WITHIN: Duration = Duration::from_secs(45);

/// The current step and the latest errors, shared by the transaction thread, its producers and the
/// source.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    step: Mutex<&'static str>,
    last_error: Mutex<Option<String>>,
    /// The last connection error and its time. The error is kept after a transaction ends, because
    /// the broken connection may also affect the next transaction.
    connection_error: Mutex<Option<(String, Instant)>>,
    /// The transaction coordinator's address, which librdkafka omits from timeouts.
    coordinator: Mutex<Option<String>>,
    interruptions: AtomicU64,
    release: Release,
}

impl Activity {
    pub(super) fn set_step(&self, step: &'static str) {
        *self.step.lock() = step;
    }

    pub(super) fn step(&self) -> &'static str {
        *self.step.lock()
    }

    pub(super) fn release(&self) -> &Release {
        &self.release
    }

    /// Records the error or coordinator change in a line of the producer's log.
    pub(crate) fn on_log(
        &self,
        facility: &str,
        is_debug: bool,
        text: &str,
        properties: &Properties,
    ) {
        if let Some((_, change)) = text.split_once(" -> ").filter(|_| facility == "TXNCOORD") {
            let name = change.split_once(": ").map(|(name, _)| name);
            *self.coordinator.lock() = name.filter(|name| *name != "(none)").map(str::to_owned);
        }
        if facility == "APIVERSION" {
            return self.release.on_api_version(text);
        }
        // Keep only root causes. Other failures, such as a message timeout, are consequences of
        // these.
        let is_cause = match facility {
            "FAIL" | "REQTMOUT" if is_debug => false, // An idle connection was closed.
            "FAIL" | "REQTMOUT" => {
                self.interruptions.fetch_add(1, Ordering::Relaxed);
                true
            }
            // Error names that start with an underscore are local errors, which are logged
            // separately.
            "ENDTXN" => !text.contains("NO_ERROR") && !text.contains("returned _"),
            "TXNAPI" | "APIRESULT" | "OPREQ" => false, // They repeat an error.
            _ => text.contains("Broker: "),
        };
        if is_cause && !(text.contains(ROUTINE) && self.has_error()) {
            let thread = text.split_once("]: ").filter(|(name, _)| name.starts_with("[thrd:"));
            let error = self.with_address(thread.map_or(text, |(_, text)| text));
            let error = properties.redact(&error);
            if facility == "FAIL" {
                *self.connection_error.lock() = Some((error.clone(), Instant::now()));
            }
            // Add the connection error, because a request also times out while it waits for a
            // connection.
            let error =
                if facility == "REQTMOUT" { self.with_connection_error(&error) } else { error };
            *self.last_error.lock() = Some(error);
        }
    }

    fn with_address(&self, error: &str) -> String {
        match (error.split_once(": "), &*self.coordinator.lock()) {
            (Some((name, rest)), Some(address)) if name.starts_with("TxnCoordinator/") => {
                format!("transaction coordinator {address}: {rest}")
            }
            _ => error.to_owned(),
        }
    }

    /// Returns how often a connection has failed or a request has timed out.
    pub(super) fn interruptions(&self) -> u64 {
        self.interruptions.load(Ordering::Relaxed)
    }

    pub(super) fn has_error(&self) -> bool {
        self.last_error.lock().as_ref().is_some_and(|error| !error.contains(ROUTINE))
    }

    pub(crate) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    /// Appends the last error, if there is one, to the description of a failure.
    pub(crate) fn with_cause(&self, failure: &str) -> String {
        if let Some(error) = &*self.last_error.lock() {
            return format!("{failure}; last error: {error}");
        }
        self.with_connection_error(failure)
    }

    /// Appends the last connection error, if it may still apply.
    fn with_connection_error(&self, failure: &str) -> String {
        match &*self.connection_error.lock() {
            Some((error, at)) if at.elapsed() < RELOGGED_WITHIN => {
                format!("{failure}; earlier error: {error}")
            }
            _ => failure.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_redacted_and_survives_routine_lines() {
        let (activity, mut properties) = (Activity::default(), Properties::default());
        properties.set("sasl.password".to_owned(), "open sesame".to_owned());
        activity.on_log("FAIL", false, "[thrd:h:1]: h:1: open sesame was rejected", &properties);
        activity.on_log("FAIL", true, "h:2: Connection max idle time exceeded", &properties);
        activity.on_log("ADDPARTS", true, &format!("Broker: another {ROUTINE}"), &properties);
        activity.on_log("ENDTXN", true, "EndTxn returned NO_ERROR", &properties);
        assert_eq!(activity.with_cause("x"), "x; last error: h:1: <redacted> was rejected");
        assert_eq!(activity.interruptions(), 1);
    }

    #[test]
    fn a_timeout_names_the_coordinators_address() {
        let (activity, properties) = (Activity::default(), Properties::default());
        let change =
            "Transaction coordinator changed from (none) -> h:1/3: FindCoordinator response";
        activity.on_log("TXNCOORD", true, change, &properties);
        activity.on_log("REQTMOUT", false, "TxnCoordinator/3: Timed out", &properties);
        let expected = "x; last error: transaction coordinator h:1/3: Timed out";
        assert_eq!(activity.with_cause("x"), expected);
    }

    #[test]
    fn a_connection_error_explains_a_stall_of_the_next_job() {
        let activity = Activity::default();
        activity.on_log("FAIL", false, "h:1: Disconnected", &Properties::default());
        activity.clear_error();
        assert!(!activity.has_error());
        assert_eq!(activity.with_cause("x"), "x; earlier error: h:1: Disconnected");
    }

    #[test]
    fn timeouts_do_not_hide_the_connection_error_that_causes_them() {
        let (activity, properties) = (Activity::default(), Properties::default());
        activity.on_log("FAIL", false, "h:1: Disconnected", &properties);
        activity.on_log("REQTMOUT", false, "Timed out 1", &properties);
        activity.on_log("REQTMOUT", false, "Timed out 2", &properties);
        let expected = "x; last error: Timed out 2; earlier error: h:1: Disconnected";
        assert_eq!(activity.with_cause("x"), expected);

        activity.on_log("ADDPARTS", true, "Broker: Not coordinator", &properties);
        assert_eq!(activity.with_cause("x"), "x; last error: Broker: Not coordinator");
    }
}
