//! Stores outputs and offsets together, in Kafka's transactions.
//!
//! A transaction takes several round trips, during which the source must still be polled. So
//! transactions run one at a time on a separate thread, each with as many waiting commits as fit.
//!
//! | a step's error | handling |
//! | --- | --- |
//! | is retriable | the step is retried |
//! | requires an abort | the transaction is aborted, its commits fail, and the producer is replaced
//! |
//! | is fatal | the producer is replaced, which also ends its transaction |
//!
//! If the commit step itself fails, the outcome is unknown. The source then looks up the group's
//! committed offsets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::Builder;
use std::time::{Duration, Instant};
use std::{fmt, io, slice};

use keylane_source::{Commit, Output, OutputCheck};
use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaRespErr;

use crate::Error;
use crate::acl;
use crate::native::{Code, Group, list_committing};
use crate::producer::{KafkaProducer, KafkaProducerBuilder, Record};
use crate::signal::Signal;

mod activity;
mod destinations;
mod offsets;
mod refusals;
mod size;
#[cfg(test)]
mod tests;

pub(crate) use activity::{Activity, DEBUG_CONTEXTS};
use destinations::{Destinations, RECHECK_EVERY, Rejections};
use refusals::Refusals;

/// The timeout of one step, after which it is retried.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed step is retried.
const PAUSE: Duration = Duration::from_millis(50);

/// A step of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    /// Initializes a new producer, which ends any open transaction with the same transactional id.
    Init,
    Begin,
    Offsets(&'a Group, &'a TopicPartitionList),
    Flush,
    Commit,
    Abort,
}

impl Step<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::Init => "initialize the producer",
            Self::Begin => "begin a transaction",
            Self::Offsets(..) => "add offsets",
            Self::Flush => "send the outputs",
            Self::Commit => "commit",
            Self::Abort => "abort",
        }
    }
}

/// Why a step has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) text: String,
    pub(crate) kind: Kind,
}

impl Failure {
    /// Whether the group rejects the job's member id or generation, which fails every commit of the
    /// job.
    fn is_by_group(&self) -> bool {
        let stale = [
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_STALE_MEMBER_EPOCH,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID,
        ];
        stale.map(Code::from).contains(&self.code)
            || [Code::FENCED_INSTANCE, Code::GROUP_DENIED].contains(&self.code)
    }
}

/// The scope of a failure: the step, the transaction or the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Only the step has failed, and it can be retried.
    Step,
    Transaction,
    Producer,
}

impl From<KafkaError> for Failure {
    fn from(error: KafkaError) -> Self {
        let code = error.rdkafka_error_code().map_or(Code::UNKNOWN, Code::of);
        let kind = match &error {
            KafkaError::Transaction(error) if error.is_retriable() => Kind::Step,
            KafkaError::Transaction(error) if error.txn_requires_abort() => Kind::Transaction,
            _ => Kind::Producer,
        };
        Self { code, text: error.to_string(), kind }
    }
}

/// The commits for one transaction, each with its outputs.
pub(crate) struct Job {
    pub(crate) group: Group,
    pub(crate) commits: Vec<Part>,
}

/// One partition's share of a transaction.
pub(crate) struct Part {
    pub(crate) commit: Commit,
    pub(crate) leader_epoch: Option<i32>,
    /// Whether to commit the offset. If the partition's topic is deleted, only the outputs are
    /// stored.
    pub(crate) has_offset: bool,
    pub(crate) outputs: Vec<Output>,
}

/// The outcome of a transactional commit.
#[derive(Debug, Clone)]
pub(crate) enum Stored {
    Yes,
    No {
        reason: String,
        /// Whether the commit metadata exceeded the broker's size limit.
        is_too_long: bool,
    },
    /// The outcome must be inferred from the group's committed offset.
    Unknown,
}

/// The source's handle to the transaction thread.
pub(crate) struct Transactions {
    id: String,
    activity: Arc<Activity>,
    jobs: Sender<Job>,
    results: Receiver<Vec<Stored>>,
    bytes_max: Arc<AtomicUsize>,
    rejections: Arc<Rejections>,
    refusals: Arc<Mutex<Refusals>>,
    is_closed: Arc<AtomicBool>,
}

