//! Commit metadata, crash marks and dead-letter headers that releases have written with the
//! programs in `samples`.
//!
//! `docs/reference/upgrading.md` promises that they stay readable. The samples of the embedded log
//! and of the redrive journal are in `keylane-log` and `keylane-cli`.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::{Arc, Mutex};

use keylane::redrive::Letter;
use keylane::source::{Committed, DefaultOrder, Lane, Watermark};
use keylane::{
    Consumer, ConsumerBuilder, CrashIsolation, Exhausted, FailurePolicy, Message, Offset, Outcome,
    QueueId, Tenants, listen,
};
use keylane_testkit::script::Script;

fn sample(name: &str) -> impl Iterator<Item = &'static str> {
    let lines = include_str!("samples/release-3.txt").lines();
    let lines = lines.chain(include_str!("samples/release-4.txt").lines());
    let lines = lines.chain(include_str!("samples/0.2.0.txt").lines());
    let lines = lines.chain(include_str!("samples/0.3.0.txt").lines());
    lines.filter_map(move |line| line.strip_prefix(name)?.strip_prefix(' '))
}

/// The offsets that a consumer handles if it starts from this metadata.
fn handled(
    metadata: &str,
    messages: u64,
    keys: u64,
    options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> Vec<u64> {
    offsets_called(options(Consumer::builder(resumed(metadata, messages, keys).source())))
}

/// A queue whose last commit has this metadata.
fn resumed(metadata: &str, messages: u64, keys: u64) -> Script {
    let (script, queue) = (Script::new(), QueueId::new("orders", 0));
    script.keep_metadata(512);
    let message =
        |at| Message::new(queue, Offset::new(at).unwrap()).with_key((at % keys).to_string());
    script.append(queue, (0..messages).map(message));
    let committed = Committed::At { watermark: Watermark::ZERO, metadata: metadata.to_owned() };
    script.assign_with(queue, committed);
    script
}

fn offsets_called(builder: ConsumerBuilder) -> Vec<u64> {
    let offsets = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&offsets);
    let listener = listen::each(move |message, _| {
        seen.lock().unwrap().push(message.offset().get());
        Ok(Outcome::Done)
    });
    builder.stop_at_end(true).start(listener).unwrap().wait().unwrap();
    let mut offsets = offsets.lock().unwrap().clone();
    offsets.sort_unstable();
    offsets
}

fn routed(builder: ConsumerBuilder, version: Option<u32>) -> ConsumerBuilder {
    let Some(version) = version else { return builder };
    let builder = builder.route_by(|it| Ok(it.key_bytes().cloned()));
    builder.route_version(version).metadata_by_key(true)
}

#[test]
fn commit_metadata_skips_exactly_the_finished_messages() {
    for (name, prefix, messages, version) in [
        ("versioned-runs", "keylane1:", 20, Some(7)),
        ("keys", "keylane2:", 2_000, None),
        ("versioned-keys", "keylane2:", 2_000, Some(7)),
    ] {
        let metadata = sample(name).next().unwrap();
        assert!(metadata.starts_with(prefix), "{name}");
        let even: Vec<_> = (0..messages).step_by(2).collect();
        assert_eq!(handled(metadata, messages, 4, |it| routed(it, version)), even, "{name}");
        let all: Vec<_> = (0..messages).collect();
        assert_eq!(
            handled(metadata, messages, 4, |it| routed(it, Some(8))),
            all,
            "{name} with another version"
        );
    }
}

#[test]
fn commit_metadata_by_tenant_skips_exactly_the_other_tenant() {
    let metadata = sample("tenants").next().unwrap();
    assert!(metadata.starts_with("keylane3:"));
    let tenants = |version| {
        let name = |it: &Message| ["down", "up"][usize::from(it.offset().get() % 2 == 1)];
        Tenants::by(move |it| Ok(Some(name(it).into()))).version(version)
    };
    let even: Vec<_> = (0..2_000).step_by(2).collect();
    assert_eq!(handled(metadata, 2_000, 1_000, |it| it.tenants(tenants(7))), even);
    let all: Vec<_> = (0..2_000).collect();
    assert_eq!(handled(metadata, 2_000, 1_000, |it| it.tenants(tenants(8))), all);
    assert_eq!(handled(metadata, 2_000, 1_000, |it| it), all);
}

#[test]
fn commit_metadata_under_a_default_order_skips_exactly_the_finished_messages() {
    struct Mixed(u32);

    impl DefaultOrder for Mixed {
        fn version(&self) -> u32 {
            self.0
        }

        fn lane(&self, message: &Message) -> Lane {
            match message.key() {
                Some(b"0") => Lane::Queue,
                Some(b"2") => Lane::Named(b"two".to_vec()),
                _ => Lane::Key,
            }
        }
    }

    let metadata = sample("default-order").next().unwrap();
    assert!(metadata.starts_with("keylane2:"));
    for (version, step) in [(7, 2), (8, 1)] {
        let script = resumed(metadata, 2_000, 4);
        script.set_default_order(Mixed(version));
        let expected: Vec<_> = (0..2_000).step_by(step).collect();
        assert_eq!(offsets_called(Consumer::builder(script.source())), expected, "{version}");
    }
}

