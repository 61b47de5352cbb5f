//! Backlogs that take many pulls each, with filters and compressed bodies.

use keylane_rocketmq::{Config, Outgoing};
use keylane_source::{FetchLimits, SourceEvent};

use super::{Real, real};
use crate::member::{Member, at};

/// The most messages that a broker with default settings returns per pull.
const PAGE: usize = 32;

fn is_wanted(number: usize) -> bool {
    xxhash_rust::xxh3::xxh3_64(&(number as u64).to_le_bytes()).is_multiple_of(5)
}

fn message(number: usize, body: String) -> Outgoing {
    let kind = if is_wanted(number) { "wanted" } else { "other" };
    Outgoing::new(body).tag(kind).property("kind", kind)
}

/// Reads the queue up to `end`, and compares each message's offset and body.
fn expect(real: &Real, config: Config, end: usize, expected: &[(usize, String)]) {
    let mut member = Member::reading(config.retries(false), &[real.queue(0)]);
    member.limits = FetchLimits::new(512, 4 << 20);
    let mut expected = expected.iter();
    let mut largest_fetch = 0;
    let mut position = at(0);
    while position < at(end as u64) {
        let fetch = member.fetch();
        for message in &fetch.messages {
            let (offset, body) = expected.next().unwrap();
            assert_eq!(message.offset().get(), *offset as u64);
            assert_eq!(message.payload(), Some(body.as_bytes()), "at {offset}");
        }
        largest_fetch = largest_fetch.max(fetch.messages.len());
        position = fetch.position;
        // Lets several responses arrive before the next poll.
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    assert_eq!(expected.next(), None);
    assert!(largest_fetch > PAGE, "no fetch had the messages of several pulls");
    // A first pull may be refused and retried, if it overtakes the heartbeat to its broker.
    member.none("timeout", |event| match event {
        SourceEvent::QueueError { error, .. } => error.to_string().contains("no response within"),
        _ => false,
    });
    member.close().1.unwrap();
}

/// Reads the messages without a filter, with a tag filter and with an SQL filter.
fn expect_with_each_filter(real: &Real, all: &[(usize, String)]) {
    let config = |suffix| {
        let group = format!("{}-{suffix}", real.group);
        real.create_group(&group);
        real.config_of(&group)
    };
    let wanted: Vec<_> = all.iter().filter(|(number, _)| is_wanted(*number)).cloned().collect();
    expect(real, config("all").subscribe(&real.topic, "*"), all.len(), all);
    expect(real, config("tag").subscribe(&real.topic, "wanted"), all.len(), &wanted);
    expect(real, config("sql").subscribe_sql(&real.topic, "kind = 'wanted'"), all.len(), &wanted);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_backlog_is_delivered_exactly() {
    let real = real(1);
    let all: Vec<_> = (0..10_000).map(|number| (number, number.to_string())).collect();
    for chunk in all.chunks(500) {
        let batch: Vec<_> = chunk.iter().cloned().map(|(n, body)| message(n, body)).collect();
        real.send(real.queue(0), &batch);
    }
    expect_with_each_filter(&real, &all);
}

/// A response exceeds `pull_bytes` once it is decompressed, so it is decoded in parts.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_compressed_backlog_is_delivered_exactly() {
    let real = real(1);
    let body = |number: usize| format!("{number:010}").repeat(500 + number / 200 % 2 * 1_000);
    let all: Vec<_> = (0..2_000).map(|number| (number, body(number))).collect();
    // Send the messages one by one, because batches are not compressed.
    for (number, body) in all.iter().cloned() {
        real.client.send(real.queue(0), &message(number, body)).unwrap();
    }
    super::until_readable(&real.client, real.queue(0), all.len() as u64);
    expect_with_each_filter(&real, &all);
}
