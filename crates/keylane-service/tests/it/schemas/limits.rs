//! Small messages and schemas that claim to be large.

use keylane::{Message, Offset};
use keylane_service::{SchemaRegistry, Settings};
use serde_json::{Value, json};

use super::{Registry, framed};
use crate::fixture::queue;

/// The largest count or length that Avro can state.
const HUGE: &[u8] = b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01";

/// Returns the errors of converting the data with schema 1, and of looking for its field `last`.
fn errors(registry: &Registry, data: &[u8]) -> [String; 2] {
    let mut settings = Settings::new().set("schema_registry.url", &registry.url, "test");
    let registry = SchemaRegistry::from_settings(&mut settings).unwrap().unwrap();
    let message = Message::new(queue(0), Offset::ZERO).with_payload(framed(1, data));
    registry.fetch(&message).unwrap();
    [registry.json(&message), registry.field(&message, "last")]
        .map(|it| it.unwrap_err().to_string())
}

#[test]
fn avro_data_cannot_claim_size_or_depth() {
    let nulls = json!({"type": "array", "items": "null"});
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": 9});
    for (kind, data, expected) in [
        (json!("bytes"), HUGE.to_vec(), "in the middle of a value"),
        (json!("string"), vec![1], "out of range"),
        (nulls.clone(), HUGE.to_vec(), "128 times as long"),
        (json!({"type": "array", "items": nulls}), HUGE.repeat(2), "128 times as long"),
        (json!("Root"), vec![], "100 levels"),
        (json!(["null", "Root"]), vec![2; 100_000], "100 levels"),
        (decimal, [&b"\x80\x80\x08"[..], &[1; 1 << 16]].concat(), "512 bytes"),
    ] {
        let fields = json!([{"name": "first", "type": kind}, {"name": "last", "type": "int"}]);
        let registry = Registry::start();
        registry.add(1, &json!({"type": "record", "name": "Root", "fields": fields}).to_string());
        for error in errors(&registry, &data) {
            assert!(error.contains(expected), "{kind}: {error}");
        }
    }
}

#[test]
fn protobuf_data_and_schemas_cannot_claim_size_or_depth() {
    let plain = "syntax = 'proto3'; message Root { string last = 1; }".to_owned();
    let deep = "message A {".repeat(10_000) + &"}".repeat(10_000);
    for (schema, data, expected) in [
        (&plain, [&[0, 0x0a], HUGE].concat(), "in the middle of a value"),
        (&plain, [&[0][..], &[0x13; 100_000]].concat(), "100 levels"),
        (&plain, HUGE.to_vec(), "in the middle of a value"),
        (&deep, vec![0], "100 levels"),
    ] {
        let registry = Registry::start();
        registry.set("/schemas/ids/1", json!({"schemaType": "PROTOBUF", "schema": schema}));
        for error in errors(&registry, &data) {
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
}

#[test]
fn references_have_a_limited_depth() {
    let registry = Registry::start();
    let link = |next: u32| -> Value {
        json!({"schema": "\"int\"", "references": [{"name": "n", "subject": "s", "version": next}]})
    };
    registry.set("/schemas/ids/1", link(1));
    (1..100).for_each(|n| registry.set(&format!("/subjects/s/versions/{n}"), link(n + 1)));
    assert!(errors(&registry, &[0])[0].contains("exceed 32 levels"));
    assert_eq!(registry.requests().len(), 33);
}