/// The changed functions differ at one unfinished message, so only the stored check can notice.
#[test]
fn commit_metadata_with_a_check_is_used_only_while_the_functions_give_the_same_results() {
    let [keys, tenants] = ["checked-keys", "checked-tenants"].map(|name| sample(name).next());
    for (changed_at, step) in [(None, 2), (Some(1_500), 1)] {
        let is_changed = move |message: &Message| Some(message.offset().get()) == changed_at;
        let expected: Vec<_> = (0..2_000).step_by(step).collect();

        let key = move |message: &Message| {
            Ok(if is_changed(message) { Some("1".into()) } else { message.key_bytes().cloned() })
        };
        let by_key = |builder| routed(builder, Some(7)).route_by(key);
        assert_eq!(handled(keys.unwrap(), 2_000, 4, by_key), expected, "{changed_at:?}");

        let tenant = move |message: &Message| {
            let is_up = message.offset().get() % 2 == 1 || is_changed(message);
            Ok(Some(if is_up { "up" } else { "down" }.into()))
        };
        let by_tenant = |builder: ConsumerBuilder| builder.tenants(Tenants::by(tenant).version(7));
        assert_eq!(handled(tenants.unwrap(), 2_000, 1_000, by_tenant), expected, "{changed_at:?}");
    }
}

/// The consumer that wrote the sample had the versions 7 and 9, and its topic had 3 and 5.
#[test]
fn commit_metadata_with_its_topics_versions_is_used_while_those_are_unchanged() {
    let metadata = sample("topic-versions").next().unwrap();
    for (route_version, order_version, step) in [(3, 5, 2), (4, 5, 1), (3, 6, 1)] {
        let topics = vec![("orders".to_owned(), Some(route_version), order_version)];
        let options =
            |builder| routed(builder, Some(8)).order_by(10, |_, _| None).derived_routing(topics);
        let expected: Vec<_> = (0..2_000).step_by(step).collect();
        assert_eq!(
            handled(metadata, 2_000, 4, options),
            expected,
            "{route_version} {order_version}"
        );
    }
}

/// The marks were written when offset 4 had crashed its process for the fifth time.
#[test]
fn a_crash_mark_sets_its_message_aside_without_a_call() {
    let directory = tempfile::tempdir().unwrap();
    let (file, mark) = sample("file").next().unwrap().split_once(' ').unwrap();
    std::fs::write(directory.path().join(file), mark).unwrap();
    // The metadata lists all other offsets as finished.
    let in_metadata = (4_096, sample("metadata").next().unwrap(), 12..13);
    for (room, metadata, expected) in [in_metadata, (0, "", 5..15)] {
        let (script, queue) = (Script::new(), QueueId::new("orders", 0));
        script.keep_metadata(room);
        let message =
            |at: u64| Message::new(queue, Offset::new(at).unwrap()).with_key(at.to_string());
        script.append(queue, (4..15).map(message));
        let watermark = Watermark::new(4).unwrap();
        script.assign_with(queue, Committed::At { watermark, metadata: metadata.to_owned() });
        let builder = Consumer::builder(script.source())
            .isolate_crashes(CrashIsolation::default().directory(directory.path()))
            .failure(FailurePolicy::default().then(Exhausted::Skip));
        assert_eq!(offsets_called(builder), Vec::from_iter(expected), "{metadata}");
    }
}

#[test]
fn dead_letter_headers_name_the_origin_and_the_failure() {
    let letter = |broker, queue| {
        let header = |line: &'static str| line.split_once('=').map(|(name, it)| (name, Some(it)));
        let headers = sample(broker).filter_map(header).collect();
        Letter::new(Message::new(queue, Offset::ZERO).with_headers(headers))
    };
    let kafka = letter("kafka", QueueId::new("dead", 0));
    let rocketmq = letter("rocketmq", QueueId::on_broker("%DLQ%g", "broker-b", 0));
    let origins = [QueueId::new("orders", 3), QueueId::on_broker("orders", "broker-a", 3)];
    for (letter, queue) in [&kafka, &rocketmq].into_iter().zip(origins) {
        assert_eq!(letter.origin(), Some((queue, Offset::new(41).unwrap())));
        assert_eq!(letter.origin_topic(), Some("orders"));
        assert_eq!(letter.reason(), Some("given up by the listener: malformed"));
    }
    assert_eq!((kafka.attempts(), kafka.time_ms()), (Some(4), Some(1_798_281_060_484)));
    let timestamp = kafka.message().headers().get(keylane::DeadLetter::ORIGIN_TIMESTAMP);
    assert_eq!(timestamp, Some(Some(&b"1700000000000"[..])));
}
