use super::*;
use crate::config::KafkaSourceBuilder;
use crate::{KafkaProducer, KafkaSource};

fn builder() -> KafkaSourceBuilder {
    KafkaSource::builder("127.0.0.1:1", "g").subscribe(["t"])
}

fn properties(set: &[(&str, &str)]) -> Properties {
    let mut properties = Properties::default();
    for (name, value) in set {
        properties.set((*name).to_owned(), (*value).to_owned());
    }
    properties
}

fn rejected(builder: KafkaSourceBuilder) -> String {
    builder.options().unwrap_err().to_string()
}

#[cfg(not(feature = "tls"))]
#[test]
fn every_tls_setting_is_rejected_by_a_sentence_that_names_the_feature() {
    let by_value = [
        ("security.protocol", "ssl"),
        ("security.protocol", "SASL_SSL"),
        ("sasl.mechanism", "SCRAM-SHA-256"),
        ("sasl.mechanisms", "SCRAM-SHA-512"),
    ];
    // All TLS properties that librdkafka's manual lists.
    let by_name = [
        "enable.ssl.certificate.verification",
        "https.ca.location",
        "https.ca.pem",
        "ssl.ca.certificate.stores",
        "ssl.ca.location",
        "ssl.ca.pem",
        "ssl.certificate.location",
        "ssl.certificate.pem",
        "ssl.certificate.verify_cb",
        "ssl.cipher.suites",
        "ssl.crl.location",
        "ssl.curves.list",
        "ssl.endpoint.identification.algorithm",
        "ssl.engine.id",
        "ssl.engine.location",
        "ssl.key.location",
        "ssl.key.password",
        "ssl.key.pem",
        "ssl.keystore.location",
        "ssl.keystore.password",
        "ssl.providers",
        "ssl.sigalgs.list",
        "ssl_ca",
        "ssl_certificate",
        "ssl_engine_callback_data",
        "ssl_key",
    ];
    for (name, value) in by_value.into_iter().chain(by_name.map(|name| (name, "none"))) {
        let shown = shown(name, value);
        let sentence = format!(
            "{name} is {shown}: this build has no TLS; enable the feature `tls` of \
             keylane-kafka"
        );
        assert_eq!(rejected(builder().set(name, value)), sentence);
        let producer = KafkaProducer::builder("127.0.0.1:1").set(name, value).build();
        assert_eq!(producer.unwrap_err().to_string(), sentence);
    }
    assert!(builder().set("security.protocol", "plaintext").options().is_ok());
    let login = builder().set("security.protocol", "sasl_plaintext");
    assert!(login.set("sasl.mechanism", "PLAIN").options().is_ok());
}

#[test]
fn tls_and_logins_need_a_security_protocol() {
    for (name, value, protocol) in [
        ("ssl.ca.location", "ca.pem", "ssl"),
        ("enable.ssl.certificate.verification", "true", "ssl"),
        ("sasl.password", "secret", "sasl_ssl"),
    ] {
        let error = properties(&[(name, value)]).check_protocol().unwrap_err().to_string();
        let expected = format!(
            "{name} is set without security.protocol, so the connection would be in plain text; \
             set security.protocol to {protocol}, or to plaintext if that is intended"
        );
        assert_eq!(error, expected);
        properties(&[(name, value), ("security.protocol", "plaintext")]).check_protocol().unwrap();
        properties(&[(name, "")]).check_protocol().unwrap();
    }
    let producer = KafkaProducer::builder("127.0.0.1:1").set("sasl.username", "me").build();
    for error in [rejected(builder().set("sasl.username", "me")), producer.unwrap_err().to_string()]
    {
        assert!(error.starts_with("sasl.username is set without security.protocol"), "{error}");
    }
}

#[test]
fn a_file_that_cannot_be_used_is_named_and_no_other_setting() {
    let set = [("ssl.ca.location", "/no/such.pem"), ("ssl.key.password", "secret")];
    let set = properties(&set);
    let named = |text: &str| set.name_files(Error::new(text)).to_string();
    let text = named("ssl.ca.location failed: a riddle");
    let start = "ssl.ca.location failed: a riddle; ssl.ca.location is \"/no/such.pem\": No such";
    assert!(text.starts_with(start), "{text}");
    assert_eq!(named("ssl.key.password failed"), "ssl.key.password failed");
}

#[test]
fn the_users_value_wins_over_our_default() {
    let value =
        |b: KafkaSourceBuilder| b.client_config().get("fetch.wait.max.ms").map(ToOwned::to_owned);
    assert_eq!(value(builder()).as_deref(), Some("100"));
    assert_eq!(value(builder().set("fetch.wait.max.ms", "7")).as_deref(), Some("7"));
}

#[test]
fn it_wins_under_another_name_of_the_property_too() {
    let config = KafkaProducer::builder("h:1").set("queue.buffering.max.ms", "7").client_config();
    let config = config.unwrap();
    assert_eq!(config.get("linger.ms"), None);
    assert_eq!(config.create_native_config().unwrap().get("linger.ms").as_deref(), Ok("7"));
}

#[test]
fn what_is_ours_is_rejected_however_it_is_spelled() {
    let reset = "the start position is set by the consumer's start_from and out_of_range";
    for name in ["topic.auto.offset.reset", "Auto.Offset.Reset", " auto.offset.reset\t"] {
        let text = rejected(builder().set(name, "latest"));
        assert_eq!(text, format!("{name} cannot be set: {reset}"));
    }
    let commits = "the engine commits finished messages itself";
    for name in ["topic.enable.auto.commit", "topic.auto.commit.enable", "ENABLE.AUTO.COMMIT"] {
        assert_eq!(rejected(builder().set(name, "1")), format!("{name} cannot be set: {commits}"));
    }
}

