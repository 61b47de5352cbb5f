//! Appends a listener's outputs to the topics of the log.
//!
//! The source may not block, so a thread writes them. It starts with the first batch. Batches that
//! arrive together share one append for each topic.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, SendError, Sender};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

use keylane_source::{Output, OutputBatch, OutputCheck, SourceError, SourceEvent, Unsent};

use crate::error::Kind;
use crate::inbox::Inbox;
use crate::record::RECORD_BYTES_MAX;
use crate::shared::{Core, Shared};
use crate::{Error, Producer, Record};

/// The size of the largest output. A record's encoding adds a few bytes.
pub(crate) const OUTPUT_MAX: usize = RECORD_BYTES_MAX - 1_024;

/// An append ends once it has this many bytes, because it holds a copy of them.
const APPEND_BYTES: usize = 4 << 20;

/// A source's handle to the thread that writes its outputs.
#[derive(Debug, Default)]
pub(crate) struct OutputWriter(Option<(Sender<OutputBatch>, JoinHandle<()>)>);

impl OutputWriter {
    /// Starts to write a batch. Its result arrives in `inbox`.
    pub(crate) fn send(&mut self, batch: OutputBatch, shared: &Arc<Shared>, inbox: &Arc<Inbox>) {
        if self.0.is_none() {
            let (sender, batches) = mpsc::channel();
            let writer = Writer { shared: Arc::clone(shared), inbox: Arc::clone(inbox) };
            let builder = thread::Builder::new().name("keylane-outputs".into());
            self.0 =
                builder.spawn(move || writer.run(&batches)).ok().map(|thread| (sender, thread));
        }
        let sent = match &self.0 {
            Some((sender, _)) => sender.send(batch),
            None => Err(SendError(batch)),
        };
        if let Err(SendError(batch)) = sent {
            let queue = batch.queue;
            let error = SourceError::retryable("append outputs: their thread is not running");
            inbox.result(SourceEvent::outputs_sent(queue, Err(Unsent::all(batch, error))));
        }
    }
}

impl Drop for OutputWriter {
    /// Waits for the thread, so that the log can be opened again at once.
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.0.take() {
            drop(sender);
            // A panic in the thread has already been printed.
            drop(thread.join());
        }
    }
}

struct Writer {
    shared: Arc<Shared>,
    inbox: Arc<Inbox>,
}

/// Locates an output: the index of its batch, and its index in that batch.
type Place = (usize, usize);

impl Writer {
    fn run(&self, inbox: &Receiver<OutputBatch>) {
        while let Ok(first) = inbox.recv() {
            let batches: Vec<_> = std::iter::once(first).chain(inbox.try_iter()).collect();
            for (batch, unsent) in batches.iter().zip(self.write(&batches)) {
                let result = unsent.map_or(Ok(()), Err);
                self.inbox.result(SourceEvent::outputs_sent(batch.queue, result));
            }
        }
    }

    /// Appends all outputs, and returns those that have failed for each batch.
    fn write(&self, batches: &[OutputBatch]) -> Vec<Option<Unsent>> {
        let mut by_topic = BTreeMap::<&str, Vec<Place>>::new();
        for (nth, batch) in batches.iter().enumerate() {
            for (index, output) in batch.outputs.iter().enumerate() {
                by_topic.entry(output.topic()).or_default().push((nth, index));
            }
        }
        let mut unsent: Vec<_> = batches.iter().map(|_| None).collect();
        for (topic, places) in by_topic {
            let mut stored = 0;
            let Err(error) = self.append(topic, batches, &places, &mut stored) else { continue };
            let error = SourceError::retryable(format!("append outputs: {error}"));
            for &(nth, index) in &places[stored..] {
                let of_batch =
                    unsent[nth].get_or_insert_with(|| Unsent::new(Vec::new(), error.clone()));
                of_batch.outputs.push((index, batches[nth].outputs[index].clone()));
            }
        }
        unsent
    }

    /// Appends a topic's outputs in order, and counts those that are `stored`.
    fn append(
        &self,
        topic: &str,
        batches: &[OutputBatch],
        places: &[Place],
        stored: &mut usize,
    ) -> Result<(), Error> {
        let producer = Producer::new(Arc::clone(&self.shared), self.shared.core.topic(topic)?);
        let mut records = producer.batch();
        for (count, &(nth, index)) in (1..).zip(places) {
            let output = &batches[nth].outputs[index];
            let headers: Vec<_> = output.headers().iter().collect();
            let mut record = record(output, &headers);
            if record.key.is_none() && record.queue.is_none() {
                // Outputs without a key keep the order of their messages' queue.
                record.queue = Some(batches[nth].queue.index() % producer.queues());
            }
            records.push(&record)?;
            if records.bytes() >= APPEND_BYTES || count == places.len() {
                producer.append(&mut records)?;
                *stored = count;
            }
        }
        Ok(())
    }
}

fn record<'a>(output: &'a Output, headers: &'a [(&'a [u8], Option<&'a [u8]>)]) -> Record<'a> {
    Record {
        key: output.key(),
        payload: output.payload(),
        headers,
        timestamp_ms: output.timestamp_ms(),
        queue: output.partition(),
    }
}

/// Rejects outputs for a missing topic or queue. It does not keep the log open.
#[derive(Debug)]
pub(crate) struct Destinations(pub(crate) Weak<Core>);

impl Destinations {
    fn find(&self, output: &Output) -> Result<(), Error> {
        let Some(core) = self.0.upgrade() else { return Ok(()) };
        core.topic(output.topic())?.queue(output.partition().unwrap_or(0))?;
        if output.headers().is_empty() {
            return Ok(());
        }
        let headers: Vec<_> = output.headers().iter().collect();
        match record(output, &headers).encoded_max() {
            0..=RECORD_BYTES_MAX => Ok(()),
            size => Err(Error::new(Kind::TooLarge, format!("its encoding has {size} bytes"))),
        }
    }
}

impl OutputCheck for Destinations {
    fn check(&self, output: &Output) -> Result<(), String> {
        self.find(output).map_err(|error| format!("an output cannot be stored: {error}"))
    }
}
