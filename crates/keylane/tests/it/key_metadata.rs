//! Commit metadata by key, and changes of routing between restarts.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use keylane::source::ResetCause;
use keylane::{Consumer, ConsumerBuilder, Event, Message, Outcome, listen};
use keylane_testkit::script::Script;

use crate::support::*;

/// Even offsets belong to 100 keys that fail in the first run.
fn topic(messages: u64) -> Script {
    let script = Script::new();
    script.keep_metadata(4_096);
    script.append(q(0), (0..messages).map(message));
    script
}

fn message(at: u64) -> Message {
    Message::new(q(0), offset(at)).with_key((at % 200).to_string())
}

fn by_own_key(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder.route_by(|message| Ok(message.key_bytes().cloned()))
}

/// Runs until all odd offsets are finished.
fn fail_even(
    script: &Script,
    options: impl Fn(ConsumerBuilder) -> ConsumerBuilder,
) -> (Consumer, Events) {
    let (events, half) = (Events::default(), script.look(|state| state.end(q(0))).get() / 2);
    let builder = Consumer::builder(script.restart()).failure(no_retry()).observer(events.clone());
    script.assign(q(0));
    let listener = listen::each(|message, _| {
        Ok(if message.offset().get() % 2 == 0 { Outcome::Retry } else { Outcome::Done })
    });
    let consumer = options(builder.commit_interval(3_600 * SECOND)).start(listener).unwrap();
    eventually("the healthy keys", || {
        let metrics = consumer.metrics();
        metrics.succeeded + metrics.finished_before == half
    });
    (consumer, events)
}

/// Finishes the topic. Returns the number of redelivered odd offsets, and whether routing had changed.
fn finish(script: &Script, options: impl Fn(ConsumerBuilder) -> ConsumerBuilder) -> (usize, bool) {
    let (events, calls) = (Events::default(), Log::default());
    let builder = Consumer::builder(script.restart()).stop_at_end(true).observer(events.clone());
    script.assign(q(0));
    let seen = calls.clone();
    let listener = listen::each(move |message, _| {
        seen.push(message.offset().get());
        Ok(Outcome::Done)
    });
    options(builder).start(listener).unwrap().wait().unwrap();
    let end = script.look(|state| state.end(q(0))).get();
    assert_eq!(calls.count(|at| at % 2 == 0) as u64, end / 2, "a message was lost");
    (
        calls.count(|at| at % 2 == 1),
        events.count(|it| matches!(it, Event::RoutingChanged { .. })) > 0,
    )
}

#[test]
fn a_hundred_stuck_keys_cause_no_redelivery_after_a_stop_a_drain_or_a_revoke() {
    for ending in ["stop", "drain", "revoke"] {
        let script = topic(8_000);
        let (consumer, events) = fail_even(&script, |it| it);
        if ending == "revoke" {
            script.begin_revoke(q(0));
            script.wait_for("the release", |state| state.is_released(q(0)));
        }
        if ending == "drain" { consumer.drain(PATIENCE) } else { consumer.stop(PATIENCE) }.unwrap();
        assert_eq!(events.count(|event| matches!(event, Event::MetadataTruncated { .. })), 0);
        assert_eq!(finish(&script, |it| it), (0, false), "{ending}");
    }
}

#[test]
fn inherited_keys_are_carried_forward_even_where_the_form_is_disabled() {
    let script = topic(8_000);
    fail_even(&script, |it| it).0.stop(PATIENCE).unwrap();
    fail_even(&script, |it| it.metadata_by_key(false).commit_interval(MS))
        .0
        .stop(PATIENCE)
        .unwrap();
    assert_eq!(finish(&script, |it| it), (0, false));
}

