//! `Config::state_topic` with the engine. Each queue has a stuck key, and finished messages behind
//! it.

mod away;
mod clocks;
mod key_rule;
mod read_only;
mod refills;
mod scattered;
mod stream;
mod trouble;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use keylane::{Consumer, ConsumerBuilder, Outcome, listen};
use keylane_rocketmq::service::share_state_topic;
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_source::{
    Commit, CommitTag, Committed, FetchLimits, LockTag, Message, QueueId, SeekTo, Source,
    SourceEvent, Watermark,
};
use serde_json::{Value, json};

use crate::broker::{Cluster, Put, What};
use crate::engine::{STOP, until};
use crate::logs;
use crate::member::{self, Member, queue};
use crate::real::{self, Real};

/// The offset of the stuck message.
const STUCK: u64 = 2;

pub(crate) struct Group {
    client: Client,
    queues: Vec<QueueId>,
    /// The number of successful calls, by queue and offset.
    calls: Arc<Mutex<HashMap<(QueueId, u64), usize>>>,
}

impl Group {
    pub(crate) fn new(client: Client, topic: &str) -> Self {
        let queues = client.route(topic).unwrap().readable().to_vec();
        for queue in &queues {
            let message = |key| Outgoing::new("m").sharding_key(format!("{key}-{queue}"));
            client.send_batch(*queue, &["fine", "fine", "stuck", "fine"].map(message)).unwrap();
        }
        Self { client, queues, calls: Arc::default() }
    }

    fn start_with(&self, builder: ConsumerBuilder) -> Consumer {
        let calls = Arc::clone(&self.calls);
        let listener = listen::each(move |message: &Message, _| {
            let offset = message.offset().get();
            if offset == STUCK {
                return Ok(Outcome::RetryAfter(Duration::from_secs(3_600)));
            }
            *calls.lock().unwrap().entry((message.queue(), offset)).or_default() += 1;
            Ok(Outcome::Done)
        });
        builder.shards(2).start(listener).unwrap()
    }

    fn start(&self, config: &Config) -> Consumer {
        self.start_with(builder(config))
    }

    /// Waits until a new message of each queue is handled, and so all earlier ones of its key.
    fn catch_up(&self) {
        for queue in &self.queues {
            let message = Outgoing::new("m").sharding_key(format!("fine-{queue}"));
            let last = (*queue, self.client.send(*queue, &message).unwrap().offset.get());
            until_so("the last message is handled", || {
                self.calls.lock().unwrap().contains_key(&last)
            });
        }
    }

    /// Catches up and stops. Returns the highest number of times that any message was handled.
    fn finish(&self, member: Consumer) -> usize {
        self.catch_up();
        let report = member.stop_gracefully(STOP).unwrap();
        assert!(report.all_committed(), "{report}");
        self.calls.lock().unwrap().values().copied().max().unwrap()
    }

    pub(crate) fn run(&self, config: &Config) -> usize {
        self.finish(self.start(config))
    }

    /// Runs a restart, a join and a leave, and stops all members. Returns the result of `finish`.
    fn deploy(&self, config: &Config) -> usize {
        self.run(config);
        let first = self.start(config);
        self.catch_up();
        let second = self.start(config);
        until_reading(&second);
        self.finish(first);
        self.finish(second)
    }
}

fn builder(config: &Config) -> ConsumerBuilder {
    Consumer::builder(RocketMqSource::new(config.clone()).unwrap())
}

#[track_caller]
fn until_so(what: &str, mut is_so: impl FnMut() -> bool) {
    until(what, || is_so().then_some(()).ok_or_else(String::new));
}

fn until_reading(member: &Consumer) {
    until_so("it reads a queue", || member.metrics().queues.iter().any(|it| it.epoch.is_some()));
}

pub(crate) fn until_command_is_logged(topic: &str) {
    let texts = ["cannot be created", "mqadmin updateTopic", &format!("-t {topic} -r 1 -w 1")];
    until_so("the command is logged", || logs::count(&texts) > 0);
}

/// Starts two brokers, with the consumed topic on the first.
fn local() -> (Cluster, Group, Config) {
    logs::capture();
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 2);
    let group = Group::new(Client::new([&cluster.name_server]).unwrap(), "t");
    let config = member::config(&cluster);
    (cluster, group, config)
}

/// Parses a stored record, which is compressed if it is large.
fn parse(put: &Put) -> Option<Value> {
    let inflated = serde_json::from_reader(flate2::read::ZlibDecoder::new(&put.body[..]));
    inflated.or_else(|_| serde_json::from_slice(&put.body)).ok()
}

