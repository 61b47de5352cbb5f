//! A key field that the producers spread over partitions.

use std::path::Path;

use keylane::log::{Log, Record};
use keylane_service::{Error, Launch, Outcome, Service};
use keylane_testkit::wait::until;

use crate::fixture::{Member, Topic, on_log, queue, try_start};

/// A message of one of the orders. Its index in a list is its timestamp.
struct Step {
    order: u32,
    partition: u32,
    key: Option<String>,
}

impl Step {
    fn payload(&self) -> String {
        format!(r#"{{"order": {}, "shop": {}}}"#, self.order, self.partition)
    }
}

/// Returns the steps of 21 orders, one order after the other, from a producer without keys.
fn round_robin(steps: u32) -> Vec<Step> {
    (0..21 * steps).map(|n| Step { order: n / steps, partition: n % 4, key: None }).collect()
}

/// Returns one step of each of 21 orders for each of these numbers of partitions.
fn partitioned(counts: &[u32], has_keys: bool) -> Vec<Step> {
    let step = |order: u32, count: u32| Step {
        order,
        partition: order % count,
        key: has_keys.then(|| order.to_string()),
    };
    counts.iter().flat_map(|&count| (0..21).map(move |order| step(order, count))).collect()
}

fn append(folder: &Path, steps: &[Step]) {
    let log = Log::open(folder).unwrap();
    log.ensure_topic("hooks", 4).unwrap();
    let producer = log.producer("hooks").unwrap();
    let mut batch = producer.batch();
    for (step, time) in steps.iter().zip(1..) {
        let payload = step.payload();
        let record = Record::new().with_payload(&payload).with_timestamp_ms(time);
        let record = step.key.iter().fold(record, Record::with_key);
        batch.push(&record.to_queue(step.partition)).unwrap();
    }
    producer.append(&mut batch).unwrap();
}

fn launch(service: Service) -> Launch {
    service.key_field("order").run((), async |_, _| Outcome::Done)
}

/// Consumes this many messages of the log, and returns the problems with spread keys.
fn consume(folder: &Path, all: &[(&str, &str)], messages: usize) -> Result<Vec<String>, Error> {
    let member = Member(try_start(launch(on_log(folder, all)))?);
    until("all messages", || member.metrics().succeeded == messages as u64);
    let problems = member.problems("keys_spread");
    member.stop();
    until("the log is closed", || Log::open(folder).is_ok());
    Ok(problems)
}

fn passes_check(folder: &Path, all: &[(&str, &str)]) -> bool {
    launch(on_log(folder, all)).check().passed()
}

#[test]
fn a_new_group_is_refused_unless_it_declares_spread_keys() {
    let by_other_key =
        (0..63).map(|n| Step { order: n % 21, partition: n % 4, key: Some(n.to_string()) });
    let ignoring_keys =
        round_robin(6).into_iter().map(|step| Step { key: Some(step.order.to_string()), ..step });
    for steps in [round_robin(2), round_robin(5), by_other_key.collect(), ignoring_keys.collect()] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        append(folder, &steps);
        let error = consume(folder, &[], steps.len()).unwrap_err();
        let text = error.to_string();
        assert!(error.is_settings() && text.contains("of 21 sampled keys"), "{text}");
        assert!(text.contains("key_field /order") && text.contains("spread_keys"), "{text}");
        assert_eq!(Log::open(folder).unwrap().groups("hooks").unwrap().len(), 0);
        assert!(!passes_check(folder, &[]));

        let declared = [("spread_keys", "true")];
        assert!(passes_check(folder, &declared));
        assert_eq!(consume(folder, &declared, steps.len()).unwrap(), [""; 0]);
    }
}

#[test]
fn a_topic_that_is_empty_or_has_gained_partitions_is_accepted() {
    let mut one_spread_key = partitioned(&[4, 4], false);
    one_spread_key.extend((0..40).map(|n| Step { order: 99, partition: n % 4, key: None }));
    for steps in [
        vec![],
        partitioned(&[3, 3, 4, 4], true),
        partitioned(&[2, 3, 4], true),
        partitioned(&[3, 3, 4, 4], false),
        one_spread_key,
    ] {
        let folder = tempfile::tempdir().unwrap();
        append(folder.path(), &steps);
        assert!(passes_check(folder.path(), &[]));
        assert_eq!(consume(folder.path(), &[], steps.len()).unwrap(), [""; 0]);
    }
}

#[test]
fn equal_keys_of_different_tenants_are_not_spread() {
    let folder = tempfile::tempdir().unwrap();
    append(folder.path(), &round_robin(8));
    assert_eq!(consume(folder.path(), &[("tenant_field", "shop")], 168).unwrap(), [""; 0]);
}

#[test]
fn an_existing_group_starts_and_reports_the_problem() {
    let folder = tempfile::tempdir().unwrap();
    append(folder.path(), &partitioned(&[4], false));
    assert_eq!(consume(folder.path(), &[], 21).unwrap(), [""; 0]);
    append(folder.path(), &round_robin(5));
    let problems = consume(folder.path(), &[], 105).unwrap();
    assert!(problems.len() == 1 && problems[0].contains("key_field /order"), "{problems:?}");
}

#[test]
fn health_reports_producers_that_begin_to_spread_after_many_keys() {
    let topic = Topic::new();
    (1..4).for_each(|index| topic.script.assign(queue(index)));
    let member = Member::start(launch(topic.service(&[])));
    let mut sent = 0;
    let mut send = |steps: Vec<Step>| {
        for step in steps {
            sent += 1;
            topic.script.produce_with(queue(step.partition), |message| {
                message.with_payload(step.payload()).with_timestamp_ms(sent)
            });
        }
        until("all messages", || member.metrics().succeeded == sent.cast_unsigned());
        member.problems("keys_spread")
    };
    let pairs = |orders: std::ops::Range<u32>, distance: u32| {
        let step = |order, shift| Step { order, partition: (order + shift) % 4, key: None };
        orders.flat_map(|order| [step(order, 0), step(order, distance)]).collect()
    };
    assert_eq!(send(pairs(0..400, 0)), [""; 0]);
    assert_eq!(send(pairs(400..480, 1)).len(), 1);
    assert_eq!(member.probe("/health").1, "degraded: keys_spread\n");
    member.stop();
}
