//! Compares Java's orderly consumer with Keylane's two ordered modes on RocketMQ. All use the
//! broker's queue locks, one message per call, and otherwise default options.

use std::collections::HashMap;
use std::process::Command;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, Config, Error, Outgoing, RocketMqSource};
use keylane_source::{Message, Offset, QueueId, Source};

use super::report::OURS;
use super::{Arena, Entry, Setting, contest, unique_name};
use crate::brokers::Broker;
use crate::flags::Mode;
use crate::outcome::{Ended, Failure};

const JAVA: &str = "Java, MessageListenerOrderly";
const MODES: [Mode; 2] = [Mode::QueueLocked, Mode::KeySharded];
/// The thread count of each client, far above the number of queues.
const THREADS: u32 = 64;
pub(super) const KEYS: u32 = 10_000;
/// The number of messages per send request.
pub(super) const BATCH: usize = 500;
const INDEXED_WITHIN: Duration = Duration::from_secs(300);

pub(super) struct RocketMq {
    address: String,
    client: Client,
    /// The topics written so far, by their numbers of queues and messages.
    topics: HashMap<(u32, u64), String>,
}

pub(super) fn failed(doing: &str) -> impl Fn(Error) -> Failure {
    move |error| Failure::other(format!("RocketMQ: {doing}"), error)
}

/// Creates the arena for the cluster with this name server.
pub(super) fn open(address: &str) -> Ended<RocketMq> {
    let client = Client::new([address]).map_err(failed("connect"))?;
    Ok(RocketMq { address: address.to_owned(), client, topics: HashMap::new() })
}

/// Creates the source with which Keylane joins the group.
pub(super) fn source(address: &str, topic: &str, group: &str) -> Ended<Box<dyn Source>> {
    let tag = std::env::var(super::member::TAG_VARIABLE);
    let config = Config::new([address], group).subscribe(topic, tag.as_deref().unwrap_or("*"));
    Ok(Box::new(RocketMqSource::new(config).map_err(failed("join the group"))?))
}

impl Arena for RocketMq {
    fn settings(&self, quick: bool) -> Vec<Setting> {
        let mut settings = Vec::new();
        for work in [Duration::ZERO, Duration::from_millis(1)] {
            for queues in [4, 16] {
                // The slowest client needs about ten seconds.
                let messages = match work {
                    Duration::ZERO => 1_000_000,
                    _ => 8_000 * u64::from(queues),
                };
                let messages = if quick { messages / 10 } else { messages };
                let (keys, skew, threads) = (KEYS, 0.0, THREADS);
                settings.push(Setting { queues, keys, skew, threads, work, messages });
            }
        }
        settings
    }

    fn rate_guess(&self) -> f64 {
        480_000.0
    }

    fn topic(&mut self, setting: &Setting) -> Ended<String> {
        let written = (setting.queues, setting.messages);
        if let Some(topic) = self.topics.get(&written) {
            return Ok(topic.clone());
        }
        let topic = unique_name("t");
        self.write(&topic, setting)?;
        self.topics.insert(written, topic.clone());
        Ok(topic)
    }

    fn contestants(&self, _: &Setting) -> Vec<String> {
        let ours = MODES.map(|mode| format!("{OURS}, {}", contest::mode_name(mode)));
        [JAVA.to_owned()].into_iter().chain(ours).collect()
    }

    fn command(&self, contestant: &str, entry: &Entry<'_>, class_path: &str) -> Command {
        let ours = MODES.into_iter().find(|mode| contestant.ends_with(&contest::mode_name(*mode)));
        if let Some(mode) = ours {
            return contest::keylane(Broker::Rocketmq, &self.address, mode, entry);
        }
        java(class_path, "peer.OrderlyPeer", &self.address, entry)
    }
}

/// Returns a command that runs a Java client, with the arguments that all of them take.
pub(super) fn java(class_path: &str, class: &str, address: &str, entry: &Entry<'_>) -> Command {
    let Entry { setting, topic, group, within } = entry;
    let mut java = Command::new("java");
    // Keep the client's logs out of the user's home folder.
    let home = crate::folders::target_folder().join("peers");
    java.arg(format!("-Duser.home={}", home.display()));
    java.args(["-cp", class_path, class, address, topic, group]);
    java.args([setting.messages.to_string(), setting.threads.to_string()]);
    java.args([setting.work.as_micros().to_string(), within.as_secs().to_string()]);
    java
}

impl RocketMq {
    fn write(&self, topic: &str, setting: &Setting) -> Ended {
        let route = self.client.create_topic(topic, setting.queues);
        let route = route.map_err(failed("create the topic"))?;
        fill(&self.client, route.readable(), setting)
    }
}

/// Adds the properties of a typical ordered message: a tag, keys, a sharding key, and an id as long
/// as one of Java's producer. Clients route by the sharding key, and Java's tally reads the keys.
pub(super) fn with_properties(
    message: Outgoing,
    key: &str,
    queue: QueueId,
    offset: u64,
) -> Outgoing {
    let id = format!("{:016X}{offset:016X}", queue.index());
    message.tag("paid").key(key).sharding_key(key).property("UNIQ_KEY", id)
}

/// Writes a setting's messages to the queues of one topic.
pub(super) fn fill(client: &Client, queues: &[QueueId], setting: &Setting) -> Ended {
    let outgoing = |message: Message| {
        let key = String::from_utf8_lossy(message.key().unwrap_or_default());
        let body = Outgoing::new(message.payload_bytes().cloned().unwrap_or_default());
        with_properties(body, &key, message.queue(), message.offset().get())
    };
    let Some(first) = queues.first() else { return Ok(()) };
    let workload = contest::workload(setting, first.topic());
    for queue in queues {
        let mut messages = (0..workload.messages_of(queue.index()))
            .filter_map(Offset::new)
            .map(|offset| outgoing(workload.message(*queue, offset)))
            .peekable();
        while messages.peek().is_some() {
            let batch: Vec<Outgoing> = messages.by_ref().take(BATCH).collect();
            client.send_batch(*queue, &batch).map_err(failed("send"))?;
        }
    }
    for queue in queues {
        wait_until_indexed(client, *queue, workload.messages_of(queue.index()))?;
    }
    Ok(())
}

/// Waits until the broker has indexed the messages. Indexing runs in the background, and would
/// otherwise slow down the first contestant only.
pub(super) fn wait_until_indexed(client: &Client, queue: QueueId, written: u64) -> Ended {
    let start = Instant::now();
    while client.max_offset(queue).map_err(failed("look up an end"))?.get() < written {
        if start.elapsed() >= INDEXED_WITHIN {
            return Err(Failure::other("RocketMQ: index the messages", "timed out"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
