//! Responses and records that releases have written. Never change the samples.

use std::mem::discriminant;

use keylane_service::operator::MemberStatus;

use super::*;

const RESPONSES: &str = include_str!("../../samples/953a369b-responses.jsonl");
const RECORDS: &str = include_str!("../../samples/953a369b-state-topic.jsonl");
const RECORDS_6: &str = include_str!("../../samples/e3d01e76-state-topic.jsonl");

fn parsed(lines: &str) -> impl Iterator<Item = Value> {
    lines.lines().map(|line| line.parse().unwrap())
}

/// Lists the fields of `released` that `now` lacks, or has with another type. Null fits any type.
fn missing(released: &Value, now: Option<&Value>, path: &str) -> Vec<String> {
    match (released, now) {
        (Value::Null, Some(_)) | (_, Some(Value::Null)) => Vec::new(),
        (Value::Object(fields), Some(Value::Object(now))) => fields
            .iter()
            .flat_map(|(name, it)| missing(it, now.get(name), &format!("{path}/{name}")))
            .collect(),
        (Value::Array(rows), Some(Value::Array(now))) => {
            rows.iter().zip(now).flat_map(|(row, now)| missing(row, Some(now), path)).collect()
        }
        (_, Some(now)) if discriminant(released) == discriminant(now) => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

#[test]
fn released_records_are_read_and_released_fields_are_still_written() {
    let broker = &Broker::default();
    broker.lock().consumed_partitions = 1;
    RECORDS.lines().for_each(|line| broker.append(line));
    let stopped = commands::operator(broker, "g").members();
    assert_eq!(stopped.orphaned_keys[0].key.as_deref(), Some("broken"));
    assert_eq!(stopped.state_topic.rules[0].rule().unwrap().tenant.as_deref(), Some("globex"));

    let pod = Pod::start(broker, 0, &["poison"; 3], &whole::STUCK);
    let unblock = json!({"queue": "hooks/0", "offset": 0, "action": "dead_letter"});
    until("a dead letter", || pod.member.post("/unblock", unblock.clone()).status == 204);
    pod.store("/limit", json!({"rate_limit": {"per_second": 60}}));
    let latest = |kind: &str| network::written(broker, kind).pop().unwrap().1;
    until("a report", || latest("report")["status"]["blocked"][0]["key"] == "poison");
    for response in parsed(RESPONSES) {
        let route = response["route"].as_str().unwrap();
        assert_eq!(missing(&response["body"], Some(&pod.member.get(route)), route), [""; 0]);
    }
    for record in parsed(RECORDS).filter(|it| it["kind"] == "report" || it["kind"] == "pulse") {
        let kind = record["kind"].as_str().unwrap();
        assert_eq!(missing(&record["body"], Some(&latest(kind)), kind), [""; 0]);
    }
}

#[test]
fn the_loss_notice_time_limit_and_status_fields_of_release_6_are_kept() {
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

    let latest = || network::written(broker, "report").pop().unwrap().1;
    until("a report", || latest()["status"]["blocked"][0]["key"] == "poison-2");
    let mut report = parsed(RECORDS_6).find(|it| it["kind"] == "report").unwrap()["body"].take();
    // Only some kinds have a cause, and the two members have different problems.
    report["status"]["health"]["problems"].as_array_mut().unwrap().truncate(1);
    assert_eq!(missing(&report, Some(&latest()), ""), [""; 0]);
}

#[test]
fn a_reader_passes_on_the_fields_that_it_does_not_know() {
    let mut status = parsed(RESPONSES).next().unwrap()["body"].take();
    for object in ["", "/counters", "/partitions/0", "/rules/0", "/state_topic"] {
        status.pointer_mut(object).unwrap()["later"] = 1.into();
    }
    let read: MemberStatus = serde_json::from_value(status.clone()).unwrap();
    assert_eq!(missing(&status, Some(&json!(read)), ""), [""; 0]);
    assert!(read.controls.rules[0].rule().is_some());
}
