//! Runs the source conformance suite against the in-process brokers, and against the real broker
//! that `KEYLANE_ROCKETMQ` names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_source::{FetchLimits, Offset, Position, QueueId, Source, SourceEvent, Watermark};
use keylane_testkit::conformance::{Capabilities, Capability, Fixture, Record};

use crate::broker::frame::Frame;
use crate::broker::proxy::{PROXY, Topology};
use crate::broker::{Cluster, Put, What};
use crate::real::Real;

/// The tag that the group subscribes to. A message with another tag leaves a hole.
const TAG: &str = "wanted";

/// Returns all capabilities except those that RocketMQ's protocol lacks.
fn without_what_the_protocol_lacks() -> Capabilities {
    Capabilities::all()
        .without(Capability::Metadata, "an offset is stored without anything beside it")
        .without(Capability::BinaryKeys, "properties are text")
        .without(Capability::EmptyKeys, "a property without a value is left out")
        .without(Capability::NullPayloads, "every message has a body")
        .without(Capability::Headers, "properties are a map, and every message has some")
        .without(Capability::Timestamps, "a message's time is that of its storing")
}

fn config(name_server: &str, group: &str, topic: &str) -> Config {
    Config::new([name_server.to_owned()], group)
        .subscribe(topic, TAG)
        .retries(false)
        // A short long poll, so that an offset reset is noticed soon.
        .hold(Duration::from_millis(500))
}

fn key_of(record: &Record) -> Option<String> {
    record.key.as_ref().map(|key| String::from_utf8(key.to_vec()).unwrap())
}

/// A second member of the group, polled by its own thread. It releases each queue that is revoked.
struct Other {
    stop: Arc<AtomicBool>,
    member: Option<JoinHandle<()>>,
}

impl Other {
    fn join(mut source: RocketMqSource) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let member = std::thread::spawn(move || {
            let limits = FetchLimits::new(10, 1 << 20);
            let mut events = Vec::new();
            while !stopped.load(Ordering::Acquire) {
                _ = source.poll(limits, Duration::from_millis(20), &mut events);
                for event in events.drain(..) {
                    if let SourceEvent::Revoking { queue, .. } = event {
                        source.release(queue);
                    }
                }
            }
        });
        Self { stop, member: Some(member) }
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        _ = self.member.take().map(JoinHandle::join);
    }
}

mod in_process {
    use super::*;

    /// Two brokers, which share the queues.
    struct InProcess<const PROXIED: bool> {
        cluster: Cluster,
        queues: u32,
        other: Option<Other>,
    }

    impl<const PROXIED: bool> InProcess<PROXIED> {
        /// The servers that keep the group's membership.
        const COORDINATORS: &[&str] = if PROXIED { &[PROXY] } else { &["a", "b"] };

        fn key(queue: QueueId) -> (String, String, i32) {
            ("g".to_owned(), "t".to_owned(), i32::try_from(queue.index()).unwrap())
        }

        fn log<T>(&self, queue: QueueId, change: impl FnOnce(&mut crate::broker::Log) -> T) -> T {
            self.cluster.change(|state| {
                let broker = state.brokers.get_mut(broker_of(queue)).unwrap();
                change(&mut broker.topics.get_mut("t").unwrap()[queue.index() as usize])
            })
        }

        fn member(&self, id: &str) -> RocketMqSource {
            let config = config(&self.cluster.name_server, "g", "t").client_id(id);
            RocketMqSource::new(config).unwrap()
        }
    }

    impl<const PROXIED: bool> Fixture for InProcess<PROXIED> {
        type Source = RocketMqSource;

        fn new(queues: u32) -> Self {
            let topology = if PROXIED { Topology::Proxied } else { Topology::Direct };
            let cluster = topology.start(&["a", "b"]);
            cluster.topic("a", "t", queues as usize / 2);
            cluster.topic("b", "t", queues.div_ceil(2) as usize);
            Self { cluster, queues, other: None }
        }

        fn capabilities() -> Capabilities {
            without_what_the_protocol_lacks()
        }

        fn listening() -> (u32, Duration) {
            (10, Duration::from_millis(10))
        }

