//! Commit metadata stores hashes of identities, so version 2 must keep the results of its plain
//! definition in [`reference`].

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

mod reference;

const NAMES: &[&str] = &["id", "a", "b", "a/b", "", r"\u0061", "é", "schema", "payload", r"\ud800"];
const NUMBERS: &str = "0 -0 0.0 7 70 -7 7.0 7.50 1.25E7 1e-3 1e999 18446744073709551616 07 -";
const OTHERS: &str =
    r#"null true false "" "0" "0.0" "7" "7.10:2.0" "eu" "e\u0075" "\ud800" "schema""#;
const SCHEMAS: &[&str] = &[
    r#"{"type":"struct","fields":[{"type":"int64","optional":false,"field":"id"}]}"#,
    r#"{"fields":[{"field":"a","default":"eu"},{"field":"id","default":7.0}]}"#,
    r#"{"fields":[{"field":"a","fields":[{"field":"b","default":[7]}]}]}"#,
    r#"{"default":1e999}"#,
    "null",
];
const ENVELOPES: &[&str] = &[
    "$P",
    " $P\n",
    "$P,7",
    r#"{"schema":$S,"payload":$P}"#,
    r#"{"schema":$S,"payload":$P,"a":7}"#,
    r#"{"schema":$S,"payload": $P } "#,
    r#"{"payload":$P,"schema":$S}"#,
    r#"{"sch\u0065ma":$S,"payload":$P}"#,
    r#"{"schema":$S,"payload":$P"#,
];

fn json() -> impl Strategy<Value = String> {
    let scalars: Vec<_> = NUMBERS.split(' ').chain(OTHERS.split(' ')).map(str::to_owned).collect();
    select(scalars).prop_recursive(3, 16, 6, |inner| {
        let member = (select(NAMES), inner.clone()).prop_map(|(name, it)| format!("\"{name}\":{it}"));
        prop_oneof![
            4 => prop::collection::vec(member, 0..6).prop_map(|all| format!("{{{}}}", all.join(","))),
            1 => prop::collection::vec(inner, 0..3).prop_map(|all| format!("[{}]", all.join(" ,"))),
        ]
    })
}

fn assert_unchanged(key: &str) {
    let (normalizer, expected) = (Normalizer::default(), reference::identity(key.as_bytes()));
    let identity = normalizer.of_json(key.as_bytes());
    assert_eq!(identity.as_deref(), expected.as_deref(), "{key}");
    assert_eq!(normalizer.parse(key.as_bytes()).map(|it| normalizer.of_record(&it)), expected);
}

proptest! {
    /// Consecutive keys share a schema, so that they meet the cache of the latest envelope.
    #[test]
    fn identities_equal_those_of_the_reference(
        schema in select(SCHEMAS),
        keys in prop::collection::vec((select(ENVELOPES), json()), 1..30),
    ) {
        for (envelope, payload) in keys {
            assert_unchanged(&envelope.replace("$S", schema).replace("$P", &payload));
        }
    }
}

#[test]
fn the_depth_limit_equals_that_of_the_reference() {
    for depth in 30..35 {
        assert_unchanged(&format!("{}7{}", r#"{"a":"#.repeat(depth), "}".repeat(depth)));
        assert_unchanged(&format!(r#"{{"a":{}7{}}}"#, "[".repeat(depth), "]".repeat(depth)));
    }
}
