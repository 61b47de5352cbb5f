//! Different entities get different identities, except in the cases that `docs/service/schemas.md`
//! lists.

use std::collections::HashMap;
use std::time::Duration;

use keylane::{Message, Offset, QueueId};
use keylane_service::{Call, Outcome};
use keylane_testkit::wait::until;

use super::consume;
use crate::fixture::{Member, Topic};

fn identity(key: impl AsRef<[u8]>) -> Vec<u8> {
    let message = Message::new(QueueId::new("t", 0), Offset::ZERO).with_key(key.as_ref().to_vec());
    Call::new(()).with_message(message).ordering_key().unwrap().into()
}

/// Key templates for an entity that is identified by two numbers, `A` and `B`.
const TEXT_SHAPES: &[&str] = &[
    "A:B",
    "A-B.0",
    "order/A/B",
    "10.0.A.B",
    "[A,B]",
    r#""A B""#,
    r#"{"shop":A,"id":B}"#,
    r#"{"from":"uA","to":"uB"}"#,
    r#"{"a":{"id":A},"b":{"id":B}}"#,
    r#"{"ids":[A,B]}"#,
    r#"{"ids":[{"x":A,"y":B}]}"#,
    r#"{"id":1000000000000000000000A0000B}"#,
    r#"{"id":-1000000000000000000000A0000B}"#,
    r#"{"ids":[1000000000000000000000A,1000000000000000000000B]}"#,
    r#"{"at":A.000000000000000000000B1}"#,
    r#"{"schema":{"type":"struct"},"payload":{"shop":A,"id":B}}"#,
];

fn assert_distinct(key: impl Fn(u8, u8) -> Vec<u8>) {
    let mut seen = HashMap::new();
    for key in (1..=20).flat_map(|a| (1..=20).map(move |b| (a, b))).map(|(a, b)| key(a, b)) {
        let other = seen.entry(identity(&key)).or_insert_with(|| key.clone());
        assert!(*other == key, "{} and {}", other.escape_ascii(), key.escape_ascii());
    }
}

#[test]
fn text_keys_stay_apart() {
    for shape in TEXT_SHAPES {
        let text = |a: u8, b: u8| shape.replace('A', &a.to_string()).replace('B', &b.to_string());
        assert_distinct(|a, b| text(a, b).into());
        assert_distinct(|a, b| [b"\0\0\0\0\x07", text(a, b).as_bytes()].concat());
    }
}

#[test]
fn binary_keys_stay_apart() {
    let number = |a, b| u16::from_be_bytes([a, b]);
    assert_distinct(|a, b| number(a, b).to_be_bytes().into());
    assert_distinct(|a, b| u32::from(number(a, b)).to_be_bytes().into());
    assert_distinct(|a, b| u64::from(number(a, b)).to_be_bytes().into());
    assert_distinct(|a, b| u64::from(number(a, b)).to_le_bytes().into());
    assert_distinct(|a, b| [a, b].map(|it| u64::from(it).to_be_bytes()).concat());
    assert_distinct(|a, b| [[a; 8], [b; 8]].concat());
    assert_distinct(|a, b| vec![0, 0, 0, 0, 7, a, b]);
}

#[test]
fn no_value_can_pose_as_two() {
    for (one, other) in [
        (r#"{"a":"x\u0000y","b":"z"}"#, r#"{"a":"x","b":"y\u0000z"}"#),
        (r#"{"a":"x\u0000y"}"#, r#"{"a":"x","b":"y"}"#),
        ("1-2.0", "1-2"),
        ("a:.0", "a:"),
    ] {
        assert_ne!(identity(one), identity(other), "{one} {other}");
    }
}

#[test]
fn the_documented_cases_are_ordered_as_one() {
    for (one, other) in [
        (r#"{"order_id":7}"#, r#"{"customer_id":7}"#),
        (r#"{"shop":3,"id":5}"#, r#"{ "id": 5, "shop": 3 }"#),
        (r#"{"shop":0,"id":5}"#, r#"{"shop":5,"id":0}"#),
        (r#"{"id":7,"a":null,"b":"","c":[ ],"d":false,"e":-0.0,"f":{}}"#, "7"),
        (r#"{"id":"7"}"#, "7.0"),
        (r#"{"id":1.25E7}"#, "12500000"),
        (r#"{"id":-125e-5}"#, "-0.00125"),
        (r#"{"id":0.0125e3}"#, "12.5"),
        (r#"{"ids":[ 1.0, {"b":"\u00e9","a":2} ]}"#, r#"{"ids":[1,{"a":2,"b":"é"}]}"#),
        (r#"{"schema":{"fields":[{"field":"a","default":1e-7}]},"payload":{"a":1E-7,"b":7}}"#, "7"),
        ("1.10", "1.1"),
        ("\0\0\0\0\x01a", "\0\0\0\0\x02a"),
    ] {
        assert_eq!(identity(one), identity(other), "{one} {other}");
    }
}

#[test]
fn extreme_json_keeps_a_bounded_identity() {
    let deep = format!(r#"{{"a":{}{}}}"#, "[".repeat(8_000), "]".repeat(8_000));
    assert_eq!(identity(&deep), deep.as_bytes());
    for key in [r#"{"a":1e999999999}"#, r#"{"a":1e-99999999999999999999999}"#] {
        assert!(identity(key).len() <= key.len(), "{key}");
    }
}

#[test]
fn a_shop_that_is_down_blocks_no_other_shop() {
    let topic = Topic::new();
    let others = (1..=20).filter(|shop| *shop != 3);
    for shop in [3].into_iter().chain(others) {
        (1..=20).for_each(|id| topic.send(&format!(r#"{{"shop":{shop},"id":{id}}}"#), ""));
    }
    let handler = async |_, call: Call<()>| match call.message().offset().get() {
        ..20 => Outcome::TryLater(Duration::from_secs(3_600)),
        _ => Outcome::Done,
    };
    let member = Member::start(topic.service(&[]).run((), handler));
    until("the other shops", || member.metrics().succeeded == 380);
}

#[test]
fn a_rename_is_reported_only_if_it_reorders_the_values() {
    for (renamed, problems) in [("item", 0), ("uid", 1)] {
        let topic = Topic::new();
        topic.send(r#"{"id":5,"shop":3}"#, "");
        topic.send(&format!(r#"{{"{renamed}":5,"shop":3}}"#), "");
        assert_eq!(consume(&topic, &[], 2).problems("key_changed").len(), problems, "{renamed}");
    }
}
