//! The transaction thread: runs one transaction at a time, and replaces its producer when needed.

use std::borrow::Cow;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Instant;

use keylane_source::Output;

use super::refusals::Refusals;
use super::{Failure, Job, Kind, PAUSE, Part, STEP_TIMEOUT, Shared, Step, Stored, offsets, size};
use crate::native::{Code, Group, list_committing};
use crate::outputs::destinations::{Destinations, RECHECK_EVERY, is_unplaced};
use crate::outputs::search::Search;
use crate::producer::{KafkaProducer, KafkaProducerBuilder};
use crate::signal::Signal;
use crate::{Error, acl};

mod probes;
#[cfg(test)]
mod tests;

/// The state of the transaction thread.
pub(super) struct Writer {
    search: Search,
    shared: Arc<Shared>,
    /// The current producer. `None` if it was dropped and has not been replaced yet.
    producer: Option<Arc<KafkaProducer>>,
    /// Whether the producer is initialized, so that it can begin a transaction.
    is_ready: bool,
    /// Whether a producer has been initialized. Only the first checks the broker's release, so that
    /// an upgrade of the brokers stops no running member.
    has_started: bool,
    destinations: Destinations,
}

/// Why a transaction was not committed.
struct Refusal {
    stored: Stored,
    cause: Cause,
    /// The outputs that may have a flaw, each as its index in the transaction and its error.
    refused: Vec<(usize, Code)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// An output was not stored. The job's other commits may succeed without it.
    Output,
    /// No commit of this job can succeed, because the group rejects the job's member id or
    /// generation. The next job uses the current generation.
    Group,
    Other,
}

impl Writer {
    /// Creates the first producer, so that an invalid setting is reported at once.
    pub(super) fn new(config: KafkaProducerBuilder, shared: Arc<Shared>) -> Result<Self, Error> {
        let first = config.build_transactional(shared.id.as_str(), &shared.activity)?;
        let destinations = Destinations::new(Arc::clone(&shared.rejections));
        let producer = Some(Arc::new(first));
        let search = Search::new(config);
        Ok(Self { search, shared, producer, is_ready: false, has_started: false, destinations })
    }

