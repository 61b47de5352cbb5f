//! Commit metadata that names tenants.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;

use keylane::source::Committed;
use keylane::{Bytes, ConsumerBuilder, Effect, Rate, Rule, Subject};

use super::*;

const MESSAGES: u64 = 8_000;

/// Even offsets belong to 2,000 keys of the tenant that is down in the first run.
fn topic() -> Script {
    let script = Script::new();
    script.keep_metadata(4_096);
    let key =
        |at: u64| format!("{}/{}", if at.is_multiple_of(2) { "down" } else { "up" }, at % 4_000);
    script.append(q(0), (0..MESSAGES).map(|at| Message::new(q(0), offset(at)).with_key(key(at))));
    script
}

/// Runs until `finished` messages are finished, failing those for which `is_down` returns true.
fn run_with_outage(
    script: &Script,
    tenants: Tenants,
    is_down: fn(u64) -> bool,
    finished: u64,
) -> keylane::StopReport {
    let builder = Consumer::builder(script.restart()).failure(no_retry()).tenants(tenants);
    script.assign(q(0));
    let listener = listen::each(move |message, _| {
        Ok(if is_down(message.offset().get()) { Outcome::Retry } else { Outcome::Done })
    });
    let consumer = builder.commit_interval(5 * MS).start(listener).unwrap();
    eventually("the healthy messages", || {
        let metrics = consumer.metrics();
        metrics.succeeded + metrics.finished_before == finished
    });
    let report = consumer.stop(PATIENCE).unwrap();
    let metadata = script.look(|state| state.stored(q(0))).unwrap().metadata;
    assert!(metadata.starts_with("keylane3:"), "{metadata}");
    report
}

