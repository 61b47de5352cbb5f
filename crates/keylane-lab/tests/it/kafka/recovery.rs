//! States that librdkafka does not leave by itself, and healthy states that must not be mistaken
//! for them.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use keylane::{Consumer, Event, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder};
use keylane_lab::brokers::{Brokers, Kafka, OFFSETS_TOPIC, Placement, unique_name};
use keylane_lab::links::{Fault, Relay, Target, every, next};
use keylane_source::{Message, Output, QueueId};
use parking_lot::Mutex;

use super::{configure, partitions, relay, retry};
use crate::programs::Assignment::{self, Cooperative, Eager, Kip848, StaticEager, StaticKip848};
use crate::stages::{Cluster, skips_long_form};

const SESSION: u64 = Cluster::SESSION;
const HEARTBEAT: &str = "ConsumerGroupHeartbeat";
const STOP: Duration = Duration::from_secs(25);

/// A topic of three partitions, and a group of the same name.
struct Stage {
    cluster: Kafka,
    name: String,
    queues: Vec<QueueId>,
}

/// A consumer behind its own relay, with a record of its calls and events.
struct Member {
    consumer: Consumer,
    relay: Arc<Relay>,
    payloads: Arc<Mutex<Vec<String>>>,
    events: Arc<Mutex<Vec<Event>>>,
}

impl Stage {
    fn new() -> Self {
        let (cluster, name) = (Cluster::connect(), unique_name("orders"));
        let stage = Self { cluster, queues: partitions(&name, 3), name };
        stage.create_topic(&stage.name, 3);
        stage
    }

    fn create_topic(&self, name: &str, partitions: u32) {
        self.cluster.create_topic(name, partitions, Placement::AllBrokers).unwrap();
        self.cluster.await_topic(name, true).unwrap();
    }

    fn delete_topic(&self, name: &str) {
        self.cluster.discard_topics(&[name]);
        self.cluster.await_topic(name, false).unwrap();
    }

    /// Appends `count` messages to each partition.
    fn produce(&self, queues: &[QueueId], count: u64, payload: &str) {
        super::produce(&self.cluster.address(), queues, count, payload);
    }

    fn relay(&self) -> Arc<Relay> {
        Arc::new(relay(&self.cluster.address(), &self.name))
    }

    fn source(&self, relay: &Relay, assignment: Assignment) -> KafkaSourceBuilder {
        configure(KafkaSource::builder(relay.address(), &self.name), assignment, SESSION)
    }

    fn start(&self, assignment: Assignment) -> Member {
        self.start_with(assignment, |source| source)
    }

    fn start_with(
        &self,
        assignment: Assignment,
        adjust: impl FnOnce(KafkaSourceBuilder) -> KafkaSourceBuilder,
    ) -> Member {
        let relay = self.relay();
        let source = adjust(self.source(&relay, assignment).subscribe([&self.name]));
        Member::start(source, relay, |_| (), |_| Outcome::Done)
    }

    fn recreate(&self) {
        self.delete_topic(&self.name);
        Cluster::connect().create_topic(&self.name, 3, Placement::AllBrokers).unwrap();
    }

    fn await_commits(&self, offset: u64) {
        let commits = self.cluster.commits(&self.name, &self.queues).unwrap();
        retry("await the commits", || match commits() {
            Some(committed) if committed == [offset; 3] => Ok(()),
            other => Err(other),
        });
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        self.cluster.discard_topics(&[&self.name]);
    }
}

impl Member {
    fn start(
        source: KafkaSourceBuilder,
        relay: Arc<Relay>,
        observe: impl Fn(&Event) + Send + Sync + 'static,
        handle: impl Fn(&Message) -> Outcome + Send + Sync + 'static,
    ) -> Self {
        let (payloads, events) = (Arc::<Mutex<Vec<_>>>::default(), Arc::<Mutex<Vec<_>>>::default());
        let (handled, observed) = (Arc::clone(&payloads), Arc::clone(&events));
        let listener = listen::each(move |message: &Message, _| {
            handled.lock().push(String::from_utf8_lossy(message.payload().unwrap()).into_owned());
            Ok(handle(message))
        });
        let builder = Consumer::builder(source.build().unwrap()).shards(2);
        let builder = builder.observer(move |event: &Event| {
            observe(event);
            observed.lock().push(event.clone());
        });
        Self { consumer: builder.start(listener).unwrap(), relay, payloads, events }
    }

    fn count(&self, payload: &str) -> usize {
        self.payloads.lock().iter().filter(|handled| *handled == payload).count()
    }

    fn wait(&self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        retry(what, || is_reached(self).then_some(()).ok_or_else(|| self.consumer.health()));
    }

