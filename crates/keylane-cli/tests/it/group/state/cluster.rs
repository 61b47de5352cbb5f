//! A topic, its state topic and a group of processes, on either broker.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use keylane_kafka::{ClientProperties, KafkaProducer, KafkaTopics};
use keylane_rocketmq::{Client, Outgoing};
use keylane_source::{Message, Offset, QueueId, TopicClient};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use serde_json::{Value, json};

use crate::Shell;
use crate::brokers::broker;
use crate::group::member::{Member, hook, until};

pub(super) const KAFKA: &str = "KEYLANE_KAFKA";
pub(super) const ROCKETMQ: &str = "KEYLANE_ROCKETMQ";
/// Every member appends its calls to this file, so that they have one order.
const CALLS: &str = "calls";

pub(super) struct Cluster {
    /// The member processes, by name. Removing one kills it.
    pub(super) members: BTreeMap<&'static str, Member>,
    pub(super) shell: Shell,
    pub(super) is_kafka: bool,
    /// Whether, on RocketMQ, the members subscribe to one tag and each queue's last message has
    /// another.
    pub(super) has_filter: bool,
    /// The name of the topic, and also of the group.
    pub(super) topic: String,
    pub(super) queues: Vec<QueueId>,
    pub(super) servers: String,
    producer: Producer,
}

enum Producer {
    Kafka(Box<KafkaTopics>),
    RocketMq(Client),
}

fn on_kafka(servers: &str, topic: &str, partitions: u32) -> (Producer, Vec<QueueId>) {
    let state = format!("{topic}-state");
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", servers).create().unwrap();
    let new = NewTopic::new(&state, 1, TopicReplication::Fixed(1)).set("cleanup.policy", "compact");
    // The request is sent at once; its effect is awaited below.
    let _created = admin.create_topics([&new], &AdminOptions::new());
    KafkaProducer::builder(servers).build().unwrap().create_topic(topic, partitions).unwrap();
    let mut client = KafkaTopics::new(servers, &ClientProperties::default()).unwrap();
    until("the topics have leaders", || client.queues(&state).and(client.queues(topic)).ok());
    let queues = client.queue_ids(topic).unwrap();
    (Producer::Kafka(Box::new(client)), queues)
}

/// Creates the topics on RocketMQ. It sends a raw request for the state topic, because the client
/// can create a topic only on all brokers at once.
fn on_rocketmq(servers: &str, topic: &str, queues: u32) -> (Producer, Vec<QueueId>) {
    let (client, state) = (Client::new([servers]).unwrap(), format!("{topic}-state"));
    let route = client.create_topic(topic, queues).unwrap();
    let fields = json!({
        "topic": state, "defaultTopic": "TBW102", "readQueueNums": "1", "writeQueueNums": "1",
        "perm": "6", "topicFilterType": "SINGLE_TAG", "topicSysFlag": "0", "order": "false",
    });
    let header =
        json!({"code": 17, "language": "JAVA", "opaque": 1, "flag": 0, "extFields": fields});
    let header = header.to_string().into_bytes();
    let length = u32::try_from(header.len()).unwrap();
    let mut stream = TcpStream::connect(route.masters().last().unwrap().1).unwrap();
    stream
        .write_all(&[&(length + 4).to_be_bytes()[..], &length.to_be_bytes(), &header].concat())
        .unwrap();
    stream.read_exact(&mut [0; 4]).unwrap();
    until("the state topic has a route", || client.route(&state).ok());
    let queues = route.readable().to_vec();
    (Producer::RocketMq(client), queues)
}

impl Cluster {
    /// Creates a cluster. On RocketMQ, each broker gets `queues` queues.
    pub(super) fn create(variable: &str, queues: u32) -> Self {
        let ((servers, topic), is_kafka) = (broker(variable), variable == KAFKA);
        let create = if is_kafka { on_kafka } else { on_rocketmq };
        let (producer, queues) = create(&servers, &topic, queues);
        let proxy = std::env::var("KEYLANE_ROCKETMQ_PROXY").ok().filter(|_| !is_kafka);
        let (servers, shell) = (proxy.unwrap_or(servers), Shell::new());
        std::fs::write(shell.path(CALLS), "").unwrap();
        Self {
            members: BTreeMap::new(),
            shell,
            is_kafka,
            has_filter: false,
            topic,
            queues,
            servers,
            producer,
        }
    }

    /// Sends one message for each endpoint and number.
    pub(super) fn produce(&mut self, queue: usize, hooks: impl Iterator<Item = (String, usize)>) {
        self.send(queue, hooks.map(|(endpoint, n)| (None, hook(&endpoint, n))));
    }