#[test]
fn a_property_is_set_by_one_of_its_names() {
    let text = rejected(
        builder().set("max.partition.fetch.bytes", "1").set("fetch.message.max.bytes", "2"),
    );
    let both = "fetch.message.max.bytes and max.partition.fetch.bytes";
    assert_eq!(text, format!("{both} are one property: set one of them"));
    let producer = KafkaProducer::builder("h:1").set("acks", "1").set("topic.acks", "all");
    let text = producer.build().unwrap_err().to_string();
    assert_eq!(text, "acks and topic.acks are one property: set one of them");
}

#[test]
fn every_alias_is_one_of_librdkafkas() {
    for (alias, name) in ALIASES {
        // Use a value that is valid for the property.
        let value = if alias.starts_with("compression") { "gzip" } else { "1" };
        let native = ClientConfig::new().set(*alias, value).create_native_config().unwrap();
        assert_eq!(native.get(name).as_deref(), Ok(value), "{alias}");
    }
}

#[cfg(not(feature = "tls"))]
#[test]
fn what_needs_tls_is_rejected_behind_spaces_too() {
    assert!(rejected(builder().set("sasl.mechanisms", "\tscram-SHA-256")).contains("`tls`"));
    assert!(rejected(builder().set("sasl.mechanism", " OAuthBearer")).contains("`tls`"));
    let text = rejected(builder().oauth_token(|| Err("none".into())));
    assert!(text.contains("enable the feature `tls`"), "{text}");
}

#[cfg(not(feature = "oidc"))]
#[test]
fn what_needs_another_library_is_rejected_by_a_sentence_that_names_the_feature() {
    let text = rejected(builder().set("sasl.oauthbearer.method", "oidc"));
    let end = "this build has no OIDC; enable the feature `oidc` of keylane-kafka";
    assert_eq!(text, format!("sasl.oauthbearer.method is \"oidc\": {end}"));
    #[cfg(not(feature = "kerberos"))]
    assert!(rejected(builder().set("sasl.mechanism", "GSSAPI")).contains("`kerberos`"));
}

#[cfg(feature = "tls")]
#[test]
fn tokens_come_from_one_place() {
    let with_function = || builder().oauth_token(|| Err("none".into()));
    let text = rejected(builder().set("sasl.mechanism", "OAUTHBEARER"));
    assert!(text.contains("set oauth_token, or"), "{text}");
    let text = rejected(with_function().set("sasl.mechanism", "PLAIN"));
    assert_eq!(text, "sasl.mechanism is \"plain\": oauth_token is for OAUTHBEARER alone");
    let config = with_function().client_config();
    assert_eq!(config.get("sasl.mechanisms"), Some("OAUTHBEARER"));
    assert!(rejected(with_function()).starts_with("oauth_token is set without security.protocol"));
    assert!(with_function().set("security.protocol", "sasl_ssl").options().is_ok());
}

#[test]
fn secrets_are_not_shown() {
    let text = rejected(builder().set("sasl.password", "hunter\0"));
    assert_eq!(text, "sasl.password holds a zero byte: <redacted>");
    let shown = format!("{:?}", properties(&[("client.id", "me"), ("sasl.password", "hunter")]));
    assert_eq!(shown, r#"{"client.id": "me", "sasl.password": <redacted>}"#);
}

#[test]
fn what_librdkafka_would_read_otherwise_is_rejected() {
    for value in ["+6000", "06000", "0x1770", "6000ms", "4294973296", "2147483648", "0", ""] {
        let text = rejected(builder().set("session.timeout.ms", value));
        let allowed = "expected 1 to 2147483647 milliseconds";
        assert_eq!(text, format!("session.timeout.ms is {value:?}: {allowed}"));
    }
    let options = builder().set("isolation.level", "READ_UNCOMMITTED").options().unwrap();
    assert!(!options.read_committed);
    assert!(builder().options().unwrap().read_committed);
}

#[test]
fn values_are_removed_from_the_text_of_librdkafka() {
    let url = ("sasl.oauthbearer.token.endpoint.url", "https://me:hunter@idp");
    let kinit = ("sasl.kerberos.kinit.cmd", "echo hunter | kinit %{sasl.kerberos.principal}");
    let set =
        properties(&[url, kinit, ("sasl.oauthbearer.scope", "all"), ("client.id", "billing-7")]);
    for (text, redacted) in [
        ("billing-7: https://me:hunter@idp failed", "billing-7: <redacted> failed"),
        ("  sasl.oauthbearer.scope = all", "  sasl.oauthbearer.scope = <redacted>"),
        ("all brokers are down", "all brokers are down"),
        ("Bad sasl.oauthbearer.config at: key=1", "Bad sasl.oauthbearer.config <redacted>"),
        (
            "Kerberos ticket refresh failed: echo hunter | kinit me: exited with code 1",
            "Kerberos ticket refresh failed: <redacted>",
        ),
        (
            "Slow Kerberos ticket refresh: 9ms: echo hunter",
            "Slow Kerberos ticket refresh: <redacted>",
        ),
    ] {
        assert_eq!(set.redact(text), redacted);
    }
}