/// Finishes the topic, and returns the deliveries.
fn finish(
    script: &Script,
    options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> Log<(u64, Bytes)> {
    let (builder, calls) = (Consumer::builder(script.restart()).stop_at_end(true), Log::default());
    script.assign(q(0));
    let seen = calls.clone();
    let listener = listen::each(move |message, _| {
        seen.push((message.offset().get(), message.key_bytes().cloned().unwrap()));
        Ok(Outcome::Done)
    });
    options(builder).start(listener).unwrap().wait().unwrap();
    calls
}

/// Returns how many odd offsets are redelivered.
fn repeats(script: &Script, options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> u64 {
    let calls = finish(script, options);
    assert_eq!(calls.count(|it| it.0 % 2 == 0) as u64, MESSAGES / 2, "a message was lost");
    calls.count(|it| it.0 % 2 == 1) as u64
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn restarts_repeat_no_message_of_the_other_tenants() {
    // Without a breaker, all of the tenant's messages end up in the lanes of their keys.
    for limits in [Limits::default(), Limits::default().circuit_breaker(None)] {
        let script = topic();
        for _ in 0..2 {
            run_with_outage(&script, by_prefix().limits(limits), |at| at % 2 == 0, MESSAGES / 2);
        }
        assert_eq!(repeats(&script, |it| it.tenants(by_prefix())), 0);
    }
}

#[test]
fn a_stop_with_a_tenant_down_announces_no_redelivery() {
    let script = topic();
    let report = run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    assert_eq!((report.redelivered, repeats(&script, |it| it.tenants(by_prefix()))), (0, 0));
}

/// The tenant has recovered. This owner finishes 1,000 of its messages, and reads 100 more.
fn recover_partly(
    script: &Script,
    options: fn(ConsumerBuilder) -> ConsumerBuilder,
) -> (Consumer, Events) {
    let builder = Consumer::builder(script.restart()).in_flight_max(100).tenants(by_prefix());
    script.assign(q(0));
    let listener = listen::handler(|message| match message.offset().get() {
        0..2_000 => Outcome::Done,
        _ => Outcome::TryLater(PATIENCE),
    });
    let events = Events::default();
    let builder = builder.commit_interval(5 * MS).observer(events.clone());
    let consumer = options(builder).start(listener).unwrap();
    eventually("its progress", || consumer.metrics().succeeded == 1_000);
    (consumer, events)
}

#[test]
fn a_stop_counts_what_a_pause_has_left_uncommitted() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    let (consumer, events) = recover_partly(&script, |it| it);
    consumer.pause_queue(q(0)).unwrap();
    events.wait_for("the warning", |it| matches!(it, Event::WillRedeliver { messages: 1_000, .. }));
    assert_eq!(consumer.stop(PATIENCE).unwrap().redelivered, 1_000);
    assert_eq!(repeats(&script, |it| it.tenants(by_prefix())), 0);
}

#[test]
fn no_offset_is_held_back_if_its_deletion_would_skip_the_backlog() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    let (consumer, _) = recover_partly(&script, |it| it.out_of_range(keylane::OutOfRange::Latest));
    let report = consumer.stop(PATIENCE).unwrap();
    assert_eq!(script.committed(q(0)), Some(2_000));
    let repeated = finish(&script, |it| it.tenants(by_prefix())).count(|it| it.0 % 2 == 1) as u64;
    assert!(report.redelivered_is_bound && report.redelivered >= repeated, "{repeated}: {report}");
}

#[test]
fn a_handover_before_the_backlog_is_reread_repeats_no_message_of_the_other_tenants() {
    for ending in ["stop", "graceful stop", "revocation"] {
        let script = topic();
        run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
        let (consumer, events) = recover_partly(&script, |it| it);
        match ending {
            "revocation" => script.begin_revoke(q(0)),
            "stop" => consumer.stopper().stop(),
            _ => consumer.stopper().stop_gracefully(),
        }
        script.wait_for("the handover", |it| it.is_closed() || it.is_released(q(0)));
        consumer.stop(PATIENCE).unwrap();

        let calls = finish(&script, |it| it.tenants(by_prefix()));
        assert_eq!(calls.count(|it| it.0 % 2 == 1), 0, "{ending}");
        assert_eq!(calls.count(|it| it.0 >= 2_000), 3_000, "a message was lost");
        let announced = events.all().into_iter().map(|event| match event {
            Event::WillRedeliver { messages, .. } => messages,
            _ => 0,
        });
        assert_eq!(announced.sum::<u64>(), calls.count(|it| it.0 < 2_000) as u64, "{ending}");
    }
}

#[test]
fn a_pause_before_the_new_owner_has_caught_up_repeats_no_message_of_the_other_tenants() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    // The failing messages fill this window, so the owner cannot read to the end of the range that
    // the metadata covers.
    let builder = Consumer::builder(script.restart()).failure(no_retry()).in_flight_max(100);
    script.assign(q(0));
    let calls = Log::default();
    let seen = calls.clone();
    let listener = listen::each(move |message, context| {
        seen.push((context.epoch(), message.offset().get()));
        Ok(if message.offset().get() % 2 == 0 { Outcome::Retry } else { Outcome::Done })
    });
    let consumer = builder.tenants(by_prefix()).start(listener).unwrap();
    let (first, _) = calls.wait_for("a call", |_| true);
    consumer.pause_queue(q(0)).unwrap();
    consumer.resume_queue(q(0)).unwrap();
    calls.wait_until("the next epoch", |all| all.iter().filter(|it| it.0 != first).count() >= 10);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(calls.count(|it| it.1 % 2 == 1), 0);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn another_function_or_none_voids_the_metadata() {
    let renamed = || Tenants::by(|_| Ok(Some("all".into())));
    let options: [&dyn Fn(ConsumerBuilder) -> ConsumerBuilder; 4] = [
        &|it| it,
        &|it| it.tenants(by_prefix().version(2)),
        &|it| it.tenants(renamed().version(1)),
        &|it| it.tenants(Tenants::by(|_| Err("no tenant".into())).version(1)),
    ];
    for options in options {
        let script = topic();
        run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
        assert_eq!(repeats(&script, options), MESSAGES / 2);
    }
}

#[test]
fn a_tenant_that_is_split_without_a_new_version_loses_no_message() {
    // The tenant's first messages keep their name, so the listed offsets do not reveal the change.
    for is_moved in [|key| key >= 2_000, |key| key == 3_998] as [fn(u64) -> bool; 2] {
        let name = move |at: u64| match at % 2 {
            0 if is_moved(at % 4_000) => "split",
            0 => "down",
            _ => "up",
        };
        let split = Tenants::by(move |it| Ok(Some(name(it.offset().get()).into()))).version(1);
        let script = topic();
        run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
        assert_eq!(repeats(&script, |it| it.tenants(split)), MESSAGES / 2);
    }
}

#[test]
fn a_list_that_cannot_be_verified_is_replayed() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    let fails_once = Tenants::by(|it| match it.offset().get() {
        1 => Err("no tenant".into()),
        at => Ok(Some(if at.is_multiple_of(2) { "down" } else { "up" }.into())),
    });
    assert_eq!(repeats(&script, |it| it.tenants(fails_once.version(1))), MESSAGES / 2);

    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    script.trim(q(0), position(100));
    assert_eq!(finish(&script, |it| it.tenants(by_prefix())).len() as u64, MESSAGES - 100);
}

#[test]
fn a_split_is_noticed_after_further_owners_have_moved_the_commit() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0 && at >= 30, MESSAGES / 2 + 15);
    assert_eq!(script.committed(q(0)), Some(30));
    let name = |at: u64| match (at % 4_000, at % 2) {
        (3_998, _) => "split",
        (_, 0) => "down",
        _ => "up",
    };
    let split = Tenants::by(move |it| Ok(Some(name(it.offset().get()).into()))).version(1);
    assert_eq!(finish(&script, |it| it.tenants(split)).len() as u64, MESSAGES - 30);
}

