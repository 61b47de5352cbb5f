//! Dead letters, and the trait for sinks that store them.

pub(crate) mod label;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::{Message, SourceError};

/// A message that will not be retried, and the reason.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message, with key and payload unchanged, detached from its fetch buffer.
    pub message: Message,
    /// The number of attempts, including those of earlier processes if the source reports them.
    pub attempts: u32,
    /// Why the message was dead-lettered.
    pub reason: DeadLetterReason,
    /// The result of the consumer's routing function, if it has one.
    pub routing_key: Option<Bytes>,
    /// The message's tenant, if the consumer has tenants.
    pub tenant: Option<Bytes>,
}

impl DeadLetter {
    /// The header with the time of dead-lettering, as text: milliseconds since 1970 (UTC). Retry
    /// delays are measured from this time.
    pub const GIVEN_UP_AT: &str = "keylane-given-up-at";
    /// The header with the topic on which the message failed.
    pub const ORIGIN_TOPIC: &str = "keylane-origin-topic";
    /// The header with the broker of the original message's queue, on RocketMQ.
    pub const ORIGIN_BROKER: &str = "keylane-origin-broker";
    /// The header with the index of the original message's queue.
    pub const ORIGIN_PARTITION: &str = "keylane-origin-partition";
    /// The header with the original message's offset.
    pub const ORIGIN_OFFSET: &str = "keylane-origin-offset";
    /// The header with the original message's timestamp, or -1 if it had none. If the header is
    /// absent, the dead letter itself carries the original timestamp.
    pub const ORIGIN_TIMESTAMP: &str = "keylane-origin-timestamp";
    /// The header with the number of attempts.
    pub const ATTEMPTS: &str = "keylane-attempts";
    /// The header with the reason.
    pub const REASON: &str = "keylane-reason";
    /// The header with the size of a payload that was too large to store.
    pub const PAYLOAD_LEFT_OUT: &str = "keylane-payload-left-out";
    /// The header with the routing key, [encoded](Self::label_headers) as text.
    pub const ROUTING_KEY: &str = "keylane-routing-key";
    /// The header with the tenant, [encoded](Self::label_headers) as text.
    pub const TENANT: &str = "keylane-tenant";

    /// Creates a dead letter without a routing key or a tenant.
    pub fn new(message: Message, attempts: u32, reason: DeadLetterReason) -> Self {
        Self { message, attempts, reason, routing_key: None, tenant: None }
    }

    /// Returns the names and values of the headers that a sink stores for the routing key and the
    /// tenant.
    ///
    /// A value is text that every broker accepts. It holds the first 1,024 bytes of the routing key
    /// or tenant; `%`, ASCII control characters and invalid UTF-8 are percent-encoded, and an empty
    /// value is a single `%`.
    pub fn label_headers(&self) -> impl Iterator<Item = (&'static str, String)> {
        [(Self::ROUTING_KEY, &self.routing_key), (Self::TENANT, &self.tenant)]
            .into_iter()
            .filter_map(|(name, value)| Some((name, label::encode(value.as_ref()?))))
    }
}

/// Why a message was dead-lettered.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// The message's retries are exhausted. Contains the last error.
    AttemptsExhausted(Arc<str>),
    /// The listener dead-lettered the message, with this reason.
    Listener(Arc<str>),
    /// An operator's action or a rule dead-lettered the message; the text says which.
    Operator(Arc<str>),
}

impl fmt::Display for DeadLetterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AttemptsExhausted(error) => write!(f, "attempts exhausted, last error: {error}"),
            Self::Listener(reason) => write!(f, "given up by the listener: {reason}"),
            Self::Operator(reason) => f.write_str(reason),
        }
    }
}

/// Stores dead letters. A message is finished only once its [`Ack`] reports success.
///
/// A sink runs on its own thread, so it may block, and receives letters one at a time. It may
/// acknowledge them later, from any thread; the message's lane is blocked until then. A retryable
/// failure is retried with backoff. After a fatal failure, the engine's option `refused_letters`
/// applies.
///
/// When an operator dead-letters a key's backlog, up to 256 of its letters are sent without waiting
/// for acknowledgements. Store them in the order of the calls.
///
/// ```
/// use keylane_source::{Ack, DeadLetter, DeadLetterSink, SourceError};
/// # fn insert(_: &DeadLetter) -> std::io::Result<()> { Ok(()) }
///
/// struct Table;
/// impl DeadLetterSink for Table {
///     fn send(&mut self, letter: DeadLetter, ack: Ack) {
///         // Acknowledge only once the key, the payload and the headers are durable.
///         match insert(&letter) {
///             Ok(()) => ack.done(),
///             Err(error) => ack.failed(SourceError::retryable(format!("insert: {error}"))),
///         }
///     }
/// }
/// ```
#[doc(alias("dlq"))]
pub trait DeadLetterSink: Send {
    /// Starts to store the dead letter, and reports through `ack` when it is durable.
    fn send(&mut self, letter: DeadLetter, ack: Ack);

    /// Returns the topic that the sink writes to, so that a subscription by pattern omits it.
    /// Default: `None`.
    fn topic(&self) -> Option<&str> {
        None
    }

    /// Flushes and releases resources. Called once, after the last dead letter.
    fn close(&mut self) {}
}

/// Reports the result of storing one dead letter. Dropping it unused reports a failure.
pub struct Ack(Option<Report>);

type Report = Box<dyn FnOnce(Result<(), SourceError>) + Send>;

impl Ack {
    /// Creates an acknowledgement that calls `report`, which must not block.
    pub fn new(report: impl FnOnce(Result<(), SourceError>) + Send + 'static) -> Self {
        Self(Some(Box::new(report)))
    }

    /// Reports that the dead letter is stored, which finishes its message.
    pub fn done(mut self) {
        self.report(Ok(()));
    }

    /// Reports that the dead letter was not stored. After a retryable error, the dead letter is
    /// sent again. A fatal error rejects this letter permanently, for example because it exceeds
    /// the topic's size limit, and does not affect others.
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