        fn queues(&self) -> Vec<QueueId> {
            let on = |broker, count| (0..count).map(move |n| crate::member::queue(broker, n));
            on("a", self.queues / 2).chain(on("b", self.queues.div_ceil(2))).collect()
        }

        fn produce(&mut self, queue: QueueId, record: Record) -> Offset {
            let mut put = Put::new(record.payload.clone().unwrap_or_default()).with("TAGS", TAG);
            if let Some(key) = key_of(&record) {
                put = put.with("KEYS", &key);
            }
            put.stored_ms = record.timestamp_ms.unwrap_or(1);
            Offset::from_i64(self.log(queue, |log| log.put(put))).unwrap()
        }

        fn source(&mut self) -> RocketMqSource {
            self.member("m1")
        }

        fn stored(&mut self, queue: QueueId) -> Option<Watermark> {
            let stored = self.cluster.committed(broker_of(queue), "g", "t", Self::key(queue).2);
            stored.and_then(Watermark::from_i64)
        }

        fn leave_hole(&mut self, queue: QueueId) -> Position {
            let offset = self.log(queue, |log| log.put(Put::new("x").with("TAGS", "unwanted")));
            Offset::from_i64(offset).unwrap().next()
        }

        fn trim(&mut self, queue: QueueId, begin: Position) {
            self.log(queue, |log| log.trim(begin.to_i64()));
        }

        fn fail_next_look_up(&mut self, queue: QueueId) {
            self.cluster.fault(broker_of(queue), 14, 1, What::Refuse(1));
        }

        fn fail_next_commit(&mut self, queue: QueueId) {
            self.cluster.fault(broker_of(queue), 15, 1, What::Refuse(1));
        }

        fn fall_silent(&mut self) {
            for server in ["a", "b", PROXY] {
                (0..400)
                    .for_each(|code| self.cluster.fault(server, code, usize::MAX, What::Ignore));
            }
        }

        fn revoke_one(&mut self) {
            self.other = Some(Other::join(self.member("m2")));
        }

        fn lose_one(&mut self) {
            // The broker lists only another member, however many heartbeats this one sends.
            let stranger: fn(&mut Vec<u8>) = |body| {
                *body = br#"{"consumerIdList":["m9"]}"#.to_vec();
            };
            for server in Self::COORDINATORS {
                self.cluster.fault(server, 38, usize::MAX, What::Spoil(stranger));
                self.cluster.state().brokers[*server].notify("g");
            }
        }

        fn move_offset(&mut self, queue: QueueId, to: Position) {
            self.cluster.change(|state| {
                let broker = state.brokers.get_mut(broker_of(queue)).unwrap();
                broker.resets.insert(Self::key(queue), to.to_i64());
            });
        }

        fn lock_elsewhere(&mut self, queue: QueueId) {
            let lock = ("somebody else".to_owned(), Instant::now());
            self.cluster.change(|state| {
                for broker in state.brokers.values_mut() {
                    broker.locks.retain(|_, (holder, _)| holder != "somebody else");
                }
                let broker = state.brokers.get_mut(broker_of(queue)).unwrap();
                broker.locks.insert(Self::key(queue), lock);
            });
        }

        fn is_locked(&mut self, queue: QueueId) -> bool {
            let state = self.cluster.state();
            state.brokers[broker_of(queue)]
                .locks
                .get(&Self::key(queue))
                .is_some_and(|(holder, _)| holder == "m1")
        }
    }

    fn broker_of(queue: QueueId) -> &'static str {
        queue.broker().unwrap()
    }

    mod direct {
        keylane_testkit::source_conformance!(super::InProcess<false>);
    }

    mod proxied {
        keylane_testkit::source_conformance!(super::InProcess<true>);
    }
}

mod real_broker {
    use super::*;

    /// The fixture for a real broker.
    struct RealBroker {
        real: Real,
        other: Option<Other>,
    }

    impl RealBroker {
        fn member(&self, id: &str) -> RocketMqSource {
            let config =
                config(&self.real.server, &self.real.group, &self.real.topic).client_id(id);
            RocketMqSource::new(config.access(crate::real::access())).unwrap()
        }