impl Transactions {
    /// Starts the thread. `signal` is raised after each result.
    pub(crate) fn start(
        producer: KafkaProducerBuilder,
        id: String,
        signal: Arc<Signal>,
    ) -> Result<Self, Error> {
        // Create the first producer here, so that an invalid setting is reported at once.
        let activity = Arc::<Activity>::default();
        let first = producer.build_transactional(&id, &activity)?;
        let (jobs, job_receiver) = channel();
        let (result_sender, results) = channel();
        let is_closed = Arc::new(AtomicBool::new(false));
        let bytes_max = Arc::new(AtomicUsize::new(size::INITIAL));
        let writer = Writer {
            config: producer,
            id: id.clone(),
            activity: Arc::clone(&activity),
            producer: Some(Arc::new(first)),
            is_ready: false,
            is_closed: Arc::clone(&is_closed),
            bytes_max: Arc::clone(&bytes_max),
            destinations: Destinations::default(),
            refusals: Arc::default(),
        };
        let refusals = Arc::clone(&writer.refusals);
        let rejections = Arc::clone(&writer.destinations.rejections);
        let run = move || writer.run(&job_receiver, &result_sender, &signal);
        let thread = Builder::new().name("kafka-transactions".to_owned()).spawn(run);
        thread.map_err(|error: io::Error| {
            Error::new(format!("start the thread for Kafka's transactions: {error}"))
        })?;
        Ok(Self { id, activity, jobs, results, bytes_max, rejections, refusals, is_closed })
    }

    /// Returns the limit on output bytes for the next transaction.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn output_check(&self) -> Arc<dyn OutputCheck> {
        Arc::<Rejections>::clone(&self.rejections)
    }

    /// Submits a job. At most one job may be without a result at a time.
    pub(crate) fn begin(&self, job: Job) {
        // Ignore a send error: the thread normally exits only after this handle is dropped.
        let _ = self.jobs.send(job);
    }

    /// Returns one result per commit once the job has finished. Fails if the thread has exited.
    pub(crate) fn result(&self) -> Result<Option<Vec<Stored>>, ()> {
        match self.results.try_recv() {
            Ok(stored) => Ok(Some(stored)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(()),
        }
    }

    /// Whether the producer has logged an error during the current job, or during the failed jobs
    /// that directly preceded it.
    pub(crate) fn has_error(&self) -> bool {
        self.activity.has_error()
    }

    /// Returns why the broker keeps refusing to initialize a producer, if it does.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refusals.lock().describe(&self.id)
    }

    /// Describes a job that is overdue: its current step, and the probable cause.
    pub(crate) fn describe_stall(&self) -> String {
        let (id, step) = (&self.id, self.activity.step());
        self.activity.with_cause(&format!("transaction of {id:?}: {step}: no response"))
    }

    /// Appends the producer's last error, if there is one, to the description of a failure.
    pub(crate) fn with_cause(&self, failure: &str) -> String {
        self.activity.with_cause(failure)
    }

    /// Aborts a transaction that has not begun to commit, and starts no other.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl Drop for Transactions {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for Transactions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transactions")
    }
}

/// The state of the transaction thread.
struct Writer {
    config: KafkaProducerBuilder,
    id: String,
    activity: Arc<Activity>,
    /// The current producer. `None` if it was dropped and has not been replaced yet.
    producer: Option<Arc<KafkaProducer>>,
    /// Whether the producer is initialized, so that it can begin a transaction.
    is_ready: bool,
    bytes_max: Arc<AtomicUsize>,
    destinations: Destinations,
    refusals: Arc<Mutex<Refusals>>,
    is_closed: Arc<AtomicBool>,
}