#[test]
fn a_key_that_is_replayed_for_one_tenant_ends_on_its_last_message() {
    // The first 100 odd offsets succeed under the tenant that is down. Their keys then change
    // tenant.
    let tenants = || {
        let name = |at: u64| if at.is_multiple_of(2) || at < 200 { "down" } else { "up" };
        let limits = Limits::default().circuit_breaker(None);
        Tenants::by(move |it| Ok(Some(name(it.offset().get()).into()))).version(1).limits(limits)
    };
    let script = topic();
    run_with_outage(&script, tenants(), |at| at % 2 == 0, MESSAGES / 2);
    let calls = finish(&script, |it| it.tenants(tenants()));
    let last: HashMap<_, _> = calls.all().into_iter().map(|(at, key)| (key, at)).collect();
    assert!(last.values().all(|at| *at >= 4_000), "a key ends on an old message");
    assert_eq!(calls.count(|it| it.0 % 2 == 1), 200);
}

#[test]
fn a_message_that_waits_in_the_backlog_of_another_tenant_is_not_lost() {
    // Offset 4,000 has the key of offset 0, and so waits with the tenant that is down.
    let tenants = || {
        let name = |at: u64| if at.is_multiple_of(2) && at != 4_000 { "down" } else { "up" };
        Tenants::by(move |it| Ok(Some(name(it.offset().get()).into()))).version(1)
    };
    let (script, rule) = (topic(), |effect| [Rule::new(Subject::tenant("down"), effect)]);
    let builder = Consumer::builder(script.restart()).shards(1).tenants(tenants());
    script.assign(q(0));
    let listener = listen::each(|_, _| Ok(Outcome::Done));
    let consumer = builder.rules(rule(Effect::Pause)).start(listener).unwrap();
    eventually("the other tenant", || consumer.metrics().succeeded == MESSAGES / 2);
    let only_one = Limits::default().rate(Rate::per_second(0.001).burst(1));
    consumer.set_rules(rule(Effect::Limit(only_one))).unwrap();
    eventually("offset 0", || consumer.metrics().succeeded > MESSAGES / 2);
    consumer.set_rules(rule(Effect::Pause)).unwrap();
    consumer.stop(PATIENCE).unwrap();
    let metadata = script.look(|state| state.stored(q(0))).unwrap().metadata;
    assert!(metadata.starts_with("keylane3:"), "{metadata}");

    let calls = finish(&script, |it| it.tenants(tenants()));
    assert_eq!(calls.count(|it| it.0 == 4_000), 1);
}

#[test]
fn a_key_whose_tenant_is_unknown_leaves_the_stored_metadata_before_it_is_replayed() {
    let script = topic();
    run_with_outage(&script, by_prefix(), |at| at % 2 == 0, MESSAGES / 2);

    // The function fails for offset 1, once the list is verified. The process crashes in that call.
    let is_verified = AtomicBool::new(false);
    let tenants = Tenants::by(move |it| match it.offset().get() {
        1 if is_verified.swap(true, SeqCst) => Err("no tenant".into()),
        at => Ok(Some(if at.is_multiple_of(2) { "down" } else { "up" }.into())),
    });
    let (builder, at_crash) = (Consumer::builder(script.restart()), Log::default());
    script.assign(q(0));
    let (broker, seen) = (script.clone(), at_crash.clone());
    let listener = listen::each(move |message, _| {
        if message.offset().get() == 1 {
            seen.push(broker.look(|state| state.stored(q(0))).unwrap().metadata);
        }
        Ok(Outcome::Retry)
    });
    let builder = builder.failure(no_retry()).commit_interval(3_600 * SECOND);
    let consumer = builder.tenants(tenants.version(1)).start(listener).unwrap();
    at_crash.wait_for_len(1);
    consumer.stop(PATIENCE).unwrap();

    let (script, metadata) = (topic(), at_crash.all().remove(0));
    let builder = Consumer::builder(script.restart()).stop_at_end(true).tenants(by_prefix());
    script.assign_with(q(0), Committed::At { watermark: watermark(0), metadata });
    let calls = Log::<u64>::default();
    let seen = calls.clone();
    let listener = listen::each(move |message, _| {
        seen.push(message.offset().get());
        Ok(Outcome::Done)
    });
    builder.start(listener).unwrap().wait().unwrap();
    assert_eq!(calls.all().into_iter().filter(|at| at % 2 == 1).collect::<Vec<_>>(), [1, 4_001]);
}
