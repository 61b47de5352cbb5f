//! The state topic under production conditions: retention, compaction, clock skew and large groups.

use std::time::SystemTime;

use keylane::source::{Preparation, Source};
use keylane_testkit::tap::Tap;

use super::faults::record;
use super::whole::STUCK;
use super::*;

pub(super) fn now_ms() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// Returns the size and the body of each record of this kind.
pub(super) fn written(broker: &Broker, kind: &str) -> Vec<(usize, Value)> {
    let records = broker.lock().records.clone();
    let all = records
        .iter()
        .map(|it| (it.size(), serde_json::from_slice::<Value>(it.payload().unwrap()).unwrap()));
    all.filter(|(_, it)| it["kind"] == kind)
        .map(|(size, mut it)| (size, it["body"].take()))
        .collect()
}

#[test]
fn lost_records_are_a_problem_until_it_is_acknowledged() {
    let broker = &Broker::default();
    broker.append(record("entry", json!({"name": "pause/*", "at_ms": 1, "by": "", "value": true})));
    broker.lock().begin = 1;
    let first = Pod::ready(broker, 0, &[]);
    assert_eq!(first.member.problems("state_lost").len(), 1);
    until("a snapshot", || !written(broker, "snapshot").is_empty());
    first.member.stop();
    let second = Pod::ready(broker, 0, &[]);
    assert!(second.member.probe("/health").1.contains("state_lost"), "a restart does not end it");
    second.store("/acknowledge", json!({}));
    for pod in [second, Pod::ready(broker, 1, &[])] {
        assert_eq!(pod.member.problems("state_lost"), [""; 0]);
    }
}

#[test]
fn a_hold_lasts_as_long_as_its_writer_meant_whatever_its_clock_says() {
    const HOUR: i64 = 3_600_000;
    // An earlier release does not write `lasts_ms`.
    for (skew, lasts_ms) in [(12 * HOUR, Some(HOUR)), (-12 * HOUR, Some(HOUR)), (12 * HOUR, None)] {
        let broker = &Broker::default();
        let (pod, at_ms) = (Pod::ready(broker, 0, &[]), now_ms() + skew);
        let mut hold = json!({"name": "hold/1", "by": "", "value": {"tenant_hex": "61"}});
        (hold["at_ms"], hold["expires_ms"], hold["lasts_ms"]) =
            (json!(at_ms), json!(at_ms + HOUR), json!(lasts_ms));
        broker.append(record("entry", hold));
        let held_for = || pod.member.0.consumer().tenants(1).pop().and_then(|it| it.held_for);
        until("the tenant is held", || {
            pod.send("a");
            held_for().is_some()
        });
        let minutes = held_for().unwrap().as_secs() / 60;
        assert!((55..=61).contains(&minutes), "{minutes} minutes with a skew of {skew}");
    }
}

#[test]
fn compaction_keeps_the_blocked_keys_of_every_stopped_member() {
    let broker = &Broker::default();
    let pods = [0, 1].map(|partition| Pod::start(broker, partition, &["poison"], &STUCK));
    for pod in &pods {
        until("both keys are reported", || pod.member.get("/group/blocked")["total"] == 2);
    }
    drop(pods.map(|pod| pod.member.stop()));
    broker.compact();
    assert_eq!(Pod::ready(broker, 2, &[]).member.get("/group/blocked")["total"], 2);
}

#[test]
fn a_member_of_a_large_group_writes_little_and_still_finds_every_key() {
    let broker = &Broker::default();
    for n in 1..500 {
        broker.append(record(
            "pulse",
            json!({"member": n.to_string(), "time_ms": now_ms(), "next_ms": 600_000}),
        ));
    }
    let keys: Vec<_> = (0..100).map(|n| format!("poison-{n}-x")).collect();
    let pod = Pod::start(broker, 0, &keys.iter().map(String::as_str).collect::<Vec<_>>(), &STUCK);
    until("every key has failed", || pod.member.metrics().failed == 100);
    pod.store("/limit", json!({"concurrency_limit": 7}));
    let report = || {
        written(broker, "report")
            .pop()
            .filter(|it| it.1["status"]["limits"]["concurrency_limit"] == 7)
    };
    until("a report follows the change", || report().is_some());
    let ((report, _), (size, pulse)) = (report().unwrap(), written(broker, "pulse").pop().unwrap());
    // The sizes that the test of `Cadence` assumes.
    assert!(report < 7_000 && size < 380, "{report} and {size} bytes");
    assert_eq!(pulse["next_ms"], 10_000);
    let other = Pod::ready(broker, 1, &[]);
    until("a search asks the member", || {
        other.member.get("/group/blocked?contains=-99-")["total"] == 1
    });
}

#[test]
fn a_partition_can_be_paused_before_it_exists() {
    for state_topic in [STATE, "false"] {
        let pod = Pod::ready(&Broker::default(), 0, &[("state_topic", state_topic)]);
        let post = |path| {
            until(path, || {
                let status = pod.member.post(path, json!({"queue": "hooks/2"})).status;
                assert_ne!(status, 404);
                status < 300
            })
        };
        post("/pause");
        assert!(pod.member.get("/rules").to_string().contains("hooks/2"), "it can be verified");
        send(&pod.script, 2, "new", false);
        pod.script.assign(queue(2));
        until("it is paused", || pod.member.metrics().queues.iter().any(|it| it.paused_by_request));
        pod.send("old");
        until("the old partition is served", || pod.calls("old") == 1);
        assert_eq!(pod.calls("new"), 0);
        post("/resume");
        until("the new partition is served", || pod.calls("new") == 1);
    }
}

/// Records the topics that the source must omit from its patterns.
#[derive(Clone, Default)]
struct OwnTopics(Seen<String>);

impl Tap for OwnTopics {
    fn prepare(&mut self, _: &mut dyn Source, preparation: &Preparation) {
        self.0.lock().clone_from(&preparation.own_topics);
    }
}

#[test]
fn the_source_is_told_to_omit_the_state_topic_from_a_pattern() {
    let broker = Broker::default();
    let own = OwnTopics::default();
    let settings = settings(&[("topic", "^hooks.*"), ("group", "g"), ("state_topic", STATE)]);
    let service = Service::new(settings).source(own.clone().on(Script::new().source()));
    let _member = Member::start(
        service.state_client(move || Ok(broker.clone())).run((), async |_, _| Outcome::Done),
    );
    assert_eq!(*own.0.lock(), [STATE]);
}