    /// Sends one message for each key and payload.
    pub(super) fn send(
        &mut self,
        queue: usize,
        messages: impl Iterator<Item = (Option<String>, String)>,
    ) {
        let queue = self.queues[queue];
        for chunk in messages.collect::<Vec<_>>().chunks(1_000) {
            let messages = chunk.iter().cloned();
            match &mut self.producer {
                Producer::Kafka(client) => {
                    let message = |(key, payload): (Option<String>, String)| {
                        let message = Message::new(queue, Offset::ZERO).with_payload(payload);
                        key.into_iter().fold(message, Message::with_key)
                    };
                    client
                        .publish(&self.topic, &messages.map(message).collect::<Vec<_>>())
                        .unwrap();
                }
                Producer::RocketMq(client) => {
                    let message = |(key, payload): (Option<String>, String)| {
                        key.into_iter().fold(Outgoing::new(payload).tag("hook"), Outgoing::key)
                    };
                    let mut batch: Vec<_> = messages.map(message).collect();
                    batch.extend(self.has_filter.then(|| Outgoing::new("?").tag("other")));
                    until("the batch is stored", || client.send_batch(queue, &batch).ok());
                }
            }
        }
    }

    /// Starts a member with a stable identity, as in a StatefulSet.
    pub(super) fn spawn(&mut self, name: &'static str, more: &[(&str, &str)]) {
        _ = std::os::unix::fs::symlink(CALLS, self.shell.path(&format!("{name}.calls")));
        let (state, servers) = (format!("{}-state", self.topic), &*self.servers);
        let usual = [
            ("TOPIC", &*self.topic),
            ("GROUP", &self.topic),
            ("STATE_TOPIC", &state),
            ("RULES_FILE", ""),
            ("FAILURE__BACKOFF__MAX", "2s"),
        ];
        let of_broker = match self.is_kafka {
            true => vec![
                ("KAFKA__SERVERS", servers),
                ("KAFKA__PROPERTIES__GROUP_INSTANCE_ID", name),
                ("KAFKA__PROPERTIES__SESSION_TIMEOUT_MS", "20000"),
            ],
            false => vec![
                ("ROCKETMQ__SERVERS", servers),
                ("ROCKETMQ__CLIENT_ID", name),
                ("ROCKETMQ__KEY", "sharding_key_or_keys"),
                ("ROCKETMQ__TAGS", if self.has_filter { "hook" } else { "" }),
            ],
        };
        let settings = [&usual[..], &of_broker, more].concat();
        self.members.insert(name, Member::start(&self.shell, name, &settings));
    }

    /// Waits until the group is balanced. Returns a queue of each member that has one.
    pub(super) fn start(&mut self, names: &[&'static str], more: &[(&str, &str)]) -> Vec<usize> {
        names.iter().for_each(|name| self.spawn(name, more));
        let addresses: Vec<_> = self.members.values().map(|member| &*member.address).collect();
        let index =
            |it: &Value| self.queues.iter().position(|queue| it["queue"] == queue.to_string());
        let owned = |status: &Value| -> Vec<usize> {
            status["partitions"].as_array().into_iter().flatten().filter_map(index).collect()
        };
        until("the group is balanced", || {
            let (status, rows) = self.try_run(&format!("status --admin {}", addresses.join(",")));
            let is_named = |row: &&Value| addresses.iter().any(|it| row["address"] == *it);
            let all: Vec<_> = rows.iter().filter(is_named).map(owned).collect();
            let is_even = all.iter().all(|it| it.len() == self.queues.len() / addresses.len());
            (status == 0 && is_even).then(|| all.iter().map(|it| it[0]).collect())
        })
    }

    pub(super) fn stop(&mut self, name: &str) {
        self.members.remove(name).unwrap().stop();
    }

    pub(super) fn broker_flags(&self) -> String {
        let system = if self.is_kafka { "kafka" } else { "rocketmq" };
        format!("--{system} {} --group {}", self.servers, self.topic)
    }

    pub(super) fn by_broker(&self) -> String {
        format!("{} --state-topic {}-state --timeout 60s", self.broker_flags(), self.topic)
    }

    /// Runs a command through the broker alone.
    #[track_caller]
    pub(super) fn run(&self, command: &str) -> Vec<Value> {
        self.shell.json(&format!("{command} {}", self.by_broker()))
    }

    /// Runs a command, and returns its exit status and JSON output.
    pub(super) fn try_run(&self, command: &str) -> (i32, Vec<Value>) {
        let output = self.shell.command(&format!("{command} --json")).output().unwrap();
        let lines = str::from_utf8(&output.stdout).unwrap().lines();
        (output.status.code().unwrap(), lines.map(|it| serde_json::from_str(it).unwrap()).collect())
    }

    /// Returns the endpoint and the message number of every call that has started, in order.
    pub(super) fn all_calls(&self) -> Vec<(String, usize)> {
        let text = std::fs::read_to_string(self.shell.path(CALLS)).unwrap();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let calls = lines.filter_map(|line| line.split_once(' '));
        calls.map(|(n, endpoint)| (endpoint.to_owned(), n.parse().unwrap())).collect()
    }

    pub(super) fn calls(&self, endpoint: &str) -> Vec<usize> {
        self.all_calls().into_iter().filter(|it| it.0 == endpoint).map(|it| it.1).collect()
    }
}
