//! `keylane forward`, against endpoints on loopback.

#[cfg(unix)]
mod balancers;
mod batches;
#[cfg(all(feature = "kafka", feature = "rocketmq"))]
mod brokers;
mod check;
mod connections;
mod dashboard;
mod endpoint;
mod filters;
mod health;
mod hot_keys;
mod incidents;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod names;
mod oauth;
mod proxies;
#[cfg(unix)]
mod receivers;
mod requests;
mod responses;
mod results;
mod routes;
#[cfg(all(feature = "kafka", feature = "rocketmq"))]
mod schema_crash;
mod schemas;
mod server;
mod setups;
mod telemetry;
mod transport;

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use keylane_harness::process::Process;
use keylane_log::{Log, Record};
use keylane_source::Message;
use keylane_testkit::wait;
use tokio::net::TcpSocket;

use crate::Shell;
use crate::scenario::read_all;
pub(crate) use endpoint::{Endpoint, status};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The setting that disables adaptive concurrency, so that the forwarder starts at its maximum.
const FIXED: &str = "adaptive_concurrency = false\n";
/// Whether the server uses HTTP/2, and the forwarder's option for that.
const PROTOCOLS: [(bool, &str); 2] = [(false, ""), (true, "--http2")];

/// Runs the test for each of [`PROTOCOLS`], in parallel.
fn over_both_protocols(test: impl Fn(bool, &str) + Sync) {
    let test = &test;
    std::thread::scope(|scope| _ = PROTOCOLS.map(|it| scope.spawn(move || test(it.0, it.1))));
}

/// Holds a port, which refuses connections until a server binds it too.
fn reserve() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

#[track_caller]
fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    let held = wait::poll(TIMEOUT, Duration::from_millis(5), condition);
    assert!(held, "timed out waiting for {what}");
}

impl Shell {
    /// A folder with the certificates `ca.pem`, `stranger.pem` and `client.pem`, and `client.key`.
    fn with_certificates() -> Self {
        let shell = Self::new();
        for name in ["ca.pem", "stranger.pem", "client.pem", "client.key"] {
            std::fs::copy(server::certificate(name), shell.path(name)).unwrap();
        }
        shell
    }

    /// Fills the topic `t` of the embedded log.
    fn fill(&self, partitions: u32, records: &[Record<'_>]) {
        let log = Log::open(self.path("log")).unwrap();
        log.ensure_topic("t", partitions).unwrap();
        let producer = log.producer("t").unwrap();
        let mut batch = producer.batch();
        records.iter().for_each(|record| _ = batch.push(record).unwrap());
        producer.append(&mut batch).unwrap();
    }

    /// Fills one partition with messages whose payload is their offset. Keys are assigned round
    /// robin.
    fn fill_numbers(&self, messages: usize, keys: usize) {
        let all: Vec<_> =
            (0..messages).map(|n| (format!("k{}", n % keys), n.to_string())).collect();
        let records = all.iter().map(|(key, n)| Record::new().with_key(key).with_payload(n));
        self.fill(1, &records.collect::<Vec<_>>());
    }

    /// Returns a forwarder command that stops at the end of the topic, and writes its output to the
    /// file `output`.
    pub(crate) fn forwarder(&self, options: &str) -> Command {
        let mut command =
            self.command(&format!("forward --stop-at-end --admin false --probes false {options}"));
        let output = File::options().create(true).append(true).open(self.path("output")).unwrap();
        command.stdout(output.try_clone().unwrap()).stderr(output);
        command
    }

    /// Forwards the embedded log, with these settings in a file.
    fn start(&self, url: &str, options: &str, settings: &str) -> Process {
        std::fs::write(self.path("forward.toml"), settings).unwrap();
        let source = "--log log --topic t --group g --dead-letter-topic dead";
        let mut command = self.forwarder(&format!("{source} --config forward.toml {options}"));
        spawn(command.env("KEYLANE_FORWARD_TO", url))
    }

    /// Waits for a successful exit.
    #[track_caller]
    pub(crate) fn finish(&self, mut process: Process) {
        let start = Instant::now();
        wait_until("the exit", || {
            assert!(start.elapsed() < TIMEOUT / 2, "it does not exit: {}", self.output());
            process.try_wait().unwrap().is_some()
        });
        assert!(process.wait().unwrap().success(), "{}", self.output());
    }

    #[track_caller]
    fn forward(&self, url: &str, options: &str, settings: &str) {
        self.finish(self.start(url, options, settings));
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.path("output")).unwrap()
    }

    fn letters(&self) -> Vec<Message> {
        read_all(&mut Log::open(self.path("log")).unwrap(), "dead")
    }

    /// Returns the payload and the headers of each dead letter, sorted.
    fn reasons(&self) -> Vec<(String, String)> {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into();
        let describe = |letter: &Message| {
            let values: Vec<String> = letter.headers().iter().map(|it| text(it.1)).collect();
            (text(letter.payload()), values.join("|"))
        };
        let mut all: Vec<_> = self.letters().iter().map(describe).collect();
        all.sort();
        all
    }
}

pub(crate) fn spawn(command: &mut Command) -> Process {
    Process::spawn(command).unwrap()
}
