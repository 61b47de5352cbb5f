//! librdkafka's producer, and its callbacks: delivery reports, tokens and the log.

use std::error::Error as StdError;
use std::ffi::{CStr, c_int};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane_source::{Output, QueueId, SeekTo, SourceError};
use parking_lot::Mutex;
use rdkafka::client::{ClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::DeliveryResult;
use rdkafka::metadata::Metadata;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext, PurgeConfig};
use rdkafka::{ClientConfig, Message as _, Offset};

use super::{CREATE_TIMEOUT, NotStored};
use crate::native::{self, Code, Opaque, PolledProducer};
use crate::outputs::flaw::Flaw;
use crate::outputs::tally::Tally;
use crate::properties::Properties;
use crate::transactions::{Activity, Failure, STEP_TIMEOUT, Step};

/// The callback that waits for a message's delivery report. An output has a number instead. The
/// mutex is never contended: it exists because `rdkafka` requires this value to be `Sync`, and a
/// closure need not be.
pub(super) type Delivery = Opaque<Mutex<DeliveryCallback>>;

type DeliveryCallback = Box<dyn FnOnce(Result<(), NotStored>) + Send>;

impl Delivery {
    pub(super) fn new(on_delivery: impl FnOnce(Result<(), NotStored>) + Send + 'static) -> Self {
        Self::Boxed(Box::new(Mutex::new(Box::new(on_delivery))))
    }

    pub(super) fn report(self, result: Result<(), NotStored>) {
        if let Self::Boxed(on_delivery) = self {
            on_delivery.into_inner()(result);
        }
    }
}

/// The first output that has failed.
pub(super) type FirstFailure = Arc<Mutex<Option<Undelivered>>>;

/// Why outputs were not stored.
pub(crate) struct Undelivered {
    pub(crate) text: String,
    /// The outputs that may have a [`Flaw`], each as its number and its error.
    pub(crate) refused: Vec<(usize, Code)>,
}

/// Records an output's failure. A refusal's text replaces others, which may be its consequences.
pub(super) fn record_failure(
    first: &FirstFailure,
    text: String,
    number: usize,
    code: Option<Code>,
) {
    let mut first = first.lock();
    let first =
        first.get_or_insert_with(|| Undelivered { text: text.clone(), refused: Vec::new() });
    if let Some(code) = code.filter(|code| Flaw::is_suggested_by(*code)) {
        first.text = text;
        first.refused.push((number, code));
    }
}

/// What observes a producer of outputs.
#[derive(Clone, Default)]
pub(super) struct Observers {
    /// Collects errors from the log.
    pub(super) activity: Option<Arc<Activity>>,
    /// Gets each output's delivery report. A transaction needs only the first failure.
    pub(super) tally: Option<Arc<Tally>>,
}

/// The producer's context, which handles delivery reports and token requests. `rdkafka` decides
/// from the context's type whether to request tokens, so the choice is the const parameter
/// `TOKENS`.
pub(super) struct Deliveries<const TOKENS: bool> {
    first_failure: FirstFailure,
    properties: Properties,
    is_idempotent: bool,
    /// Whether the broker has denied the producer a producer id, which is a fatal error.
    is_denied: AtomicBool,
    observers: Observers,
}

impl<const TOKENS: bool> Deliveries<TOKENS> {
    pub(super) fn new(
        first_failure: &FirstFailure,
        properties: &Properties,
        is_idempotent: bool,
        observers: Observers,
    ) -> Self {
        Self {
            first_failure: Arc::clone(first_failure),
            properties: properties.clone(),
            is_idempotent,
            is_denied: AtomicBool::new(false),
            observers,
        }
    }

    /// Replaces `error` with the authorization failure that caused it, if any. After a denial,
    /// librdkafka reports only that it has dropped each message.
    fn root_cause(&self, error: KafkaError) -> KafkaError {
        match self.is_denied.load(Ordering::Relaxed) {
            true => KafkaError::MessageProduction(RDKafkaErrorCode::ClusterAuthorizationFailed),
            false => error,
        }
    }
}

