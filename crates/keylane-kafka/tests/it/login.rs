//! Each of Apache Kafka's login mechanisms accepts the right credentials, and rejects wrong ones
//! with a clear error. In addition to what `tls.rs` needs, `KEYLANE_KAFKA_LOGIN` and
//! `KEYLANE_KAFKA_MUTUAL` name the listeners, and `KEYLANE_KAFKA_KEYSTORE` a client certificate.
//! Kerberos is tested with the feature `kerberos`; `KEYLANE_KAFKA_KEYTABS` is the folder with its
//! keys.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keylane_harness::required;
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, OauthToken, Record};
use keylane_source::{Source, SourceStatus};

use crate::member::Member;
use crate::real_broker::Broker;

#[cfg(feature = "oidc")]
mod oidc;
mod renewal;

const USER: &str = "keylane";
const PASSWORD: &str = "keylane";
const WRONG: &str = "a-secret-that-nobody-sees";

/// A topic, and the settings for its source and producer except the login.
struct Stage {
    broker: Broker,
    servers: String,
    certificate: String,
}

impl Stage {
    fn new(test: &str, listener: &str) -> Self {
        let (servers, certificate) = (required(listener), required("KEYLANE_KAFKA_CA"));
        Self { broker: Broker::with_topic(test, 1, &[]), servers, certificate }
    }

    fn source(&self, settings: &[(&str, &str)]) -> KafkaSourceBuilder {
        let source = KafkaSource::builder(&self.servers, &self.broker.topic)
            .subscribe([&self.broker.topic])
            .set("ssl.ca.location", &self.certificate);
        settings.iter().fold(source, |source, (name, value)| source.set(*name, *value))
    }

    fn producer(&self, settings: &[(&str, &str)]) -> keylane_kafka::KafkaProducerBuilder {
        let producer =
            KafkaProducer::builder(&self.servers).set("ssl.ca.location", &self.certificate);
        settings.iter().fold(producer, |producer, (name, value)| producer.set(*name, *value))
    }
}

/// Checks that one message passes from the producer to the source.
fn gets_in(stage: &Stage, producer: &KafkaProducer, source: KafkaSourceBuilder) {
    producer.send(Record::to(&stage.broker.topic).payload(b"hello")).unwrap();
    let mut member = Member::joined(source, 1);
    member.until("it is read", |m| m.count() == 1);
    assert!(matches!(member.source.status(), SourceStatus::Working));
    member.close().unwrap();
}

/// Returns the reason that health reports for the refused login.
fn is_refused(source: KafkaSourceBuilder) -> String {
    let shown = format!("{source:?}");
    assert!(!shown.contains(WRONG), "{shown}");
    let mut member = Member::new(source);
    let trouble = |m: &Member| match m.source.status() {
        SourceStatus::Trouble(error) => Some(error.to_string()),
        _ => None,
    };
    member.until("it is refused", |m| trouble(m).is_some());
    let text = trouble(&member).unwrap();
    assert!(member.owned.is_empty());
    for error in &member.errors {
        assert!(!error.to_string().contains(WRONG), "{error}");
    }
    assert!(!text.contains(WRONG), "{text}");
    text
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_user_with_a_password() {
    let stage = Stage::new("login", "KEYLANE_KAFKA_LOGIN");
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let settings = |password| {
            [
                ("security.protocol", "sasl_ssl"),
                ("sasl.mechanism", mechanism),
                ("sasl.username", USER),
                ("sasl.password", password),
            ]
        };
        let text = is_refused(stage.source(&settings(WRONG)));
        assert!(text.contains(&stage.servers) && text.contains("Authentication failed"), "{text}");
        let producer = stage.producer(&settings(PASSWORD)).build().unwrap();
        let group = format!("{}-{mechanism}", stage.broker.topic);
        producer.send(Record::to(&stage.broker.topic)).unwrap();
        let source = KafkaSource::builder(&stage.servers, group).subscribe([&stage.broker.topic]);
        let source = source.set("ssl.ca.location", &stage.certificate);
        let source =
            settings(PASSWORD).iter().fold(source, |s, (name, value)| s.set(*name, *value));
        let mut member = Member::joined(source, 1);
        member.until("it is read", |m| m.count() > 0);
        member.close().unwrap();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_client_with_a_certificate() {
    let stage = Stage::new("mutual", "KEYLANE_KAFKA_MUTUAL");
    let keystore = required("KEYLANE_KAFKA_KEYSTORE");
    let plain = ("security.protocol", "ssl");
    let with = [plain, ("ssl.keystore.location", &keystore), ("ssl.keystore.password", PASSWORD)];
    let text = is_refused(stage.source(&[plain]));
    assert!(text.contains(&stage.servers) && text.contains("certificate"), "{text}");
    gets_in(&stage, &stage.producer(&with).build().unwrap(), stage.source(&with));
}

/// Returns an unsigned token that the test broker accepts, valid for ten minutes.
fn token() -> String {
    token_for(600)
}

fn token_for(seconds: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let claims = format!(r#"{{"sub":"{USER}","iat":{now},"exp":{}}}"#, now + seconds);
    format!("{}.{}.", base64(br#"{"alg":"none"}"#), base64(claims.as_bytes()))
}

/// Encodes bytes as URL-safe base64 without padding.
fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let digit = |group: u32, index: usize| DIGITS[(group >> (18 - 6 * index) & 63) as usize];
    let of_three = |three: &[u8]| -> Vec<u8> {
        let padded = [three, &[0; 3]].concat();
        let group = u32::from_be_bytes([0, padded[0], padded[1], padded[2]]);
        (0..=three.len()).map(|index| digit(group, index)).collect()
    };
    String::from_utf8(bytes.chunks(3).flat_map(of_three).collect()).unwrap()
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_token_of_ones_own() {
    let stage = Stage::new("token", "KEYLANE_KAFKA_LOGIN");
    let settings = [("security.protocol", "sasl_ssl")];
    let source = stage.source(&settings);
    let text = is_refused(source.clone().oauth_token(|| Err("the vault is closed".into())));
    assert!(text.contains("the vault is closed"), "{text}");
    // Not a token that this broker can read.
    let until = || SystemTime::now() + Duration::from_secs(600);
    let strange = move || Ok(OauthToken::new(WRONG, until()));
    let text = is_refused(source.clone().oauth_token(strange));
    assert!(text.contains(&stage.servers), "{text}");
    let ours = move || Ok(OauthToken::new(token(), until()).principal(USER));
    let producer = stage.producer(&settings).oauth_token(ours).build().unwrap();
    gets_in(&stage, &producer, source.oauth_token(ours));
}

/// The library finds its key in the file that `KRB5_CLIENT_KTNAME` names.
#[cfg(feature = "kerberos")]
#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_key_of_kerberos() {
    let stage = Stage::new("kerberos", "KEYLANE_KAFKA_LOGIN");
    let keytabs = required("KEYLANE_KAFKA_KEYTABS");
    let used = required("KRB5_CLIENT_KTNAME");
    let take = |name| std::fs::copy(std::path::Path::new(&keytabs).join(name), &used).unwrap();
    let settings = [
        ("security.protocol", "sasl_ssl"),
        ("sasl.mechanism", "GSSAPI"),
        // The keytab already has a key, so `kinit` is not needed.
        ("sasl.kerberos.min.time.before.relogin", "0"),
    ];
    take("old.keytab");
    let text = is_refused(stage.source(&settings));
    assert!(text.contains(&stage.servers) && text.contains("GSSAPI"), "{text}");
    take("keylane.keytab");
    gets_in(&stage, &stage.producer(&settings).build().unwrap(), stage.source(&settings));
}