#[test]
fn keys_of_a_former_order_are_read_and_then_replaced() {
    // Pairs of keys with the same parity share a lane.
    let former = |it: &Message, _: &[u8]| Some((it.offset().get() % 100).to_string().into_bytes());
    let current = |it: ConsumerBuilder| it.order_by(2, |_, _| None);
    let script = topic(8_000);
    fail_even(&script, |it| it.order_by(1, former)).0.stop(PATIENCE).unwrap();
    let (upgraded, _) = fail_even(&script, |it| current(it).former_order_by(1, former));
    assert_eq!(upgraded.metrics().succeeded, 0);
    upgraded.stop(PATIENCE).unwrap();
    assert_eq!(finish(&script, current), (0, false));
}

#[test]
fn with_route_by_the_form_is_opt_in_and_truncation_is_reported() {
    let script = topic(8_000);
    let (consumer, events) = fail_even(&script, by_own_key);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(events.count(|event| matches!(event, Event::MetadataTruncated { .. })), 1);
    assert_eq!(finish(&script, by_own_key), (4_000 - 1_530, false));
    let unversioned = by_own_key(Consumer::builder(script.restart())).metadata_by_key(true);
    assert!(unversioned.check().unwrap_err().to_string().contains("route_version"));
}

#[test]
fn a_changed_version_redelivers_from_the_watermark_in_both_forms() {
    for (messages, version, expected) in
        [(8_000, 1, 0), (8_000, 2, 4_000), (200, 1, 0), (200, 2, 100)]
    {
        let options =
            |version| move |it| by_own_key(it).route_version(version).metadata_by_key(true);
        let script = topic(messages);
        fail_even(&script, options(1)).0.stop(PATIENCE).unwrap();
        assert_eq!(finish(&script, options(version)), (expected, version == 2));
    }
}

#[test]
fn other_routing_discards_the_keys() {
    let other = |it: ConsumerBuilder| it.route_by(|_| Ok(Some("all".into())));
    let script = topic(8_000);
    fail_even(&script, |it| it).0.stop(PATIENCE).unwrap();
    assert_eq!(finish(&script, other), (4_000, true));

    let script = topic(8_000);
    let versioned = |it: ConsumerBuilder| it.route_version(1).metadata_by_key(true);
    fail_even(&script, |it| versioned(by_own_key(it))).0.stop(PATIENCE).unwrap();
    assert_eq!(finish(&script, |it| versioned(other(it))), (4_000, true));
}

#[test]
fn a_changed_function_with_the_old_version_loses_no_message() {
    // The first message of each key keeps its route, so the listed offsets do not reveal the change.
    fn route(message: &Message) -> Vec<u8> {
        match message.offset().get() {
            7_000 => b"other".to_vec(),
            _ => message.key().unwrap().to_vec(),
        }
    }
    type Options = fn(ConsumerBuilder) -> ConsumerBuilder;
    let changes: [(Options, Options); 3] = [
        (by_own_key, |it| it.route_by(|it| Ok(Some(route(it).into())))),
        (by_own_key, |it| it.route_by(|it| Ok(Some(route(it).into()))).route_threads(2)),
        (|it| it.order_by(1, |_, _| None), |it| it.order_by(1, |it, _| Some(route(it)))),
    ];
    for (before, after) in changes {
        let versioned = |it: ConsumerBuilder| it.route_version(1).metadata_by_key(true);
        let script = topic(8_000);
        fail_even(&script, |it| versioned(before(it))).0.stop(PATIENCE).unwrap();
        // The opposite case: an owner with the same function repeats nothing.
        let (unchanged, _) = fail_even(&script, |it| versioned(before(it)));
        unchanged.pause_queue(q(0)).unwrap();
        assert_eq!(unchanged.stop(PATIENCE).unwrap().finished, 0);
        assert_eq!(finish(&script, |it| versioned(after(it))), (4_000, true));
    }
}

#[test]
fn route_by_without_a_version_discards_the_keys_of_version_zero() {
    let script = topic(8_000);
    let opted_in = |it| by_own_key(it).route_version(0).metadata_by_key(true);
    fail_even(&script, opted_in).0.stop(PATIENCE).unwrap();
    // The first message of each key keeps its route, so nothing reveals the change.
    let route = |it: &Message| match it.offset().get() {
        ..200 => Ok(it.key_bytes().cloned()),
        _ => Ok(Some("other".into())),
    };
    assert_eq!(finish(&script, |it| it.route_by(route)), (4_000, true));
}

