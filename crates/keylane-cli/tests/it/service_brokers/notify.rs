//! The README's two-topic service as a process, against an HTTP API that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, thread};

use keylane_harness::process::{Process, signal, test_command, wait_for_stop_request};
use keylane_kafka::{ClientProperties, KafkaProducer, KafkaTopics};
use keylane_rocketmq::{Client, Config, RocketMqSource, RocketMqTopics};
use keylane_source::{Message, Offset, TopicClient, Watermark};
use serde_json::json;

use crate::Shell;
use crate::brokers::broker;
use crate::group::member::until;
use crate::scenario::read_all;

#[path = "../../../../keylane-service/examples/notify.rs"]
mod program;

const TOPICS: [&str; 2] = ["balance", "orders"];
const KEYS: u64 = 10;
/// The messages per topic in each phase of the test.
const PHASE: u64 = 100;
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Broker {
    client: Box<dyn TopicClient>,
    group: String,
    /// The service's settings for this broker. A fixed identity spares the wait after a kill.
    settings: Vec<(&'static str, String)>,
}

fn topics(group: &str) -> [String; 3] {
    [TOPICS[0].to_owned(), TOPICS[1].to_owned(), format!("{group}-dead")]
}

impl Broker {
    pub(super) fn kafka() -> Self {
        let (servers, group) = broker("KEYLANE_KAFKA");
        let producer = KafkaProducer::builder(&servers).build().unwrap();
        let mut client = KafkaTopics::new(&servers, &ClientProperties::default()).unwrap();
        for topic in topics(&group) {
            // An earlier run may have created it.
            _ = producer.create_topic(&topic, 2);
            until("the topic has leaders", || client.queues(&topic).ok());
        }
        let identity = ("KAFKA__PROPERTIES__GROUP_INSTANCE_ID", group.clone());
        Self {
            client: Box::new(client),
            group,
            settings: vec![("KAFKA__SERVERS", servers), identity],
        }
    }

    pub(super) fn rocketmq() -> Self {
        let (servers, group) = broker("KEYLANE_ROCKETMQ");
        let client = Client::new([&servers]).unwrap();
        for topic in topics(&group) {
            client.create_topic(&topic, 2).unwrap();
        }
        // The broker accepts offsets only for a group that has had a member.
        let first = Config::new([&servers], &group).subscribe(format!("{group}-dead"), "*");
        super::plain::join(&mut RocketMqSource::new(first).unwrap());
        let settings = vec![
            ("ROCKETMQ__SERVERS", servers),
            ("ROCKETMQ__CLIENT_ID", group.clone()),
            ("ROCKETMQ__TOPICS__BALANCE__KEY", "keys".to_owned()),
        ];
        Self { client: Box::new(RocketMqTopics::new(client)), group, settings }
    }

    /// Makes the group skip the messages of earlier runs.
    fn commit_ends(&mut self) {
        for topic in TOPICS {
            let queues = self.client.queues(topic).unwrap();
            let ends = queues.into_iter().map(|(queue, range)| (queue, Watermark::from(range.end)));
            self.client.commit(&self.group, &Vec::from_iter(ends)).unwrap();
        }
    }

    fn send(&mut self, topic: &str, records: impl Iterator<Item = (u64, String)>) {
        let queues = self.client.queue_ids(topic).unwrap();
        let message = |(key, payload): (u64, String)| {
            let queue = queues[usize::try_from(key).unwrap() % queues.len()];
            // Only the payload's field orders the orders.
            let key = if topic == "orders" { payload.len() as u64 } else { key };
            Message::new(queue, Offset::ZERO).with_key(key.to_string()).with_payload(payload)
        };
        self.client.publish(topic, &Vec::from_iter(records.map(message))).unwrap();
    }

    fn send_phase(&mut self, phase: u64) {
        let numbers = phase * PHASE..(phase + 1) * PHASE;
        self.send("balance", numbers.clone().map(|number| (number % KEYS, number.to_string())));
        let order = |number| json!({"account": number % KEYS, "id": number}).to_string();
        self.send("orders", numbers.map(|number| (number % KEYS, order(number))));
    }
}

#[derive(Default)]
struct Api {
    /// The status with which a topic's requests are refused.
    refusals: BTreeMap<&'static str, u16>,
    refused: usize,
    accepted: BTreeMap<String, Vec<u64>>,
}

impl Api {
    fn serve(api: &Mutex<Self>, mut stream: &TcpStream) -> Option<()> {
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let (topic, number) = head.first()?.split(' ').nth(1)?[1..].split_once('/')?;
        let mut api = api.lock().unwrap();
        let status = api.refusals.get(topic).copied().unwrap_or(200);
        match status {
            200 => api.accepted.entry(topic.to_owned()).or_default().push(number.parse().ok()?),
            _ => api.refused += 1,
        }
        let response =
            format!("HTTP/1.1 {status} -\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        stream.write_all(response.as_bytes()).ok()?;
        // Wait for the client to close, because closing with unread bytes resets the connection.
        drop(api);
        std::io::copy(&mut stream, &mut std::io::sink()).map(drop).ok()
    }

    /// Returns the accepted numbers of a topic in their order, without repeats.
    fn distinct(&self, topic: &str) -> Vec<u64> {
        let mut seen = BTreeSet::new();
        let numbers = self.accepted.get(topic).into_iter().flatten().copied();
        numbers.filter(|number| seen.insert(*number)).collect()
    }
}

struct Scenario {
    broker: Broker,
    shell: Shell,
    api: Arc<Mutex<Api>>,
    url: String,
}

impl Scenario {
    fn new(mut broker: Broker) -> Self {
        broker.commit_ends();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let api = Arc::<Mutex<Api>>::default();
        let served = Arc::clone(&api);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let api = Arc::clone(&served);
                thread::spawn(move || Api::serve(&api, &stream));
            }
        });
        Self { broker, shell: Shell::new(), api, url }
    }

    /// Starts the program, and returns it with the address of its admin API.
    fn start(&self) -> (Process, String) {
        let dead = format!("{}-dead", self.broker.group);
        let own = [
            ("GROUP", self.broker.group.clone()),
            ("ADMIN__ADDRESS", "127.0.0.1:0".to_owned()),
            ("PROBES", "false".to_owned()),
            ("FAILURE__GIVE_UP_AFTER", format!("{}s", GIVE_UP_AFTER.as_secs())),
            ("ROUTES__BALANCE__DEAD_LETTER_TOPIC", dead.clone()),
            ("ROUTES__ORDERS__DEAD_LETTER_TOPIC", dead),
        ];
        let settings = own.iter().chain(&self.broker.settings);
        let log = self.shell.path("log");
        let mut command = test_command(thread::current().name().unwrap()).unwrap();
        // This also removes the proxy variables, which the HTTP client would follow.
        command.env_clear().env("API", &self.url).env("RUST_LOG", "keylane_service=info");
        command.envs(settings.map(|(name, value)| (format!("NOTIFY_{name}"), value)));
        let mut process = Process::spawn(command.stderr(File::create(&log).unwrap())).unwrap();
        let address = until("the service listens", || {
            let exited = process.try_wait().unwrap();
            let text = fs::read_to_string(&log).unwrap();
            assert!(exited.is_none(), "{text}");
            let (_, rest) = text.split_once("admin API: http://")?;
            Some(rest[..rest.find(['/', ' ', '\n', ',', ';'])?].to_owned())
        });
        (process, address)
    }

    fn refuse(&self, topic: &'static str, status: u16) {
        let mut api = self.api.lock().unwrap();
        api.refusals.insert(topic, status);
        api.refused = 0;
    }

    fn await_refusal(&self) {
        until("a refusal", || (self.api.lock().unwrap().refused > 0).then_some(()));
    }

    #[track_caller]
    fn await_phases(&self, topic: &str, phases: u64) {
        let count = || self.api.lock().unwrap().distinct(topic).len() as u64;
        until("the messages", || (count() == phases * PHASE).then_some(()));
    }

    /// Waits until the command prints a line with all these words.
    #[track_caller]
    fn await_line(&self, command: &str, words: &[&str]) {
        until(&format!("{words:?}"), || {
            let [text, _] = self.shell.run(command, 0);
            text.lines().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
        });
    }
}

