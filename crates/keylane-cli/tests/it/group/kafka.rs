//! Common incidents on a Kafka group of two processes, resolved with the command alone.

use std::net::TcpListener;

use keylane_kafka::KafkaTopics;
use keylane_source::{Message, Offset, QueueId, TopicClient};
use serde_json::{Value, json};

use super::field;
use super::member::{self, FIXED, Member, hook, until};
use crate::brokers::{broker, kafka_topic};
use crate::scenario::read_all;
use crate::{Shell, assert_fields};

const BACKLOG: usize = 2_000;

/// A topic with two partitions, its dead-letter topic, and two members with a rules file each.
struct Incidents {
    shell: Shell,
    servers: String,
    topic: String,
    client: KafkaTopics,
    members: Vec<Member>,
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn incidents_are_resolved_with_the_command_alone() {
    if member::is_this_process() {
        return member::serve();
    }
    let (servers, topic) = broker("KEYLANE_KAFKA");
    drop(kafka_topic(&servers, &format!("{topic}-dead")));
    let client = kafka_topic(&servers, &topic);
    let mut group = Incidents { shell: Shell::new(), servers, topic, client, members: Vec::new() };
    group.start();
    group.the_command_finds_each_owner();
    group.a_hanging_key_is_dead_lettered_and_found_by_its_routing_key();
    group.a_flood_is_skipped_beyond_what_was_fetched();
    group.a_backlog_is_dead_lettered_across_a_restart();
}

impl Incidents {
    fn the_command_finds_each_owner(&mut self) {
        for index in 0..2 {
            let (queue, endpoint) = (self.queue(index), format!("fine-{index}"));
            self.produce(index, &endpoint, 3);
            self.wait_for(index, "committed", 3);
            let owner = self.members.iter().find(|it| !it.calls(&endpoint).is_empty()).unwrap();
            let seek = format!("seek --partition {queue} --to 1");
            let expected = json!({"address": owner.address, "from": 3, "to": 1, "replayed": 2});
            assert_fields(&self.run(&format!("{seek} --dry-run"))[0], expected);
            self.run(&seek);
            until("two messages are replayed", || {
                (owner.calls(&endpoint).len() >= 5).then_some(())
            });
            assert_eq!(owner.calls(&endpoint), [0, 1, 2, 1, 2]);
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = listener.local_addr().unwrap();
        let status = format!("status {} --admin {silent} --timeout 1s", self.admin());
        // On a loaded machine the real members can miss that timeout too, which is status 3.
        let run = || self.shell.command(&status).output().unwrap();
        let output =
            until("a member responds", || Some(run()).filter(|it| it.status.code() != Some(3)));
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(errors.contains(&format!("no status from {silent}: no response")), "{errors}");
        assert_eq!(output.status.code(), Some(1));
    }

    fn a_hanging_key_is_dead_lettered_and_found_by_its_routing_key(&mut self) {
        self.produce(0, "hanging", 5);
        let listed = until("the hanging call is listed", || {
            self.run("blocked").into_iter().find(|entry| entry["state"] == "running")
        });
        assert_fields(&listed, json!({"key": "hanging", "tenant": "of-hanging", "waiting": 4}));
        self.run("rules add dead-letter --key hanging --until now");
        self.wait_for(0, "committed", 8);
        let letters = self.letters("--key hanging");
        assert_eq!(field(&letters, "origin_offset"), json!([3, 4, 5, 6, 7]));
        assert_fields(&letters[4], json!({"key": "event-of-hanging", "tenant": "of-hanging"}));
    }

    fn a_flood_is_skipped_beyond_what_was_fetched(&mut self) {
        let flood = if std::env::var_os("KEYLANE_DEEP").is_some() { 150_000 } else { 30_000 };
        self.produce(1, "flood", flood);
        until("the flood is listed", || self.run("blocked --key flood").pop());
        assert!(self.total("pulled") < flood as u64, "part of the flood is not yet fetched");
        self.run("rules add skip --key flood --until now");
        let started = self.calls("flood").len();
        self.wait_for(1, "committed", 3 + flood);
        let calls = self.calls("flood").len();
        // A call may have been admitted before the rule, and recorded after it.
        assert!(calls <= started + 1, "{calls} calls, {started} before the rule");
        assert!(self.total("skipped") >= (flood - calls) as u64);
        self.produce(1, "flood", 1);
        self.wait_for(1, "committed", 4 + flood);
        assert_eq!(self.calls("flood").len(), calls + 1, "a later message is delivered");
    }

    /// The pause makes sure that the restart comes before the first letter.
    fn a_backlog_is_dead_lettered_across_a_restart(&mut self) {
        self.produce(0, "broken", BACKLOG);
        until("the backlog is listed", || self.run("blocked --key broken").pop());
        self.wait_for(0, "end", 8 + BACKLOG);
        self.run(&format!("pause --partition {}", self.queue(0)));
        self.wait_for(0, "in_flight", 0);
        let added = self.run("rules add dead-letter --key broken --until end");
        assert_eq!(field(&added, "durable"), json!([true, true]));
        assert_eq!(self.letters("--key broken").len(), 0);
        // The owner stops last, or the other member would take over its partition.
        self.members.sort_by_key(|member| member.calls("broken").len());
        self.members.iter_mut().for_each(Member::stop);
        let calls = self.calls("broken");
        std::fs::write(self.shell.path(FIXED), "").unwrap();
        self.start();
        self.wait_for(0, "committed", 8 + BACKLOG);
        assert_eq!(self.calls("broken"), calls, "nothing is delivered after the restart");
        let offsets = field(&self.letters("--tenant of-broken"), "origin_offset");
        assert_eq!(offsets, (8..8 + BACKLOG).collect::<Value>());

        // The command sorts letters, so their stored order is checked in the topic.
        let mut stored = read_all(&mut self.client, &format!("{}-dead", self.topic));
        stored.retain(|letter| letter.key() == Some(b"event-of-broken"));
        let mut seen = std::collections::HashSet::new();
        let payloads = stored.iter().filter_map(Message::payload).filter(|it| seen.insert(*it));
        assert!(payloads.eq((0..BACKLOG).map(|n| hook("broken", n).into_bytes())));
    }

    /// Starts both members, and waits until each has one partition.
    fn start(&mut self) {
        let dead = format!("{}-dead", self.topic);
        let settings = [
            ("KAFKA__SERVERS", &*self.servers),
            ("TOPIC", &self.topic),
            ("GROUP", &self.topic),
            ("DEAD_LETTER_TOPIC", &dead),
            ("CALL_TIMEOUT", "5s"),
            ("IN_FLIGHT_BYTES_MAX", "4MiB"),
        ];
        self.members = ["a", "b"].map(|name| Member::start(&self.shell, name, &settings)).into();
        let has_one = |status: &Value| {
            status["health"]["ready"] == true && status["partitions"].as_array().unwrap().len() == 1
        };
        // Until the group is balanced, a partition has no owner, and `status` exits with 1.
        let status = format!("status {} --timeout 120s --json", self.admin());
        until("the group is balanced", || {
            let output = self.shell.command(&status).output().unwrap();
            let lines = str::from_utf8(&output.stdout).unwrap().lines();
            let mut rows = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
            (output.status.success() && rows.all(|row| has_one(&row))).then_some(())
        });
    }

    fn queue(&self, index: u32) -> String {
        format!("{}/{index}", self.topic)
    }

    /// Produces messages for an endpoint. Their message key differs from their routing key.
    fn produce(&mut self, index: u32, endpoint: &str, count: usize) {
        let message = Message::new(QueueId::new(&self.topic, index), Offset::ZERO);
        let message = message.with_key(format!("event-of-{endpoint}"));
        let messages = (0..count).map(|n| message.clone().with_payload(hook(endpoint, n)));
        for chunk in messages.collect::<Vec<_>>().chunks(10_000) {
            self.client.publish(&self.topic, chunk).unwrap();
        }
    }

    fn admin(&self) -> String {
        format!("--admin {},{}", self.members[0].address, self.members[1].address)
    }

    #[track_caller]
    fn run(&self, command: &str) -> Vec<Value> {
        self.shell.json(&format!("{command} {} --timeout 120s", self.admin()))
    }

    fn letters(&self, selection: &str) -> Vec<Value> {
        let Self { shell, servers, topic, .. } = self;
        shell.json(&format!("dead-letters list --kafka {servers} --topic {topic}-dead {selection}"))
    }

    /// Waits until a field of a partition's status has this value.
    #[track_caller]
    fn wait_for(&self, index: u32, name: &str, value: usize) {
        let is_there = |it: &Value| it["queue"] == self.queue(index) && it[name] == value;
        let has = |status: &Value| status["partitions"].as_array().unwrap().iter().any(is_there);
        let what = format!("{name} of partition {index} is {value}");
        until(&what, || self.run("status").iter().any(has).then_some(()));
    }

    fn total(&self, counter: &str) -> u64 {
        self.run("status").iter().map(|it| it["counters"][counter].as_u64().unwrap()).sum()
    }

    fn calls(&self, endpoint: &str) -> Vec<u64> {
        self.members.iter().flat_map(|member| member.calls(endpoint)).collect()
    }
}
