//! Defaults, the embedded log as the default source, and invalid settings.

use std::net::TcpListener;

use keylane::FailurePolicy;
use keylane::log::{Log, Record};
use keylane::status::BreakerState;
use keylane_service::{Outcome, Service};
use keylane_testkit::wait::until;

use crate::fixture::{Member, RUNTIME, Topic, settings, try_start};

#[test]
fn a_file_configures_the_embedded_log_and_its_dead_letter_topic() {
    let folder = tempfile::tempdir().unwrap();
    let (data, file) = (folder.path().join("data"), folder.path().join("hooks.toml"));
    let text = format!(
        "topic = 'hooks'\ngroup = 'g'\ndead_letter_topic = 'dead'\nstop_at_end = true\n\
         in_flight_bytes_max = '1MiB'\nadmin = false\nprobes = false\nlog.folder = {data:?}"
    );
    std::fs::write(&file, text).unwrap();
    {
        let log = Log::open(&data).unwrap();
        log.create_topic("hooks", 2).unwrap();
        let producer = log.producer("hooks").unwrap();
        for payload in ["1", "one"] {
            producer.send(&Record::new().with_key("a").with_payload(payload)).unwrap();
        }
    }
    let service = Service::new(settings(&[]).file(&file).unwrap()).json::<u8>();
    let running = try_start(service.run((), async |_, _| Outcome::Done)).unwrap();
    assert_eq!((running.admin_address(), running.probes_address()), (None, None));
    let consumer = std::sync::Arc::clone(running.consumer());
    RUNTIME.block_on(consumer.stopped()).unwrap();
    assert_eq!((consumer.metrics().succeeded, consumer.metrics().dead_lettered), (1, 1));
    assert!(RUNTIME.block_on(running.stop()).unwrap().all_committed());
}

#[test]
fn by_default_an_outage_opens_the_breaker_and_dead_letters_nothing() {
    let topic = Topic::new();
    (0..50).for_each(|n| topic.send(&n.to_string(), ""));
    let service = topic.service(&[("failure.attempts_max", "2")]);
    let member = Member::start(service.run((), async |_, _| Err::<(), _>("unavailable")));
    until("the breaker", || member.metrics().flow.breaker == BreakerState::Open);
    assert_eq!(member.stop().unfinished, 50);
    assert_eq!(topic.dead_offsets(), [0; 0]);
}

#[test]
fn retries_have_an_end_only_with_a_sink_and_the_builder_stays_reachable() {
    // The engine accepts `dead_key_after` only if retries are limited.
    let starts = |service: Service| try_start(service.run((), async |_, _| Outcome::Done)).is_ok();
    let probe = ("dead_key_after", "1");
    assert!(starts(Topic::new().service(&[probe])));
    assert!(!starts(Topic::new().without_sink(&[probe])));
    assert!(!starts(Topic::new().service(&[probe, ("failure.give_up_after", "false")])));
    assert!(!starts(
        Topic::new().service(&[probe]).engine(|it| it.failure(FailurePolicy::default()))
    ));
}

#[test]
fn an_invalid_setting_is_named_with_its_origin() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().display().to_string();
    let start = |all: &[(&str, &str)]| {
        let base = settings(all).set_default("log.folder", &data);
        let service = Service::new(base.set_default("topic", "t").set_default("group", "g"));
        try_start(service.run((), async |_, _| Outcome::Done)).unwrap_err()
    };
    for (all, text) in [
        (&[("shard", "4")][..], "setting shard, from the test: unknown field"),
        (&[("shards", "0")], "setting shards, from the test: shards is 0; allowed"),
        (&[("span_max", "false")], "setting span_max, from the test: invalid type: boolean"),
        (&[("call_timeout", "30")], "setting call_timeout, from the test: invalid value"),
        (
            &[("concurrency_limit", "1001")],
            "setting concurrency_limit, from the test: concurrency_limit is",
        ),
        (&[("topic", "false")], "setting topic, from the test: a value is required"),
        (&[("dead_letter_topic", "t")], "must not be a consumed topic"),
        (&[("log.folder", "a"), ("kafka.servers", "b")], "conflicts with log"),
        (&[("key_field", "a"), ("key_header", "b")], "conflicts with key_field"),
        (&[("admin.address", "0.0.0.0:0")], "requires admin.token"),
        (&[("tenants.weight", "2")], "setting tenants, from the test: limits need"),
        (&[("tenants.weight", "0"), ("tenants.by_topic", "true")], "setting tenants.weight, from"),
        (&[("admin.token", " ")], "setting admin.token, from the test: a token is"),
        (&[("admin.origins", "ops.example.com")], "is not an origin"),
        (&[("admin.origins", "https://ops.example.com")], "requires admin.token"),
        (&[("admin.hosts", "ops.example.com")], "requires admin.token"),
        (&[("key_field", "[]")], "the list is empty"),
        (&[("barrier.field", "/op")], "set values"),
        (&[("log.fsync", "often")], "every_batch or never"),
        (&[("shards", "off")], "setting shards, from the test: invalid value"),
        (&[("rules_file", "missing/rules.toml")], "rules_file: read missing/rules.toml"),
    ] {
        let error = start(all);
        assert!(error.is_settings() && error.to_string().contains(text), "{error}");
    }
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = start(&[("probes.address", &taken.local_addr().unwrap().to_string())]);
    assert!(!error.is_settings() && error.to_string().contains("probes.address"), "{error}");
}

