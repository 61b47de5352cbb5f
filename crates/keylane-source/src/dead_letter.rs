//! Where messages go that are given up.

use std::fmt;
use std::sync::Arc;

use crate::{Message, SourceError};

/// A message that will not be tried again, and why.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message, key and payload unchanged, in memory of its own.
    pub message: Message,
    /// How often the listener was called for it, earlier processes included where the source says.
    pub attempts: u32,
    /// Why it was given up.
    pub reason: DeadLetterReason,
}

impl DeadLetter {
    /// The header in which a sink notes when it was given the letter: milliseconds since 1970 (UTC), as
    /// text. What tries letters again later goes by it.
    pub const GIVEN_UP_AT: &str = "keylane-given-up-at";
    /// The header with the topic on which the message failed.
    pub const ORIGIN_TOPIC: &str = "keylane-origin-topic";
    /// The header with the broker of its queue, on RocketMQ.
    pub const ORIGIN_BROKER: &str = "keylane-origin-broker";
    /// The header with the index of its queue.
    pub const ORIGIN_PARTITION: &str = "keylane-origin-partition";
    /// The header with its offset.
    pub const ORIGIN_OFFSET: &str = "keylane-origin-offset";
    /// The header with its timestamp, if that was replaced.
    pub const ORIGIN_TIMESTAMP: &str = "keylane-origin-timestamp";
    /// The header with the number of attempts.
    pub const ATTEMPTS: &str = "keylane-attempts";
    /// The header with the reason.
    pub const REASON: &str = "keylane-reason";
    /// The header with the size of a payload that was too large to store.
    pub const PAYLOAD_LEFT_OUT: &str = "keylane-payload-left-out";

    /// A dead letter.
    pub fn new(message: Message, attempts: u32, reason: DeadLetterReason) -> Self {
        Self { message, attempts, reason }
    }
}

/// Why a message was given up.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// It failed as often as the failure policy allows; this is the last error.
    AttemptsExhausted(Arc<str>),
    /// The listener said so, with this reason.
    Listener(Arc<str>),
}

impl fmt::Display for DeadLetterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AttemptsExhausted(error) => write!(f, "attempts exhausted, last error: {error}"),
            Self::Listener(reason) => write!(f, "given up by the listener: {reason}"),
        }
    }
}

/// Stores dead letters. The message counts as finished only once its [`Ack`] says so.
///
/// A sink has a thread of its own, so that it may wait for its broker; letters come one after the
/// other. An acknowledgement may come later and from any thread. As long as a letter is not
/// acknowledged the message's lane is held back. One that fails for now is sent again after a back-off;
/// one that is refused for good is not, and the engine's options say what becomes of its message.
///
/// ```
/// use keylane_source::{Ack, DeadLetter, DeadLetterSink};
///
/// struct Print;
/// impl DeadLetterSink for Print {
///     fn send(&mut self, letter: DeadLetter, ack: Ack) {
///         println!("{:?}: {}", letter.message, letter.reason);
///         ack.done();
///     }
/// }
/// ```
pub trait DeadLetterSink: Send {
    /// Stores the letter, or begins to, and reports through `ack` when it is stored durably.
    fn send(&mut self, letter: DeadLetter, ack: Ack);

    /// Called once, at the end, when no further letter will come: to flush and let go.
    fn close(&mut self) {}
}

/// Reports what became of one dead letter. Dropped unused, it reports a failure.
pub struct Ack(Option<Report>);

type Report = Box<dyn FnOnce(Result<(), SourceError>) + Send>;

impl Ack {
    /// An acknowledgement that calls `report`, which must not wait.
    pub fn new(report: impl FnOnce(Result<(), SourceError>) + Send + 'static) -> Self {
        Self(Some(Box::new(report)))
    }

    /// The letter is stored: its message is finished.
    pub fn done(mut self) {
        self.report(Ok(()));
    }

    /// The letter is not stored. A retryable error means "not now": it will be sent again. A fatal one
    /// means "never", as for a letter that is larger than its topic allows; other letters are not
    /// concerned.
    pub fn failed(mut self, error: SourceError) {
        self.report(Err(error));
    }

    fn report(&mut self, result: Result<(), SourceError>) {
        if let Some(report) = self.0.take() {
            report(result);
        }
    }
}

impl Drop for Ack {
    fn drop(&mut self) {
        self.report(Err(SourceError::retryable("the dead-letter sink dropped the letter's Ack")));
    }
}

impl fmt::Debug for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ack")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn an_ack_reports_exactly_once_and_a_dropped_one_fails() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let ack = || {
            let seen = Arc::clone(&seen);
            Ack::new(move |result| seen.lock().unwrap().push(result.is_ok()))
        };
        ack().done();
        ack().failed(SourceError::retryable("no"));
        drop(ack());
        assert_eq!(*seen.lock().unwrap(), [true, false, false]);
    }
}
