//! The consumer's settings for a handler that writes batches to a database.

use std::time::Duration;

use anyhow::Result;
use keylane::source::Source;
use keylane::{BatchOutcome, Consumer, DeadLetterSink};
use keylane::{FailurePolicy, Message, listen};

/// Starts a consumer that passes each batch to `store`.
///
/// # Errors
///
/// The consumer could not start.
pub fn consume(
    source: impl Source + 'static,
    sink: impl DeadLetterSink + 'static,
    store: impl Fn(&[Message]) -> Result<BatchOutcome> + Send + Sync + 'static,
) -> Result<Consumer, keylane::Error> {
    Consumer::builder(source)
        .shards(4) // Each has a connection.
        .batch_max(500)
        .call_timeout(Duration::from_secs(5)) // Below the statement timeout.
        .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)))
        .dead_letters(sink)
        .start(listen::batch_handler(store))
}
