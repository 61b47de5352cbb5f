//! Errors that tell the engine what a failure means, for use with `?`.

use std::cell::Cell;
use std::error::Error;
use std::fmt::{self, Write};
use std::time::Duration;

use crate::outcome::BoxError;
use crate::text::error_chain;

/// Bounds the search in a chain of causes, which may be cyclic.
const DEPTH_MAX: usize = 64;

/// Marks a listener's error as one that no retry can fix. It acts as
/// [`Outcome::Malformed`](crate::Outcome::Malformed): the message is dead-lettered without retries,
/// within the [dead-letter budget](crate::DeadLetterBudget). Without a sink, it is a failed
/// attempt.
///
/// It is also recognized as the cause of another error, and as the argument of anyhow's `context`. A
/// batch that returns it is split until the message is alone.
///
/// ```
/// use keylane::{Message, Permanent};
///
/// fn amount(message: &Message) -> anyhow::Result<i64> {
///     let payload = message.payload().ok_or_else(|| Permanent::new("a tombstone"))?;
///     Ok(serde_json::from_slice(payload).map_err(Permanent::new)?)
/// }
/// ```
pub struct Permanent(Marker);

/// Marks a listener's error as an outage of the downstream service, which is not the message's
/// fault. It acts as [`Outcome::unavailable`](crate::Outcome::unavailable), for every message of a
/// batch. It is recognized in the same places as [`Permanent`].
///
/// ```
/// use std::net::TcpStream;
///
/// fn connect() -> anyhow::Result<TcpStream> {
///     Ok(TcpStream::connect("localhost:25").map_err(keylane::Unavailable::new)?)
/// }
/// ```
#[doc(alias("Transient", "ServiceUnavailable"))]
pub struct Unavailable(Marker);

/// An error that means "retry after this delay", as an HTTP 429 does. It acts as
/// [`Outcome::Throttled`](crate::Outcome::Throttled), for every message of a batch. It is
/// recognized in the same places as [`Permanent`].
///
/// ```
/// use std::time::Duration;
///
/// fn check(status: u16) -> anyhow::Result<()> {
///     anyhow::ensure!(status != 429, keylane::Throttled::new(Duration::from_secs(5)));
///     Ok(())
/// }
/// ```
#[doc(alias("RetryAfter", "RateLimited"))]
pub struct Throttled(Marker);

/// What a marked error says about its failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    Permanent,
    Unavailable { retry_after: Option<Duration> },
    Throttled(Duration),
}

/// The `source()` of a marked error. anyhow hides the type of an error that it converts to a
/// [`BoxError`], but not the types of its causes.
#[derive(Debug)]
struct Marker {
    mark: Mark,
    error: BoxError,
}

impl Permanent {
    /// Wraps an error or a text, which becomes the dead letter's reason.
    pub fn new(error: impl Into<BoxError>) -> Self {
        Self(Marker { mark: Mark::Permanent, error: error.into() })
    }
}

impl Unavailable {
    /// Wraps an error or a text, which logs and health show.
    pub fn new(error: impl Into<BoxError>) -> Self {
        Self(Marker { mark: Mark::Unavailable { retry_after: None }, error: error.into() })
    }

    /// Sets the delay that the service has requested.
    #[must_use]
    pub fn with_retry_after(mut self, delay: impl Into<Option<Duration>>) -> Self {
        self.0.mark = Mark::Unavailable { retry_after: delay.into() };
        self
    }

    /// Returns the delay that the service has requested, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self.0.mark {
            Mark::Unavailable { retry_after } => retry_after,
            Mark::Permanent | Mark::Throttled(_) => None,
        }
    }
}

/// Compares the delays, and the texts of the errors and their causes.
impl PartialEq for Unavailable {
    fn eq(&self, other: &Self) -> bool {
        self.0.mark == other.0.mark && error_chain(self) == error_chain(other)
    }
}

impl Eq for Unavailable {}

impl Throttled {
    /// Takes the delay that the service has requested.
    pub fn new(delay: Duration) -> Self {
        let error = format!("throttled for {delay:?}").into();
        Self(Marker { mark: Mark::Throttled(delay), error })
    }
}

impl Mark {
    /// Returns the outermost mark of the error and its causes.
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        let chain = std::iter::successors(Some(error), |&error| error.source());
        chain.take(DEPTH_MAX).find_map(|error| match error.downcast_ref::<Marker>() {
            Some(marker) => Some(marker.mark),
            None => Self::displayed_by(error),
        })
    }

    /// Returns the mark of an error whose whole text is that of a marked error.
    ///
    /// The argument of anyhow's `context` is no cause, and its type is hidden. Only its `Display`
    /// implementation can be reached, so a [`Marker`] responds to this search in place of its text.
    fn displayed_by(error: &dyn Error) -> Option<Self> {
        let search = Search::begin();
        let mut text = TextDetector { has_text: false };
        write!(text, "{error}").ok()?;
        if text.has_text { None } else { search.end() }
    }
}

thread_local! {
    static SEARCH: Cell<SearchState> = const { Cell::new(SearchState::Idle) };
}

#[derive(Debug, Clone, Copy)]
enum SearchState {
    Idle,
    Running { found: Option<Mark> },
}

/// This thread's search for a mark in an error's text. It also ends if formatting panics.
struct Search {
    before: SearchState,
}

impl Search {
    fn begin() -> Self {
        Self { before: SEARCH.replace(SearchState::Running { found: None }) }
    }

    /// Passes a mark to the running search. Returns whether there is one.
    fn offer(mark: Mark) -> bool {
        let SearchState::Running { found } = SEARCH.get() else { return false };
        SEARCH.set(SearchState::Running { found: found.or(Some(mark)) });
        true
    }

    fn end(self) -> Option<Mark> {
        let SearchState::Running { found } = SEARCH.replace(self.before) else { return None };
        found
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        SEARCH.set(self.before);
    }
}

struct TextDetector {
    has_text: bool,
}

impl Write for TextDetector {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.has_text |= !text.is_empty();
        Ok(())
    }
}

macro_rules! marked_errors {
    ($($name:ident)*) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($name)).field(&self.0.error).finish()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl Error for $name {
            fn source(&self) -> Option<&(dyn Error + 'static)> {
                Some(&self.0)
            }
        }
    )*};
}

marked_errors!(Permanent Unavailable Throttled);

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if Search::offer(self.mark) { Ok(()) } else { self.error.fmt(f) }
    }
}

impl Error for Marker {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}