        /// Sends the message as a batch, because brokers accept an empty body only in one.
        fn put(&self, queue: QueueId, message: Outgoing) -> Offset {
            Offset::new(self.real.send(queue, &[message])).unwrap()
        }

        fn ask(&self, code: i32, client: &str, queue: QueueId) -> bool {
            let broker = queue.broker().unwrap();
            let queue = serde_json::json!({"topic": queue.topic(), "queueId": queue.index(),
                "brokerName": queue.broker()});
            let body = serde_json::json!({"consumerGroup": self.real.group, "clientId": client,
                "onlyThisBroker": false, "mqSet": [queue]});
            let answer =
                self.real.ask_broker(broker, &Frame::request(code).with_body(body.to_string()));
            assert_eq!(answer.code, 0, "{answer:?}");
            code == 41 && !answer.json()["lockOKMQSet"].as_array().unwrap().is_empty()
        }
    }

    impl Fixture for RealBroker {
        type Source = RocketMqSource;

        fn new(queues: u32) -> Self {
            let real = crate::real::real(queues);
            Self { real, other: None }
        }

        fn capabilities() -> Capabilities {
            let all = without_what_the_protocol_lacks()
                .without(Capability::SeekByTime, "messages cannot be stored at a time of choice")
                .without(Capability::Trim, "a real broker removes whole files only")
                .without(Capability::FailLookUps, "no fault can be injected into a real broker")
                .without(Capability::FailCommits, "no fault can be injected into a real broker")
                .without(Capability::Silence, "no fault can be injected into a real broker")
                .without(Capability::Lose, "no fault can be injected into a real broker");
            match crate::real::is_before_5() {
                // `real::positions_that_do_not_exist_...` covers a reset to the queue's start.
                true => all.without(Capability::MoveOffset, "4.9 moves offsets by time only"),
                false => all,
            }
        }

        fn without_a_commit() -> Option<Watermark> {
            crate::real::is_before_5().then_some(Watermark::ZERO)
        }

        fn listening() -> (u32, Duration) {
            (10, Duration::from_millis(20))
        }

        fn queues(&self) -> Vec<QueueId> {
            self.real.route.readable().to_vec()
        }

        fn produce(&mut self, queue: QueueId, record: Record) -> Offset {
            let mut message = Outgoing::new(record.payload.clone().unwrap_or_default()).tag(TAG);
            if let Some(key) = key_of(&record) {
                message = message.key(key);
            }
            self.put(queue, message)
        }

        fn source(&mut self) -> RocketMqSource {
            self.member("m1")
        }

        fn stored(&mut self, queue: QueueId) -> Option<Watermark> {
            self.real.client.committed(&self.real.group, queue).unwrap()
        }

        fn leave_hole(&mut self, queue: QueueId) -> Position {
            self.put(queue, Outgoing::new("x").tag("unwanted")).next()
        }

        fn revoke_one(&mut self) {
            self.other = Some(Other::join(self.member("m2")));
        }

        fn move_offset(&mut self, queue: QueueId, to: Position) {
            let request = Frame::request(222)
                .with("topic", &self.real.topic)
                .with("group", &self.real.group)
                .with("timestamp", 0)
                .with("isForce", true)
                .with("queueId", queue.index())
                .with("offset", to.to_i64());
            let answer = self.real.ask_broker(queue.broker().unwrap(), &request);
            assert_eq!(answer.code, 0, "{answer:?}");
        }

        fn lock_elsewhere(&mut self, queue: QueueId) {
            for known in self.queues() {
                self.ask(42, "somebody else", known);
            }
            self.ask(42, "m1", queue);
            assert!(self.ask(41, "somebody else", queue));
        }

        fn is_locked(&mut self, queue: QueueId) -> bool {
            // If a probe's lock request is refused, another client holds the lock.
            let free = self.ask(41, "who asks", queue);
            self.ask(42, "who asks", queue);
            !free
        }
    }

    keylane_testkit::source_conformance!(
        #[ignore = "needs KEYLANE_ROCKETMQ"]
        RealBroker
    );
}
