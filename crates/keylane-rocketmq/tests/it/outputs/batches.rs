//! What a broker does only for a single send must not get lost in a batch of outputs, or in
//! `send_batch`.

use std::collections::HashSet;
use std::time::{SystemTime, UNIX_EPOCH};

use keylane::StartFrom;
use keylane_rocketmq::KeyFrom;

use super::*;
use crate::copies::topic_with;

type Properties<'a> = &'a [(&'static str, &'a str)];

fn headers(all: Properties<'_>) -> Headers {
    all.iter().map(|(name, value)| (*name, Some((*value).to_owned()))).collect()
}

fn in_minutes(minutes: i64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    (i64::try_from(now).unwrap() + minutes * 60_000).to_string()
}

/// Starts a consumer that does not retry within a test.
fn start_at_first(
    config: Config,
    output: impl Fn(&Message) -> Output + Send + Sync + 'static,
) -> Consumer {
    let listener =
        listen::handler(move |message: &Message| Outcome::DoneWith(vec![output(message)]));
    let hour = Duration::from_secs(3_600);
    let builder = Consumer::builder(RocketMqSource::new(config).unwrap());
    let builder = builder.failure(FailurePolicy::default().backoff(hour, hour));
    builder.start_from(StartFrom::Earliest).start(listener).unwrap()
}

#[track_caller]
fn until_blocked(consumer: &Consumer, keys: usize, reason: &str) {
    until(reason, || {
        let blocked = consumer.blocked_keys(None, 99);
        let has_reason = blocked.iter().all(|key| format!("{key:?}").contains(reason));
        if blocked.len() == keys && has_reason { Ok(()) } else { Err(format!("{blocked:?}")) }
    });
}

/// Returns the properties that an output of the key `a` is stored with, or why its message fails.
fn outcome(given: Properties<'_>) -> Result<String, String> {
    let cluster = cluster(1);
    cluster.topic("a", "out", 1);
    put(&cluster, &["a1"]);
    let given = headers(given);
    let consumer =
        start(config(&cluster), move |message| copy(message, "out").with_headers(given.clone()));
    let mut outcome = None;
    until_true("it is stored or refused", || {
        let refused = consumer.blocked_keys(None, 1).pop().map(|key| Err(format!("{key:?}")));
        outcome = stored(&cluster, "a", "out").pop().map(|put| Ok(put.properties)).or(refused);
        outcome.is_some()
    });
    consumer.stop(STOP).unwrap();
    outcome.unwrap().map(|text| text.replace('\u{1}', "=").replace('\u{2}', ";"))
}

