//! A service on a scripted source, and an HTTP client for it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use keylane::log::{Log, Record};
use keylane::{Metrics, QueueId, StopReport};
use keylane_harness::logs;
use keylane_service::{Error, Launch, Running, Service, Settings};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use keylane_testkit::script::Script;
use keylane_testkit::wait::until;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap());

/// The values that a handler has received.
pub(crate) type Seen<T> = Arc<Mutex<Vec<T>>>;

pub(crate) fn queue(index: u32) -> QueueId {
    QueueId::new("hooks", index)
}

/// Settings with free ports, and these overrides.
pub(crate) fn settings(all: &[(&str, &str)]) -> Settings {
    let free = Settings::new().set_default("admin.address", "127.0.0.1:0");
    let free = free.set_default("probes.address", "127.0.0.1:0").set_default("shards", 2);
    all.iter().fold(free, |settings, (name, value)| settings.set(name, value, "the test"))
}

pub(crate) fn try_start(launch: Launch) -> Result<Running, Error> {
    let _context = RUNTIME.enter();
    launch.start()
}

/// Appends to the one partition of the topic `hooks` in an embedded log.
pub(crate) fn fill_log<'a>(folder: &Path, records: impl IntoIterator<Item = Record<'a>>) {
    let log = Log::open(folder).unwrap();
    log.ensure_topic("hooks", 1).unwrap();
    let producer = log.producer("hooks").unwrap();
    let mut batch = producer.batch();
    records.into_iter().for_each(|record| _ = batch.push(&record).unwrap());
    producer.append(&mut batch).unwrap();
}

/// A service on the topic of [`fill_log`].
pub(crate) fn on_log(folder: &Path, all: &[(&str, &str)]) -> Service {
    let settings = settings(all).set_default("log.folder", folder.display());
    Service::new(settings.set_default("topic", "hooks").set_default("group", "g"))
}

/// Returns the lines that this process has logged since the first call, with those of other tests.
pub(crate) fn logged() -> String {
    logs::capture(log::LevelFilter::Info);
    logs::containing(&[]).into_iter().map(|line| line + "\n").collect()
}

pub(crate) struct Topic {
    pub(crate) script: Script,
    pub(crate) letters: MemoryDeadLetters,
}

impl Topic {
    pub(crate) fn new() -> Self {
        let script = Script::new();
        script.assign(queue(0));
        Self { script, letters: MemoryDeadLetters::new() }
    }

    pub(crate) fn send(&self, key: &str, payload: &str) {
        let (key, payload) = (key.to_owned(), payload.to_owned());
        self.script.produce_with(queue(0), |message| message.with_key(key).with_payload(payload));
    }

    pub(crate) fn without_sink(&self, all: &[(&str, &str)]) -> Service {
        Service::new(settings(all)).source(self.script.source())
    }

    pub(crate) fn service(&self, all: &[(&str, &str)]) -> Service {
        self.without_sink(all).dead_letters(self.letters.clone())
    }

    pub(crate) fn dead_offsets(&self) -> Vec<u64> {
        self.letters.letters().iter().map(|letter| letter.message.offset().get()).collect()
    }

    pub(crate) fn await_commit(&self, offset: u64) {
        until("the commit", || self.script.committed(queue(0)) == Some(offset));
    }
}

pub(crate) struct Member(pub(crate) Running);

impl Member {
    pub(crate) fn start(launch: Launch) -> Self {
        Self(try_start(launch).unwrap())
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.0.consumer().metrics()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.admin_address().unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        let response = request(self.address(), path, &[], None);
        assert_eq!(response.status, 200, "{}", response.text);
        response.json()
    }

    /// Returns the text of each health problem of this kind.
    pub(crate) fn problems(&self, kind: &str) -> Vec<String> {
        let health = self.get("/health");
        let problems = health["problems"].as_array().unwrap().iter();
        let of_kind = problems.filter(|problem| problem["kind"] == kind);
        of_kind.map(|problem| problem["what"].as_str().unwrap().to_owned()).collect()
    }

    pub(crate) fn post(&self, path: &str, body: Value) -> Response {
        request(self.address(), path, &[], Some(&body.to_string()))
    }

    pub(crate) fn probe(&self, path: &str) -> (u16, String) {
        let response = request(self.0.probes_address().unwrap(), path, &[], None);
        (response.status, response.text)
    }

    pub(crate) fn stop(self) -> StopReport {
        RUNTIME.block_on(self.0.stop()).unwrap()
    }
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: ureq::http::HeaderMap,
    pub(crate) text: String,
}

impl Response {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap()
    }

    /// Returns the status, and the error's code or the header `Keylane-Durable`.
    pub(crate) fn summary(&self) -> String {
        match self.headers.get("keylane-durable") {
            Some(durable) => format!("{} durable={}", self.status, durable.to_str().unwrap()),
            None => format!("{} {}", self.status, self.json()["code"].as_str().unwrap_or("-")),
        }
    }
}

/// Sends a GET, or a POST if there is a body.
pub(crate) fn request(
    address: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    body: Option<&str>,
) -> Response {
    let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build();
    let mut request = ureq::http::Request::builder().uri(format!("http://{address}{path}"));
    if body.is_some() && headers.iter().all(|(name, _)| *name != "content-type") {
        request = request.header("content-type", "application/json");
    }
    let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
    let response = match body {
        Some(body) => agent.new_agent().run(request.method("POST").body(body).unwrap()),
        None => agent.new_agent().run(request.body(()).unwrap()),
    };
    let (parts, mut body) = response.unwrap().into_parts();
    let text = body.read_to_string().unwrap();
    Response { status: parts.status.as_u16(), headers: parts.headers, text }
}
