//! Bad messages that outlast the successes of their backlog.

use super::*;

/// Starts a consumer in which the bad messages get their result only once no other message is left
/// to run, as if their shard had been the last to get a core.
fn start_with_late(
    builder: ConsumerBuilder,
    successes: u64,
    is_bad: fn(u64) -> bool,
    fail: fn() -> Outcome,
) -> Consumer {
    let succeeded = AtomicU64::new(0);
    let listener = listen::handler(move |message| {
        if !is_bad(message.offset().get()) {
            succeeded.fetch_add(1, Ordering::SeqCst);
            Outcome::Done
        } else if succeeded.load(Ordering::SeqCst) < successes {
            Outcome::TryLater(5 * MS)
        } else {
            fail()
        }
    });
    builder.start(listener).unwrap()
}

#[test]
fn a_backfill_with_half_a_percent_of_poison() {
    let script = script();
    send(&script, q(0), 16_000, |at| at.to_string());
    // The healthy messages at the end show that the service works.
    send_live(&script, q(0), 1_000);
    let listener = listen::handler(|message| match message.offset().get() % 200 {
        7 if !is_live(message) => Outcome::Retry,
        _ => Outcome::Done,
    });
    let policy = FailurePolicy::default().give_up_after(2 * SECOND);
    let builder = builder(&script, policy).shards(1).stop_at_end(true);
    let consumer = builder.start(listener).unwrap();
    await_commit(&script, q(0), 17_000);
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().dead_lettered, 80);
}

#[test]
fn a_backfill_with_two_percent_of_invalid_messages_on_one_key() {
    let script = script();
    send(&script, q(0), 5_000, |at| (at % 50).to_string());
    let builder = builder(&script, policy()).stop_at_end(true).stall_after(SECOND / 2);
    let consumer = start_with_late(builder, 4_900, |at| at % 50 == 7, malformed);
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().dead_lettered, 100);
}

#[test]
fn a_backfill_gives_up_no_more_than_its_successes_allow() {
    let script = script();
    send(&script, q(0), 1_010, |at| (at % 2).to_string());
    let builder = builder(&script, policy()).stop_at_end(true).stall_after(SECOND / 2);
    let consumer = start_with_late(builder, 505, |at| at % 2 == 1, malformed);
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("`dead_letter_budget.share`"), "{error}");
    assert_eq!(consumer.metrics().dead_lettered, BURST + 50);
}

#[test]
fn a_twentieth_of_a_backlog_on_few_keys_is_invalid_and_nothing_follows() {
    let refusals: [fn() -> Outcome; 2] = [malformed, || Outcome::Reject("HTTP 400".into())];
    for refuse in refusals {
        let script = script();
        let end = send(&script, q(0), 4_000, |at| (at % 50).to_string());
        // Five keys have invalid messages, and healthy ones behind them.
        let builder = builder(&script, policy());
        let consumer = start_with_late(builder, 3_600, |at| at % 20 == 7, refuse);
        await_commit(&script, q(0), end);
        assert_eq!(consumer.metrics().dead_lettered, 200);
        consumer.stop(PATIENCE).unwrap();
    }
}

/// Returns the dead letters after the consumer has had time to notice its stall.
fn letters_after_a_stall(consumer: &Consumer) -> u64 {
    await_problem(consumer, ProblemKind::DeadLetterBudget);
    let began = now();
    eventually("several checks", || now() > began + SECOND);
    consumer.stop(PATIENCE).unwrap();
    consumer.metrics().dead_lettered
}

#[test]
fn a_sudden_fault_beside_a_stuck_key_does_not_spend_past_successes() {
    let script = script();
    send(&script, q(0), 1, |_| "stuck".into());
    send_live(&script, q(0), 3_000);
    let listener = listen::handler(|message| match message.offset().get() {
        0 => Outcome::Retry,
        _ if is_live(message) => Outcome::Done,
        _ => malformed(),
    });
    let consumer = builder(&script, policy()).stall_after(SECOND / 5).start(listener).unwrap();
    eventually("the successes", || consumer.metrics().succeeded == 3_000);
    send(&script, q(0), 200, |at| at.to_string());
    assert_eq!(letters_after_a_stall(&consumer), BURST);
}

#[test]
fn a_partial_fault_in_live_traffic_does_not_spend_past_successes() {
    std::thread::scope(|scope| {
        for has_stuck_key in [false, true] {
            scope.spawn(move || {
                let script = script();
                send(&script, other_topic(), u64::from(has_stuck_key), |_| "stuck".into());
                send_live(&script, q(0), 3_000);
                let listener = listen::handler(|message| match message.key() {
                    Some(b"stuck") => Outcome::Retry,
                    _ if is_live(message) => Outcome::Done,
                    _ => malformed(),
                });
                let builder = builder(&script, policy()).stall_after(SECOND / 5);
                let consumer = builder.start(listener).unwrap();
                await_commit(&script, q(0), 3_000);
                let began = now();
                eventually("several checks", || now() > began + 2 * SECOND);
                send(&script, q(0), 100, |at| at.to_string());
                eventually("the burst", || consumer.metrics().dead_lettered >= BURST);
                send_live(&script, q(0), 300);
                eventually("the successes", || consumer.metrics().succeeded == 3_300);
                let letters = letters_after_a_stall(&consumer);
                assert!(letters <= BURST + 30, "{letters}");
            });
        }
    });
}

#[test]
fn a_sudden_fault_within_a_backlog_does_not_spend_past_successes() {
    let script = script();
    send(&script, q(0), 4_000, |at| (at % 50).to_string());
    let listener = listen::handler(|message| match message.offset().get() {
        0..2_000 => Outcome::Done,
        _ => malformed(),
    });
    let builder = builder(&script, policy()).shards(1).stall_after(SECOND / 5);
    let consumer = builder.start(listener).unwrap();
    assert_eq!(letters_after_a_stall(&consumer), BURST);
}

#[test]
fn the_error_of_a_blocked_backfill_omits_the_key() {
    let script = script();
    send(&script, q(0), 100, |_| "anna@example.com".into());
    let builder = builder(&script, policy()).stop_at_end(true).stall_after(SECOND / 2);
    let consumer = builder.start(listen::handler(|_| malformed())).unwrap();
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("offset 20") && !error.contains("anna"), "{error}");
    assert!(!error.contains("`no_key`"), "{error}");
}

#[test]
fn a_run_of_invalid_barriers_without_keys_names_no_key() {
    let script = script();
    send(&script, q(0), 100, |at| at.to_string());
    send_live(&script, q(0), 100);
    let builder = builder(&script, policy()).barrier(|message| !is_live(message));
    let builder =
        builder.route_by(|message| Ok(message.key_bytes().cloned().filter(|_| is_live(message))));
    let builder = builder.stop_at_end(true).stall_after(SECOND / 2);
    let listener =
        listen::handler(|message| if is_live(message) { Outcome::Done } else { malformed() });
    let consumer = builder.start(listener).unwrap();
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("`no_key`"), "{error}");
    assert_eq!(consumer.metrics().dead_lettered, BURST);
}
