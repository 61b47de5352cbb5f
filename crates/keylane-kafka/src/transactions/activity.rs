//! What the transaction thread is waiting for, and why.
//!
//! librdkafka retries most failures of a transaction internally, and its calls only time out. The
//! errors appear in its log alone, a broker's retriable ones at debug level. The producer therefore
//! runs with [`DEBUG_CONTEXTS`], and the last error in its log is kept as the probable cause.

use parking_lot::Mutex;

/// The values of librdkafka's `debug` that report retries. They log per request, not per message.
pub(crate) const DEBUG_CONTEXTS: &str = "eos,msg";

/// Part of the text of `CONCURRENT_TRANSACTIONS`, which a transaction that closely follows another
/// usually gets once.
const ROUTINE: &str = "concurrent operation";

/// Shared by the transaction thread, its successive producers and the source.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    step: Mutex<&'static str>,
    last_error: Mutex<Option<String>>,
}

impl Activity {
    pub(super) fn set_step(&self, step: &'static str) {
        *self.step.lock() = step;
    }

    pub(super) fn step(&self) -> &'static str {
        *self.step.lock()
    }

    /// Takes a line of the producer's log. `shown` is called only for an error.
    pub(crate) fn on_log(&self, facility: &str, text: &str, shown: impl FnOnce() -> String) {
        // Other failures, such as a message timeout, are consequences of these.
        let is_cause = match facility {
            "FAIL" | "REQTMOUT" => true,
            "TXNAPI" | "APIRESULT" | "OPREQ" => false, // They repeat an error.
            _ => text.contains("Broker: "),
        };
        if is_cause && !(text.contains(ROUTINE) && self.has_error()) {
            let shown = shown();
            let thread = shown.split_once("]: ").filter(|(name, _)| name.starts_with("[thrd:"));
            *self.last_error.lock() = Some(thread.map_or(&*shown, |(_, text)| text).to_owned());
        }
    }

    pub(super) fn has_error(&self) -> bool {
        self.last_error.lock().as_ref().is_some_and(|error| !error.contains(ROUTINE))
    }

    pub(super) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    /// Appends the last error, if there is one, to the description of a failure.
    pub(super) fn with_cause(&self, failure: &str) -> String {
        match &*self.last_error.lock() {
            Some(error) => format!("{failure}; last error: {error}"),
            None => failure.to_owned(),
        }
    }
}