/// Starts a service on a broker that never responds, and returns the first bytes of its
/// connections.
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
fn on_broker(
    system: &str,
    all: &[(&str, &str)],
    connections: usize,
) -> Result<Vec<String>, String> {
    use std::io::Read;

    let broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = broker.local_addr().unwrap();
    let settings = settings(all).set_default(&format!("{system}.servers"), servers);
    let settings = settings.set_default("topic", "a,b").set_default("group", "g");
    let service = Service::new(settings.set_default("stop_timeout", "100ms"));
    let running =
        try_start(service.run((), async |_, _| Outcome::Done)).map_err(|it| it.to_string())?;
    let streams: Vec<_> = broker.incoming().take(connections).map(Result::unwrap).collect();
    let read = |mut stream: &std::net::TcpStream| {
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut frame).unwrap();
        frame.escape_ascii().to_string()
    };
    let requests = streams.iter().map(read).collect();
    drop(RUNTIME.block_on(running.stop()));
    Ok(requests)
}

#[cfg(feature = "kafka")]
#[test]
fn kafka_properties_reach_the_consumer_and_the_producer_of_dead_letters() {
    let all = [
        ("dead_letter_topic", "dead"),
        ("kafka.properties.client_id", "from-a-variable"),
        ("kafka.properties.check.crcs", "false"),
        ("kafka.properties.session.timeout.ms", "10000"),
    ];
    let requests = on_broker("kafka", &all, 2).unwrap();
    assert!(requests.iter().all(|it| it.contains("from-a-variable")), "{requests:?}");
    let error = on_broker("kafka", &[("kafka.properties.no_such", "1")], 0).unwrap_err();
    assert!(
        error.starts_with("setting kafka.properties.no_such, from the test")
            && error.contains("no.such"),
        "{error}"
    );
}

#[cfg(feature = "kafka")]
#[test]
fn an_error_about_a_kafka_property_names_its_own_origin() {
    let all = settings(&[("topic", "t"), ("group", "g")])
        .set("kafka.properties.auto_offset_reset", "latest", "RESET")
        .set("kafka.properties.client_id", "a", "CLIENT")
        .set("kafka.servers", "127.0.0.1:1", "SERVERS");
    let error = try_start(Service::new(all).run((), async |_, _| Outcome::Done)).unwrap_err();
    assert!(error.to_string().contains("from RESET: auto.offset.reset cannot be set"), "{error}");
}

#[cfg(feature = "kafka")]
#[test]
fn kafka_options_reach_the_builders() {
    let letters = ("dead_letter_topic", "dead");
    for (all, text) in [
        // Only a producer rejects this combination, so the properties have reached one.
        (
            &[
                letters,
                ("kafka.properties.acks", "1"),
                ("kafka.properties.enable_idempotence", "true"),
            ][..],
            "acks",
        ),
        (&[letters, ("kafka.producer_properties.compression_type", "rar")], "compression"),
        (&[("kafka.transactional_id", "t"), ("kafka.producer_properties.no_such", "1")], "no.such"),
        (&[("kafka.broker_session_timeout", "50s")], "needs group.protocol=consumer"),
        (&[("kafka.revoke_bound", "1h")], "revoke_bound is 3600s"),
        (&[("kafka.assign", "a/0")], "conflicts with topic"),
        (&[("kafka.assign", "a"), ("topic", "false")], "is not topic/partition"),
        (&[("kafka.headers", "off"), ("key_header", "id")], "key_header needs the headers"),
    ] {
        let error = on_broker("kafka", all, 0).unwrap_err();
        assert!(error.contains(text), "{error}");
    }
    let valid = [
        letters,
        ("topic", "false"),
        ("kafka.topic_pattern", "orders-.*"),
        ("kafka.metadata_max", "1Ki"),
        ("kafka.dead_letters.retry_topic", "on"),
        ("kafka.dead_letters.close_timeout", "100ms"),
    ];
    assert_eq!(on_broker("kafka", &valid, 0), Ok(Vec::new()));
}

