//! Three forwarders are upgraded from the previous release one at a time, and then rolled back.
//! `KEYLANE_RELEASED` names that release's command.
//!
//! Every queue has more gaps than commit metadata can list as offsets. So a member repeats
//! thousands of messages unless it trusts the other release's list of keys or tenants.

mod receiver;
mod stored;

use std::process::Command;

use keylane_harness::process::{Process, signal};

use super::{Cluster, KAFKA, ROCKETMQ, until};
use crate::forward::spawn;
use receiver::{DOWN, Event, Receiver, STUCK, assert_once_in_order};

/// The number of members and also of queues, so that each member owns one queue.
const MEMBERS: u32 = 3;
/// The blocked messages of each queue. About 1,500 gaps fit in commit metadata.
const BACKLOG: usize = 1_700;
const HEALTHY_KEYS: usize = 20;

#[derive(Clone, Copy, PartialEq)]
enum Backlog {
    /// The backlog belongs to one message key.
    OfKey,
    /// The backlog belongs to a tenant with too many keys to list, and there is also a stuck key.
    /// Keys are read from a payload field.
    OfTenant,
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_repeats_no_request_or_reply_behind_a_stuck_key() {
    upgrade_and_roll_back(KAFKA, Backlog::OfKey);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_repeats_nothing_behind_a_tenant() {
    upgrade_and_roll_back(KAFKA, Backlog::OfTenant);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_repeats_nothing_behind_a_stuck_key() {
    upgrade_and_roll_back(ROCKETMQ, Backlog::OfKey);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_repeats_nothing_behind_a_tenant() {
    upgrade_and_roll_back(ROCKETMQ, Backlog::OfTenant);
}

fn upgrade_and_roll_back(variable: &str, backlog: Backlog) {
    let cluster = Cluster::create(variable, MEMBERS);
    let previous = keylane_harness::required("KEYLANE_RELEASED");
    let mut group = Group::new(cluster, backlog);
    let mut members = Vec::from_iter((0..MEMBERS).map(|number| group.start(&previous, number)));
    // A rebalance during the backlog could repeat messages, before any upgrade has begun.
    group.distribute("the start");
    group.send_backlog();
    group.settle("the start");
    for (step, program) in [("upgrade", env!("CARGO_BIN_EXE_keylane")), ("rollback", &previous)] {
        for (number, member) in (0..).zip(&mut members) {
            group.send_round();
            stop(member);
            *member = group.start(program, number);
            group.settle(&format!("the {step} of member {number}"));
        }
    }
    group.receiver.recover();
    group.catch_up("the recovery");
    members.iter_mut().for_each(stop);
    assert_once_in_order("requests", &group.receiver.accepted(), &group.sent);
    if let Some(topic) = &group.reply_topic {
        assert_once_in_order("replies", &stored::replies(&group.cluster, topic), &group.sent);
    }
}

fn stop(member: &mut Process) {
    signal(member.id(), "TERM").unwrap();
    assert!(until("the member exits", || member.try_wait().unwrap()).success());
}

struct Group {
    cluster: Cluster,
    backlog: Backlog,
    receiver: Receiver,
    reply_topic: Option<String>,
    sent: Vec<Event>,
}

impl Group {
    fn new(cluster: Cluster, backlog: Backlog) -> Self {
        // With outputs, commit metadata lists no tenants.
        let has_replies = cluster.is_kafka && backlog == Backlog::OfKey;
        let reply_topic = has_replies.then(|| format!("{}-replies", cluster.topic));
        if let Some(topic) = &reply_topic {
            crate::brokers::kafka_topic(&cluster.servers, topic);
        }
        Self { cluster, backlog, receiver: Receiver::start(), reply_topic, sent: Vec::new() }
    }

    fn start(&self, program: &str, number: u32) -> Process {
        let (topic, broker) = (&self.cluster.topic, self.cluster.broker_flags());
        let mut line = format!(
            "forward {broker} --topic {topic} --to {}/{number} --tenant-field tenant \
             --admin false --probes false",
            self.receiver.url()
        );
        if self.backlog == Backlog::OfTenant {
            line += " --key-field key";
        }
        if let Some(replies) = &self.reply_topic {
            line += &format!(" --reply-topic {replies} --transactional-id {topic}-{number}");
        }
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(self.cluster.shell.path(""));
        command.env_remove("KEYLANE_KAFKA_PROPERTIES");
        if !self.cluster.is_kafka && self.backlog == Backlog::OfKey {
            // The changelog's step for a topic whose `KEYS` identifies the entity.
            command.env("KEYLANE_FORWARD_ROCKETMQ__KEY", "sharding_key_or_keys");
        }
        command.env("KEYLANE_FORWARD_STATE_TOPIC", format!("{topic}-state"));
        spawn(command.env("KEYLANE_FORWARD_FAILURE__BACKOFF__MAX", "2s"))
    }

    /// Sends these keys, with their tenants, to every queue.
    fn send(&mut self, keys: &[(String, &str)]) {
        for queue in 0..self.cluster.queues.len() {
            let first = self.sent.len();
            self.sent.extend(keys.iter().zip(first..).map(|((key, tenant), number)| Event {
                key: format!("{key}-of-{queue}"),
                tenant: (*tenant).to_owned(),
                number,
            }));
            let message = |it: &Event| (Some(it.key.clone()), serde_json::to_string(it).unwrap());
            self.cluster.send(queue, self.sent[first..].iter().map(message));
        }
    }

    fn send_backlog(&mut self) {
        let blocked = |n| match self.backlog {
            Backlog::OfKey => stuck(),
            Backlog::OfTenant => (format!("order-{}", n / 2), DOWN),
        };
        self.send(&Vec::from_iter((0..BACKLOG).flat_map(|n| [blocked(n), healthy(n)])));
    }

    /// Sends one message for every healthy key, so that any redelivery arrives before the round is
    /// complete.
    fn send_round(&mut self) {
        self.send(&Vec::from_iter((0..HEALTHY_KEYS).map(healthy).chain([stuck()])));
    }

    fn catch_up(&self, step: &str) {
        let due = Vec::from_iter(self.sent.iter().filter(|it| self.receiver.accepts(it)).cloned());
        // Each message restarts the timeout, so a slow machine does not fail the test.
        let mut count = 0;
        while count < due.len() {
            let what = format!("{} more messages have arrived after {step}", due.len() - count);
            count = until(&what, || Some(self.receiver.count()).filter(|now| *now > count));
        }
        assert_once_in_order(&format!("requests after {step}"), &self.receiver.accepted(), &due);
    }

    /// Keeps sending until each member has a queue.
    fn distribute(&mut self, step: &str) {
        until(&format!("every member has a queue after {step}"), || {
            let first = self.sent.len();
            self.send_round();
            self.catch_up(step);
            (self.receiver.senders_from(first) == MEMBERS as usize).then_some(())
        });
    }

    /// Waits until each member has a queue, and has itself committed the expected kind of list.
    fn settle(&mut self, step: &str) {
        self.distribute(step);
        let format = match self.backlog {
            Backlog::OfKey => "keylane2:",
            Backlog::OfTenant => "keylane3:",
        };
        let before = stored::metadata(&self.cluster);
        self.send_round();
        self.catch_up(step);
        until(&format!("every queue has a new {format} list after {step}"), || {
            let mut all = stored::metadata(&self.cluster).into_iter().zip(&before);
            all.all(|(now, before)| now != *before && now.starts_with(format)).then_some(())
        });
        eprintln!("{step} has repeated none of {} messages", self.sent.len());
    }
}

fn healthy(n: usize) -> (String, &'static str) {
    (format!("account-{}", n % HEALTHY_KEYS), ["acme", "globex"][n % 2])
}

fn stuck() -> (String, &'static str) {
    (STUCK.to_owned(), "acme")
}
