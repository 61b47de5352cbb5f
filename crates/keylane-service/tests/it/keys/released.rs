//! Commit metadata that lists keys or tenants, as releases have stored it. Never change a sample.
//!
//! For a new release, add its name to `RELEASES`. The test then fails with the lines to append.

use std::time::Duration;

use keylane::source::{Committed, Watermark};
use keylane_service::{Outcome, Service};
use keylane_testkit::script::Script;
use keylane_testkit::wait::until;
use serde_json::{Value, json};

use crate::fixture::{Member, Seen, queue, settings};

const SAMPLES: &str = include_str!("../../samples/key-lists.txt");
const RELEASES: [&str; 3] = ["e3d01e76", "0.1.7", "0.3.0"];
const MESSAGES: u64 = 2_000;

type Settings = &'static [(&'static str, &'static str)];

/// The name, the settings, and the size of the metadata. Only the last has no room for the keys.
const CASES: [(&str, Settings, usize); 5] = [
    ("own_key", &[], 300),
    ("exact_keys", &[("exact_keys", "true")], 300),
    ("key_field", &[("key_field", "key")], 300),
    ("key_header", &[("key_header", "key")], 300),
    ("tenants", &[("tenant_field", "stuck")], 120),
];

/// The keys of the even offsets. All but the first two have different identities in versions 1 and
/// 2.
const STUCK: [&str; 8] = [
    "plain",
    r#"{"id": 7.0}"#,
    r#"{"shop": 3, "id": 5}"#,
    r#"{"shop": 5, "id": 3}"#,
    r#"{"id": 1180591620717411303424}"#,
    r#"{"id": [1.0, 2]}"#,
    r#"{"schema": {"type": "struct"}, "payload": {"a": "y", "b": {"c": "x"}}}"#,
    "1-2.50",
];

/// Runs a service from this metadata. Returns the offsets that it finishes, and its own metadata.
fn run(all: Settings, size: usize, metadata: String, is_stuck: bool) -> (Vec<u64>, String) {
    let (script, seen) = (Script::new(), Seen::default());
    script.keep_metadata(size);
    for (n, stuck) in (0..MESSAGES / 2).zip(STUCK.iter().cycle()) {
        let healthy = json!({"shop": "s", "id": n % 50}).to_string();
        for (key, is_stuck) in [((*stuck).to_owned(), true), (healthy, false)] {
            let payload = json!({"key": key, "stuck": is_stuck}).to_string();
            let headers = [("key", Some(key.clone()))].into_iter().collect();
            script.produce_with(queue(0), |it| {
                it.with_key(key).with_payload(payload).with_headers(headers)
            });
        }
    }
    script.assign_with(queue(0), Committed::At { watermark: Watermark::ZERO, metadata });
    let service = Service::new(settings(all)).source(script.source()).json::<Value>();
    let member = Member::start(service.run((seen.clone(), is_stuck), async |json, call| {
        let (seen, is_stuck) = &*call;
        if *is_stuck && json["stuck"] == true {
            return Outcome::RetryAfter(Duration::from_secs(3_600));
        }
        seen.lock().push(call.message().offset().get());
        Outcome::Done
    }));
    until("all messages that can finish", || {
        let metrics = member.metrics();
        metrics.succeeded + metrics.finished_before >= MESSAGES >> u8::from(is_stuck)
    });
    member.stop();
    let mut finished = seen.lock().clone();
    finished.sort_unstable();
    let stored = script.look(|state| state.stored(queue(0)));
    (finished, stored.map(|it| it.metadata).unwrap_or_default())
}

#[test]
fn an_upgrade_behind_stuck_keys_neither_repeats_nor_loses_a_message() {
    let unfinished: Vec<_> = (0..MESSAGES).step_by(2).collect();
    let mut missing = String::new();
    for (release, (name, all, size)) in RELEASES.iter().flat_map(|it| CASES.map(|case| (it, case)))
    {
        let label = format!("{release} {name} ");
        let Some(sample) = SAMPLES.lines().find_map(|line| line.strip_prefix(&label)) else {
            missing += &format!("{label}{}\n", run(all, size, String::new(), true).1);
            continue;
        };
        let (repeated, rewritten) = run(all, size, sample.to_owned(), true);
        assert_eq!(repeated.len(), 0, "{label}");
        for metadata in [sample.to_owned(), rewritten] {
            let (finished, _) = run(all, size, metadata, false);
            assert!(finished == unfinished, "{label}finishes {} messages", finished.len());
        }
    }
    assert!(missing.is_empty(), "append to key-lists.txt:\n{missing}");
}
