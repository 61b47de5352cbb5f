//! Stores a listener's outputs at least once and in order per key, with an idempotent producer.
//!
//! | module | job |
//! | --- | --- |
//! | [`sender`] | the thread that enqueues the engine's batches, and replaces its producer |
//! | [`flight`] | one batch in progress: which outputs may be enqueued, and which are unsent |
//! | [`tally`] | counts the delivery reports |
//! | [`destinations`] | the topics and partitions that exist |
//! | [`search`] | finds the output that is to blame for a refused batch |
//! | [`flaw`] | why a topic refuses an output, and which other outputs it would refuse |
//! | [`rejections`] | the outputs that cannot be stored, for the engine's check |
//!
//! [Transactions](crate::transactions) use the last four too. The first batch starts the thread
//! and its producer, so a consumer without outputs has neither.
//!
//! librdkafka retries an output by itself. Those retries must end before the next owner of the
//! output's input partition sends newer ones. So the source *withdraws* all outputs in flight when
//! it gives up such a partition, or when the partition's lease ends. If the whole process is
//! suspended, the messages' timeout has the same effect, because it is shorter than the lease.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SendError, Sender, channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

use keylane_source::{OutputBatch, OutputCheck, OutputSink, QueueId, SourceError, Unsent};
use parking_lot::Mutex;

use crate::producer::{KafkaProducer, KafkaProducerBuilder};
use crate::signal::Signal;

pub(crate) mod destinations;
pub(crate) mod flaw;
mod flight;
pub(crate) mod rejections;
pub(crate) mod search;
mod sender;
pub(crate) mod tally;

use rejections::Rejections;

/// A batch's queue, and its outputs that were not stored.
pub(crate) type BatchResult = (QueueId, Result<(), Unsent>);

/// The number of withdrawals so far. A batch is sent only in the generation that has accepted it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Generation(u64);

enum Input {
    Batch(OutputBatch, Generation),
    /// Delivery reports have arrived, or the outputs were withdrawn.
    Wake,
    Close,
}

/// Lets the source thread withdraw outputs, even while the sender waits for a broker. The sender
/// holds its lock while it enqueues, so no output follows a withdrawal.
#[derive(Default)]
struct Gate {
    generation: Generation,
    producer: Option<KafkaProducer>,
}

/// Passes results to the source thread.
#[derive(Clone)]
struct Reporter {
    results: Sender<BatchResult>,
    signal: Arc<Signal>,
}

impl Reporter {
    fn report(&self, queue: QueueId, result: Result<(), Unsent>) {
        // Fails only if the source has been dropped.
        drop(self.results.send((queue, result)));
        self.signal.activity();
    }

    fn fail(&self, batch: OutputBatch, reason: &str) {
        let error = SourceError::retryable(format!("send outputs: {reason}"));
        self.report(batch.queue, Err(Unsent::all(batch, error)));
    }
}

/// The source thread's handle to the thread that sends outputs.
pub(crate) struct Sink {
    config: KafkaProducerBuilder,
    output_max: usize,
    rejections: Arc<Rejections>,
    gate: Arc<Mutex<Gate>>,
    /// A copy of the gate's, which only this handle changes.
    generation: Generation,
    /// The thread's inbox, once it runs.
    inbox: Option<Sender<Input>>,
    reporter: Reporter,
    results: Receiver<BatchResult>,
    /// The queues whose batch may still be sent, each with the end of its lease.
    in_flight: HashMap<QueueId, Option<Instant>>,
}

impl Sink {
    /// `signal` is raised after each result. Invalid settings fail each batch instead of the source,
    /// because most sources have no outputs.
    pub(crate) fn new(
        config: KafkaProducerBuilder,
        session: Duration,
        signal: Arc<Signal>,
    ) -> Self {
        let (sender, results) = channel();
        Self {
            output_max: config.output_max().unwrap_or(usize::MAX),
            // More than half of a lease is left while the member's heartbeats succeed.
            config: config.with_timeout_max(session / 2),
            rejections: Arc::default(),
            gate: Arc::default(),
            generation: Generation::default(),
            inbox: None,
            reporter: Reporter { results: sender, signal },
            results,
            in_flight: HashMap::new(),
        }
    }

    pub(crate) fn take_result(&mut self) -> Option<BatchResult> {
        self.inbox.as_ref()?;
        let (queue, result) = self.results.try_recv().ok()?;
        self.in_flight.remove(&queue);
        Some((queue, result))
    }

    /// Returns when the first lease of a batch in flight ends.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.in_flight.values().flatten().min().copied()
    }

    pub(crate) fn withdraw_expired(&mut self, now: Instant) {
        if self.due().is_some_and(|deadline| deadline <= now) {
            self.withdraw();
        }
    }

    /// Stops sending the outputs of partitions that this member no longer owns.
    pub(crate) fn withdraw_from(&mut self, queues: &[QueueId]) {
        if queues.iter().any(|queue| self.in_flight.contains_key(queue)) {
            self.withdraw();
        }
    }

    /// Fails every batch in flight, because librdkafka cannot purge single messages. The engine
    /// repeats the batches of the queues that it still owns.
    pub(crate) fn withdraw(&mut self) {
        self.in_flight.clear();
        self.generation.0 += 1;
        let mut gate = self.gate.lock();
        gate.generation = self.generation;
        if let Some(producer) = &gate.producer {
            producer.purge();
        }
        if let Some(inbox) = &self.inbox {
            drop(inbox.send(Input::Wake));
        }
    }

    fn start(&self) -> Sender<Input> {
        let (inbox, inputs) = channel();
        let sender = sender::Sender::new(self, inbox.clone());
        let thread = Builder::new().name("kafka-outputs".to_owned());
        // Without the thread, `inputs` is dropped and each batch fails.
        if let Err(error) = thread.spawn(move || sender.run(&inputs)) {
            log::error!("kafka: start the thread for outputs: {error}");
        }
        inbox
    }
}

impl OutputSink for Sink {
    fn output_max(&self) -> usize {
        self.output_max
    }

    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        Some(Arc::<Rejections>::clone(&self.rejections))
    }

    fn send(&mut self, batch: OutputBatch) {
        self.in_flight.insert(batch.queue, batch.deadline);
        let inbox = self.inbox.take().unwrap_or_else(|| self.start());
        let sent = self.inbox.insert(inbox).send(Input::Batch(batch, self.generation));
        if let Err(SendError(Input::Batch(batch, _))) = sent {
            self.reporter.fail(batch, "their thread is not running");
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.withdraw();
        if let Some(inbox) = &self.inbox {
            drop(inbox.send(Input::Close));
        }
    }
}

#[cfg(test)]
mod tests;
