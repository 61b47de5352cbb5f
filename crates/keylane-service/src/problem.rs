//! A problem that the service or the forwarder detects, and the engine does not. This is not public
//! API.
//!
//! A detector only says what is wrong now. The member's problem list keeps each problem's age, logs
//! it once, and passes it to health and the metrics.

use std::time::Duration;

use log::Level;

/// Something that is wrong now. Its kind and its subject identify it while its text changes.
#[derive(Debug, Clone)]
#[must_use]
pub struct Problem {
    pub(crate) severity: Severity,
    /// The kind, as the manual names it.
    pub(crate) kind: &'static str,
    pub(crate) subject: String,
    pub(crate) what: String,
    /// The line for the log, or `None` if the problem is not logged.
    pub(crate) log_line: Option<String>,
    /// How long health lists the problem, or `None` for as long as it is detected.
    pub(crate) listed_for: Option<Duration>,
    /// Whether the metric `keylane_key_problems` counts the problem.
    pub(crate) concerns_keys: bool,
}

/// How a [`Problem`] affects health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The problem is only logged.
    Advice,
    /// Health lists the problem, which also occurs in a valid setup.
    Notice,
    /// Health lists the problem, and is degraded.
    Error,
}

impl Problem {
    /// Creates a problem. `what` says what is wrong, and what an operator can do.
    pub fn new(
        severity: Severity,
        kind: &'static str,
        subject: impl Into<String>,
        what: String,
    ) -> Self {
        Self {
            severity,
            kind,
            subject: subject.into(),
            log_line: Some(what.clone()),
            what,
            listed_for: None,
            concerns_keys: false,
        }
    }

    /// Replaces the text in the log, which must show no tenants and no control characters.
    pub fn logged_as(self, line: String) -> Self {
        Self { log_line: Some(line), ..self }
    }

    pub(crate) fn without_log(self) -> Self {
        Self { log_line: None, ..self }
    }

    /// Writes the problem to the log.
    pub fn log(&self) {
        let Some(line) = &self.log_line else { return };
        let level = if self.severity == Severity::Error { Level::Error } else { Level::Warn };
        log::log!(level, "{line}");
    }
}