#[test]
fn offsets_that_a_truncation_reuses_are_not_finished_by_key() {
    let script = topic(8_000);
    fail_even(&script, |it| it).0.stop(PATIENCE).unwrap();
    let (consumer, _) = fail_even(&script, |it| it);
    assert_eq!(consumer.metrics().succeeded, 0);
    script.reset(q(0), ResetCause::truncated(position(7_000)));
    script.append(q(0), (7_000..8_000).map(message));
    eventually("the new odd offsets", || consumer.metrics().succeeded == 500);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(finish(&script, |it| it), (0, false));
}

#[test]
fn a_message_whose_routing_fails_once_is_not_finished_by_key() {
    let by_key = |it: ConsumerBuilder| it.route_version(1).metadata_by_key(true);
    let script = topic(8_000);
    fail_even(&script, |it| by_key(by_own_key(it))).0.stop(PATIENCE).unwrap();

    // Key 2 recovers, except for one message that cannot be routed in this run.
    // The function still succeeds for it while the list is verified.
    let is_verified = AtomicBool::new(false);
    let route = move |it: &Message| match it.offset().get() {
        4_002 if is_verified.swap(true, SeqCst) => Err("the lookup failed".into()),
        _ => Ok(it.key_bytes().cloned()),
    };
    let builder = Consumer::builder(script.restart()).failure(no_retry()).route_by(route);
    script.assign(q(0));
    let listener = listen::each(|message, _| {
        Ok(if message.key() == Some(b"2") { Outcome::Done } else { Outcome::Retry })
    });
    let consumer = by_key(builder).start(listener).unwrap();
    eventually("key 2", || (consumer.metrics().succeeded, consumer.metrics().failed) == (39, 100));
    consumer.stop(PATIENCE).unwrap();

    let calls = Log::default();
    let (builder, seen) = (Consumer::builder(script.restart()).stop_at_end(true), calls.clone());
    script.assign(q(0));
    let listener = listen::each(move |message, _| {
        seen.push(message.offset().get());
        Ok(Outcome::Done)
    });
    by_key(by_own_key(builder)).start(listener).unwrap().wait().unwrap();
    assert_eq!(calls.count(|at| *at == 4_002), 1);
}

#[test]
fn ignored_metadata_is_replaced_before_the_first_call() {
    let changes: [fn(ConsumerBuilder) -> ConsumerBuilder; 3] = [
        |it| by_own_key(it).route_version(2),
        |it| by_own_key(it).route_version(1).no_key(keylane::NoKey::ByQueue),
        // Only the first message reveals this change.
        |it| it.route_by(|_| Ok(Some("all".into()))).route_version(1),
    ];
    for change in changes {
        let script = topic(8_000);
        let old = |it| by_own_key(it).route_version(1).metadata_by_key(true);
        fail_even(&script, old).0.stop(PATIENCE).unwrap();
        let stored = || script.look(|state| state.stored(q(0))).unwrap().metadata;
        assert!(stored().starts_with("keylane2:"));

        let (source, seen) = (script.restart(), Log::default());
        script.assign(q(0));
        let (broker, log) = (script.clone(), seen.clone());
        let listener = listen::each(move |_, _| {
            log.push(broker.look(|state| state.stored(q(0))).unwrap().metadata);
            Ok(Outcome::Retry)
        });
        let builder = Consumer::builder(source).commit_interval(3_600 * SECOND).failure(no_retry());
        let consumer = change(builder).start(listener).unwrap();
        seen.wait_for_len(1);
        assert_eq!(seen.all()[0], "", "a crash now would leave the old release its metadata");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn newest_per_key_reports_no_redelivery_if_nothing_was_superseded() {
    let (consumer, _) = fail_even(&topic(8_000), |it| it.newest_per_key(|_| false));
    assert_eq!(consumer.stop(PATIENCE).unwrap().redelivered, 0);
}
