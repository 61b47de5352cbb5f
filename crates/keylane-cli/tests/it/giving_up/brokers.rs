//! The cases that need a broker's timestamps and end offsets.

use keylane_rocketmq::{Client, RocketMqTopics};
use keylane_service::keylane::status::BreakerState;

use super::*;
use crate::brokers::{broker, kafka_topic};

/// A new topic with two queues, and the settings of a service that reads it.
struct Topic {
    name: String,
    client: Box<dyn TopicClient>,
    queues: Vec<QueueId>,
    settings: [(&'static str, String); 2],
}

impl Topic {
    fn on_kafka() -> Self {
        let (servers, name) = broker("KEYLANE_KAFKA");
        let dead = format!("{name}-dead");
        drop(kafka_topic(&servers, &dead));
        let client = Box::new(kafka_topic(&servers, &name));
        let queues = vec![QueueId::new(&name, 0), QueueId::new(&name, 1)];
        let settings = [("kafka.servers", servers), ("dead_letter_topic", dead)];
        Self { name, client, queues, settings }
    }

    fn on_rocketmq() -> Self {
        let (servers, name) = broker("KEYLANE_ROCKETMQ");
        let client = Client::new([&servers]).unwrap();
        let queues = client.create_topic(&name, 2).unwrap().readable().to_vec();
        client.create_topic(&format!("%RETRY%{name}"), 1).unwrap();
        let settings =
            [("rocketmq.servers", servers), ("dead_letter_topic", format!("%DLQ%{name}"))];
        Self { name, client: Box::new(RocketMqTopics::new(client)), queues, settings }
    }

    fn start(&self, more: &[(&str, &str)]) -> Member {
        let own = self.settings.iter().map(|(name, value)| (*name, &**value));
        Member::start(&self.name, &own.chain(more.iter().copied()).collect::<Vec<_>>())
    }

    fn send(&mut self, messages: &[Message]) {
        self.client.publish(&self.name, messages).unwrap();
    }
}

impl Member {
    fn set(&self, database: Database) {
        *self.shared.database.lock().unwrap() = database;
    }

    /// Waits until the key "first" has failed twice more, or has been dead-lettered.
    fn await_failures_of_first(&self) {
        let failures = || self.shared.failures_of_first.load(Ordering::Relaxed);
        let before = failures();
        until("two failures", || (failures() >= before + 2 || self.counts().1 > 0).then_some(()));
    }
}

fn a_fault_costs_a_lagging_queue_one_burst(mut topic: Topic) {
    let (lagging, live) = (topic.queues[0], topic.queues[1]);
    let member = topic.start(&[]);
    until("the assignment", || member.running.consumer().pause_queue(lagging).ok());
    topic.send(&spread(lagging, 50, 1_000, "valid"));
    wait(Duration::from_millis(10));
    topic.send(&[message(live, "live", "valid")]);
    assert_eq!(member.finished(1), (1, 0));
    member.set(Database::LacksColumn);
    member.running.consumer().resume_queue(lagging).unwrap();
    member.finished(1 + BURST);
    wait(Duration::from_secs(3));
    assert_eq!(member.counts(), (1, BURST));
    member.set(Database::Up);
    topic.send(&[message(live, "live", "valid")]);
    assert_eq!(member.finished(1_002), (1_002 - BURST, BURST));
    member.stop();
}

fn a_gradual_outage_costs_no_message(mut topic: Topic) {
    let queue = topic.queues[0];
    // Without `open_time_max`, an outage that outlasts `give_up_after` would cost one message.
    let member = topic.start(&[
        ("failure.give_up_after", "8s"),
        ("failure.backoff.max", "200ms"),
        ("circuit_breaker.open_time_max", "1h"),
    ]);
    member.set(Database::PartlyDown);
    topic.send(&[message(queue, "first", "valid")]);
    member.await_failures_of_first();
    topic.send(&[message(queue, "early", "valid")]);
    member.finished(1);
    member.await_failures_of_first();
    member.set(Database::Down);
    topic.send(&spread(queue, 10, 10, "valid"));
    let breaker = || member.running.consumer().metrics().flow.breaker;
    until("the outage", || (breaker() == BreakerState::Open).then_some(()));
    wait(Duration::from_secs(8));
    member.set(Database::PartlyDown);
    member.finished(11);
    member.await_failures_of_first();
    member.set(Database::Up);
    assert_eq!(member.finished(12), (12, 0));
    member.stop();
}

fn one_command_releases_invalid_messages(mut topic: Topic) {
    let queue = topic.queues[0];
    for (keys, count, payload) in
        [(0, 21, "malformed"), (100, 300, "malformed"), (0, 21, "rejected")]
    {
        // Only successes refill a member's burst, so each case needs a new member.
        let member = topic.start(&[]);
        let valid = keys.max(1);
        topic.send(&spread(queue, keys, count, payload));
        topic.send(&spread(queue, keys, valid, "valid"));
        member.lift_budget(count + valid, (0, BURST));
        assert_eq!(member.finished(count + valid), (valid, count), "{count} {payload}");
        member.stop();
    }
}

macro_rules! on_both_brokers {
    ($($name:ident),*) => {
        mod kafka {
            $(#[test]
            #[ignore = "needs KEYLANE_KAFKA"]
            fn $name() {
                let topic = super::Topic::on_kafka();
                super::$name(topic);
            })*
        }
        mod rocketmq {
            $(#[test]
            #[ignore = "needs KEYLANE_ROCKETMQ"]
            fn $name() {
                let topic = super::Topic::on_rocketmq();
                super::$name(topic);
            })*
        }
    };
}

on_both_brokers!(
    a_fault_costs_a_lagging_queue_one_burst,
    a_gradual_outage_costs_no_message,
    one_command_releases_invalid_messages
);
