use super::*;

fn config() -> Config {
    Config::new(["127.0.0.1:9876"], "g").subscribe("t", "*")
}

fn rejected(config: Config) -> String {
    config.validate().unwrap_err().to_string()
}

#[test]
fn what_cannot_work_is_rejected_by_name() {
    assert_eq!(config().validate(), Ok(()));
    let servers = |list: &[&str]| Config::new(list.to_vec(), "g").subscribe("t", "*");
    assert_eq!(rejected(servers(&[])), "no name server: at least one host:port is needed");
    for bad in ["host", ":1", "host:0", "host:65536", "host:x"] {
        assert!(rejected(servers(&[bad])).starts_with(&format!("name server {bad:?}")));
    }
    let allowed = "letters, digits or any of % | - _ are allowed";
    let group = Config::new(["h:1"], "a b").subscribe("t", "*");
    assert_eq!(rejected(group), format!("group \"a b\": 1 to 120 {allowed}"));
    assert_eq!(rejected(config().subscribe("", "*")), format!("topic \"\": 1 to 127 {allowed}"));
    assert_eq!(rejected(config().subscribe("t", "a")), "subscribe: topic \"t\" is listed twice");
    assert_eq!(
        rejected(config().topic_key("u", KeyFrom::Keys)),
        "topic_key: topic \"u\" is not subscribed"
    );
    assert_eq!(rejected(config().state_topic("")), format!("state_topic \"\": 1 to 127 {allowed}"));
    assert_eq!(
        rejected(config().state_topic("t")),
        "state_topic \"t\": it must not be a consumed topic"
    );
    assert_eq!(rejected(config().client_id("")), "client_id: empty, or with control characters");
}

#[test]
fn numbers_outside_their_range_are_rejected_with_it() {
    assert_eq!(rejected(config().pull_messages(0)), "pull_messages: 0 is not within 1 to 32767");
    assert_eq!(rejected(config().pull_bytes(1)), "pull_bytes: 1 is not within 1024 to 8388608");
    let zero = Duration::ZERO;
    assert_eq!(rejected(config().hold(zero)), "hold: 0ns is not within 100ms to 60s");
    assert_eq!(
        rejected(config().call_timeout(zero)),
        "call_timeout: 0ns is not within 50ms to 60s"
    );
    assert_eq!(
        rejected(config().heartbeat_every(Duration::from_secs(61))),
        "heartbeat_every: 61s is not within 50ms to 60s"
    );
    assert!(rejected(config().check_every(zero)).starts_with("check_every: "));
    assert!(rejected(config().rebalance_every(zero)).starts_with("rebalance_every: "));
    assert!(rejected(config().route_every(zero)).starts_with("route_every: "));
    assert!(rejected(config().lock_lease(zero)).starts_with("lock_lease: "));
}

#[test]
fn options_by_name() {
    let set = config()
        .set("namesrvAddr", "a:1; b:2")
        .and_then(|config| config.set("consumerGroup", "h"))
        .and_then(|config| config.set("pullBatchSize", "7"))
        .and_then(|config| config.set("heartbeatBrokerInterval", "1000"))
        .and_then(|config| config.set("useTLS", "false"))
        .unwrap();
    assert_eq!(set.name_servers, ["a:1", "b:2"]);
    assert_eq!((&set.group[..], set.pull_messages), ("h", 7));
    assert_eq!(set.heartbeat_every, Duration::from_secs(1));
    let error = |name, value| config().set(name, value).unwrap_err().to_string();
    assert_eq!(
        error("tls.client.keyPath", "k"),
        "option tls.client.keyPath: TLS is set up by Config::access, with the feature `tls`"
    );
    let keys = config().set("accessKey", "a").and_then(|config| config.set("secretKey", "s"));
    assert!(keys.unwrap().access.validate().is_ok());
    assert_eq!(
        error("pullBatchSize", "-1"),
        "option pullBatchSize: \"-1\" is not a non-negative integer"
    );
    assert!(error("pullBatchSzie", "1").starts_with("option pullBatchSzie is not known; known"));
}
