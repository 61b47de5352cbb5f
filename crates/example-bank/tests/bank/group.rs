//! A topic on either broker, and its consumer group, whose members are copies of the test program.

use std::env;
use std::time::Duration;

use keylane::kafka::{ClientProperties, KafkaProducer, KafkaSource, KafkaTopics};
use keylane::rocketmq::{Client, Config, KeyFrom, Outgoing, RocketMqSource, RocketMqTopics};
use keylane::source::{Source, TopicClient};
use keylane::{Consumer, FailurePolicy, listen};
use keylane_harness::process::{Process, test_command, wait_for_stop_request};
use keylane_testkit::dead_letters::MemoryDeadLetters;

use crate::support::{Draft, Recipe, produce, unique_name};
use crate::until;

pub(crate) const QUEUES: u32 = 4;
/// The environment variable with a member's topic, name, shards and database, separated by commas.
const MEMBER: &str = "BANK_MEMBER";

#[derive(Clone, Copy)]
pub(crate) enum Broker {
    Kafka,
    RocketMq,
}

impl Broker {
    fn address(self) -> String {
        let variable = match self {
            Self::Kafka => "KEYLANE_KAFKA",
            Self::RocketMq => "KEYLANE_ROCKETMQ",
        };
        env::var(variable).expect(variable)
    }

    fn source(self, topic: &str, name: &str) -> Box<dyn Source> {
        match self {
            Self::Kafka => {
                let source = KafkaSource::builder(self.address(), topic).subscribe([topic]);
                Box::new(source.set("session.timeout.ms", "6000").build().unwrap())
            }
            Self::RocketMq => {
                let config = Config::new([self.address()], topic)
                    .subscribe(topic, "*")
                    .key(KeyFrom::ShardingKeyOrQueue)
                    .client_id(format!("{topic}-{name}"))
                    .state_topic(format!("{topic}-state"));
                Box::new(RocketMqSource::new(config).unwrap())
            }
        }
    }
}

pub(crate) struct Group {
    broker: Broker,
    /// The name of the topic, and also of the group.
    topic: String,
    database_url: String,
}

impl Group {
    pub(crate) fn create(broker: Broker, database_url: String) -> Self {
        let (topic, address) = (unique_name(), broker.address());
        match broker {
            Broker::Kafka => {
                let producer = KafkaProducer::builder(address).build().unwrap();
                producer.create_topic(&topic, QUEUES).unwrap();
            }
            Broker::RocketMq => {
                Client::new([address]).unwrap().create_topic(&topic, QUEUES).unwrap();
            }
        }
        Self { broker, topic, database_url }
    }

    pub(crate) fn send(&self, drafts: &[Draft]) {
        let address = self.broker.address();
        if let Broker::Kafka = self.broker {
            let producer = KafkaProducer::builder(address).build().unwrap();
            return produce(&producer, &self.topic, drafts).unwrap();
        }
        let client = Client::new([address]).unwrap();
        for queue in client.route(&self.topic).unwrap().writable() {
            let own = drafts.iter().filter(|it| it.queue == queue.index());
            let own = own.map(|it| Outgoing::new(it.amount.clone()).sharding_key(&it.account));
            for batch in own.collect::<Vec<_>>().chunks(500) {
                client.send_batch(*queue, batch).unwrap();
            }
        }
    }

    /// Runs the current test in a new process, where it has to call [`run_if_member`].
    pub(crate) fn start(&self, name: &str, shards: usize) -> Process {
        let mut command = test_command(std::thread::current().name().unwrap()).unwrap();
        command.env(MEMBER, format!("{},{name},{shards},{}", self.topic, self.database_url));
        Process::spawn(&mut command).unwrap()
    }

    /// Makes the requests of `keylane reset --to earliest`.
    pub(crate) fn reset(&self) {
        let (topic, address) = (&self.topic, self.broker.address());
        let client: &mut dyn TopicClient = match self.broker {
            Broker::Kafka => &mut KafkaTopics::new(address, &ClientProperties::default()).unwrap(),
            Broker::RocketMq => &mut RocketMqTopics::new(Client::new([address]).unwrap()),
        };
        for (queue, range) in client.queues(topic).unwrap() {
            if let Broker::RocketMq = self.broker {
                keylane::rocketmq::service::withdraw(client, topic, queue).unwrap();
            }
            // Kafka refuses until the last member has left.
            let start = [(queue, range.start.into())];
            until("the group is reset", || client.commit(topic, &start).is_ok());
        }
    }
}

/// In a member's process, consumes until the test stops it, and returns true.
pub(crate) fn run_if_member(broker: Broker, recipe: Recipe) -> bool {
    let Ok(member) = env::var(MEMBER) else { return false };
    let [topic, name, shards, url] = Vec::from_iter(member.splitn(4, ',')).try_into().unwrap();
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let pool = example_bank::connect(url).unwrap();
    let consumer = Consumer::builder(broker.source(topic, name))
        .shards(shards.parse().unwrap())
        .batch_max(500)
        .call_timeout(Duration::from_secs(5))
        .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)))
        .dead_letters(MemoryDeadLetters::new())
        .start(listen::batch_handler(move |batch| recipe.store(batch, &pool)))
        .unwrap();
    wait_for_stop_request();
    consumer.stop_gracefully(Duration::from_secs(60)).unwrap();
    true
}
