//! Members on scripted sources, whose broker and state topic fail on request.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use keylane::log::Log;
use keylane::source::{Fetch, SourceError, TopicClient};
use keylane::{Consumer, Message, Position, QueueId};
use keylane_service::{Call, Outcome, Running, Service, Settings};
use keylane_testkit::script::Script;
use keylane_testkit::wait;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::dispatcher::TOKEN;

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
pub(crate) const STATE_TOPIC: (&str, &str) = ("state_topic", "state");
const TOPIC: &str = "hooks";

/// The partitions of the consumed topic, and the log that holds the state topic.
pub(crate) struct Cluster {
    partitions: Vec<Script>,
    log: Log,
    _folder: TempDir,
}

/// A member that reads one partition.
pub(crate) struct Member {
    running: Running,
    queue: QueueId,
    connection: Connection,
    _runtime: Runtime,
}

/// One member's connection for everything but consuming.
#[derive(Clone)]
struct Connection {
    partitions: Vec<Script>,
    log: Log,
    is_broker_down: Arc<AtomicBool>,
    is_state_topic_down: Arc<AtomicBool>,
}

fn refused() -> SourceError {
    SourceError::retryable("connection refused")
}

impl Cluster {
    pub(crate) fn new(partitions: usize) -> Self {
        let folder = TempDir::new().unwrap();
        let log = Log::open(folder.path()).unwrap();
        log.ensure_topic(STATE_TOPIC.1, 1).unwrap();
        Self { partitions: (0..partitions).map(|_| Script::new()).collect(), log, _folder: folder }
    }

    /// Starts a member without a rules file. A failed message is retried after half an hour.
    pub(crate) fn start(&self, partition: u32, more: &[(&str, &str)]) -> Member {
        let mut settings = Settings::new();
        let usual = [
            ("topic", TOPIC),
            ("group", "webhook-dispatcher"),
            ("probes", "false"),
            ("admin.address", "127.0.0.1:0"),
            ("admin.token", TOKEN),
            ("shards", "2"),
            ("circuit_breaker", "false"),
            ("failure.backoff.first", "30m"),
            ("failure.backoff.max", "30m"),
        ];
        for (name, value) in usual.iter().chain(more) {
            settings = settings.set(name, value, "the test");
        }
        let connection = Connection {
            partitions: self.partitions.clone(),
            log: self.log.clone(),
            is_broker_down: Arc::default(),
            is_state_topic_down: Arc::default(),
        };
        let queue = QueueId::new(TOPIC, partition);
        let script = connection.script(queue);
        script.assign(queue);
        let client = connection.clone();
        let service = Service::new(settings).source(script.source());
        let launch = service.state_client(move || Ok(client.clone())).json().run((), handle);
        let runtime = Runtime::new().unwrap();
        let running = runtime.block_on(async { launch.start() }).unwrap();
        wait::until("the member is ready", || running.consumer().health().ready);
        Member { running, queue, connection, _runtime: runtime }
    }
}

/// The part of a key after its tenant selects the outcome.
async fn handle(payload: Value, call: Call<()>) -> Outcome {
    match payload["key"].as_str().unwrap().split('/').nth(1) {
        Some("poison") => Outcome::Retry,
        Some("throttled") => Outcome::Throttled(HOUR),
        Some("held") => call.hold_tenant(HOUR),
        _ => Outcome::Done,
    }
}

impl Member {
    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.running.admin_address().unwrap())
    }

    pub(crate) fn consumer(&self) -> &Consumer {
        self.running.consumer()
    }

    /// Sends a message whose tenant is the first part of its key.
    pub(crate) fn send(&self, key: &str) {
        self.send_aged(key, Duration::ZERO);
    }

    pub(crate) fn send_aged(&self, key: &str, age: Duration) {
        let sent = SystemTime::UNIX_EPOCH.elapsed().unwrap() - age;
        let payload = json!({"key": key, "customer": key.split('/').next()}).to_string();
        self.connection.script(self.queue).produce_with(self.queue, |message| {
            let message = message.with_key(key.to_owned()).with_payload(payload);
            message.with_timestamp_ms(sent.as_millis().try_into().unwrap())
        });
    }

    /// Assigns a further partition, which this member finds empty.
    pub(crate) fn take_over(&self, partition: u32) {
        self.connection.script(self.queue).assign(QueueId::new(TOPIC, partition));
    }

    /// To the other members, a member that has lost the state topic looks like one that was killed.
    pub(crate) fn set_state_topic_down(&self, is_down: bool) {
        self.connection.is_state_topic_down.store(is_down, Ordering::SeqCst);
    }

    pub(crate) fn set_broker_down(&self, is_down: bool) {
        self.connection.is_broker_down.store(is_down, Ordering::SeqCst);
        let script = self.connection.script(self.queue);
        if is_down { script.go_away(&refused()) } else { script.come_back() }
    }
}

impl Connection {
    fn script(&self, queue: QueueId) -> &Script {
        &self.partitions[queue.index() as usize]
    }

    fn state_topic(&mut self) -> Result<&mut dyn TopicClient, SourceError> {
        match self.is_state_topic_down.load(Ordering::SeqCst) {
            true => Err(refused()),
            false => Ok(&mut self.log),
        }
    }
}

impl TopicClient for Connection {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        if topic != TOPIC {
            return self.state_topic()?.queues(topic);
        }
        if self.is_broker_down.load(Ordering::SeqCst) {
            return Err(refused());
        }
        let describe = |(index, script): (u32, &Script)| {
            let queue = QueueId::new(TOPIC, index);
            (queue, Position::ZERO..script.look(|state| state.end(queue)))
        };
        Ok((0..).zip(&self.partitions).map(describe).collect())
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        self.state_topic()?.read(queue, from)
    }

    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError> {
        self.state_topic()?.publish(topic, messages)
    }
}
