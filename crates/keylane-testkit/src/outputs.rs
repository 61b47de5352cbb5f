//! Outputs in memory, to test a listener that returns them without a broker.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keylane_source::wrapper::Wrapper;
use keylane_source::{
    Commit, FetchLimits, Message, MessageParts, Output, OutputBatch, OutputSink, QueueId, Source,
    SourceError, SourceEvent, SourceWaker, Transactions, Unsent,
};
use parking_lot::Mutex;

use crate::script::Script;

/// The maximum size of an output in bytes, equal to a Kafka source's default.
const OUTPUT_MAX: usize = 1_000_000;

/// Stores a listener's outputs in memory. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct MemoryOutputs(Arc<Mutex<Store>>);

#[derive(Debug, Default)]
struct Store {
    outputs: Vec<Output>,
    /// The response to batches. `None` if they are stored.
    outage: Option<Outage>,
    batches: usize,
    wakers: Vec<SourceWaker>,
    /// The scripts that get a topic's outputs as messages, each with its number of queues.
    readers: Vec<(String, Script, u32)>,
}

impl Store {
    /// Stores the outputs of messages in the queue `input`.
    fn append(&mut self, input: QueueId, outputs: Vec<Output>) {
        for output in outputs {
            for (topic, script, queues) in &self.readers {
                if topic == output.topic() {
                    let queue = QueueId::new(topic, select(&output, input, *queues));
                    script.produce_with(queue, |empty| as_message(&output, &empty));
                }
            }
            self.outputs.push(output);
        }
    }
}

/// Returns the index of an output's queue. As with a broker, a key always gets the same one.
fn select(output: &Output, input: QueueId, queues: u32) -> u32 {
    let hash = |key| BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
    let spread = output.key().map_or(u64::from(input.index()), hash) % u64::from(queues);
    output.partition().unwrap_or_else(|| u32::try_from(spread).expect("it is below `queues`"))
}

fn as_message(output: &Output, empty: &Message) -> Message {
    let [key, payload] =
        [output.key(), output.payload()].map(|part| part.map(Bytes::copy_from_slice));
    let parts = MessageParts::new(key, payload, output.headers().clone(), output.timestamp_ms());
    Message::from_parts(empty.queue(), empty.offset(), parts)
}

#[derive(Debug, Clone)]
enum Outage {
    Silent,
    Failing(SourceError),
}

impl MemoryOutputs {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds outputs to a source, such as a [script](crate::script). As with Kafka's option
    /// `exactly_once`, they are stored when the commit that covers their message succeeds.
    pub fn on<S: Source>(&self, source: S) -> impl Source + use<S> {
        self.wrap(source, true)
    }

    /// Adds outputs to a source. As with every broker by default, they are stored at least once,
    /// before their message is committed.
    pub fn at_least_once_on<S: Source>(&self, source: S) -> impl Source + use<S> {
        self.wrap(source, false)
    }

    fn wrap<S: Source>(&self, source: S, is_transactional: bool) -> Storing<S> {
        self.0.lock().wakers.push(source.waker());
        let stored = self.clone();
        Storing { source, stored, is_transactional, pending: HashMap::new(), batches: Vec::new() }
    }

    /// Feeds the outputs for `topic` to a script, so that one test covers two stages of a pipeline.
    ///
    /// It assigns the topic's first `queues` queues in that script. Each output that is stored from
    /// now on becomes a message in the queue of its key, or in its explicit partition. Outputs
    /// without a key keep the order of their input's queue.
    ///
    /// ```
    /// use keylane::{Consumer, Message, Outcome, Output, QueueId, listen};
    /// use keylane_testkit::outputs::MemoryOutputs;
    /// use keylane_testkit::script::Script;
    ///
    /// let orders = Script::new();
    /// orders.assign(QueueId::new("orders", 0));
    /// orders.produce(QueueId::new("orders", 0), "ann", "5.00");
    /// let invoices = Script::new();
    /// let outputs = MemoryOutputs::new();
    /// outputs.feed("invoices", 2, &invoices);
    ///
    /// for (script, next) in [(&orders, "invoices"), (&invoices, "receipts")] {
    ///     let copy = move |input: &Message| Outcome::DoneWith(vec![Output::copy_of(next, input)]);
    ///     let builder = Consumer::builder(outputs.at_least_once_on(script.source()));
    ///     builder.stop_at_end(true).start(listen::handler(copy))?.wait()?;
    /// }
    /// assert_eq!(outputs.outputs()[1], Output::to("receipts").with_key("ann").with_payload("5.00"));
    /// # Ok::<(), keylane::Error>(())
    /// ```
    ///
    /// # Panics
    ///
    /// If `queues` is zero.
    pub fn feed(&self, topic: &str, queues: u32, script: &Script) {
        assert!(queues > 0, "the topic {topic} needs a queue");
        for index in 0..queues {
            script.assign(QueueId::new(topic, index));
        }
        self.0.lock().readers.push((topic.to_owned(), script.clone(), queues));
    }