fn records(cluster: &Cluster, broker: &str, topic: &str) -> Vec<Value> {
    let state = cluster.state();
    let stored = state.brokers[broker].topics[topic][0].messages.iter().flatten();
    stored.map(|put| parse(put).unwrap()).collect()
}

/// Removes the fields and tags that releases before 0.1.9 do not write from the stored records.
fn downgrade_records(cluster: &Cluster) {
    member::on_broker(cluster, |broker| {
        for put in broker.topics.get_mut("state").unwrap()[0].messages.iter_mut().flatten() {
            let Some(mut record) = parse(put) else { continue };
            record["body"].as_object_mut().unwrap().remove("stream");
            *put = Put { stored_ms: put.stored_ms, ..Put::new(record.to_string()) };
        }
    });
}

fn slot(queue: QueueId) -> QueueId {
    QueueId::on_broker(queue.topic(), queue.broker().unwrap(), (1 << 20) + queue.index())
}

/// Restarts members whose `route_by` lists keys, so that each first reads from below the commit to
/// verify the list. Returns the highest number of times that any message was handled.
fn restart_with_route_by(group: &Group, config: &Config) -> usize {
    for queue in &group.queues {
        let message = |key| Outgoing::new("m").sharding_key(format!("{key}-{queue}"));
        let batch = Vec::from_iter(["stuck", "fine"].repeat(500).into_iter().map(message));
        for _ in 0..4 {
            group.client.send_batch(*queue, &batch).unwrap();
        }
    }
    let restart = |_| {
        let builder = builder(config).route_by(|message| Ok(message.key_bytes().cloned()));
        group.finish(group.start_with(builder.route_version(1).metadata_by_key(true)))
    };
    (0..3).map(restart).max().unwrap()
}

#[test]
fn a_verified_list_of_keys_repeats_nothing() {
    let (_cluster, group, config) = local();
    assert_eq!(restart_with_route_by(&group, &config.state_topic("state")), 1);
}

#[test]
fn a_deploy_creates_the_topic_and_repeats_nothing() {
    let (cluster, group, config) = local();
    assert_eq!(group.deploy(&config.state_topic("state")), 1);
    assert_eq!([cluster.count("a", 17), cluster.count("b", 17)], [1, 0]);
}

#[test]
fn a_topic_with_mqadmins_eight_queues_on_each_broker_works() {
    let (cluster, group, config) = local();
    ["a", "b"].into_iter().for_each(|broker| cluster.topic(broker, "state", 8));
    assert_eq!(group.deploy(&config.state_topic("state")), 1);
}

