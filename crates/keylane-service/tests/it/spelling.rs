//! Settings and payloads as people and their tools write them.

use std::sync::Arc;

use keylane_service::Outcome;
use keylane_testkit::wait::until;
use serde_json::json;

use crate::fixture::{Member, Seen, Topic, logged};

#[test]
fn switches_sizes_and_rates_have_their_usual_spellings() {
    let all = [
        ("call_timeout", "False"),
        ("circuit_breaker", "off"),
        ("probes", "OFF"),
        ("key_rate_limit", "off"),
        ("hide_keys", "Yes"),
        ("pin_shards", "0"),
        ("in_flight_bytes_max", "256Mi"),
        ("open_max", "1_000"),
        ("rate_limit", "2_500.5"),
        ("failure.then", "dead-letter"),
        ("group", "off"),
    ];
    let member = Member::start(Topic::new().service(&all).run((), async |_, _| Outcome::Done));
    let status = member.get("/status");
    assert_eq!(member.0.probes_address(), None);
    assert_eq!(status["limits"]["rate_limit"], json!({ "per_second": 2_500.5 }));
    assert_eq!(
        (&status["limits"]["concurrency"], &status["member"]["group"]),
        (&json!(1_000), &json!("off"))
    );
    member.stop();
}

#[test]
fn json_may_start_with_a_byte_order_mark() {
    let (topic, seen) = (Topic::new(), Seen::default());
    topic.send("other", "\u{feff}{\"id\": \"a\"}");
    let service =
        topic.service(&[("commit_interval", "5ms")]).json::<serde_json::Value>().key_field("id");
    let member = Member::start(service.run(Arc::clone(&seen), async |value, call| {
        call.lock().push((value, call.key().map(<[u8]>::to_vec)));
        Outcome::Done
    }));
    topic.await_commit(1);
    assert_eq!(*seen.lock(), [(json!({ "id": "a" }), Some(b"a".to_vec()))]);
    member.stop();
}

#[test]
fn a_direction_override_is_escaped_in_the_log() {
    logged();
    let topic = Topic::new();
    topic.send("a", "");
    let service = topic.service(&[]);
    let member =
        Member::start(service.run((), async |_, _| Err::<(), _>("invoice\u{202e}fdp.exe")));
    until("the warning", || logged().contains("fdp.exe"));
    assert!(logged().contains(r"invoice\u{202e}fdp.exe") && !logged().contains('\u{202e}'));
    member.stop();
}
