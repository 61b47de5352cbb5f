//! When a service gives up on messages, and `keylane lift-budget`. Some tests need the brokers in
//! `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keylane_service::{Bytes, Call, Outcome, Running, Service, Settings};
use keylane_source::{Message, Offset, QueueId, TopicClient};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::group::member::until;
use crate::{Shell, assert_fields};

const BURST: u64 = 20;

/// The state of the handler's database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(
    not(all(feature = "kafka", feature = "rocketmq")),
    expect(dead_code, reason = "for brokers")
)]
enum Database {
    #[default]
    Up,
    LacksColumn,
    /// Only the key "first" fails.
    PartlyDown,
    Down,
}

#[derive(Default)]
struct Shared {
    database: Mutex<Database>,
    /// The number of failed calls of the key "first".
    failures_of_first: AtomicU64,
}

async fn handle(payload: Bytes, call: Call<Arc<Shared>>) -> Outcome {
    let is_first = call.key() == Some(b"first");
    let database = *call.database.lock().unwrap();
    match (database, &payload[..]) {
        (_, b"malformed") => Outcome::Malformed("no such account".into()),
        (_, b"rejected") => Outcome::Reject("no such account".into()),
        (Database::LacksColumn, _) => Outcome::Malformed("no such column".into()),
        (Database::PartlyDown | Database::Down, _) if is_first => {
            call.failures_of_first.fetch_add(1, Ordering::Relaxed);
            Outcome::Retry
        }
        (Database::Down, _) => Outcome::Retry,
        _ => Outcome::Done,
    }
}

/// Returns a message of the queue. With an empty key, it has none.
fn message(queue: QueueId, key: &str, payload: &'static str) -> Message {
    let message = Message::new(queue, Offset::ZERO).with_payload(payload);
    if key.is_empty() {
        return message;
    }
    // RocketMQ stores the key as a property.
    let headers = [("__SHARDINGKEY", Some(key.to_owned()))].into_iter().collect();
    message.with_key(key.to_owned()).with_headers(headers)
}

/// Returns `count` messages of the queue, spread over `keys` keys, or without keys if that is 0.
fn spread(queue: QueueId, keys: u64, count: u64, payload: &'static str) -> Vec<Message> {
    let key = |nth: u64| nth.checked_rem(keys).map(|key| format!("key-{key}")).unwrap_or_default();
    (0..count).map(|nth| message(queue, &key(nth), payload)).collect()
}

/// A running service with its defaults, and a dead-letter topic.
struct Member {
    shared: Arc<Shared>,
    running: Running,
    runtime: Runtime,
}

impl Member {
    fn start(topic: &str, all: &[(&str, &str)]) -> Self {
        let own = [
            ("topic", topic),
            ("group", topic),
            ("admin.address", "127.0.0.1:0"),
            ("probes", "false"),
        ];
        let set = |settings: Settings, (name, value): &(&str, &str)| {
            settings.set(name, value, "the test")
        };
        let settings = own.iter().chain(all).fold(Settings::new(), set);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let shared = Arc::<Shared>::default();
        let launch = Service::new(settings).run(Arc::clone(&shared), handle);
        let running = runtime.block_on(async { launch.start() }).unwrap();
        Self { shared, running, runtime }
    }

    /// Returns the numbers of successes and of dead letters.
    fn counts(&self) -> (u64, u64) {
        let metrics = self.running.consumer().metrics();
        (metrics.succeeded, metrics.dead_lettered)
    }

    /// Waits until this many messages are finished, and returns the [counts](Self::counts).
    #[track_caller]
    fn finished(&self, messages: u64) -> (u64, u64) {
        until("the messages are finished", || {
            Some(self.counts()).filter(|it| it.0 + it.1 >= messages)
        })
    }

    fn command(&self, name: &str) -> String {
        format!("{name} --admin {}", self.running.admin_address().unwrap())
    }

    /// Waits until invalid messages have used up the burst, and runs the command that the status
    /// names. `counts` are the counts at that point.
    #[track_caller]
    fn lift_budget(&self, fetched: u64, counts: (u64, u64)) {
        let shell = Shell::new();
        until("the status names the command", || {
            // The command fails while the member joins its group.
            let status = shell.command(&self.command("status")).output().unwrap().stdout;
            let status = String::from_utf8(status).unwrap();
            let is_stalled =
                self.running.consumer().metrics().pulled >= fetched && self.counts().1 >= counts.1;
            (is_stalled && status.contains("`keylane lift-budget`")).then_some(())
        });
        assert_fields(
            &shell.json(&self.command("lift-budget --dry-run"))[0],
            json!({"dry_run": true}),
        );
        wait(Duration::from_millis(300));
        assert_eq!(self.counts(), counts);
        let result = shell.json(&self.command("lift-budget")).remove(0);
        assert!(result["done"] == true && result["released"].is_u64(), "{result}");
    }

    fn stop(self) {
        self.runtime.block_on(self.running.stop()).unwrap();
    }
}

fn wait(time: Duration) {
    let start = Instant::now();
    until("the time has passed", || (start.elapsed() > time).then_some(()));
}

#[test]
fn lift_budget_releases_invalid_messages_that_block_every_key() {
    for (keys, payload) in [(0, "malformed"), (10, "rejected")] {
        let shell = Shell::new();
        let folder = shell.path("log");
        let mut log = keylane_log::Log::open(&folder).unwrap();
        log.ensure_topic("orders", 1).unwrap();
        let queue = QueueId::new("orders", 0);
        let messages = [spread(queue, keys, 250, payload), spread(queue, keys, 10, "valid")];
        log.publish("orders", &messages.concat()).unwrap();
        drop(log);
        let settings = [("log.folder", folder.to_str().unwrap()), ("dead_letter_topic", "dead")];
        let member = Member::start("orders", &settings);
        member.lift_budget(260, (0, BURST));
        assert_eq!(member.finished(260), (10, 250));
        member.stop();
    }
}

#[cfg(all(feature = "kafka", feature = "rocketmq"))]
mod brokers;
