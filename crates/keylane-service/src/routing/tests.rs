use keylane::{Offset, QueueId};
use proptest::prelude::*;
use serde_json::Value;

use super::*;

fn find(pointer: &str, json: &[u8]) -> Result<Option<String>, NotJson> {
    let message = Message::new(QueueId::new("t", 0), Offset::ZERO).with_payload(json.to_vec());
    let found = Field::json(pointer).find(&message, None)?;
    Ok(found.map(|found| String::from_utf8_lossy(&found).into_owned()))
}

#[test]
fn the_scan_ends_at_the_field() {
    assert_eq!(find("id", br#" { "i\u0064" : "\u00e9", truncated"#), Ok(Some("é".into())));
    assert_eq!(find("/a~1b/1", br#"{"x": {"a/b": 0}, "a/b": [[], 17]}"#), Ok(Some("17".into())));
    for json in [&b"{}"[..], b"[1]", b"7", br#"{"id": null}"#, br#"{"x": {"id": 1}}"#] {
        assert_eq!(find("/id", json), Ok(None));
    }
    for json in [&b""[..], b"text", b"{", br#"{"id": "a"#, br#"{"a": 1 "id": 2}"#, br#"{"id":}"#] {
        assert_eq!(find("/id", json), Err(NotJson), "{}", json.escape_ascii());
    }
}

#[test]
fn stored_route_versions_do_not_change() {
    let version = |field: Field| field.version();
    assert_eq!(version(Field::json("id")), version(Field::json("/id")));
    assert_eq!(
        [Field::json("/id"), Field::Header("id".into())].map(version),
        [287_783_757, 605_424_194]
    );
}

fn json() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        r#"[a"\\\n,}é]{0,4}"#.prop_map(Value::from),
    ];
    scalar.prop_recursive(3, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::vec((r#"[ab"1]"#, inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn it_agrees_with_a_full_parse(value in json(), pointer in r#"(/[ab"1]){1,2}"#, cut in 0..60_usize) {
        let expected = value.pointer(&pointer).filter(|found| !found.is_null());
        for text in [format!("{value}"), format!("{value:#}")] {
            let found = find(&pointer, text.as_bytes()).unwrap();
            let found = found.map(|found| match expected {
                Some(Value::String(_)) => found.into(),
                _ => serde_json::from_str::<Value>(&found).unwrap(),
            });
            prop_assert_eq!(found.as_ref(), expected);
            drop(find(&pointer, &text.as_bytes()[..cut.min(text.len())]));
        }
    }

    #[test]
    fn one_scan_finds_what_two_do(
        value in json(),
        pointers in [r#"(/[ab"1]){1,2}(, /a| \+ /b)?"#, r#"(/[ab"1]){1,3}"#],
        cut in 0..120_usize,
    ) {
        let [key, tenant] = pointers.map(|pointer| Some(Field::json(&pointer)));
        let routing = Routing { key, tenant, ..Routing::default() };
        let mut text = value.to_string().into_bytes();
        text.truncate(cut);
        let message = Message::new(QueueId::new("t", 0), Offset::ZERO).with_payload(text);
        let fields = [&routing.key, &routing.tenant];
        let each = fields.map(|it| it.as_ref().unwrap().find(&message, None));
        prop_assert_eq!(routing.find_both(&message), Some(each));
    }
}

#[test]
fn labels_are_slices_of_the_payload_and_belong_to_their_message() {
    let field = |pointer| Some(Field::json(pointer));
    let routing = Routing { key: field("/k"), tenant: field("/t"), ..Routing::default() };
    let [first, second] = [(0, "a"), (1, "b")].map(|(offset, tenant)| {
        let message = Message::new(QueueId::new("t", 0), Offset::new(offset).unwrap());
        message.with_payload(format!(r#"{{"t":"{tenant}","k":"key"}}"#))
    });
    let key = key_of(&routing, &first, Result::unwrap).unwrap();
    assert_eq!(key.as_ptr_range(), first.payload().unwrap()[14..17].as_ptr_range());
    assert_eq!(tenant_of(&routing, &first).unwrap(), "a");
    key_of(&routing, &first, Result::unwrap);
    assert_eq!(tenant_of(&routing, &second).unwrap(), "b");
}

#[test]
fn separators_count_only_between_pointers() {
    let json = br#"{"a,b": 1, "c + d": 2, "c++": {"e": 3}, "f": null, "g": "x"}"#;
    for (field, expected) in [
        ("a,b", Some("1")),
        ("/a,b", Some("1")),
        ("/c + d", Some("2")),
        ("/c++/e", Some("3")),
        ("/f, /missing,/g", Some("x")),
        ("/g + /c++/e", Some("x:3")),
        ("/g + /f", None),
        ("/g + /f, /a,b", Some("1")),
    ] {
        assert_eq!(find(field, json), Ok(expected.map(String::from)), "{field}");
    }
    let versions = ["/a/b", "/a,/b", "/b,/a", "/a + /b"].map(|it| Field::json(it).version());
    assert_eq!(std::collections::BTreeSet::from(versions).len(), 4);
}

#[test]
fn a_later_alternative_and_a_separator_inside_a_composite_are_ambiguous() {
    let is_ambiguous = |field: &str, json: &'static str| {
        let message = Message::new(QueueId::new("t", 0), Offset::new(0).unwrap());
        Field::json(field).is_ambiguous(&message.with_payload(json), None)
    };
    assert!(is_ambiguous("/a + /b", r#"{"a":"x:y","b":"z"}"#));
    assert!(!is_ambiguous("/a + /b", r#"{"a":"x","b":"y:z"}"#));
    assert!(is_ambiguous("/a, /b", r#"{"b":5}"#));
    assert!(!is_ambiguous("/a, /b", r#"{"a":"x:y"}"#));
}
