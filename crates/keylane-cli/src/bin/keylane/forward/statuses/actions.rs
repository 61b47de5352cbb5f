//! The default action for each status, and the outcome of each action.
//!
//! The simulator includes this file to judge incidents with the same mapping.

use std::time::Duration;

use super::{Handled, Outcome};

/// The delay of a postponed message, if the endpoint names none.
const DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Done,
    /// Within the dead-letter budget.
    DeadLetter,
    /// A failed attempt.
    Retry,
    /// The endpoint is busy.
    Later,
    /// The same, and one response with `Retry-After` speaks for the whole tenant.
    Hold,
    /// No message can succeed until someone fixes the endpoint, the URL or the credentials.
    Outage,
}

impl Action {
    pub(crate) fn default_for(status: u16, has_retry_after: bool) -> Self {
        match status {
            200..=299 => Self::Done,
            // RFC 9110, section 15.5.14: the condition is temporary.
            413 if has_retry_after => Self::Later,
            400 | 413 | 414 | 415 | 422 | 431 => Self::DeadLetter,
            429 | 503 => Self::Later,
            300..=399 | 401 | 403 | 404 | 405 | 410 => Self::Outage,
            _ => Self::Retry,
        }
    }

    pub(crate) fn outcome(
        self,
        status: u16,
        retry_after: Option<Duration>,
        error: impl FnOnce() -> String,
    ) -> Handled {
        Ok(match (self, retry_after) {
            (Self::Done, _) => Outcome::Done,
            (Self::DeadLetter, _) => Outcome::Reject(error()),
            (Self::Retry, _) => return Err(error().into()),
            (Self::Outage, _) => Outcome::unavailable(error(), None),
            // No tenant spans two routes.
            (Self::Hold, Some(delay)) => Outcome::HoldTenant(delay),
            // It may come from one instance of several, so it holds no other message.
            (_, delay) if status >= 500 => Outcome::unavailable(error(), delay),
            // It concerns the size of this request, not the endpoint.
            (Self::Later, Some(delay)) if status == 413 => Outcome::TryLater(delay),
            (Self::Later, Some(delay)) => Outcome::Throttled(delay),
            (Self::Later | Self::Hold, None) => Outcome::TryLater(DELAY),
        })
    }
}
