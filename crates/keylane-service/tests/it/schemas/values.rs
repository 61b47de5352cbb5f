//! A handler gets the values that the producer wrote.

use keylane::{Message, Offset};
use keylane_service::{Outcome, SchemaRegistry, Settings};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Rig, framed};
use crate::fixture::{Member, Seen, queue};

#[test]
fn a_computed_double_keeps_every_digit() {
    let rig = Rig::new();
    rig.registry.add(2, r#""double""#);
    let doubles: Vec<f64> = (1..=200).map(|n| f64::from(n).sqrt() * 1.1 / 7.0).collect();
    for double in &doubles {
        rig.send(0, double.to_string().into());
        rig.send(0, framed(2, &double.to_le_bytes()));
    }
    let seen = Seen::default();
    let service = rig.topic.service(&[("schema_registry.url", &rig.registry.url)]).json();
    let _member = Member::start(service.run_blocking(seen.clone(), |double: f64, call| {
        call.lock().push(double.to_bits());
        Outcome::Done
    }));
    rig.topic.await_commit(400);
    let expected = doubles.iter().flat_map(|double| [double.to_bits(); 2]);
    assert_eq!(seen.lock().iter().zip(expected).filter(|(seen, sent)| *seen != sent).count(), 0);
}

/// The schema of a record whose field `event` has these branches, as has each item of `all`.
fn envelope(branches: &[&str]) -> String {
    let record = |name: &&str| json!({"type": "record", "name": name, "fields": [{"name": "cents", "type": "int"}]});
    let defined = Value::from_iter(branches.iter().map(record).chain(["null".into()]));
    let all = json!({"type": "array", "items": branches});
    let fields = json!([{"name": "event", "type": defined}, {"name": "all", "type": all}]);
    json!({"type": "record", "name": "Entry", "namespace": "bank", "fields": fields}).to_string()
}

/// An envelope with this branch and 5 cents, in `event` and in the only item of `all`.
fn entry(branch: u8) -> Vec<u8> {
    framed(2, &[branch * 2, 10, 2, branch * 2, 10, 0])
}

#[test]
fn a_union_of_several_records_names_its_branch() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(tag = "@type")]
    enum Event {
        #[serde(rename = "bank.Deposited")]
        Deposited { cents: u8 },
        #[serde(rename = "bank.Withdrawn")]
        Withdrawn { cents: u8 },
    }
    #[derive(Deserialize)]
    struct Entry {
        event: Event,
    }

    let rig = Rig::new();
    rig.registry.add(2, &envelope(&["Deposited", "Withdrawn"]));
    rig.send(0, entry(0));
    rig.send(0, entry(1));
    let seen = Seen::default();
    let service = rig.topic.service(&[("schema_registry.url", &rig.registry.url)]);
    let service = service.json().key_field("/event/cents");
    let _member = Member::start(service.run_blocking(seen.clone(), |entry: Entry, call| {
        assert_eq!(call.key(), Some(&b"5"[..]));
        call.lock().push(entry.event);
        Outcome::Done
    }));
    rig.topic.await_commit(2);
    assert_eq!(*seen.lock(), [Event::Deposited { cents: 5 }, Event::Withdrawn { cents: 5 }]);
}

/// Returns the JSON of the last branch, and the values of its `event` and its two `@type` fields.
fn decode_last(branches: &[&str]) -> (Value, [String; 3]) {
    let rig = Rig::new();
    rig.registry.add(2, &envelope(branches));
    let mut settings = Settings::new().set("schema_registry.url", &rig.registry.url, "test");
    let registry = SchemaRegistry::from_settings(&mut settings).unwrap().unwrap();
    let last = u8::try_from(branches.len() - 1).unwrap();
    let message = Message::new(queue(0), Offset::ZERO).with_payload(entry(last));
    registry.fetch(&message).unwrap();
    let field = |pointer| {
        let value = registry.field(&message, pointer).unwrap().unwrap_or_default();
        String::from_utf8(value.into()).unwrap()
    };
    let json = serde_json::from_slice(&registry.json(&message).unwrap().unwrap()).unwrap();
    (json, ["/event", "/event/@type", "/all/0/@type"].map(field))
}

#[test]
fn the_name_of_a_branch_can_be_selected_and_is_no_part_of_a_key() {
    let (json, fields) = decode_last(&["Deposited", "Withdrawn"]);
    let event = json!({"@type": "bank.Withdrawn", "cents": 5});
    assert_eq!(json, json!({"event": event, "all": [event]}));
    assert_eq!(fields, [r#"{"cents":5}"#, "bank.Withdrawn", "bank.Withdrawn"]);
}

#[test]
fn an_optional_record_has_no_name() {
    let (json, fields) = decode_last(&["Deposited"]);
    assert_eq!(json, json!({"event": {"cents": 5}, "all": [{"cents": 5}]}));
    assert_eq!(fields, [r#"{"cents":5}"#, "", ""]);
}