    fn has_problem(&self, text: &str) -> bool {
        self.consumer.health().problems.iter().any(|problem| problem.what.contains(text))
    }

    fn assert_no_event(&self, is_unexpected: impl Fn(&Event) -> bool) {
        let events = self.events.lock();
        assert!(!events.iter().any(is_unexpected), "{events:#?}");
    }
}

fn is_loss(event: &Event) -> bool {
    matches!(event, Event::Lost { .. } | Event::LockLost { .. })
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn partitions_are_read_although_the_heartbeat_that_granted_them_timed_out() {
    delay_a_grant("60000");
}

/// With a socket timeout below the heartbeat interval, librdkafka repeats the request silently.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn partitions_are_read_although_the_heartbeat_that_granted_them_was_repeated() {
    if skips_long_form() {
        return;
    }
    delay_a_grant("400");
}

fn delay_a_grant(socket_timeout_ms: &str) {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    let (first_relay, second_relay) = (stage.relay(), stage.relay());
    let source = |relay: &Relay| stage.source(relay, Kip848).subscribe([&stage.name]);
    // The second member has joined by now, and is granted the partition once it is released.
    let (relay, once) = (Arc::clone(&second_relay), std::sync::Once::new());
    let delay_grant = move |event: &Event| {
        if matches!(event, Event::Revoking { .. }) {
            let heartbeat = next(HEARTBEAT);
            once.call_once(|| relay.inject(heartbeat, Fault::Hold));
        }
    };
    stage.produce(&stage.queues, 1, "before");
    let first = Member::start(source(&first_relay), first_relay, delay_grant, |_| Outcome::Done);
    stage.await_commits(1);
    // A member without partitions requests the full state with each heartbeat, so it gets one first.
    let own = unique_name("own");
    stage.create_topic(&own, 1);
    let second = Member::start(
        source(&second_relay).subscribe([&own]).set("socket.timeout.ms", socket_timeout_ms),
        second_relay,
        |_| (),
        |_| Outcome::Done,
    );
    second.wait("the response is held", |it| it.relay.injected() > 0);
    stage.produce(&stage.queues, 1, "after");
    stage.await_commits(2);
    assert!(first.count("after") + second.count("after") >= 3);
    stage.cluster.discard_topics(&[&own]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_client_that_is_replaced_after_a_heartbeat_timeout_repeats_no_message() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    let member = stage.start(StaticKip848);
    stage.produce(&stage.queues, 5, "before");
    member.wait("the backlog is read", |it| it.count("before") == 15);
    // By chance, librdkafka can follow a timeout with a full heartbeat, which needs no replacement.
    let mut next_timeout = Instant::now();
    retry("await the replacement", || {
        if member.events.lock().iter().any(|event| matches!(event, Event::Revoked { .. })) {
            return Ok(());
        }
        if next_timeout <= Instant::now() {
            next_timeout += Duration::from_secs(14);
            member.relay.inject(next(HEARTBEAT), Fault::Hold);
        }
        Err("timed out")
    });
    stage.produce(&stage.queues, 5, "after");
    stage.await_commits(10);
    assert_eq!((member.count("before"), member.count("after")), (15, 15));
    member.assert_no_event(is_loss);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_recreated_topic_is_read_although_its_leader_epochs_are_lower() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    let (member, relay) = (stage.start(Cooperative), stage.relay());
    let fixed = KafkaSource::builder(stage.cluster.address(), unique_name("group"));
    let fixed = fixed.assign((0..3).map(|index| (&stage.name, index)));
    let members = [member, Member::start(fixed, relay, |_| (), |_| Outcome::Done)];
    stage.cluster.move_leaders(&stage.queues).unwrap();
    stage.produce(&stage.queues, 50, "old");
    members.iter().for_each(|member| member.wait("read", |it| it.count("old") == 150));
    stage.await_commits(50);
    stage.recreate();
    stage.produce(&stage.queues, 100, "new");
    members.iter().for_each(|member| member.wait("read", |it| it.count("new") >= 300));
    stage.await_commits(100);
    assert_eq!(members.each_ref().map(|member| member.count("new")), [300, 300]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_recreated_topic_is_noticed_although_the_debug_property_excludes_metadata() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    let member = stage
        .start_with(Eager, |source| source.set("debug", "broker,-metadata,-topic,-cgrp,-consumer"));
    stage.produce(&stage.queues, 50, "old");
    stage.await_commits(50);
    // The member must not see the new topic while it is shorter than the old one.
    member.relay.inject(every("Metadata"), Fault::Disconnect);
    stage.recreate();
    stage.produce(&stage.queues, 100, "new");
    member.relay.heal();
    member.wait("the new topic is read", |it| it.count("new") >= 300);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_deleted_topic_delays_neither_other_commits_nor_a_stop() {
    let _cluster = Cluster::share();
    std::thread::scope(|scope| {
        for has_outputs in [false, true] {
            scope.spawn(move || delete_a_topic_with_running_calls(has_outputs));
        }
    });
}

fn delete_a_topic_with_running_calls(has_outputs: bool) {
    let stage = Stage::new();
    let (doomed, outputs) = (format!("{}-doomed", stage.name), unique_name("outputs"));
    // A pattern is matched again only after five minutes.
    [&doomed, &outputs].into_iter().for_each(|topic| stage.create_topic(topic, 1));
    let (relay, gate) = (stage.relay(), Arc::new(parking_lot::RwLock::new(())));
    let mut source =
        stage.source(&relay, Eager).subscribe_pattern(format!("^{}(-doomed)?$", stage.name));
    if has_outputs {
        source = source.outputs(KafkaProducer::builder(stage.cluster.address()), &stage.name);
    }
    let (closed, waiting, topic) = (gate.write(), Arc::clone(&gate), outputs.clone());
    let handle = move |message: &Message| {
        drop(waiting.read());
        let output = Output::to(&*topic).with_key("key").with_payload(message.queue().to_string());
        if has_outputs { Outcome::DoneWith(vec![output]) } else { Outcome::Done }
    };
    let member = Member::start(source, relay, |_| (), handle);
    stage.produce(&[QueueId::new(&doomed, 0)], 1, "doomed");
    member.wait("the call runs", |it| it.count("doomed") == 1);
    stage.produce(&stage.queues, 1, "kept");
    stage.delete_topic(&doomed);
    drop(closed);
    stage.await_commits(1);
    // A commit that is retried until the deadline fails the stop.
    member.consumer.stop(STOP).unwrap();
    // The last transaction's marker follows its commit.
    let expected = if has_outputs { 4 } else { 0 };
    retry("read the outputs", || match stage.cluster.read(&outputs).unwrap() {
        stored if stored.len() == expected => Ok(()),
        stored => Err(stored),
    });
    stage.cluster.discard_topics(&[&outputs]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn of_two_members_with_one_instance_id_one_stops_with_an_error_that_names_it() {
    let _cluster = Cluster::share();
    let test = |assignment| {
        let stage = Stage::new();
        let first = stage.start(assignment);
        stage.produce(&stage.queues, 1, "before");
        stage.await_commits(1);
        let members = [first, stage.start(assignment)];
        let stopped = retry("await a stop", || {
            members.iter().position(|it| !it.consumer.health().live).ok_or("both are running")
        });
        let error = members[stopped].consumer.wait().unwrap_err().to_string();
        assert!(error.contains("another member uses group.instance.id \"instance-7\""), "{error}");
        stage.produce(&stage.queues, 1, "after");
        members[1 - stopped].wait("the other continues", |it| it.count("after") == 3);
    };
    std::thread::scope(|scope| {
        [StaticEager, StaticKip848].into_iter().for_each(|it| _ = scope.spawn(move || test(it)));
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_static_member_waits_for_the_session_of_its_killed_process() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    // On a busy machine, the cluster's short session can end before the second member has joined.
    let (session, millis) = (3 * SESSION, (3_000 * SESSION).to_string());
    stage.cluster.configure_group(&stage.name, "consumer.session.timeout.ms", &millis).unwrap();
    let start =
        || stage.start_with(StaticKip848, |source| configure(source, StaticKip848, session));
    let first = start();
    stage.produce(&stage.queues, 1, "before");
    stage.await_commits(1);
    // After a late heartbeat, a member replaces its client and frees the id, so either may wait.
    let mut members = [first, start()];
    let waits = |it: &Member| it.has_problem("group.instance.id \"instance-7\"");
    let waiting = retry("one reports the wait", || members.iter().position(waits).ok_or("neither"));
    members.swap(0, waiting);
    let [restarted, killed] = members;
    killed.relay.inject(Target::Cluster, Fault::Drop);
    stage.produce(&stage.queues, 1, "after");
    restarted.wait("it takes over", |it| it.count("after") == 3);
    restarted.consumer.stop(STOP).unwrap();
    _ = killed.consumer.stop(Duration::from_millis(100));
}

/// Each new coordinator gives the killed process a whole session again.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_static_member_waits_for_its_previous_session_across_a_coordinator_move() {
    let _cluster = Cluster::reserve();
    let stage = Stage::new();
    let killed = stage.start(StaticKip848);
    stage.produce(&stage.queues, 1, "before");
    stage.await_commits(1);
    killed.relay.inject(Target::Cluster, Fault::Drop);
    let killed_at = Instant::now();
    let restarted = stage.start(StaticKip848);
    for moves in 1..=3 {
        sleep(
            (killed_at + Duration::from_secs(SESSION / 2 * moves))
                .saturating_duration_since(Instant::now()),
        );
        stage.cluster.move_leaders(&[QueueId::new(OFFSETS_TOPIC, 0)]).unwrap();
    }
    stage.produce(&stage.queues, 1, "after");
    restarted.wait("it takes over", |it| it.count("after") == 3);
    restarted.consumer.stop(STOP).unwrap();
    _ = killed.consumer.stop(Duration::from_millis(100));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_kip_848_member_that_is_cut_off_stops_within_the_brokers_session() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    let relay = stage.relay();
    // Omit `broker_session_timeout`, so that the source has to read the timeout from the broker.
    let source = KafkaSource::builder(relay.address(), &stage.name);
    let source = source.subscribe([&stage.name]).set("group.protocol", "consumer");
    let calls = Arc::<Mutex<Vec<_>>>::default();
    let record = |member: &'static str| {
        let calls = Arc::clone(&calls);
        move |_: &Message| {
            calls.lock().push(member);
            sleep(Duration::from_millis(100));
            Outcome::Done
        }
    };
    // Produce more than the member handles in a session.
    stage.produce(&stage.queues, 400, "backlog");
    let first = Member::start(source, relay, |_| (), record("first"));
    first.wait("it reads", |it| it.count("backlog") >= 10);
    first.relay.inject(Target::Cluster, Fault::Drop);
    let relay = stage.relay();
    let source = stage.source(&relay, Kip848).subscribe([&stage.name]);
    let second = Member::start(source, relay, |_| (), record("second"));
    second.wait("it takes over", |it| it.count("backlog") >= 20);
    let calls = calls.lock().clone();
    let after_takeover = calls.into_iter().skip_while(|member| *member == "first");
    assert_eq!(after_takeover.filter(|member| *member == "first").count(), 0);
    for member in [first, second] {
        _ = member.consumer.stop(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_is_ready_while_a_quota_or_a_long_fetch_delays_its_probe() {
    let _cluster = Cluster::share();
    let stage = Stage::new();
    stage.cluster.set_quota(&stage.name, 60_000.0).unwrap();
    // Nodes apply metadata in order, so one that knows this topic has the quota too.
    let idle = Stage::new();
    // One batch each: the broker never sends one that exceeds ten seconds of the quota.
    (0..12).for_each(|_| stage.produce(&stage.queues[..1], 1, &"x".repeat(150_000)));
    let throttled = stage.start_with(Eager, |source| source.set("client.id", &stage.name));
    let waiting = idle.start_with(Cooperative, |source| source.set("fetch.wait.max.ms", "10000"));
    throttled.wait("it reads", |it| !it.payloads.lock().is_empty());
    waiting.wait("it has partitions", |it| it.consumer.metrics().queues.len() == 3);
    for member in [&throttled, &waiting] {
        // On a busy machine, a member is rightly not ready while it starts.
        member.wait("it is ready", |it| it.consumer.health().ready);
        member.events.lock().retain(|event| !matches!(event, Event::NotReady { .. }));
    }
    sleep(Duration::from_secs(22));
    assert!(throttled.payloads.lock().len() < 12, "the quota had no effect");
    for member in [throttled, waiting] {
        member.assert_no_event(|it| is_loss(it) || matches!(it, Event::NotReady { .. }));
        assert!(member.consumer.health().problems.is_empty(), "{:?}", member.consumer.health());
        _ = member.consumer.stop(Duration::from_secs(1));
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn idle_and_paused_members_keep_their_lease_across_a_coordinator_move() {
    let _cluster = Cluster::reserve();
    let stages = [Eager, Cooperative, Kip848, StaticKip848].map(|it| (it, Stage::new()));
    let members = stages.each_ref().map(|(assignment, stage)| stage.start(*assignment));
    for (member, (_, stage)) in members.iter().zip(&stages) {
        member.wait("it has partitions", |it| it.consumer.metrics().queues.len() == 3);
        stage.produce(&stage.queues[..1], 5, "before");
        member.wait("it reads", |it| it.count("before") == 5);
    }
    members.iter().step_by(2).for_each(|member| member.consumer.pause());
    let until = Instant::now() + Duration::from_secs(SESSION * 3 / 2);
    stages[0].1.cluster.move_leaders(&[QueueId::new(OFFSETS_TOPIC, 0)]).unwrap();
    sleep(until.saturating_duration_since(Instant::now()));
    for (member, (_, stage)) in members.iter().zip(&stages) {
        member.consumer.resume();
        stage.produce(&stage.queues[..1], 5, "after");
        member.wait("it reads", |it| it.count("after") == 5);
        assert_eq!(member.count("before"), 5);
        member.assert_no_event(is_loss);
    }
}
