//! The engine's error type.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::SourceError;

use crate::report::StopReport;
use crate::text::without_keys;

/// Why a consumer failed to start or to stop cleanly. Cheap to clone.
///
/// Its text omits keys, because it usually ends up in a log. The [report](Self::report) has them.
#[derive(Clone)]
pub struct Error(Arc<Kind>);

enum Kind {
    Config {
        option: &'static str,
        value: String,
        allowed: String,
    },
    Thread {
        name: String,
        cause: std::io::Error,
    },
    Source {
        error: SourceError,
        report: StopReport,
    },
    Stopped {
        reason: String,
        report: StopReport,
    },
    Incomplete {
        reason: String,
        report: StopReport,
    },
    Interrupted {
        reason: String,
        report: StopReport,
    },
    Deadline {
        deadline: Duration,
        report: StopReport,
    },
    FinalCommit {
        report: StopReport,
    },
    Internal {
        what: String,
        report: StopReport,
    },
    NoAnswer {
        waited: Duration,
    },
    InsideListener,
    #[cfg(feature = "tokio")]
    InsideRuntime,
}

impl Error {
    pub(crate) fn config(
        option: &'static str,
        value: impl fmt::Display,
        allowed: impl Into<String>,
    ) -> Self {
        let (value, allowed) = (value.to_string(), allowed.into());
        Self(Arc::new(Kind::Config { option, value, allowed }))
    }

    pub(crate) fn thread(name: String, cause: std::io::Error) -> Self {
        Self(Arc::new(Kind::Thread { name, cause }))
    }

    pub(crate) fn source_failed(error: SourceError, report: StopReport) -> Self {
        Self(Arc::new(Kind::Source { error, report }))
    }

    pub(crate) fn stopped_by_listener(reason: String, report: StopReport) -> Self {
        Self(Arc::new(Kind::Stopped { reason, report }))
    }

    pub(crate) fn incomplete(reason: String, report: StopReport) -> Self {
        Self(Arc::new(Kind::Incomplete { reason, report }))
    }

    pub(crate) fn interrupted(reason: String, report: StopReport) -> Self {
        Self(Arc::new(Kind::Interrupted { reason, report }))
    }

    pub(crate) fn deadline(deadline: Duration, report: StopReport) -> Self {
        Self(Arc::new(Kind::Deadline { deadline, report }))
    }

    pub(crate) fn final_commit(report: StopReport) -> Self {
        Self(Arc::new(Kind::FinalCommit { report }))
    }

    pub(crate) fn internal(what: String, report: StopReport) -> Self {
        Self(Arc::new(Kind::Internal { what, report }))
    }

    pub(crate) fn no_answer(waited: Duration) -> Self {
        Self(Arc::new(Kind::NoAnswer { waited }))
    }

    pub(crate) fn inside_listener() -> Self {
        Self(Arc::new(Kind::InsideListener))
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn inside_runtime() -> Self {
        Self(Arc::new(Kind::InsideRuntime))
    }

    /// Returns whether the configuration was rejected, which happens before any thread or
    /// connection exists.
    pub fn is_config(&self) -> bool {
        matches!(*self.0, Kind::Config { .. })
    }

    /// Returns the option's name, its value and the allowed values, if this is a configuration
    /// error.
    pub fn invalid_option(&self) -> Option<(&str, &str, &str)> {
        match &*self.0 {
            Kind::Config { option, value, allowed } => Some((option, value, allowed)),
            _ => None,
        }
    }

    /// Returns whether the source reported a fatal error.
    pub fn is_source(&self) -> bool {
        matches!(*self.0, Kind::Source { .. })
    }

    /// Returns whether a listener returned [`Outcome::Stop`](crate::Outcome::Stop), or the failure
    /// policy stopped the consumer.
    pub fn is_stopped_by_listener(&self) -> bool {
        matches!(*self.0, Kind::Stopped { .. })
    }

    /// Returns whether a consumer with [`stop_at_end`](crate::ConsumerBuilder::stop_at_end) was
    /// stopped before the end, and nothing else went wrong. Another run continues the backfill.
    pub fn is_interrupted(&self) -> bool {
        matches!(*self.0, Kind::Interrupted { .. })
    }

    /// Returns whether listener calls or hooks were still running at the stop's deadline, or the
    /// source thread did not return in time.
    pub fn is_deadline(&self) -> bool {
        matches!(*self.0, Kind::Deadline { .. } | Kind::NoAnswer { .. })
    }

    /// Returns whether `stop` or `wait` was called inside a listener, an observer or a sink, or on
    /// the only thread of a tokio runtime, which async listeners need. A requested stop proceeds,
    /// but such a caller cannot wait for it, because the stop waits for the caller.
    pub fn is_inside_listener(&self) -> bool {
        match *self.0 {
            Kind::InsideListener => true,
            #[cfg(feature = "tokio")]
            Kind::InsideRuntime => true,
            _ => false,
        }
    }

    /// Returns the report of what was finished, committed and abandoned. `None` if the consumer
    /// never started, or if the caller could not wait for its stop to complete.
    pub fn report(&self) -> Option<&StopReport> {
        match &*self.0 {
            Kind::Source { report, .. }
            | Kind::Stopped { report, .. }
            | Kind::Incomplete { report, .. }
            | Kind::Interrupted { report, .. }
            | Kind::Deadline { report, .. }
            | Kind::FinalCommit { report }
            | Kind::Internal { report, .. } => Some(report),
            Kind::Config { .. }
            | Kind::Thread { .. }
            | Kind::NoAnswer { .. }
            | Kind::InsideListener => None,
            #[cfg(feature = "tokio")]
            Kind::InsideRuntime => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        without_keys(|| self.0.fmt(f))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config { option, value, allowed } => {
                write!(f, "option {option} is {value}; allowed: {allowed}")
            }
            Self::Thread { name, cause } => write!(f, "start thread {name}: {cause}"),
            Self::Source { error, report } => write!(f, "the source failed: {error}; {report}"),
            Self::Stopped { reason, report } => {
                write!(f, "stopped by the listener: {reason}; {report}")
            }
            Self::Incomplete { reason, report } => {
                write!(f, "stop_at_end cannot reach the end: {reason}; {report}")
            }
            Self::Interrupted { reason, report } => {
                write!(f, "the backfill is incomplete: stopped before the end ({reason}); {report}")
            }
            Self::Deadline { deadline, report } => {
                write!(f, "shutdown timed out after {deadline:?}; {report}")
            }
            Self::FinalCommit { report } => write!(f, "the final commit failed; {report}"),
            Self::Internal { what, report } => write!(f, "internal error: {what}; {report}"),
            Self::NoAnswer { waited } => {
                write!(f, "the source did not return within {waited:?}; its thread was abandoned")
            }
            Self::InsideListener => f.write_str(
                "stop requested; waiting for it inside a listener, observer or sink would deadlock",
            ),
            #[cfg(feature = "tokio")]
            Self::InsideRuntime => f.write_str(
                "this would block the only thread of a tokio runtime, which async listeners need: await \
                 `shut_down` in place of `stop`, and `stopped` in place of `wait`",
            ),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Error({self})")
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &*self.0 {
            Kind::Thread { cause, .. } => Some(cause),
            Kind::Source { error, .. } => Some(error),
            _ => None,
        }
    }
}
