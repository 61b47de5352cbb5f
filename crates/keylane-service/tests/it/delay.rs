//! The setting `delay`.

use std::sync::Arc;
use std::time::SystemTime;

use keylane::log::Record;
use keylane_service::{Outcome, Service};
use keylane_testkit::wait::until;

use crate::fixture::{Member, Seen, Topic, fill_log, on_log, queue, settings, try_start};

const HOUR_MS: i64 = 3_600_000;
const DELAY: (&str, &str) = ("delay", "1h");

fn now_ms() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// Produces messages of this age, with distinct keys.
fn send(topic: &Topic, count: usize, age_ms: i64) {
    let written = now_ms() - age_ms;
    for key in 0..count {
        topic.script.produce_with(queue(0), |message| {
            message.with_key(key.to_string()).with_payload("").with_timestamp_ms(written)
        });
    }
}

fn await_gauges(member: &Member, unfinished: u64, delayed: u64) {
    until(&format!("{delayed} of {unfinished} are delayed"), || {
        let gauges = &member.get("/status")["gauges"];
        gauges["unfinished"] == unfinished && gauges["delayed"] == delayed
    });
}

#[test]
fn a_message_waits_until_it_is_due_and_a_stop_leaves_it_uncommitted() {
    let (topic, ages) = (Topic::new(), Seen::<i64>::default());
    for age_ms in [2 * HOUR_MS, HOUR_MS - 500, 0] {
        send(&topic, 1, age_ms);
    }
    let service = topic.service(&[DELAY, ("stall_after", "200ms")]);
    let member = Member::start(service.run_blocking(Arc::clone(&ages), |_, call| {
        call.state().lock().push(now_ms() - call.message().timestamp_ms().unwrap());
        Outcome::Done
    }));
    await_gauges(&member, 1, 1);
    assert_eq!(member.probe("/health").1, "healthy\n");
    assert_eq!(member.get("/status")["partitions"][0]["finished_above"], 0);
    member.stop();
    assert_eq!(topic.script.committed(queue(0)), Some(2));
    assert_eq!(Vec::from_iter(ages.lock().iter().map(|age| *age >= HOUR_MS)), [true; 2]);
}

fn start_hanging(service: Service) -> Member {
    Member::start(service.run((), async |_, _| std::future::pending::<Outcome>().await))
}

#[test]
fn messages_that_are_not_due_are_not_runnable() {
    let topic = Topic::new();
    send(&topic, 100, 2 * HOUR_MS);
    send(&topic, 5_000, 0);
    let all = [DELAY, ("open_max", "10"), ("thread_name", "delayed")];
    let member = start_hanging(topic.service(&all));
    await_gauges(&member, 5_100, 5_000);
    until("only due messages are runnable", || (80..=100).contains(&member.metrics().runnable));
    let series = "keylane_delayed_messages{consumer=\"delayed\",topic=\"hooks\"} 5000\n";
    until(series, || member.probe("/metrics").1.contains(series));
}

#[test]
fn messages_become_runnable_under_backpressure() {
    let topic = Topic::new();
    send(&topic, 5_000, 0);
    let all = [("delay", "500ms"), ("open_max", "10"), ("in_flight_max", "200")];
    let member = start_hanging(topic.service(&all));
    until("the backlog is runnable", || member.metrics().runnable > 4_000);
    send(&topic, 100, 0);
    await_gauges(&member, 5_100, 0);
}

#[test]
fn the_check_samples_messages_that_are_not_due() {
    let folder = tempfile::tempdir().unwrap();
    fill_log(folder.path(), [Record::new().with_payload(r#"{"id": 1}"#); 7]);
    let service = on_log(folder.path(), &[DELAY, ("key_field", "id")]);
    let check = service.run((), async |_, _| Outcome::Done).check();
    assert!(check.passed() && check.to_string().contains("7 of 7 messages"), "{check}");
}

#[test]
fn settings_that_the_program_has_read_still_apply() {
    let mut settings = settings(&[DELAY, ("concurrency_limit", "3")]);
    assert_eq!(settings.take::<String>("delay").unwrap().as_deref(), Some("1h"));
    assert_eq!(settings.take("concurrency_limit").unwrap(), Some(3));
    let topic = Topic::new();
    send(&topic, 100, 0);
    let service = Service::new(settings).source(topic.script.source());
    let member = Member::start(service.run((), async |_, _| Outcome::Done));
    assert_eq!(member.metrics().flow.concurrency_limit, Some(3));
    await_gauges(&member, 100, 100);
    assert_eq!(member.metrics().delivered, 0);
}

#[test]
fn the_delay_can_be_off_and_needs_a_unit() {
    for settings in ["false", "off", "0s"].map(|value| settings(&[("delay", value)])) {
        let topic = Topic::new();
        send(&topic, 1, 0);
        let service = Service::new(settings).source(topic.script.source());
        let member = Member::start(service.run((), async |_, _| Outcome::Done));
        until("the call", || member.metrics().succeeded == 1);
    }
    for value in ["60", "-1s", "true", "5M"] {
        let launch = Topic::new().service(&[("delay", value)]).run((), async |_, _| Outcome::Done);
        let error = try_start(launch).unwrap_err().to_string();
        assert!(error.contains("setting delay") && error.contains("not a duration"), "{error}");
    }
}
