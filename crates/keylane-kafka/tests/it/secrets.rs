//! Property values appear in errors and `Debug` only if the property is on the allow list.

use keylane_kafka::KafkaProducer;

use crate::cluster::Cluster;

const SECRET: &str = "hunter2";

#[test]
fn a_rejected_property_is_named_without_its_value() {
    let cluster = Cluster::new(1);
    for name in ["sasl.jaas.config", "sasl.pasword", "sasl.oauthbearer.grant.type", "token.ms"] {
        let source = cluster.source().set("security.protocol", "plaintext").set(name, SECRET);
        let producer = KafkaProducer::builder(cluster.servers());
        let producer = producer.set("security.protocol", "plaintext").set(name, SECRET);
        let with_outputs = cluster.source().outputs(producer.clone(), "id");
        let texts = [
            format!("{source:?}"),
            format!("{producer:?}"),
            format!("{with_outputs:?}"),
            source.build().unwrap_err().to_string(),
            producer.build().unwrap_err().to_string(),
            with_outputs.build().unwrap_err().to_string(),
        ];
        for text in texts {
            assert!(text.contains(name) && !text.contains(SECRET), "{text}");
        }
    }
}

#[test]
fn an_invalid_value_of_a_harmless_property_is_shown() {
    let cluster = Cluster::new(1);
    let error = cluster.source().set("isolation.level", "strict").build().unwrap_err().to_string();
    assert!(error.contains("isolation.level") && error.contains("strict"), "{error}");
}
