//! The thread that enqueues the engine's batches, and reports their results.
//!
//! The batches of all queues share one producer, and are in flight together. A refused request is a
//! fatal error for that producer (`enable.gapless.guarantee`), because it would otherwise store the
//! outputs behind the refused ones. The next batch then gets a new producer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use keylane_source::{Output, OutputBatch, SourceError};
use parking_lot::Mutex;

use super::destinations::{Destinations, RECHECK_EVERY};
use super::flight::{Flight, Sequenced};
use super::rejections::Rejections;
use super::search::Search;
use super::tally::{Reports, Tally};
use super::{Gate, Generation, Input, Reporter, Sink};
use crate::producer::KafkaProducer;
use crate::transactions::Activity;

/// How long a failed producer may await the responses to its requests in flight. Outputs without a
/// response are sent again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

const WITHDRAWN: &str = "they were withdrawn, because a partition's assignment or lease has ended";

pub(super) struct Sender {
    search: Search,
    gate: Arc<Mutex<Gate>>,
    inbox: mpsc::Sender<Input>,
    reporter: Reporter,
    rejections: Arc<Rejections>,
    destinations: Destinations,
    activity: Arc<Activity>,
    connection: Option<Connection>,
}

/// A producer, and what belongs to its sequence numbers.
struct Connection {
    producer: KafkaProducer,
    generation: Generation,
    tally: Arc<Tally>,
    sequenced: Sequenced,
    /// The batches in flight, by the number of their first current output.
    flights: BTreeMap<usize, Flight>,
    /// Whether librdkafka has refused to enqueue an output, whose report will therefore never arrive.
    has_refused: bool,
}

impl Connection {
    fn output(&self, number: usize) -> Option<&Output> {
        let (first, flight) = self.flights.range(..=number).next_back()?;
        flight.current().get(number - first)
    }

    fn has_failed(&self) -> bool {
        self.has_refused || self.producer.has_refusal() || self.producer.has_fatal_error()
    }
}

impl Sender {
    pub(super) fn new(sink: &Sink, inbox: mpsc::Sender<Input>) -> Self {
        Self {
            search: Search::new(sink.config.clone()),
            gate: Arc::clone(&sink.gate),
            inbox,
            reporter: sink.reporter.clone(),
            rejections: Arc::clone(&sink.rejections),
            destinations: Destinations::new(Arc::clone(&sink.rejections)),
            activity: Arc::default(),
            connection: None,
        }
    }

    pub(super) fn run(mut self, inputs: &Receiver<Input>) {
        loop {
            let input = inputs.recv_timeout(RECHECK_EVERY);
            if matches!(input, Ok(Input::Close) | Err(RecvTimeoutError::Disconnected)) {
                self.gate.lock().producer = None;
                return;
            }
            self.report_complete();
            if let Ok(Input::Batch(batch, generation)) = input {
                self.accept(batch, generation);
            }
            self.retire_if_failed();
            self.recheck_rejections();
        }
    }

    fn accept(&mut self, mut batch: OutputBatch, generation: Generation) {
        if let Err(reason) = self.prepare(&mut batch, generation) {
            return self.reporter.fail(batch, &reason);
        }
        let connection = self.connection.as_ref().expect("the batch is prepared");
        let flight = Flight::new(batch, &connection.sequenced);
        self.enqueue(flight);
    }

    /// Checks that the batch can be sent, and selects the partitions of its outputs without a key.
    fn prepare(&mut self, batch: &mut OutputBatch, generation: Generation) -> Result<(), String> {
        self.rejections.check_flaws(&batch.outputs)?;
        self.connect()?;
        let connection = self.connection.as_mut().expect("it is connected");
        if connection.generation != generation {
            return Err(WITHDRAWN.to_owned());
        }
        self.destinations.verify(&connection.producer, &batch.outputs)?;
        let with_cause = |reason: String| self.activity.with_cause(&reason);
        for run in batch.outputs.chunk_by(|one, next| one.topic() == next.topic()) {
            let topic = run[0].topic();
            let partitions = self.destinations.partitions(topic).map_err(with_cause)?;
            connection.sequenced.set_partitions(topic, partitions);
        }
        self.destinations.place_keyless(&mut batch.outputs, batch.queue)
    }