    pub(super) fn run(
        mut self,
        job_receiver: &Receiver<Job>,
        result_sender: &Sender<Vec<Stored>>,
        signal: &Signal,
    ) {
        let mut has_failed = false;
        loop {
            if self.search.abandon_if_old(Instant::now()) {
                self.producer = None;
            }
            // Initialize even without a job: offsets cannot be looked up while an earlier process's
            // transaction is still open.
            let ready = self.make_ready();
            if let Err(failure) = &ready {
                log::debug!("Kafka's producer {:?} is not ready: {}", self.id(), failure.text);
            } else if let Some(producer) = &self.producer {
                self.destinations.recheck(producer);
                self.recheck_flaws();
            }
            let job = match ready {
                Ok(()) => job_receiver.recv_timeout(RECHECK_EVERY),
                Err(_) => job_receiver.recv_timeout(PAUSE),
            };
            match job {
                Ok(job) => {
                    if ready.is_ok() && !has_failed {
                        self.shared.activity.clear_error();
                    }
                    let stored = self.store(&Arc::new(job.group), &job.commits);
                    has_failed = !stored.iter().any(|one| matches!(one, Stored::Yes));
                    if result_sender.send(stored).is_err() {
                        return;
                    }
                    signal.activity();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Stores the commits, and returns one result for each. An output that cannot be stored fails
    /// only its own commit.
    fn store(&mut self, group: &Arc<Group>, commits: &[Part]) -> Vec<Stored> {
        let (stored, cause) = self.store_together(group, commits);
        if cause != Some(Cause::Output) || commits.len() == 1 {
            return stored;
        }
        let mut stored = Vec::new();
        for part in commits {
            let (alone, cause) = self.store_together(group, slice::from_ref(part));
            if cause == Some(Cause::Group) {
                // Fail the remaining commits too. The group would reject each of them, at the cost
                // of an abort and a new producer, while a revoke waits.
                stored.resize(commits.len(), alone[0].clone());
                break;
            }
            stored.extend(alone);
        }
        stored
    }

    /// Stores the commits in one transaction. Returns their results, and the cause if the
    /// transaction failed.
    fn store_together(
        &mut self,
        group: &Arc<Group>,
        commits: &[Part],
    ) -> (Vec<Stored>, Option<Cause>) {
        self.shared.activity.set_step("look up the output topics");
        let verified: Vec<_> = commits.iter().map(|part| self.verify(part)).collect();
        let valid = commits.iter().zip(&verified).filter(|(_, verified)| verified.is_ok());
        let valid: Vec<_> = valid.map(|(part, _)| part).collect();
        let result = if valid.is_empty() { Ok(()) } else { self.transact_and_adapt(group, &valid) };
        let cause = result.as_ref().err().map(|refusal| refusal.cause);
        if cause == Some(Cause::Output) {
            self.destinations.forget_verified();
        }
        if let Err(refusal) = &result
            && !refusal.refused.is_empty()
        {
            self.find_flawed(&refusal.refused, &valid);
        }
        let stored = result.map_or_else(|refusal| refusal.stored, |()| Stored::Yes);
        let rejected = |reason| Stored::No { reason, is_too_long: false };
        let all = verified.into_iter().map(|one| one.map_or_else(rejected, |()| stored.clone()));
        (all.collect(), cause)
    }

    /// Handles refused outputs. Afterwards, either the flawed ones are rejected, or batches are
    /// smaller.
    fn find_flawed(&mut self, refused: &[(usize, Code)], commits: &[&Part]) {
        let outputs: Vec<_> = commits.iter().flat_map(|part| &part.outputs).collect();
        let resolve = |(index, code): &(usize, Code)| Some((*code, *outputs.get(*index)?));
        let failed: Vec<_> = refused.iter().filter_map(resolve).collect();
        let now = Instant::now();
        if let Some(verdict) = self.search.on_refusal(&failed, self.producer.as_deref(), now) {
            self.shared.rejections.add(verdict, now);
        }
        self.producer = None;
    }

    fn verify(&mut self, part: &Part) -> Result<(), String> {
        self.shared.rejections.check_flaws(&part.outputs)?;
        match &self.producer {
            Some(producer) if self.is_ready => self.destinations.verify(producer, &part.outputs),
            _ => Ok(()),
        }
    }

    /// Returns a commit's outputs, with a partition for those that have no key.
    fn place<'a>(&mut self, part: &'a Part) -> Result<Cow<'a, [Output]>, String> {
        let mut outputs = Cow::from(&part.outputs);
        if outputs.iter().any(is_unplaced) {
            self.verify(part)?; // The producer may not have been ready before.
            self.destinations.place_keyless(outputs.to_mut(), part.commit.queue)?;
        }
        Ok(outputs)
    }

    fn transact_and_adapt(&mut self, group: &Arc<Group>, commits: &[&Part]) -> Result<(), Refusal> {
        let start = Instant::now();
        let result = self.transact(group, commits);
        let bytes = commits.iter().map(|part| part.bytes).sum();
        let limit = self.shared.bytes_max.load(Ordering::Relaxed);
        let next = size::next_limit(
            limit,
            bytes,
            start.elapsed(),
            self.search.config().transaction_timeout(),
        );
        self.shared
            .bytes_max
            .store(if result.is_ok() { next } else { next.min(limit) }, Ordering::Relaxed);
        result
    }

    /// Runs one transaction, which stores either all commits or none.
    fn transact(&mut self, group: &Arc<Group>, commits: &[&Part]) -> Result<(), Refusal> {
        self.make_ready().map_err(|failure| self.refuse("begin a transaction", &failure))?;
        let outputs: Result<Vec<_>, _> = commits.iter().map(|part| self.place(part)).collect();
        let outputs = outputs
            .map_err(|text| self.refuse("send an output", &Failure::new(Kind::Step, text)))?;
        self.begin().map_err(|failure| self.refuse("begin a transaction", &failure))?;
        let producer = self.producer.as_ref().expect("it has begun");
        let interruptions = self.shared.activity.interruptions();
        producer.take_failure(); // Of a transaction before, whose messages were dropped.
        self.shared.activity.set_step("add outputs and offsets");
        if let Err((doing, failure)) = fill(producer, group, commits, &outputs) {
            return Err(self.abort(doing, &failure));
        }
        if let Err(failure) = self.confirm_outputs(producer) {
            return Err(self.abort("send the outputs", &failure));
        }
        if self.is_closed() {
            // Abort: the commit was already reported as failed, and a successor may have read the
            // previous offsets.
            let failure = Failure::new(Kind::Transaction, "the source is closed");
            return Err(self.abort("commit", &failure));
        }
        let Err(failure) = self.repeat(Step::Commit) else {
            // If a request was resent, its first copy may still arrive. Replace the producer to get
            // a new producer epoch. Under the old epoch, the late copy would end the next
            // transaction, or add outdated offsets to that transaction.
            if self.shared.activity.interruptions() != interruptions {
                self.producer = None;
            }
            return Ok(());
        };
        self.abort("commit", &failure);
        // The transaction may be committed despite the abort: if the response to the commit was
        // lost, the abort found no open transaction. Initializing a new producer completes or
        // aborts the old producer's transaction.
        log::warn!("Kafka's producer {:?} may have committed or not: {}", self.id(), failure.text);
        while !self.is_closed() && self.make_ready().is_err() {
            std::thread::sleep(PAUSE);
        }
        Err(Refusal { stored: Stored::Unknown, cause: Cause::Other, refused: Vec::new() })
    }

    /// Flushes the outputs, and fails if any was not stored. librdkafka itself would commit a
    /// transaction with an unconfirmed output.
    fn confirm_outputs(&self, producer: &KafkaProducer) -> Result<(), Failure> {
        self.repeat(Step::Flush)?;
        if producer.has_failure() {
            return Err(Failure::new(Kind::Transaction, "an output was not stored"));
        }
        Ok(())
    }

    /// Creates and initializes a producer if needed. Initialization ends the previous producer's
    /// open transaction.
    fn make_ready(&mut self) -> Result<(), Failure> {
        if self.is_closed() {
            // Create no producer after the close. A new producer would fence the source's
            // successor, and could store commits that were already reported as failed.
            return Err(Failure::new(Kind::Producer, "the source is closed"));
        }
        if self.producer.is_none() {
            self.shared.refusals.lock().check(Instant::now())?;
            let made = self.search.config().build_transactional(self.id(), &self.shared.activity);
            let made = made.map_err(|error| Failure::new(Kind::Producer, error))?;
            self.producer = Some(Arc::new(made));
            self.is_ready = false;
        }
        if !self.is_ready {
            let ready = self.step(Step::Init);
            if let Err(failure) = &ready
                && failure.kind != Kind::Step
            {
                self.drop_producer(failure);
                self.shared.refusals.lock().on_refusal(failure, Instant::now());
            }
            ready?;
            self.check_first_broker()?;
            *self.shared.refusals.lock() = Refusals::default();
            self.is_ready = true;
        }
        Ok(())
    }

    fn check_first_broker(&mut self) -> Result<(), Failure> {
        if std::mem::replace(&mut self.has_started, true) {
            return Ok(());
        }
        if let Some(producer) = &self.producer {
            producer.await_log(STEP_TIMEOUT);
        }
        if !self.shared.has_unsound_broker() {
            return Ok(());
        }
        self.shared.is_closed.store(true, Ordering::Relaxed);
        self.shared.is_refused.store(true, Ordering::Relaxed);
        Err(Failure::new(Kind::Producer, "the broker's transactions can lose outputs"))
    }

    fn begin(&mut self) -> Result<(), Failure> {
        self.make_ready()?;
        let begun = self.step(Step::Begin);
        if let Err(failure) = &begun {
            self.drop_producer(failure);
        }
        begun
    }

    /// Aborts the transaction and replaces the producer. Returns the failure to report.
    fn abort(&mut self, doing: &str, failure: &Failure) -> Refusal {
        let refusal = self.refuse(doing, failure);
        if failure.kind == Kind::Producer {
            self.drop_producer(failure);
        } else if let Err(failure) = self.repeat(Step::Abort) {
            self.drop_producer(&failure);
        } else {
            // librdkafka 2.12 reuses the sequence numbers of the outputs that an abort discards,
            // even if the broker has appended those outputs. Under the same producer epoch, the
            // broker would acknowledge a later batch of the same length as a duplicate, and drop
            // it.
            self.producer = None;
            _ = self.make_ready();
        }
        refusal
    }

    fn refuse(&self, doing: &str, failure: &Failure) -> Refusal {
        let mut output = self.producer.as_deref().and_then(KafkaProducer::take_failure);
        let refused =
            output.as_mut().map(|output| std::mem::take(&mut output.refused)).unwrap_or_default();
        let (cause, reason) = match output {
            // After a group error, librdkafka purges the queued outputs and reports each as failed,
            // so those failures are not the cause.
            _ if failure.is_by_group() => (Cause::Group, failure.text.clone()),
            Some(output) => (Cause::Output, output.text),
            None => (Cause::Other, failure.text.clone()),
        };
        let reason =
            self.shared.activity.with_cause(&format!("{doing} as {:?}: {reason}", self.id()));
        let acl = if cause == Cause::Output { acl::to_add_outputs(&reason) } else { String::new() };
        let is_too_long = failure.code == Code::METADATA_TOO_LONG;
        Refusal { stored: Stored::No { reason: reason + &acl, is_too_long }, cause, refused }
    }

    fn id(&self) -> &str {
        self.shared.id.as_str()
    }

    fn is_closed(&self) -> bool {
        self.shared.is_closed.load(Ordering::Relaxed)
    }

    fn drop_producer(&mut self, failure: &Failure) {
        log::warn!("Kafka's producer {:?} is replaced: {}", self.id(), failure.text);
        self.producer = None;
    }

    fn step(&self, step: Step<'_>) -> Result<(), Failure> {
        self.shared.activity.set_step(step.name());
        self.producer.as_ref().expect("there is one").step(step)
    }

    /// Retries a step until it succeeds, or fails with an error that is not retriable.
    fn repeat(&self, step: Step<'_>) -> Result<(), Failure> {
        loop {
            match self.step(step) {
                Err(failure) if failure.kind == Kind::Step => {
                    if self.is_closed() {
                        return Err(Failure { kind: Kind::Producer, ..failure });
                    }
                    std::thread::sleep(PAUSE);
                }
                result => return result,
            }
        }
    }
}

/// Adds the offsets of `commits`, and their `outputs`, to the transaction.
fn fill(
    producer: &Arc<KafkaProducer>,
    group: &Arc<Group>,
    commits: &[&Part],
    outputs: &[Cow<'_, [Output]>],
) -> Result<(), (&'static str, Failure)> {
    let mut index = 0;
    for of_commit in outputs {
        send(producer, of_commit, index).map_err(|failure| ("send an output", failure))?;
        index += of_commit.len();
    }
    // The list may be empty, in which case librdkafka sends nothing.
    let with_offsets = commits.iter().filter(|part| part.has_offset);
    let offsets = list_committing(with_offsets.map(|part| (&part.commit, part.leader_epoch)));
    let offsets = offsets.map_err(|code| {
        ("add offsets", Failure { code, text: code.to_string(), kind: Kind::Transaction })
    })?;
    offsets::add(producer, group, offsets).map_err(|failure| ("add offsets", failure))
}

fn send(producer: &KafkaProducer, outputs: &[Output], first_index: usize) -> Result<(), Failure> {
    let sent = producer.send_outputs(outputs, first_index);
    sent.map_err(|code| Failure { code, text: code.to_string(), kind: Kind::Transaction })
}
