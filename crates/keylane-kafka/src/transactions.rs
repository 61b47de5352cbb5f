//! Stores outputs and offsets together, in Kafka's transactions.
//!
//! A transaction takes several round trips, during which the source must still be polled. So
//! transactions run one at a time on a separate thread, each with as many waiting commits as fit.
//!
//! | a step's error | handling |
//! | --- | --- |
//! | is retriable | the step is retried |
//! | requires an abort | the transaction and its commits fail, and the producer is replaced |
//! | is fatal | the producer is replaced, which also ends its transaction |
//!
//! If the commit step itself fails, the outcome is unknown. The source then looks up the group's
//! committed offsets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::Builder;
use std::time::Duration;
use std::{fmt, io};

use keylane_source::{Commit, Output, OutputCheck};
use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaRespErr;

use crate::Error;
use crate::native::{Code, Group};
use crate::outputs::rejections::Rejections;
use crate::producer::KafkaProducerBuilder;
use crate::signal::Signal;

mod activity;
mod id;
mod offsets;
mod refusals;
mod release;
mod size;
mod writer;

pub(crate) use activity::{Activity, DEBUG_CONTEXTS};
pub(crate) use id::TransactionalId;
use refusals::Refusals;
pub(crate) use release::UNSOUND;
use writer::Writer;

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
    /// Returns a failure that has no error code.
    fn new(kind: Kind, text: impl fmt::Display) -> Self {
        Self { code: Code::UNKNOWN, text: text.to_string(), kind }
    }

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
    /// The sum of the outputs' sizes.
    pub(crate) bytes: usize,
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

/// The settings for outputs that are stored exactly once.
#[derive(Debug)]
pub(crate) struct ExactlyOnce {
    pub(crate) id: TransactionalId,
    /// Whether the user has declared that the brokers have the fix for [KAFKA-20734](release).
    pub(crate) has_fixed_brokers: bool,
}

/// The source's handle to the transaction thread.
pub(crate) struct Transactions {
    shared: Arc<Shared>,
    jobs: Sender<Job>,
    results: Receiver<Vec<Stored>>,
}

/// What the transaction thread shares with its handle.
struct Shared {
    id: TransactionalId,
    activity: Arc<Activity>,
    bytes_max: AtomicUsize,
    rejections: Arc<Rejections>,
    refusals: Mutex<Refusals>,
    is_closed: AtomicBool,
    has_fixed_brokers: bool,
    /// Whether the first producer has found an unsound broker, and the source has not reported it.
    is_refused: AtomicBool,
}

impl Shared {
    fn new(ExactlyOnce { id, has_fixed_brokers }: ExactlyOnce) -> Self {
        Self {
            id,
            has_fixed_brokers,
            is_refused: AtomicBool::new(false),
            activity: Arc::default(),
            bytes_max: AtomicUsize::new(size::INITIAL),
            rejections: Arc::default(),
            refusals: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    fn has_unsound_broker(&self) -> bool {
        !self.has_fixed_brokers && self.activity.release().may_omit_markers()
    }
}

impl Transactions {
    /// Starts the thread. `signal` is raised after each result.
    pub(crate) fn start(
        producer: KafkaProducerBuilder,
        settings: ExactlyOnce,
        signal: Arc<Signal>,
    ) -> Result<Self, Error> {
        let shared = Arc::new(Shared::new(settings));
        let writer = Writer::new(producer, Arc::clone(&shared))?;
        let (jobs, job_receiver) = channel();
        let (result_sender, results) = channel();
        let run = move || writer.run(&job_receiver, &result_sender, &signal);
        let thread = Builder::new().name("kafka-transactions".to_owned()).spawn(run);
        thread.map_err(|error: io::Error| {
            Error::new(format!("start the thread for Kafka's transactions: {error}"))
        })?;
        Ok(Self { shared, jobs, results })
    }

    /// Returns the limit on output bytes for the next transaction.
    pub(crate) fn bytes_max(&self) -> usize {
        self.shared.bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn output_check(&self) -> Arc<dyn OutputCheck> {
        Arc::<Rejections>::clone(&self.shared.rejections)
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
        self.shared.activity.has_error()
    }

    /// Returns why the broker keeps refusing to initialize a producer, if it does.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.shared.refusals.lock().describe(&self.shared.id)
    }

    /// Returns, once, whether the thread has refused to start because of [`UNSOUND`].
    pub(crate) fn take_refused(&self) -> bool {
        self.shared.is_refused.swap(false, Ordering::Relaxed)
    }

    /// Returns whether [`UNSOUND`] applies to the current transaction coordinator.
    pub(crate) fn has_unsound_broker(&self) -> bool {
        self.shared.has_unsound_broker()
    }

    /// Describes a job that is overdue: its current step, and the probable cause.
    pub(crate) fn describe_stall(&self) -> String {
        let id = self.shared.id.as_str();
        let step = self.shared.activity.step();
        self.shared.activity.with_cause(&format!("transaction of {id:?}: {step}: no response"))
    }

    /// Appends the producer's last error, if there is one, to the description of a failure.
    pub(crate) fn with_cause(&self, failure: &str) -> String {
        self.shared.activity.with_cause(failure)
    }

    /// Aborts a transaction that has not begun to commit, and starts no other.
    pub(crate) fn close(&self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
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