#[test]
fn a_topic_that_cannot_be_created_or_has_another_use_is_reported() {
    let (cluster, group, config) = local();
    cluster.fault("a", 17, usize::MAX, What::Refuse(16));
    assert_eq!(group.run(&config.clone().state_topic("refused")), 1);
    until_command_is_logged("refused");
    cluster.topic("b", "invoices", 4);
    cluster.put("b", "invoices", 3, Put::new("an invoice"));
    assert_eq!(group.run(&config.clone().state_topic("invoices")), 2);
    assert!(logs::count(&["the state topic invoices has other messages"]) > 0);
    assert_eq!(records(&cluster, "b", "invoices").len(), 0);
    group.run(&share_state_topic(config, "of-service"));
    assert_eq!(cluster.count("a", 17), 1, "a service's topic is not created");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn members_consume_while_the_topic_is_down_and_use_it_again() {
    let (cluster, group, config) = local();
    cluster.topic("b", "state", 1);
    let config = config.state_topic("state");
    let member = group.start(&config);
    group.catch_up();
    cluster.down("b");
    assert_eq!(group.finish(member), 1);
    assert_eq!(group.run(&config), 2);
    cluster.up("b");
    assert_eq!(group.run(&config), 3, "the records from before the outage are void");
    assert_eq!(group.run(&config), 3);
}

#[test]
fn the_engine_learns_when_nothing_is_stored() {
    let (cluster, _, config) = local();
    cluster.topic("b", "state", 1);
    cluster.down("b");
    let mut member = Member::join(config.clone().state_topic("state"));
    assert_eq!(member.source.info().metadata_option, None);
    let plain = RocketMqSource::new(config.clone()).unwrap();
    assert_eq!((plain.info().metadata_max, plain.info().metadata_option), (0, Some("state_topic")));
    let mut until_room = |room| {
        until_so("the room changes", || {
            let limits = FetchLimits::new(1, 1);
            member.source.poll(limits, Duration::ZERO, &mut Vec::new()).unwrap();
            member.source.info().metadata_max == room
        });
    };
    until_room(0);
    cluster.up("b");
    until_room(4_096);
    let outsider = builder(&config).start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    until_room(0);
    outsider.stop(STOP).unwrap();
    until_room(4_096);
}

#[test]
fn a_topic_that_was_created_twice_in_an_outage_still_works() {
    let (cluster, group, config) = local();
    cluster.topic("b", "state", 1);
    let config = config.state_topic("state");
    for (is_down, expected) in [(false, 1), (true, 2), (false, 2)] {
        cluster.state().brokers.get_mut("b").unwrap().is_unregistered = is_down;
        assert_eq!(group.run(&config), expected);
    }
}

#[test]
fn a_record_is_found_behind_other_messages_but_not_behind_an_outsider() {
    let (cluster, group, config) = local();
    let config = config.state_topic("state");
    group.run(&config);
    let cases = [(false, "other", 1), (true, "other", 1), (false, "g", 2), (true, "g", 3)];
    for (is_of_0_1_8, of_group, expected) in cases {
        let outsider =
            json!({"keylane": 1, "group": of_group, "id": "1", "kind": "outsider", "body": {}});
        cluster.put("a", "state", 0, Put::new(outsider.to_string()).with("TAGS", "outsider"));
        if is_of_0_1_8 {
            downgrade_records(&cluster);
        }
        (0..200).for_each(|_| _ = cluster.put("a", "state", 0, Put::new("{damaged")));
        assert_eq!(group.run(&config), expected);
    }
}

#[test]
fn an_old_record_is_not_trusted_and_neither_is_any_without_locks() {
    let (_cluster, group, config) = local();
    let config = config.state_topic("state");
    group.run(&config);
    std::thread::sleep(Duration::from_millis(2));
    assert_eq!(group.run(&config.clone().handover_max_age(Duration::ZERO)), 2);
    assert_eq!(group.finish(group.start_with(builder(&config).queue_locks(false))), 3);
    assert_eq!(group.run(&config), 4);
}

/// Runs a member without the state topic between members that have it. None of them sees that
/// member, which may have replayed part of a key's messages.
fn short_rollback(group: &Group, config: &Config, topic: &str) {
    let with_topic = config.clone().state_topic(topic);
    assert_eq!(
        [&with_topic, &with_topic, config, &with_topic].map(|it| group.run(it)),
        [1, 1, 2, 3]
    );
}

#[test]
fn a_short_rollback_voids_the_list() {
    let (_cluster, group, config) = local();
    short_rollback(&group, &config, "state");
}

/// The client id suffix that 0.1.7 computes for the topic `state`. `FINGERPRINT` is its hash of the
/// last message of [`released_queue`].
const MARK: &str = "@state-6ddef6a5";
const FINGERPRINT: u64 = 893_822_994_954_749_597;

/// Sets up the queue that the released sample describes, with offset 100 and witness 109.
fn released_queue() -> (Cluster, Client, Member, Value) {
    let cluster = Cluster::start(&["a"]);
    ["t", "state"].into_iter().for_each(|topic| cluster.topic("a", topic, 1));
    for _ in 0..110 {
        cluster.put("a", "t", 0, Put { stored_ms: 7, ..Put::new("m") }.with("UNIQ_KEY", "id"));
    }
    let sample = include_str!("../samples/handover-0.1.7.jsonl").lines().nth(1).unwrap();
    let mut record: Value = sample.parse().unwrap();
    record["group"] = json!("g");
    record["body"]["queue"] = json!("t@a/0");
    let stored_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap();
    record["body"]["time_ms"] = json!(stored_ms);
    record["body"]["witness"]["fingerprint"] = json!(FINGERPRINT);
    cluster.put("a", "state", 0, Put { stored_ms, ..Put::new(record.to_string()) });
    let client = Client::new([&cluster.name_server]).unwrap();
    for (queue, field) in [(queue("a", 0), "offset"), (slot(queue("a", 0)), "token")] {
        let stored = Watermark::new(record["body"][field].as_u64().unwrap()).unwrap();
        client.commit("g", queue, stored).unwrap();
    }
    let config = share_state_topic(member::config(&cluster).client_id("pod-0"), "state");
    (cluster, client, Member::join(config), record["body"].take())
}

fn next_event<T>(member: &mut Member, mut pick: impl FnMut(SourceEvent) -> Option<T>) -> T {
    let mut found = None;
    until_so("the event arrives", || {
        let (limits, mut events) = (FetchLimits::new(99, 1 << 20), Vec::new());
        member.source.poll(limits, Duration::ZERO, &mut events).unwrap();
        found = events.into_iter().find_map(&mut pick);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn a_service_trusts_a_record_of_0_1_7_and_continues_it() {
    let (cluster, client, mut member, mut expected) = released_queue();
    let queue = queue("a", 0);
    assert_eq!(member.source.client_id(), format!("pod-0{MARK}"));
    next_event(&mut member, |it| matches!(it, SourceEvent::Assigned { .. }).then_some(()));
    member.source.locks().unwrap().acquire(&[queue], LockTag(1));
    member.source.look_up_committed(queue);
    let (watermark, metadata) = next_event(&mut member, |event| match event {
        SourceEvent::LookedUp { committed: Committed::At { watermark, metadata }, .. } => {
            Some((watermark, metadata))
        }
        _ => None,
    });
    assert_eq!((watermark.get(), &json!(metadata)), (100, &expected["metadata"]));

    let stored = |queue| json!(client.committed("g", queue).unwrap().unwrap().get());
    expected["follows"] = stored(slot(queue));
    member.source.seek(queue, SeekTo::Position(watermark.into()));
    next_event(&mut member, |it| {
        matches!(it, SourceEvent::Fetched(it) if !it.messages.is_empty()).then_some(())
    });
    let (watermark, tag) = (Watermark::new(103).unwrap(), CommitTag(1));
    member.source.commit(Commit::new(queue, watermark, metadata, tag));
    next_event(&mut member, |it| {
        matches!(it, SourceEvent::CommitResult { result: Ok(()), .. }).then_some(())
    });
    let written = records(&cluster, "a", "state").pop().unwrap()["body"].take();
    expected["offset"] = json!(103);
    expected["held_back"] = json!(true);
    assert_eq!(stored(queue), 102);
    expected["token"] = stored(slot(queue));
    expected["last_read"] = written["last_read"].clone();
    assert_eq!(written["last_read"]["offset"], 109);
    expected["time_ms"] = written["time_ms"].clone();
    expected["stream"] = json!(written["stream"].as_u64().unwrap());
    assert_eq!(written, expected);
}

pub(crate) fn on_real_broker(real: &Real) -> (Group, Config, String) {
    logs::capture();
    let config = Config::new([&real.server], &real.group).subscribe(&real.topic, "*");
    (
        Group::new(real.client.clone(), &real.topic),
        config.access(real::access()),
        format!("{}-state", real.topic),
    )
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_repeats_nothing_in_a_deploy() {
    let real = real::real(4);
    let (group, config, topic) = on_real_broker(&real);
    let mut earlier = 0;
    if real::is_behind_a_proxy() {
        let missing = format!("{topic}-missing");
        earlier = group.run(&config.clone().state_topic(&missing));
        until_command_is_logged(&missing);
        real::create_topic(&real.client, &topic, 1);
    }
    assert_eq!(group.deploy(&config.state_topic(topic)), earlier + 1);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_repeats_nothing_of_a_verified_list() {
    let real = real::real(1);
    let (group, config, topic) = on_real_broker(&real);
    real::create_topic(&real.client, &topic, 1);
    assert_eq!(restart_with_route_by(&group, &config.state_topic(topic)), 1);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_voids_the_list_in_a_short_rollback() {
    let real = real::real(2);
    let (group, config, topic) = on_real_broker(&real);
    real::create_topic(&real.client, &topic, 1);
    short_rollback(&group, &config, &topic);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_is_consumed_while_the_state_topic_is_closed() {
    let real = real::real(2);
    let (group, config, topic) = on_real_broker(&real);
    let route = real::create_topic(&real.client, &topic, 1);
    let config = config.state_topic(&topic);
    let member = group.start(&config);
    group.catch_up();
    let fields = [
        ("topic", &*topic),
        ("defaultTopic", "TBW102"),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("perm", "2"),
        ("topicFilterType", "SINGLE_TAG"),
        ("order", "false"),
    ];
    let fields = fields.map(|(name, value)| (name, value.to_owned())).to_vec();
    let master = route.masters().next().unwrap().1;
    assert_eq!(real.client.operate(master, 17, fields, Vec::new()).unwrap().0, 0);
    assert_eq!([group.finish(member), group.run(&config)], [1, 2]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_skips_nothing_under_another_filter_or_key() {
    let real = real::real(1);
    stream::on_real_broker(&real);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_finds_a_record_behind_many_others_in_a_topic_with_eight_queues() {
    let real = real::real(4);
    let (group, config, topic) = on_real_broker(&real);
    let first = real::create_topic(&real.client, &topic, 8).readable()[0];
    let config = config.state_topic(topic);
    group.run(&config);
    (0..21).for_each(|_| _ = real.send(first, &vec![Outgoing::new("other"); 1_000]));
    assert_eq!(group.run(&config), 1);
}