/// A polled producer, with the `TOKENS` type parameter erased.
pub(super) trait ErasedProducer: Send + Sync {
    fn send(&self, record: Raw<'_>) -> Result<(), (KafkaError, Delivery)>;
    fn enqueue(
        &self,
        outputs: &[Output],
        first_number: usize,
        timeout: Duration,
    ) -> Result<(), (usize, Code)>;
    fn purge(&self);
    fn poll(&self, timeout: Duration);
    fn flush(&self, timeout: Duration) -> Result<(), KafkaError>;
    fn in_flight_count(&self) -> i32;
    fn has_fatal_error(&self) -> bool;
    fn root_cause(&self, error: KafkaError) -> KafkaError;
    fn metadata(&self, topic: &str, timeout: Duration) -> Result<Metadata, KafkaError>;
    fn watermarks(&self, queue: QueueId, timeout: Duration) -> Result<(i64, i64), Code>;
    fn locate(&self, queue: QueueId, to: SeekTo, timeout: Duration) -> Result<i64, Code>;
    fn topic_setting(&self, topic: &str, name: &str, timeout: Duration) -> Result<String, Code>;
    fn step(&self, step: Step<'_>) -> Result<(), Failure>;
    fn create_topic(&self, name: &CStr, partitions: c_int) -> Result<(), (Code, String)>;
}

pub(super) type Raw<'a> = BaseRecord<'a, [u8], [u8], Delivery>;

pub(super) fn start<const TOKENS: bool>(
    config: &ClientConfig,
    context: Deliveries<TOKENS>,
) -> Result<Box<dyn ErasedProducer>, KafkaError> {
    let producer = PolledProducer::start(config.create_with_context(context)?)
        .map_err(|error| KafkaError::ClientCreation(format!("start a thread: {error}")))?;
    Ok(Box::new(producer))
}

impl<const TOKENS: bool> ErasedProducer for PolledProducer<Deliveries<TOKENS>> {
    fn send(&self, record: Raw<'_>) -> Result<(), (KafkaError, Delivery)> {
        BaseProducer::send(self, record)
            .map_err(|(error, refused)| (error, refused.delivery_opaque))
    }
    fn enqueue(
        &self,
        outputs: &[Output],
        first_number: usize,
        timeout: Duration,
    ) -> Result<(), (usize, Code)> {
        native::enqueue(self, outputs, first_number, timeout)
    }
    fn purge(&self) {
        Producer::purge(&**self, PurgeConfig::default().queue().inflight().non_blocking());
    }
    fn poll(&self, timeout: Duration) {
        BaseProducer::poll(self, timeout);
    }
    fn flush(&self, timeout: Duration) -> Result<(), KafkaError> {
        Producer::flush(&**self, timeout)
    }
    fn in_flight_count(&self) -> i32 {
        Producer::in_flight_count(&**self)
    }
    fn has_fatal_error(&self) -> bool {
        self.client().fatal_error().is_some()
    }
    fn root_cause(&self, error: KafkaError) -> KafkaError {
        match (error.rdkafka_error_code(), self.client().fatal_error()) {
            (Some(RDKafkaErrorCode::Fatal), Some((code, _)))
                if Code::of(code) == Code::CLUSTER_DENIED =>
            {
                KafkaError::MessageProduction(code)
            }
            _ => error,
        }
    }
    fn metadata(&self, topic: &str, timeout: Duration) -> Result<Metadata, KafkaError> {
        self.client().fetch_metadata(Some(topic), timeout)
    }
    fn watermarks(&self, queue: QueueId, timeout: Duration) -> Result<(i64, i64), Code> {
        native::watermarks(self.client(), queue, timeout)
    }
    fn locate(&self, queue: QueueId, to: SeekTo, timeout: Duration) -> Result<i64, Code> {
        native::locate(self.client(), queue, to, timeout)
    }
    fn topic_setting(&self, topic: &str, name: &str, timeout: Duration) -> Result<String, Code> {
        native::topic_setting(self.client(), topic, name, timeout)
    }
    fn step(&self, step: Step<'_>) -> Result<(), Failure> {
        let done = match step {
            Step::Init => self.init_transactions(STEP_TIMEOUT),
            Step::Begin => self.begin_transaction(),
            Step::Offsets(group, offsets) => {
                return group.add_offsets(self.client(), offsets, STEP_TIMEOUT);
            }
            Step::Flush => return native::flush(self.client(), STEP_TIMEOUT),
            Step::Commit => return native::commit_transaction(self.client(), STEP_TIMEOUT),
            Step::Abort => self.abort_transaction(STEP_TIMEOUT),
        };
        Ok(done?)
    }
    fn create_topic(&self, name: &CStr, partitions: c_int) -> Result<(), (Code, String)> {
        native::create_topic(self.client(), name, partitions, CREATE_TIMEOUT)
    }
}

impl<const TOKENS: bool> ClientContext for Deliveries<TOKENS> {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = TOKENS;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn StdError>> {
        let tokens = self.properties.tokens().ok_or("no token callback is set")?;
        let token = tokens.next()?;
        let lifetime_ms = token.expiry_ms();
        Ok(OAuthToken { token: token.value, principal_name: token.principal, lifetime_ms })
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // Use debug level for a lost connection, which is already logged, and for "all brokers are
        // down", which repeats many times a second.
        let code = error.rdkafka_error_code().map(Code::of);
        if code == Some(Code::CLUSTER_DENIED) {
            self.is_denied.store(true, Ordering::Relaxed);
        }
        let is_known = code.is_some_and(|it| it.is_connection_error() || it == Code::ALL_DOWN);
        let level = if is_known { log::Level::Debug } else { log::Level::Error };
        log::log!(target: "librdkafka", level, "{error}: {}", self.properties.redact(reason));
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        if let Some(activity) = &self.observers.activity {
            let is_debug = matches!(level, RDKafkaLogLevel::Debug);
            activity.on_log(facility, is_debug, text, &self.properties);
            if is_debug && self.properties.get("debug").is_none() {
                return;
            }
        }
        let level = match level {
            // Outputs and redrives set `enable.gapless.guarantee`, and librdkafka then logs the
            // property's whole description as a warning.
            _ if facility == "CONFWARN" && text.contains("enable.gapless.guarantee") => {
                log::Level::Debug
            }
            RDKafkaLogLevel::Emerg
            | RDKafkaLogLevel::Alert
            | RDKafkaLogLevel::Critical
            | RDKafkaLogLevel::Error => log::Level::Error,
            RDKafkaLogLevel::Warning => log::Level::Warn,
            RDKafkaLogLevel::Notice | RDKafkaLogLevel::Info => log::Level::Info,
            RDKafkaLogLevel::Debug => log::Level::Debug,
        };
        log::log!(target: "librdkafka", level, "{facility}: {}", self.properties.redact(text));
    }
}

impl<const TOKENS: bool> ProducerContext for Deliveries<TOKENS> {
    type DeliveryOpaque = Delivery;

    fn delivery(&self, result: &DeliveryResult<'_>, delivery: Delivery) {
        let (Ok(message) | Err((_, message))) = result;
        let doing = || format!("store a message in {}/{}", message.topic(), message.partition());
        let refusal = match result {
            Err((error, _)) => {
                Some(NotStored::new(doing(), message.topic(), self.root_cause(error.clone())))
            }
            // Treat a success without an offset as a failure. librdkafka reports a failed batch
            // that way if a later batch succeeds, because it assumes that the broker has checked
            // the sequence numbers. But brokers do not check the sequence numbers of a producer's
            // first batches.
            Ok(_)
                if self.is_idempotent && Offset::from_raw(message.offset()) == Offset::Invalid =>
            {
                let error = SourceError::retryable(doing() + ": the broker did not confirm it");
                Some(NotStored { error, too_large: false })
            }
            Ok(_) => None,
        };
        let Opaque::Number(number) = delivery else {
            return delivery.report(refusal.map_or(Ok(()), Err));
        };
        if let Some(refusal) = &refusal {
            let code = result.as_ref().err().and_then(|(error, _)| error.rdkafka_error_code());
            record_failure(
                &self.first_failure,
                refusal.error.to_string(),
                number,
                code.map(Code::of),
            );
        }
        if let Some(tally) = &self.observers.tally {
            tally.record(number, refusal.map(|refusal| refusal.error));
        }
    }
}