/// Why a transaction was not committed.
struct Refusal {
    stored: Stored,
    cause: Cause,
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
    fn run(
        mut self,
        job_receiver: &Receiver<Job>,
        result_sender: &Sender<Vec<Stored>>,
        signal: &Signal,
    ) {
        let mut has_failed = false;
        loop {
            // Initialize even without a job: offsets cannot be looked up while an earlier process's
            // transaction is still open.
            let ready = self.make_ready();
            if let Err(failure) = &ready {
                log::debug!("Kafka's producer {:?} is not ready: {}", self.id, failure.text);
            } else if let Some(producer) = &self.producer {
                self.destinations.recheck(producer);
            }
            let job = match ready {
                Ok(()) => job_receiver.recv_timeout(RECHECK_EVERY),
                Err(_) => job_receiver.recv_timeout(PAUSE),
            };
            match job {
                Ok(job) => {
                    if ready.is_ok() && !has_failed {
                        self.activity.clear_error();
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
        self.activity.set_step("look up the output topics");
        let verified: Vec<_> = commits.iter().map(|part| self.verify(part)).collect();
        let valid = commits.iter().zip(&verified).filter(|(_, verified)| verified.is_ok());
        let valid: Vec<_> = valid.map(|(part, _)| part).collect();
        let result = if valid.is_empty() { Ok(()) } else { self.transact_and_adapt(group, &valid) };
        let cause = result.as_ref().err().map(|refusal| refusal.cause);
        if cause == Some(Cause::Output) {
            self.destinations.forget_verified();
        }
        let stored = result.map_or_else(|refusal| refusal.stored, |()| Stored::Yes);
        let rejected = |reason| Stored::No { reason, is_too_long: false };
        let all = verified.into_iter().map(|one| one.map_or_else(rejected, |()| stored.clone()));
        (all.collect(), cause)
    }

    fn verify(&mut self, part: &Part) -> Result<(), String> {
        match &self.producer {
            Some(producer) if self.is_ready => self.destinations.verify(producer, &part.outputs),
            _ => Ok(()),
        }
    }

    fn transact_and_adapt(&mut self, group: &Arc<Group>, commits: &[&Part]) -> Result<(), Refusal> {
        let start = Instant::now();
        let result = self.transact(group, commits);
        let bytes = commits.iter().flat_map(|part| &part.outputs).map(Output::size).sum();
        let limit = self.bytes_max.load(Ordering::Relaxed);
        let next =
            size::next_limit(limit, bytes, start.elapsed(), self.config.transaction_timeout());
        self.bytes_max
            .store(if result.is_ok() { next } else { next.min(limit) }, Ordering::Relaxed);
        result
    }

    /// Runs one transaction, which stores either all commits or none.
    fn transact(&mut self, group: &Arc<Group>, commits: &[&Part]) -> Result<(), Refusal> {
        self.begin().map_err(|failure| self.refuse("begin a transaction", &failure))?;
        let producer = self.producer.as_ref().expect("it has begun");
        let interruptions = self.activity.interruptions();
        producer.take_failure(); // Of a transaction before, whose messages were dropped.
        self.activity.set_step("add outputs and offsets");
        if let Err((doing, failure)) = fill(producer, group, commits) {
            return Err(self.abort(doing, &failure));
        }
        if let Err(failure) = self.confirm_outputs(producer) {
            return Err(self.abort("send the outputs", &failure));
        }
        if self.is_closed.load(Ordering::Relaxed) {
            // Abort: the commit was already reported as failed, and a successor may have read the
            // previous offsets.
            let text = "the source is closed".to_owned();
            let failure = Failure { code: Code::UNKNOWN, text, kind: Kind::Transaction };
            return Err(self.abort("commit", &failure));
        }
        let Err(failure) = self.repeat(Step::Commit) else {
            // If a request was resent, its first copy may still arrive. Replace the producer to get
            // a new producer epoch. Under the old epoch, the late copy would end the next
            // transaction, or add outdated offsets to that transaction.
            if self.activity.interruptions() != interruptions {
                self.producer = None;
            }
            return Ok(());
        };
        self.abort("commit", &failure);
        // The transaction may be committed despite the abort: if the response to the commit was
        // lost, the abort found no open transaction. Initializing a new producer completes or
        // aborts the old producer's transaction.
        log::warn!("Kafka's producer {:?} may have committed or not: {}", self.id, failure.text);
        while !self.is_closed.load(Ordering::Relaxed) && self.make_ready().is_err() {
            std::thread::sleep(PAUSE);
        }
        Err(Refusal { stored: Stored::Unknown, cause: Cause::Other })
    }

    /// Flushes the outputs, and fails if any was not stored. librdkafka itself would commit a
    /// transaction with an unconfirmed output.
    fn confirm_outputs(&self, producer: &KafkaProducer) -> Result<(), Failure> {
        self.repeat(Step::Flush)?;
        if producer.has_failure() {
            let text = "an output was not stored".to_owned();
            return Err(Failure { code: Code::UNKNOWN, text, kind: Kind::Transaction });
        }
        Ok(())
    }

    /// Creates and initializes a producer if needed. Initialization ends the previous producer's
    /// open transaction.
    fn make_ready(&mut self) -> Result<(), Failure> {
        if self.is_closed.load(Ordering::Relaxed) {
            // Create no producer after the close. A new producer would fence the source's
            // successor, and could store commits that were already reported as failed.
            let text = "the source is closed".to_owned();
            return Err(Failure { code: Code::UNKNOWN, text, kind: Kind::Producer });
        }
        if self.producer.is_none() {
            self.refusals.lock().check(Instant::now())?;
            let made = self.config.build_transactional(&self.id, &self.activity);
            let failed = |error: Error| {
                let (code, text, kind) = (Code::UNKNOWN, error.to_string(), Kind::Producer);
                Failure { code, text, kind }
            };
            (self.producer, self.is_ready) = (Some(Arc::new(made.map_err(failed)?)), false);
        }
        if !self.is_ready {
            let ready = self.step(Step::Init);
            if let Err(failure) = &ready
                && failure.kind != Kind::Step
            {
                self.drop_producer(failure);
                self.refusals.lock().on_refusal(failure, Instant::now());
            }
            ready?;
            *self.refusals.lock() = Refusals::default();
            self.is_ready = true;
        }
        Ok(())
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
        let output = self.producer.as_deref().and_then(KafkaProducer::take_failure);
        let (cause, reason) = match output {
            // After a group error, librdkafka purges the queued outputs and reports each as failed,
            // so those failures are not the cause.
            _ if failure.is_by_group() => (Cause::Group, failure.text.clone()),
            Some(reason) => (Cause::Output, reason),
            None => (Cause::Other, failure.text.clone()),
        };
        let reason = self.activity.with_cause(&format!("{doing} as {:?}: {reason}", self.id));
        let acl = if cause == Cause::Output { acl::to_add_outputs(&reason) } else { String::new() };
        let is_too_long = failure.code == Code::METADATA_TOO_LONG;
        Refusal { stored: Stored::No { reason: reason + &acl, is_too_long }, cause }
    }

    fn drop_producer(&mut self, failure: &Failure) {
        log::warn!("Kafka's producer {:?} is replaced: {}", self.id, failure.text);
        self.producer = None;
    }

    fn step(&self, step: Step<'_>) -> Result<(), Failure> {
        self.activity.set_step(step.name());
        self.producer.as_ref().expect("there is one").step(step)
    }

    /// Retries a step until it succeeds, or fails with an error that is not retriable.
    fn repeat(&self, step: Step<'_>) -> Result<(), Failure> {
        loop {
            match self.step(step) {
                Err(failure) if failure.kind == Kind::Step => {
                    if self.is_closed.load(Ordering::Relaxed) {
                        return Err(Failure { kind: Kind::Producer, ..failure });
                    }
                    std::thread::sleep(PAUSE);
                }
                result => return result,
            }
        }
    }
}

/// Adds the outputs and offsets of `commits` to the transaction.
fn fill(
    producer: &Arc<KafkaProducer>,
    group: &Arc<Group>,
    commits: &[&Part],
) -> Result<(), (&'static str, Failure)> {
    for output in commits.iter().flat_map(|part| &part.outputs) {
        producer.send_in_transaction(record(output)).map_err(|error| {
            let (code, text, kind) = (Code::UNKNOWN, error.to_string(), Kind::Transaction);
            ("send an output", Failure { code, text, kind })
        })?;
    }
    // The list may be empty, in which case librdkafka sends nothing.
    let with_offsets = commits.iter().filter(|part| part.has_offset);
    let offsets = list_committing(with_offsets.map(|part| (&part.commit, part.leader_epoch)));
    let offsets = offsets.map_err(|code| {
        ("add offsets", Failure { code, text: code.to_string(), kind: Kind::Transaction })
    })?;
    offsets::add(producer, group, offsets).map_err(|failure| ("add offsets", failure))
}

fn record(output: &Output) -> Record<'_> {
    let mut record = Record::to(output.topic()).headers(output.headers());
    if let Some(partition) = output.partition() {
        record = record.partition(partition);
    }
    if let Some(key) = output.key() {
        record = record.key(key);
    }
    if let Some(payload) = output.payload() {
        record = record.payload(payload);
    }
    record
}
