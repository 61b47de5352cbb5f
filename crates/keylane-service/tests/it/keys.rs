//! Keys from several fields, and the problems of keys that are missing or never repeat.

mod distinct;
mod identity;
mod missing;
mod origin;
mod queues;
mod released;
mod spread;

use std::sync::Arc;

use keylane::{ConsumerBuilder, NoKey};
use keylane_service::{BoxError, Outcome, Service};
use keylane_testkit::wait::until;

use crate::fixture::{Member, Seen, Topic, queue};

/// Makes the service accept tombstones, which the default decoder treats as malformed.
pub(crate) fn with_tombstones(service: Service) -> Service<()> {
    service.decode_message(|_| Ok::<_, BoxError>(()))
}

/// Handles all of a topic's messages.
fn consume(topic: &Topic, all: &[(&str, &str)], messages: u64) -> Member {
    let service = topic.service(&[&[("commit_interval", "5ms")], all].concat());
    let member = Member::start(with_tombstones(service).run((), async |_, _| Outcome::Done));
    topic.await_commit(messages);
    member
}

/// The create, update and delete of one row.
fn row_changes() -> Topic {
    let topic = Topic::new();
    topic.send("k", r#"{"before": null, "after": {"shop": "s", "id": 7}, "op": "c"}"#);
    topic.send("k", r#"{"before": null, "after": {"shop": "s", "id": 7}, "op": "u"}"#);
    topic.send("k", r#"{"before": {"shop": "s", "id": 7}, "after": null, "op": "d"}"#);
    topic
}

#[test]
fn alternatives_keep_a_delete_behind_the_changes_of_its_row() {
    for (field, key) in [
        ("/after/id, /before/id", "7"),
        (r#"["/after/id", "/before/id"]"#, "7"),
        ("/after/shop + /after/id,/before/shop + /before/id", "s:7"),
    ] {
        let (topic, seen) = (row_changes(), Seen::default());
        let service = topic.service(&[("key_field", field), ("commit_interval", "5ms")]);
        let member = Member::start(service.run(Arc::clone(&seen), async |_, call| {
            let offset = call.message().offset().get();
            // Without its key, the delete would overtake the create while that waits for its retry.
            if offset == 0 && call.attempt() == 1 {
                return Outcome::Retry;
            }
            call.lock().push((offset, call.key().map(<[u8]>::to_vec)));
            Outcome::Done
        }));
        topic.await_commit(3);
        assert_eq!(*seen.lock(), [0, 1, 2].map(|offset| (offset, Some(key.into()))), "{field}");
        assert_eq!(member.problems("key_missing"), [""; 0]);
        member.stop();
    }
}

#[test]
fn a_message_without_the_key_field_is_counted_and_reported() {
    let member = consume(&row_changes(), &[("key_field", "/after/id")], 3);
    let problem = member.problems("key_missing").join("\n");
    assert!(
        problem.contains("key_field /after/id: 1, the latest at hooks/0 offset 2"),
        "{problem}"
    );
    assert_eq!(member.get("/status")["counters"]["keys_missing"], 1);
    assert_eq!(member.probe("/health"), (503, "degraded: key_missing\n".to_owned()));
    assert!(member.probe("/metrics").1.contains("keylane_keys_missing_total 1\n"));
    member.stop();

    let barrier = [("barrier.field", "/op"), ("barrier.values", "t,d")];
    for (expected, missing) in [(&[("no_key", "one_lane")][..], 1), (&barrier, 0)] {
        let member =
            consume(&row_changes(), &[&[("key_field", "/after/id")], expected].concat(), 3);
        assert_eq!(member.get("/status")["counters"]["keys_missing"], missing);
        assert_eq!(member.problems("key_missing"), [""; 0]);
        member.stop();
    }
}

#[test]
fn a_topic_of_keyless_messages_is_a_problem_until_no_key_is_set() {
    let topic = || {
        let topic = Topic::new();
        (0..5).for_each(|_| topic.send("a", "{}"));
        (0..95).for_each(|_| _ = topic.script.produce_with(queue(0), |it| it.with_payload("{}")));
        topic
    };
    let member = consume(&topic(), &[("tenant_field", "custmer")], 100);
    let problem = member.problems("key_missing").join("\n");
    assert!(
        problem.contains("hooks: 95 % of the messages") && problem.contains("no_key"),
        "{problem}"
    );
    let problem = member.problems("tenant_missing").join("");
    assert!(
        problem.contains("tenant_field /custmer") && problem.contains("keylane reset"),
        "{problem}"
    );
    member.stop();

    let member = consume(&topic(), &[("no_key", "spread")], 100);
    assert_eq!(member.problems("key_missing"), [""; 0]);
    member.stop();
}

#[test]
fn keys_that_never_repeat_are_a_problem_until_they_do_or_are_meant_to() {
    let topic = || {
        let topic = Topic::new();
        (0..600).for_each(|n| topic.send(&format!("message-{n}"), ""));
        topic
    };
    let first = topic();
    let member = consume(&first, &[], 600);
    let problem = member.problems("keys_never_repeat").join("\n");
    assert!(problem.contains("the message key has not repeated in 600 messages"), "{problem}");
    first.send("message-7", "");
    until("a repeat", || member.problems("keys_never_repeat").is_empty());
    member.stop();

    let member = consume(&topic(), &[("unique_keys", "true")], 600);
    assert_eq!(member.problems("keys_never_repeat"), [""; 0]);
    member.stop();

    // The service cannot see the keys of the program's own routing function.
    let topic = topic();
    let service = topic.service(&[]).engine(|builder| builder.route_by(|_| Ok(Some("one".into()))));
    let member = Member::start(service.run((), async |_, _| Outcome::Done));
    until("all messages", || member.metrics().succeeded == 600);
    assert_eq!(member.problems("keys_never_repeat"), [""; 0]);
    member.stop();
}

#[test]
fn only_the_engines_key_options_silence_the_reports_on_keys() {
    let problems = |topic: &Topic, all: &[_], change: fn(ConsumerBuilder) -> _, kind| {
        let service = with_tombstones(topic.service(all)).engine(change);
        let member = Member::start(service.run((), async |_, _| Outcome::Done));
        topic.await_commit(3);
        member.problems(kind).len()
    };
    let missing =
        |change| problems(&row_changes(), &[("key_field", "/after/id")], change, "key_missing");
    assert_eq!(missing(|builder| builder.fetch_max(10)), 1);
    assert_eq!(missing(|builder| builder.barrier(|message| message.offset().get() == 2)), 0);
    assert_eq!(missing(|builder| builder.no_key(NoKey::OneLane)), 0);

    let changed = |change| {
        let topic = Topic::new();
        for default in [0, 7, 7] {
            let field = format!(r#"{{"field":"id","type":"int32","default":{default}}}"#);
            topic.send(&format!(r#"{{"schema":{{"fields":[{field}]}},"payload":{{"id":7}}}}"#), "");
        }
        problems(&topic, &[], change, "key_changed")
    };
    assert_eq!(changed(|builder| builder.fetch_max(10)), 1);
    assert_eq!(changed(|builder| builder.route_by(|_| Ok(Some("one".into())))), 0);
}

#[test]
fn a_message_of_a_retry_topic_has_its_original_topic_as_tenant() {
    let (topic, retries) = (Topic::new(), keylane::QueueId::on_broker("%RETRY%g", "a", 0));
    topic.script.assign(retries);
    let headers = [("RETRY_TOPIC", Some("orders"))].into_iter().collect();
    topic.script.produce_with(retries, |it| it.with_payload("").with_headers(headers));
    let (service, seen) = (topic.service(&[("tenants.by_topic", "true")]), Seen::default());
    let _member = Member::start(service.run(Arc::clone(&seen), async |_, call| {
        call.lock().push(call.tenant().map(<[u8]>::to_vec));
        Outcome::Done
    }));
    until("the message", || !seen.lock().is_empty());
    assert_eq!(*seen.lock(), [Some(b"orders".to_vec())]);
}

#[test]
fn outputs_that_wait_for_stuck_keys_are_a_problem_until_they_are_stored() {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    static IS_STUCK: AtomicBool = AtomicBool::new(true);
    let (topic, outputs) = (Topic::new(), keylane_testkit::outputs::MemoryOutputs::new());
    topic.script.keep_metadata(64);
    // Too many gaps for either form of commit metadata.
    (0..400).for_each(|n| topic.send(&n.to_string(), if n % 2 == 0 { "stuck" } else { "" }));
    let all = [("commit_interval", "5ms"), ("stall_after", "300ms"), ("metadata_by_key", "true")];
    let service = Service::new(crate::fixture::settings(&all));
    let service = service.source(outputs.on(topic.script.source()));
    let member = Member::start(service.run((), async |payload, _| {
        match payload.is_empty() || !IS_STUCK.load(Relaxed) {
            true => Outcome::DoneWith(vec![keylane_service::Output::to("replies")]),
            false => Outcome::TryLater(std::time::Duration::from_millis(200)),
        }
    }));
    until("the other keys", || member.metrics().succeeded == 200);
    until("the problem", || {
        let waiting = format!("the outputs of {} finished messages", 200 - outputs.outputs().len());
        let problem = member.problems("standstill").join("");
        problem.contains(&waiting) && problem.contains("unblock")
    });
    IS_STUCK.store(false, Relaxed);
    topic.await_commit(400);
    until("the outputs", || outputs.outputs().len() == 400);
    assert_eq!(member.problems("standstill"), [""; 0]);
}

#[test]
fn a_failing_tenant_is_an_error() {
    let topic = Topic::new();
    (0..100).for_each(|n| topic.send(&n.to_string(), ["{\"of\": 1}", "{\"of\": 2}"][n % 2]));
    let service = topic.service(&[("tenant_field", "of")]);
    let member = Member::start(service.run((), async |_, call| match call.tenant() {
        Some(b"1") => Err("it is down"),
        _ => Ok(()),
    }));
    until("the problem", || member.probe("/health").1.contains("tenant_failing"));
    assert_eq!(member.probe("/health").0, 503);
}
