//! Records that releases have written. Never change the samples.

use keylane_service::operator::MemberStatus;

use super::*;

const RECORDS: &str = include_str!("../../samples/953a369b-state-topic.jsonl");
const RECORDS_6: &str = include_str!("../../samples/e3d01e76-state-topic.jsonl");

#[test]
fn released_records_are_read() {
    let broker = &Broker::default();
    broker.lock().consumed_partitions = 1;
    RECORDS.lines().for_each(|line| broker.append(line));
    let stopped = commands::operator(broker, "g").members();
    assert_eq!(stopped.orphaned_keys[0].key.as_deref(), Some("broken"));
    assert_eq!(stopped.state_topic.rules[0].rule().unwrap().tenant.as_deref(), Some("globex"));
}

#[test]
fn a_stored_loss_notice_and_time_limit_still_apply() {
    let broker = &Broker::default();
    broker.lock().consumed_partitions = 1;
    RECORDS_6.lines().for_each(|line| broker.append(line));
    assert_eq!(commands::operator(broker, "g").members().orphaned_keys.len(), 2);

    let pod = Pod::start(broker, 0, &["poison-2"], &whole::STUCK);
    for time in [4_999, 5_001] {
        let payload = r#"{"t": "globex"}"#;
        pod.script.produce_with(queue(0), |it| it.with_payload(payload).with_timestamp_ms(time));
    }
    until("the rule", || (pod.member.metrics().skipped, pod.calls("globex")) == (1, 1));
    assert_eq!(pod.member.problems("state_lost").len(), 1);
}

#[test]
fn a_reader_passes_on_the_fields_that_it_does_not_know() {
    let mut records = RECORDS.lines().map(|line| line.parse::<Value>().unwrap());
    let mut status =
        records.rfind(|record| record["kind"] == "report").unwrap()["body"]["status"].take();
    status["rules"] = json!([{
        "id": "globex", "action": "pause", "tenant": "globex", "changed_by": "hooks-0",
        "changed_ms": 1, "durable": true, "stored_in": "state_topic",
    }]);
    let objects = ["", "/counters", "/partitions/0", "/rules/0", "/state_topic"];
    for object in objects {
        status.pointer_mut(object).unwrap()["later"] = 1.into();
    }
    let read: MemberStatus = serde_json::from_value(status.clone()).unwrap();
    let written = json!(read);
    for object in objects {
        assert_eq!(written.pointer(object).unwrap()["later"], 1, "{object}");
    }
    assert!(read.controls.rules[0].rule().is_some());
}
