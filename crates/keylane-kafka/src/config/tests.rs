use super::*;

fn builder() -> KafkaSourceBuilder {
    KafkaSource::builder("127.0.0.1:1", "g").subscribe(["t"])
}

fn rejected(builder: KafkaSourceBuilder) -> String {
    builder.options().unwrap_err().to_string()
}

#[test]
fn every_owned_property_is_rejected_with_its_reason() {
    for (name, reason) in OWNED {
        let text = rejected(builder().set(*name, "1"));
        assert_eq!(text, format!("{name} cannot be set: {reason}"));
    }
}

#[test]
fn something_to_read_is_needed_once() {
    let bare = || KafkaSource::builder("127.0.0.1:1", "g");
    assert_eq!(rejected(bare()), "nothing to read: call subscribe or assign");
    assert_eq!(
        rejected(bare().subscribe(Vec::<String>::new())),
        "nothing to read: the list of topics is empty"
    );
    assert_eq!(rejected(bare().subscribe(["a", ""])), "a topic's name is empty");
    assert_eq!(
        rejected(builder().assign([("t", 0)])),
        "subscribe and assign exclude each other, and assign is called once"
    );
    assert_eq!(
        rejected(bare().assign([("t", 1 << 31)])),
        "partition 2147483648 of t: must be within 0..=2^31-1"
    );
    let Topics::Subscribe(names) = builder().subscribe_pattern("^u.*").options().unwrap().topics
    else {
        panic!("two subscriptions are one");
    };
    assert_eq!(names, ["t", "^u.*"]);
}

#[test]
fn a_poll_interval_that_defeats_the_lease_is_refused() {
    let with = |ms| builder().set("group.protocol", "consumer").set("max.poll.interval.ms", ms);
    assert_eq!(
        rejected(with("22000")),
        "max.poll.interval.ms is 22s: it must be at least half of the session timeout (45s), or two \
         members may work on one key after a slow rebalance"
    );
    assert!(with("22500").options().is_ok());
    assert!(with("3000").broker_session_timeout(Duration::from_secs(6)).options().is_ok());
}

#[test]
fn the_revoke_bound_lies_below_the_limits() {
    let bound = |b: KafkaSourceBuilder| b.options().map(|o| o.revoke_bound.as_millis());
    assert_eq!(bound(builder()), Ok(10_000));
    assert_eq!(bound(builder().set("session.timeout.ms", "6000")), Ok(10_000));
    assert_eq!(bound(builder().set("max.poll.interval.ms", "4000")), Ok(2_000));
    let second = Duration::from_secs(1);
    assert_eq!(bound(builder().revoke_bound(second)), Ok(1_000));
    assert_eq!(
        rejected(builder().revoke_bound(second).set("max.poll.interval.ms", "1000")),
        "revoke_bound is 1s: it must be below max.poll.interval.ms, which is 1s"
    );
    assert_eq!(
        rejected(builder().set("session.timeout.ms", "soon")),
        "session.timeout.ms is \"soon\": expected 1 to 2147483647 milliseconds"
    );
    for protocol in ["classic", "consumer"] {
        let builder = || builder().set("group.protocol", protocol);
        assert_eq!(builder().options().unwrap().revoke_max, 270 * second);
        assert_eq!(bound(builder().revoke_bound(50 * second)), Ok(50_000));
    }
}

#[test]
fn zero_bytes_never_reach_c() {
    assert!(rejected(builder().set("client.id", "a\0b")).contains("zero byte"));
    assert!(rejected(builder().subscribe(["a\0b"])).contains("zero byte"));
    assert!(rejected(KafkaSource::builder("h\0", "g").subscribe(["t"])).contains("zero byte"));
    assert!(rejected(KafkaSource::builder("h:1", "g\0").subscribe(["t"])).contains("zero byte"));
}

#[test]
fn an_unknown_property_is_rejected_by_name() {
    let text = builder().set("no.such.thing", "1").build().unwrap_err().to_string();
    assert!(text.contains("no.such.thing"), "{text}");
}

#[test]
fn the_session_comes_from_the_option_of_the_protocol() {
    let (new, seconds) = (|| builder().set("group.protocol", "consumer"), Duration::from_secs);
    let session = |builder: KafkaSourceBuilder| builder.options().unwrap().session.as_secs();
    assert_eq!([session(builder()), session(new())], [45, 45]);
    assert_eq!(session(builder().set("session.timeout.ms", "6000")), 6);
    assert_eq!(session(new().broker_session_timeout(seconds(7))), 7);
    assert!(rejected(new().broker_session_timeout(Duration::MAX)).ends_with("1 s to 24 h"));
    assert!(rejected(builder().broker_session_timeout(seconds(7))).ends_with("session.timeout.ms"));
}

#[test]
fn a_session_has_at_least_four_heartbeats() {
    let interval = |session: &str| {
        let config = builder().set("session.timeout.ms", session).client_config();
        config.get("heartbeat.interval.ms").map(str::to_owned)
    };
    assert_eq!([interval("6000"), interval("12000")], [Some("1500".to_owned()), None]);
}

#[test]
fn only_the_size_of_a_response_is_derived() {
    let kib = |partitions: u32, (name, value): (&str, &str)| {
        let builder = KafkaSource::builder("127.0.0.1:1", "g").set(name, value);
        let builder = builder.assign((0..partitions).map(|index| ("t", index)));
        let derived = builder.options().unwrap().prefetch.properties();
        builder.build().expect("librdkafka accepts the combination");
        ["fetch.max.bytes", "max.partition.fetch.bytes"].map(|name| {
            derived.iter().find(|it| it.0 == name).map(|it| it.1.parse::<usize>().unwrap() >> 10)
        })
    };
    assert_eq!(kib(5_000, ("message.max.bytes", "20000000")), [Some(1_024), None]);
    assert_eq!(kib(1, ("queued.max.messages.kbytes", "1")), [Some(128), None]);
    assert_eq!(kib(64, ("fetch.max.bytes", "8388608")), [None, None]);
    assert_eq!(kib(64, ("fetch.message.max.bytes", "4194304")), [Some(4_096), None]);
    assert_eq!(kib(500, ("fetch.min.bytes", "2097152")), [Some(2_048), None]);
}

#[test]
fn an_invalid_subscription_fails_the_build() {
    for builder in [builder().subscribe(["t"]), builder().subscribe_pattern("^(")] {
        let text = builder.build().unwrap_err().to_string();
        assert!(text.starts_with("subscribe to t, "), "{text}");
    }
}

#[test]
fn a_large_message_limit_still_raises_the_receive_limit() {
    for (message, receive) in [("20000000", None), ("200000000", Some("200000512"))] {
        let builder = builder().set("message.max.bytes", message);
        let all = Prefetch::of(&builder.properties).properties();
        let found = all.iter().find(|(name, _)| *name == "receive.message.max.bytes");
        assert_eq!(found.map(|(_, bytes)| bytes.as_str()), receive);
    }
}