fn terminate(process: &mut Process) {
    signal(process.id(), "TERM").unwrap();
    // `wait` would close the standard input, which ends the process at once.
    assert!(until("the exit", || process.try_wait().unwrap()).success());
}

pub(super) fn run(broker: fn() -> Broker) {
    if env::var_os("NOTIFY_GROUP").is_some() {
        thread::spawn(|| {
            wait_for_stop_request();
            std::process::exit(1);
        });
        return program::MAIN().unwrap();
    }
    let mut test = Scenario::new(broker());
    let (mut process, admin) = test.start();

    // Half of the API is down for much longer than `give_up_after`, and one order is invalid.
    test.refuse("balance", 503);
    test.broker.send("orders", [(0, json!({"account": 0}).to_string())].into_iter());
    test.broker.send_phase(0);
    test.await_refusal();
    let outage = Instant::now();
    test.await_phases("orders", 1);
    test.await_line(&format!("status --admin {admin}"), &["route \"balance\" is failing"]);
    test.await_line(&format!("status --admin {admin}"), &["ROUTE", "DEAD-LETTERED"]);
    test.await_line(&format!("blocked --admin {admin}"), &["KEY", "ROUTE"]);
    thread::sleep((3 * GIVE_UP_AFTER).saturating_sub(outage.elapsed()));
    test.broker.send_phase(1);
    test.await_phases("orders", 2);

    // The service is deployed during the outage, which then ends.
    terminate(&mut process);
    (process, _) = test.start();
    test.refuse("balance", 200);
    test.await_phases("balance", 2);
    for numbers in test.api.lock().unwrap().accepted.values() {
        assert_eq!(numbers.len() as u64, 2 * PHASE, "a deploy repeats nothing");
    }

    // The other half responds with 429, and the process is killed meanwhile.
    test.refuse("orders", 429);
    test.broker.send_phase(2);
    test.await_refusal();
    test.await_phases("balance", 3);
    process.kill();
    (process, _) = test.start();
    test.refuse("orders", 429);
    test.await_refusal();
    test.refuse("orders", 200);
    test.await_phases("orders", 3);
    terminate(&mut process);

    for topic in TOPICS {
        let numbers = test.api.lock().unwrap().distinct(topic);
        for key in 0..KEYS {
            assert!(
                numbers.iter().filter(|number| *number % KEYS == key).is_sorted(),
                "{numbers:?}"
            );
        }
    }
    let letters = read_all(&mut *test.broker.client, &format!("{}-dead", test.broker.group));
    let payloads = BTreeSet::from_iter(letters.iter().map(|letter| letter.payload_text().unwrap()));
    assert_eq!(payloads, [r#"{"account":0}"#].into());
}