    fn connect(&mut self) -> Result<(), String> {
        if self.connection.is_some() {
            return Ok(());
        }
        let tally = Arc::new(Tally::new(self.inbox.clone()));
        let config = self.search.config();
        let producer = config.build_gapless(&self.activity, &tally);
        let producer = producer.map_err(|error| error.to_string())?;
        let mut gate = self.gate.lock();
        gate.producer = Some(producer.clone());
        self.connection = Some(Connection {
            producer,
            generation: gate.generation,
            tally,
            sequenced: Sequenced::new(config.partitioner()),
            flights: BTreeMap::new(),
            has_refused: false,
        });
        Ok(())
    }

    /// Enqueues the current outputs of a batch, unless they must no longer be sent. A batch without
    /// any is complete.
    fn enqueue(&mut self, flight: Flight) {
        let connection = self.connection.as_mut().expect("the batch is prepared");
        if flight.current().is_empty() {
            return self.reporter.report(flight.queue, Ok(()));
        }
        let gate = self.gate.lock();
        if gate.generation != connection.generation || flight.is_expired(Instant::now()) {
            drop(gate);
            return self.fail(flight, &[], WITHDRAWN);
        }
        let first = connection.tally.expect(flight.current().len());
        connection.has_refused |=
            connection.producer.send_outputs(flight.current(), first).is_err();
        connection.flights.insert(first, flight);
    }

    fn report_complete(&mut self) {
        let Some(Connection { tally, flights, .. }) = &self.connection else { return };
        let complete: Vec<_> =
            flights.keys().copied().filter(|first| tally.is_complete(*first)).collect();
        // Check after the reports, so that the engine knows of a flaw when it gets the result.
        self.retire_if_failed();
        for first in complete {
            let Some(connection) = &mut self.connection else { return };
            let Some(mut flight) = connection.flights.remove(&first) else { continue };
            let Reports { stored, first_error, .. } = connection.tally.take(first);
            flight.record_openers(&stored, &mut connection.sequenced);
            match first_error {
                Some(error) => {
                    self.destinations.forget_verified();
                    self.fail(flight, &stored, &error.to_string());
                }
                None => {
                    flight.advance();
                    self.enqueue(flight);
                }
            }
        }
    }

    /// Drops a producer that cannot continue, and fails its batches.
    fn retire_if_failed(&mut self) {
        let generation = self.gate.lock().generation;
        let has_old_settings = self.search.abandon_if_old(Instant::now());
        let must_end = |current: &mut Connection| {
            has_old_settings || current.generation != generation || current.has_failed()
        };
        let Some(connection) = self.connection.take_if(must_end) else { return };
        let producer = &connection.producer;
        let is_withdrawn = connection.generation != generation;
        if !is_withdrawn {
            _ = producer.wait_until_idle(DRAIN_TIMEOUT);
        }
        producer.purge();
        self.gate.lock().producer = None;
        self.destinations.forget_verified();
        let failure = producer.take_failure();
        let refused = failure.iter().flat_map(|failure| &failure.refused);
        let resolve = |(number, code): &(usize, _)| Some((*code, connection.output(*number)?));
        let refused: Vec<_> = refused.filter_map(resolve).collect();
        if let Some(verdict) = self.search.on_refusal(&refused, Some(producer), Instant::now()) {
            self.rejections.add(verdict, Instant::now());
        }
        let reason = match &failure {
            _ if is_withdrawn => WITHDRAWN,
            Some(failure) => &failure.text,
            None => "their producer was replaced",
        };
        for (first, mut flight) in connection.flights {
            let Reports { stored, .. } = connection.tally.take(first);
            match stored.contains(&false) {
                true => self.fail(flight, &stored, reason),
                false if flight.advance() => self.fail(flight, &[], reason),
                false => self.reporter.report(flight.queue, Ok(())),
            }
        }
    }

    fn fail(&self, flight: Flight, stored: &[bool], reason: &str) {
        let error = self.activity.with_cause(&format!("send outputs: {reason}"));
        self.activity.clear_error();
        self.reporter.report(flight.queue, Err(flight.fail(stored, SourceError::retryable(error))));
    }

    /// Checks whether a topic that has refused outputs has been created or corrected.
    fn recheck_rejections(&mut self) {
        if self.rejections.is_empty() || self.connect().is_err() {
            return;
        }
        let Some(Connection { producer, .. }) = &self.connection else { return };
        self.destinations.recheck(producer);
        for verdict in self.rejections.take_due() {
            if verdict.still_holds(producer) {
                self.rejections.add(verdict, Instant::now());
            } else {
                self.rejections.remove(&verdict);
            }
        }
    }
}