#[cfg(feature = "rocketmq")]
#[test]
fn rocketmq_secrets_come_from_files_and_options_reach_the_client() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("key");
    std::fs::write(&file, "key-from-a-file\n").unwrap();
    let file = file.to_str().unwrap();
    let all = [
        ("rocketmq.access_key_file", file),
        ("rocketmq.secret_key_file", file),
        ("rocketmq.key.property", "order"),
        ("rocketmq.allocation", "by-circle"),
        ("rocketmq.unreadable", "as_stored"),
        ("rocketmq.topics.a.sql", "amount > 100"),
        ("rocketmq.topics.a.key", "keys"),
        ("rocketmq.topics.b.tags", "paid,v=2"),
    ];
    let requests = on_broker("rocketmq", &all, 1).unwrap();
    assert!(
        requests[0].contains("key-from-a-file") && !requests[0].contains("file\\n"),
        "{requests:?}"
    );
    for (all, text) in [
        (&[("rocketmq.access_key", "a"), ("rocketmq.access_key_file", file)][..], "conflicts with"),
        (&[("rocketmq.secret_key_file", "missing")], "rocketmq.secret_key_file, from the test"),
        (&[("rocketmq.tls_certificate", file)], "set both tls_certificate and tls_key"),
        (&[("rocketmq.topics.c.filter", "paid")], "this topic is not consumed"),
        (&[("rocketmq.filter", "paid"), ("rocketmq.sql", "a > 1")], "set only one"),
        (&[("rocketmq.topics.b.filter", "amount > 100")], "subscribe_sql"),
        (&[("rocketmq.key", "queue")], "sharding_key_or_queue"),
        (&[("rocketmq.topics.b.key", "queue")], "sharding_key_or_queue"),
        // A topic that sets only its key keeps the common filter.
        (
            &[
                ("rocketmq.filter", "a b"),
                ("rocketmq.topics.a.key", "keys"),
                ("rocketmq.topics.b.key", "keys"),
            ],
            "subscribe_tags",
        ),
        (&[("rocketmq.client_id", "a\u{1}")], "client_id"),
        (&[("rocketmq.lock_lease", "1h")], "lock_lease: 3600s is not within"),
        (&[("rocketmq.pull_bytes", "1Gi")], "pull_bytes"),
        (&[("rocketmq.message_trace", "a b")], "message_trace: topic"),
    ] {
        let error = on_broker("rocketmq", all, 0).unwrap_err();
        assert!(error.contains(text), "{error}");
    }
}

#[cfg(feature = "rocketmq")]
#[test]
fn rocketmq_credentials_follow_their_files() {
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    std::fs::write(&token, "first-token").unwrap();
    let broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = broker.local_addr().unwrap().to_string();
    let (sender, requests) = std::sync::mpsc::channel();
    // Closes each connection after its first request, so that the member keeps trying.
    std::thread::spawn(move || {
        for stream in broker.incoming() {
            let frame = keylane_harness::frames::read_frame(stream.unwrap()).unwrap_or_default();
            if sender.send(frame.escape_ascii().to_string()).is_err() {
                return;
            }
        }
    });
    let service = Service::new(settings(&[
        ("topic", "t"),
        ("group", "g"),
        ("stop_timeout", "100ms"),
        ("rocketmq.servers", &address),
        ("rocketmq.access_key", "key"),
        ("rocketmq.secret_key", "secret"),
        ("rocketmq.security_token_file", token.to_str().unwrap()),
    ]));
    let running = try_start(service.run((), async |_, _| Outcome::Done)).unwrap();
    let was_sent = |token| requests.try_iter().any(|request| request.contains(token));
    until("the first token is sent", || was_sent("first-token"));
    std::fs::write(&token, "second-token").unwrap();
    until("the second token is sent", || was_sent("second-token"));
    drop(RUNTIME.block_on(running.stop()));
}

#[cfg(feature = "rocketmq")]
#[test]
fn rocketmq_settings_reach_the_client() {
    let all = [
        ("dead_letter_topic", "%DLQ%g"),
        ("rocketmq.access_key", "the-access-key"),
        ("rocketmq.secret_key", "secret"),
        ("rocketmq.properties.pull_batch_size", "64"),
    ];
    let requests = on_broker("rocketmq", &all, 1).unwrap();
    assert!(requests[0].contains("the-access-key"), "{requests:?}");
    for (setting, text) in [
        (("dead_letter_topic", "%DLQ%other"), "must be %DLQ%g or an ordinary topic"),
        (("rocketmq.access_key", "key"), "set both"),
        (("rocketmq.properties.pull_batch_size", "many"), "option pullBatchSize"),
    ] {
        let error = on_broker("rocketmq", &[setting], 0).unwrap_err();
        assert!(error.contains(text), "{error}");
    }
}
