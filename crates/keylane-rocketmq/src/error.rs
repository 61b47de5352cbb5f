//! The error type for requests and configuration.

use std::fmt;
use std::sync::Arc;

use keylane_source::SourceError;

use crate::wire::WireError;
use crate::wire::code::response;
use crate::wire::reply::Failure;

/// A request or configuration error. Its message names the operation and its target.
///
/// ```
/// use keylane_rocketmq::Client;
///
/// let error = Client::new(["no port"]).unwrap_err();
/// assert!(error.is_configuration());
/// assert!(error.to_string().contains(r#"name server "no port""#));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Error {
    text: Arc<str>,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Configuration,
    Unreachable,
    /// There was no connection, so the request was not sent.
    Unsent,
    Timeout,
    Refused(i32),
    Denied(i32),
    /// A denial of the credentials themselves, and not of a permission.
    Unauthenticated(i32),
    Unreadable,
    Closed,
}

impl Error {
    pub(crate) fn configuration(text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Configuration }
    }

    pub(crate) fn unreachable(text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Unreachable }
    }

    pub(crate) fn unsent(text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Unsent }
    }

    pub(crate) fn timeout(text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Timeout }
    }

    pub(crate) fn denied(code: i32, text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Denied(code) }
    }

    pub(crate) fn unauthenticated(code: i32, text: impl Into<Arc<str>>) -> Self {
        Self { text: text.into(), kind: Kind::Unauthenticated(code) }
    }

    pub(crate) fn closed() -> Self {
        Self { text: "the client is closed".into(), kind: Kind::Closed }
    }

    /// Prefixes the error's message with the operation that failed.
    #[must_use]
    pub(crate) fn context(self, what: impl fmt::Display) -> Self {
        Self { text: format!("{what}: {}", self.text).into(), kind: self.kind }
    }

    /// The response code, if a broker or name server rejected the request.
    pub fn code(&self) -> Option<i32> {
        match self.kind {
            Kind::Refused(code) | Kind::Denied(code) | Kind::Unauthenticated(code) => Some(code),
            _ => None,
        }
    }

    /// Returns whether a proxy may have failed to reach the broker. Proxies have no response code
    /// for that failure. A 5.3.3 proxy also sends the error under the wrong request id, so the
    /// client sees only a timeout.
    pub(crate) fn is_forwarding_failure(&self) -> bool {
        let is_reported = self.kind == Kind::Refused(response::SYSTEM_ERROR)
            && ["connect to ", "send request to "].iter().any(|text| self.text.contains(text));
        is_reported || self.is_timeout()
    }

    /// Returns whether the request got no response, although the server may have handled it.
    pub(crate) fn is_unanswered(&self) -> bool {
        matches!(self.kind, Kind::Timeout | Kind::Unreachable)
    }

    /// Returns whether a response or a message in it could not be decoded.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.kind == Kind::Unreadable
    }

    /// Whether a proxy refused a message because its topic has another message type.
    pub(crate) fn is_wrong_message_type(&self) -> bool {
        self.kind == Kind::Refused(response::MESSAGE_ILLEGAL)
            && self.text.contains("TopicMessageType")
    }

    /// Whether authentication or authorization failed.
    pub fn is_denied(&self) -> bool {
        matches!(self.kind, Kind::Denied(_) | Kind::Unauthenticated(_))
    }

    pub(crate) fn is_unauthenticated(&self) -> bool {
        matches!(self.kind, Kind::Unauthenticated(_))
    }

    /// Whether an option or argument is invalid, so that a retry cannot help.
    pub fn is_configuration(&self) -> bool {
        self.kind == Kind::Configuration
    }

    /// Whether the request timed out. It may have taken effect.
    pub fn is_timeout(&self) -> bool {
        self.kind == Kind::Timeout
    }

    /// Whether the server could not be reached, or closed the connection before responding.
    pub fn is_unreachable(&self) -> bool {
        matches!(self.kind, Kind::Unreachable | Kind::Unsent)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused { code, remark } => Self {
                text: format!("refused with code {code}: {remark}").into(),
                kind: Kind::Refused(code),
            },
            Failure::Unreadable(error) => error.into(),
        }
    }
}

impl From<WireError> for Error {
    fn from(error: WireError) -> Self {
        Self { text: error.to_string().into(), kind: Kind::Unreadable }
    }
}

impl From<Error> for SourceError {
    fn from(error: Error) -> Self {
        let text = Arc::clone(&error.text);
        if error.is_configuration() { Self::fatal(text) } else { Self::retryable(text) }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Error({:?}: {self})", self.kind)
    }
}

impl std::error::Error for Error {}