    /// Returns the stored outputs, in the order in which they were stored.
    pub fn outputs(&self) -> Vec<Output> {
        self.0.lock().outputs.clone()
    }

    /// Returns how many batches [`at_least_once_on`](Self::at_least_once_on) has received,
    /// including those that have failed or wait.
    pub fn batches(&self) -> usize {
        self.0.lock().batches
    }

    /// Fails those batches with this error, until [`come_back`](Self::come_back).
    pub fn go_away(&self, error: &SourceError) {
        self.set_outage(Some(Outage::Failing(error.clone())));
    }

    /// Leaves those batches without a response, until [`come_back`](Self::come_back).
    pub fn hold(&self) {
        self.set_outage(Some(Outage::Silent));
    }

    /// Stores batches again, including those that are held.
    pub fn come_back(&self) {
        self.set_outage(None);
    }

    fn set_outage(&self, outage: Option<Outage>) {
        let mut store = self.0.lock();
        store.outage = outage;
        let wakers = store.wakers.clone();
        drop(store);
        for waker in wakers {
            waker.wake();
        }
    }
}

struct Storing<S> {
    source: S,
    stored: MemoryOutputs,
    is_transactional: bool,
    /// The outputs of the commits in flight, by queue and tag.
    pending: HashMap<(QueueId, u64), Vec<Output>>,
    batches: Vec<OutputBatch>,
}

impl<S> Storing<S> {
    /// Stores the outputs of the commits among the events from index `first` on, and responds to
    /// the batches.
    fn settle(&mut self, events: &mut Vec<SourceEvent>, first: usize) {
        let mut store = self.stored.0.lock();
        for event in &events[first..] {
            if let SourceEvent::CommitResult { commit, result, .. } = event
                && let Some(outputs) = self.pending.remove(&(commit.queue, commit.tag.0))
                && result.is_ok()
            {
                store.append(commit.queue, outputs);
            }
        }
        let error = match &store.outage {
            Some(Outage::Silent) => return,
            Some(Outage::Failing(error)) => Some(error.clone()),
            None => None,
        };
        for batch in self.batches.drain(..) {
            let queue = batch.queue;
            let result = if let Some(error) = &error {
                Err(Unsent::all(batch, error.clone()))
            } else {
                store.append(queue, batch.outputs);
                Ok(())
            };
            events.push(SourceEvent::outputs_sent(queue, result));
        }
    }
}

impl<S: Source> Transactions for Storing<S> {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        self.pending.insert((commit.queue, commit.tag.0), outputs);
        self.source.commit(commit);
    }
}

impl<S: Source> OutputSink for Storing<S> {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn send(&mut self, batch: OutputBatch) {
        self.stored.0.lock().batches += 1;
        self.batches.push(batch);
        self.source.waker().wake();
    }
}

impl<S: Source> Wrapper for Storing<S> {
    type Inner = S;

    fn inner(&self) -> &Self::Inner {
        &self.source
    }

    fn inner_mut(&mut self) -> &mut Self::Inner {
        &mut self.source
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let polled = self.source.poll(limits, wait, events);
        self.settle(events, before);
        polled
    }

    fn wrap_transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.is_transactional.then_some(self)
    }

    fn wrap_output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        (!self.is_transactional).then_some(self)
    }

    fn wrap_close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let closed = self.source.close(timeout, events);
        self.settle(events, before);
        closed
    }
}
