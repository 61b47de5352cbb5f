//! A seek by time reports its target offset, and skips messages only if it is asked to.

use keylane::log::{Log, Record};
use keylane_service::Outcome;
use keylane_testkit::wait::until;
use serde_json::json;

use crate::fixture::{Member, RUNTIME, Topic, fill_log, logged, on_log};

#[test]
fn a_time_ahead_of_a_stuck_key_is_refused_unless_no_skip_is_off() {
    logged();
    let folder = tempfile::tempdir().unwrap();
    // A message's timestamp is ten times its offset. Those at 10 to 59 are stuck.
    let record = |n: i64| {
        let key = if (10..60).contains(&n) { "stuck" } else { "fine" };
        Record::new().with_key(key).with_payload(key).with_timestamp_ms(n * 10)
    };
    fill_log(folder.path(), (0..100).map(record));
    let slow = [("failure.backoff.first", "30m"), ("failure.backoff.max", "30m")];
    let member = Member::start(on_log(folder.path(), &slow).run((), async |payload, _| {
        if payload == "stuck" { Outcome::Retry } else { Outcome::Done }
    }));
    until("the stuck key", || {
        let partition = &member.get("/status")["partitions"][0];
        partition["watermark"] == 10 && partition["unfinished"] == 50
    });
    assert_eq!(member.get("/status")["member"]["source"]["kind"], "log");
    let seek = |time: i64, dry_run: bool, no_skip: Option<bool>| {
        let mut body =
            json!({ "queue": "hooks/0", "to": { "timestamp_ms": time }, "dry_run": dry_run });
        no_skip.into_iter().for_each(|no_skip| body["no_skip"] = no_skip.into());
        member.post("/seek", body)
    };
    let plan = seek(795, true, Some(false)).json();
    let plan = ["from", "to", "skipped", "skipped_unfinished"].map(|name| plan[name].clone());
    assert_eq!(json!(plan), json!([10, 80, 70, 50]));
    assert_eq!(seek(5_000, true, Some(false)).json()["to"], 100);
    for no_skip in [None, Some(true)] {
        assert_eq!(
            [true, false].map(|dry| seek(795, dry, no_skip).summary()),
            ["409 would_skip"; 2]
        );
    }
    assert_eq!(member.get("/status")["partitions"][0]["watermark"], 10);

    assert_eq!(seek(50, false, None).headers["keylane-offset"], "5");
    until("the replay", || member.metrics().succeeded == 95);
    until("the watermark", || member.get("/status")["partitions"][0]["watermark"] == 10);
    assert_eq!(seek(795, false, Some(false)).headers["keylane-skipped"], "70");
    assert!(
        logged()
            .contains("moving hooks/0 from 10 to 80 skips 70 offsets, with up to 50 unfinished")
    );

    // The lookup does not keep the log open.
    RUNTIME.block_on(member.0.consumer().shut_down(std::time::Duration::from_secs(30))).unwrap();
    until("the lock", || Log::open(folder.path()).is_ok());
}

#[test]
fn a_time_is_found_although_older_messages_follow_it() {
    let folder = tempfile::tempdir().unwrap();
    let record = |n| Record::new().with_timestamp_ms(if n == 7 { 2_000 } else { 1_000 });
    fill_log(folder.path(), (0..120_000).map(record));
    let slow = [("failure.backoff.first", "30m"), ("failure.backoff.max", "30m")];
    let member = Member::start(on_log(folder.path(), &slow).run((), async |_, _| Outcome::Retry));
    until("its position", || member.get("/status")["partitions"][0]["watermark"] == 0);
    let body = json!({ "queue": "hooks/0", "to": { "timestamp_ms": 1_500 }, "dry_run": true, "no_skip": false });
    assert_eq!(member.post("/seek", body).json()["to"], 7);
}

#[test]
fn a_time_that_cannot_be_looked_up_is_refused() {
    let topic = Topic::new();
    topic.send("a", "");
    let member = Member::start(topic.service(&[]).run((), async |_, _| Outcome::Done));
    let seek = json!({ "queue": "hooks/0", "to": { "timestamp_ms": 1 } });
    until("the refusal", || member.post("/seek", seek.clone()).summary() == "409 unknown_target");
    member.stop();
}