#[test]
fn an_output_that_needs_a_single_send_fails_its_message() {
    let (earlier, later) = (in_minutes(-1), in_minutes(30));
    let served = [("TIMER_DELIVER_MS", &*earlier), ("TIMER_DEQUEUE_MS", "8")];
    let cases: [(Properties<'_>, _); 12] = [
        (&[served[1], ("TIMER_DELIVER_MS", &later)], "a delay"),
        (&[served[0], served[1], ("DELAY", "16")], "a delay"),
        (&[served[0], served[1], ("TIMER_DELAY_SEC", "60")], "a delay"),
        (&[("DELAY", "16")], "a delay"),
        (&[("TIMER_DELAY_SEC", "60")], "a delay"),
        (&[("TIMER_DELAY_MS", "500")], "a delay"),
        (&[("TIMER_DELIVER_MS", &later)], "a delay"),
        (&[("UNIQ_KEY", "U"), ("DELAY", "16")], "a delay"),
        (&[("REAL_TOPIC", "t"), ("DELAY", "1"), ("DELAY", "16")], "a delay"),
        (&[("_SYS_MSG_PRIORITY_", "3")], "a priority"),
        (&[("__LITE_TOPIC", "chat-7")], "a lite topic"),
        (&[("INNER_MULTI_DISPATCH", "%LMQ%a")], "a light message queue"),
    ];
    for (given, reason) in cases {
        let error = outcome(given).unwrap_err();
        assert!(error.contains(reason), "{given:?}: {error}");
    }
}

#[test]
fn the_headers_of_a_delivered_message_can_be_copied() {
    let earlier = in_minutes(-1);
    let cases: [Properties<'_>; 10] = [
        // This timer message has also been retried.
        &[("TIMER_DELAY_MS", "9"), ("TIMER_DEQUEUE_MS", "8"), ("DELAY", "3"), ("REAL_TOPIC", "t")],
        // A compaction topic would keep only one of the copies that have different keys.
        &[("UNIQ_KEY", "U"), ("KEYS", "order-7")],
        &[("DELAY", "3"), ("REAL_TOPIC", "t"), ("REAL_QID", "0")],
        &[("TIMER_DELAY_SEC", "60"), ("TIMER_OUT_MS", "7"), ("TIMER_DEQUEUE_MS", "8")],
        // A broker stores a message unchanged if its time has already passed.
        &[("TIMER_DELIVER_MS", &earlier)],
        &[("DELAY", "-1"), ("RETRY_TOPIC", "t"), ("ORIGIN_MESSAGE_ID", "O")],
        &[("UNIQ_KEY", "U"), ("_SYS_MSG_PRIORITY_", "3"), ("TRAN_MSG", "true")],
        &[("keylane.message_id", "M"), ("INNER_MULTI_DISPATCH", "%LMQ%a")],
        &[("POP_CK", "0"), ("CLUSTER", "c"), ("WAIT", "false"), ("__CRC32#", "1")],
        // This `KEYS` only repeated the key that the output has replaced.
        &[(SHARDING_KEY, "old"), ("KEYS", "old")],
    ];
    for given in cases {
        assert_eq!(outcome(given).as_deref(), Ok("__SHARDINGKEY=a;KEYS=a;"), "{given:?}");
    }
}

#[test]
fn an_output_keeps_its_own_keys_and_a_copied_dead_letter_its_origin() {
    let own = outcome(&[(SHARDING_KEY, "old"), ("KEYS", "order-7")]);
    assert_eq!(own.as_deref(), Ok("__SHARDINGKEY=a;KEYS=order-7;"));
    let copied = outcome(&[("UNIQ_KEY", "U"), (SHARDING_KEY, "a"), ("KEYS", "order-7")]);
    assert_eq!(copied, own);
    let added = outcome(&[("UNIQ_KEY", "U"), ("KEYS", "copied"), ("KEYS", "order-7")]);
    assert_eq!(added, own);
    let letter = outcome(&[("RETRY_TOPIC", "t"), ("keylane.reason", "no")]);
    assert_eq!(letter.as_deref(), Ok("__SHARDINGKEY=a;KEYS=a;RETRY_TOPIC=t;keylane.reason=no;"));
}

/// Returns an output without a key if the message has the key `n`.
fn keyless_for_n(message: &Message, topic: &str) -> Output {
    match message.key() {
        Some(b"n") => Output::to(topic).with_payload(message.payload_bytes().cloned().unwrap()),
        _ => copy(message, topic),
    }
}

#[test]
fn a_compaction_topic_blocks_only_the_key_of_a_keyless_output() {
    let cluster = cluster(1);
    cluster.topic("a", "compacted", 1);
    put(&cluster, &["a1", "n1", "b1", "a2"]);
    let consumer = start(config(&cluster), |message| keyless_for_n(message, "compacted"));
    until_blocked(&consumer, 1, "compaction topic");
    until_true("the other keys are stored", || {
        let stored = payloads(&cluster, "a", "compacted");
        ["a1", "b1", "a2"].iter().all(|payload| stored.contains(&(*payload).to_owned()))
    });
    consumer.stop(STOP).unwrap();
    assert!(cluster.committed("a", "g", "t", 0) <= Some(1));
}

#[test]
fn keyless_outputs_keep_the_order_of_their_queue_and_are_batched() {
    let cluster = cluster(1);
    cluster.topic("a", "out", 8);
    // The first output has no payload, which a broker refuses in an uncompressed single send.
    let text = |n: usize| if n == 0 { String::new() } else { n.to_string() };
    for n in 0..500 {
        cluster.put("a", "t", 0, Put::new(n.to_string()));
    }
    let consumer = start(config(&cluster), move |message| {
        Output::to("out").with_payload(text(number(message)))
    });
    until_true("all are committed", || cluster.committed("a", "g", "t", 0) == Some(500));
    consumer.stop(STOP).unwrap();
    let all = read_all(&Client::new([&cluster.name_server]).unwrap(), "out");
    assert!(all.iter().all(|message| message.queue() == all[0].queue()));
    let payloads = all.iter().map(|message| str::from_utf8(message.payload().unwrap()).unwrap());
    assert_eq!(Vec::from_iter(payloads), Vec::from_iter((0..500).map(text)));
    assert_eq!(cluster.count("a", SEND_ONE), 1);
}

#[test]
fn a_copy_is_ordered_as_its_message_was() {
    for (rule, property, is_sharded) in [
        (KeyFrom::ShardingKey, "KEYS", false),
        (KeyFrom::ShardingKey, SHARDING_KEY, true),
        (KeyFrom::Keys, "KEYS", true),
    ] {
        let cluster = cluster(1);
        cluster.topic("a", "out", 8);
        for n in 0..40 {
            cluster.put("a", "t", 0, Put::new(n.to_string()).with(property, &format!("key-{n}")));
        }
        let consumer = start(config(&cluster).key(rule), |message| Output::copy_of("out", message));
        until_true("all are committed", || cluster.committed("a", "g", "t", 0) == Some(40));
        consumer.stop(STOP).unwrap();
        let client = Client::new([&cluster.name_server]).unwrap();
        let route = client.route("out").unwrap();
        let all = read_all(&client, "out");
        assert_eq!(all.len(), 40);
        for (index, message) in all.iter().enumerate() {
            let key = format!("key-{}", number(message));
            assert_eq!(message.headers().text("KEYS"), Some(&*key));
            assert_eq!(message.headers().text(SHARDING_KEY), is_sharded.then_some(&*key));
            if is_sharded {
                assert_eq!(Some(message.queue()), route.queue_for(&key));
            } else {
                assert_eq!((message.queue(), number(message)), (all[0].queue(), index));
            }
        }
    }
}

#[test]
fn send_batch_refuses_what_a_broker_would_ignore() {
    let cluster = cluster(1);
    cluster.topic("a", "compacted", 1);
    let client = Client::new([&cluster.name_server]).unwrap();
    let send = |topic, name: &str, value: &str| {
        let batch = [Outgoing::new("1").key("k"), Outgoing::new("2").property(name, value)];
        client.send_batch(QueueId::on_broker(topic, "a", 0), &batch)
    };
    for (topic, name, value, reason) in [
        ("t", "DELAY", "16", "a delay"),
        ("t", "TIMER_DELIVER_MS", &in_minutes(30), "a delay"),
        ("t", "TRAN_MSG", "true", "a transaction"),
        ("t", "_SYS_MSG_PRIORITY_", "0", "a priority"),
        ("t", "__LITE_TOPIC", "chat-7", "a lite topic"),
        ("t", "POP_CK", "0", "a receipt handle"),
        ("t", "note", &"x".repeat(32_700), "at most 32000"),
        ("compacted", SHARDING_KEY, "k", "compaction topic"),
        ("compacted", "KEYS", " ", "compaction topic"),
    ] {
        let error = send(topic, name, value).unwrap_err();
        assert!(error.is_configuration() && error.to_string().contains(reason), "{name}: {error}");
    }
    assert_eq!(cluster.count("a", SEND_BATCH), 0);
    send("compacted", "KEYS", "k").unwrap();
    let lookups = cluster.count("a", TOPIC_CONFIG);
    send("t", "DELAY", "0").unwrap();
    send("t", "TRAN_MSG", "false").unwrap();
    assert_eq!(cluster.count("a", TOPIC_CONFIG), lookups + 1);
}

#[test]
fn send_batch_works_where_a_topics_settings_cannot_be_read() {
    for code in [3, 16] {
        let cluster = cluster(1);
        cluster.fault("a", TOPIC_CONFIG, 9, What::Refuse(code));
        let client = Client::new([&cluster.name_server]).unwrap();
        for _ in 0..2 {
            client.send_batch(QueueId::on_broker("t", "a", 0), &[Outgoing::new("1")]).unwrap();
        }
        assert_eq!(cluster.count("a", TOPIC_CONFIG), 1);
    }
}

fn until_read(real: &Real, topic: &str, count: usize) -> Vec<Message> {
    let mut all = Vec::new();
    until("the outputs are readable", || {
        // A compaction topic's offsets appear before its messages, so a read can fail.
        let mut topics = RocketMqTopics::new(real.client.clone());
        let (queue, range) = topics.queues(topic).unwrap().remove(0);
        let read: Result<_, _> = read_range(&mut topics, queue, range).collect();
        all = read.map_err(|error| error.to_string())?;
        let distinct: HashSet<_> = all.iter().map(Message::payload).collect();
        if distinct.len() == count { Ok(()) } else { Err(distinct.len().to_string()) }
    });
    all
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_keyed_outputs_in_a_compaction_topic_and_refuses_keyless_ones() {
    let real = real(2);
    let to = topic_with(&real, "compacted", "+cleanup.policy=COMPACTION");
    let key = |n| if n == 50 { "n".to_owned() } else { format!("key-{n}") };
    send(&real, (0..101).map(|n| (key(n), n.to_string())));
    let consumer = start_at_first(real.config(), move |message| keyless_for_n(message, to.topic()));
    if real::is_before_5() {
        // It has no compaction.
        until_read(&real, to.topic(), 101);
    } else {
        until_read(&real, to.topic(), 100);
        until_blocked(&consumer, 1, "compaction topic");
        let error = real.client.send_batch(to, &[Outgoing::new("keyless")]).unwrap_err();
        assert!(error.to_string().contains("compaction topic"), "{error}");
    }
    consumer.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_keyless_outputs_in_normal_and_fifo_topics() {
    let real = real(2);
    send(&real, (0..20).map(|n| ("key".to_owned(), n.to_string())));
    let topics = ["NORMAL", "FIFO"].map(|kind| typed_topic(&real, kind, kind).topic());
    let text = |n: usize| if n == 0 { String::new() } else { n.to_string() };
    let listener = listen::handler(move |message: &Message| {
        let output = |topic| Output::to(topic).with_payload(text(number(message)));
        Outcome::DoneWith(topics.map(output).into())
    });
    let builder = Consumer::builder(RocketMqSource::new(real.config()).unwrap());
    let consumer = builder.start_from(StartFrom::Earliest).start(listener).unwrap();
    for topic in topics {
        let all = until_read(&real, topic, 20);
        assert_eq!([all[0].payload(), all[all.len() - 1].payload()], [Some(&b""[..]), Some(b"19")]);
    }
    consumer.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_copies_of_delayed_messages_with_own_ids_but_no_delayed_output() {
    let real = real(2);
    let to = typed_topic(&real, "out", "NORMAL").topic();
    let inputs = [("DELAY", "1".to_owned()), ("TAGS", "plain".into()), ("TAGS", "late".into())];
    for (n, (name, value)) in inputs.into_iter().enumerate() {
        let input = Outgoing::new(n.to_string()).sharding_key(n.to_string()).property(name, value);
        let input = input.property("UNIQ_KEY", format!("{n:032X}"));
        real.client.send(real.route.writable()[0], &input).unwrap();
    }
    let listener = listen::handler(move |message: &Message| {
        let given = match message.headers().text("TAGS") {
            Some("late") => headers(&[("DELAY", "16")]),
            _ => message.headers().clone(),
        };
        let output = |part| {
            let payload = format!("{} {part}", number(message));
            Output::copy_of(to, message).with_payload(payload).with_headers(given.clone())
        };
        Outcome::DoneWith((0..3).map(output).collect())
    });
    let hour = Duration::from_secs(3_600);
    let builder = Consumer::builder(RocketMqSource::new(real.config()).unwrap());
    let builder = builder.failure(FailurePolicy::default().backoff(hour, hour));
    let consumer = builder.start_from(StartFrom::Earliest).start(listener).unwrap();
    until_blocked(&consumer, 1, "a delay");
    let all = until_read(&real, to, 6);
    consumer.stop(STOP).unwrap();
    let id = |message: &Message| {
        let headers = message.headers();
        headers.text("UNIQ_KEY").or(headers.text("keylane.message_id")).unwrap().to_owned()
    };
    assert_eq!(all.iter().map(id).collect::<HashSet<_>>().len(), all.len());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_no_output_in_a_topic_whose_type_its_proxy_refuses() {
    let test = "real_broker_stores_no_output_in_a_topic_whose_type_its_proxy_refuses";
    if !real::is_behind_a_proxy() {
        return keylane_harness::skipped!("{test}: only a proxy checks a topic's type");
    }
    let real = real(2);
    let has_all = real::version().starts_with("5.5.");
    let kinds = if has_all { &["DELAY", "PRIORITY", "LITE"][..] } else { &["DELAY"] };
    let topics: Vec<_> = kinds.iter().map(|kind| typed_topic(&real, kind, kind).topic()).collect();
    send(&real, (0..kinds.len()).map(|n| (n.to_string(), n.to_string())));
    let consumer =
        start_at_first(real.config(), move |message| copy(message, topics[number(message)]));
    until_blocked(&consumer, kinds.len(), "takes only messages of the type");
    consumer.stop(STOP).unwrap();
}
