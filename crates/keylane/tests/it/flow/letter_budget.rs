//! The dead-letter budget on real threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keylane::{Action, DeadLetterBudget, Event, Exhausted, Mode, Outcome, ProblemKind};

use super::{filled, skip_after};
use crate::support::{Kind, Letters, MS, Rig, SECOND, Step, eventually, is_clean, q};

/// Returns a budget to which time adds no token during a test.
fn only(burst: u32, share: f64) -> DeadLetterBudget {
    DeadLetterBudget::default().burst(burst).share(share).interval(86_400 * SECOND)
}

#[test]
fn messages_over_the_budget_retry_across_a_rebalance_until_the_service_recovers() {
    for kind in Kind::ALL {
        let (rig, is_up) = (filled(Mode::KeySharded, 1, 30), Arc::new(AtomicBool::new(false)));
        let (recovered, failure) = (Arc::clone(&is_up), skip_after(2).backoff(MS, 20 * MS));
        let builder = rig.builder().shards(2).failure(failure).dead_letter_budget(only(3, 0.0));
        let consumer = kind.start(&rig, builder, move |it| match it.offset % 3 {
            0 if !recovered.load(Ordering::Relaxed) => Step::Fail,
            _ => Step::Done,
        });
        eventually("the problem", || {
            consumer.health().problems.iter().any(|it| it.kind == ProblemKind::DeadLetterBudget)
        });
        rig.script.begin_revoke(q(0));
        rig.events.wait_for("the revoke", |event| matches!(event, Event::Revoked { .. }));
        let before = consumer.metrics().flow.over_budget;
        rig.script.assign(q(0));
        eventually("further retries", || consumer.metrics().flow.over_budget > before + 7);
        is_up.store(true, Ordering::Relaxed);
        rig.wait_for_commit(q(0), 30);
        assert_eq!(consumer.metrics().skipped, 3, "{kind:?}");
        assert!(is_clean(&consumer), "{kind:?}");
        consumer.stop(30 * SECOND).unwrap();
    }
}

#[test]
fn successes_refill_the_budget() {
    let rig = filled(Mode::KeySharded, 1, 10);
    let builder = rig.builder().failure(skip_after(1)).dead_letter_budget(only(5, 0.25));
    let fails = |offset| if offset < 10 { Step::Fail } else { Step::Done };
    let consumer = Kind::Each.start(&rig, builder, move |it| fails(it.offset));
    eventually("retries", || consumer.metrics().flow.over_budget > 20);
    assert_eq!(consumer.metrics().skipped, 5);
    rig.produce_all(q(0), ["healthy"; 20]);
    rig.wait_for_commit(q(0), 30);
    assert_eq!(consumer.metrics().skipped, 10);
    consumer.stop(30 * SECOND).unwrap();
}

#[test]
fn the_listener_and_an_operator_need_no_budget() {
    let (rig, letters) = (filled(Mode::KeySharded, 1, 12), Letters::default());
    let failure = skip_after(1).then(Exhausted::DeadLetter).backoff(MS, 3_600 * SECOND);
    let builder = rig.builder().failure(failure).dead_letter_budget(only(1, 0.0));
    let listener = keylane::listen::each(|message, _| match message.offset().get() {
        0..5 => Ok(Outcome::DeadLetter("malformed".to_owned())),
        5..10 => Ok(Outcome::Skip("filtered".to_owned())),
        _ => Ok(Outcome::Retry),
    });
    let consumer = builder.dead_letters(letters).start(listener).unwrap();
    rig.events.wait_for("the retry", |event| matches!(event, Event::OverBudget { .. }));
    eventually("the dead letters", || consumer.metrics().dead_lettered == 6);
    let blocked = consumer.blocked_keys(None, 10).remove(0);
    consumer.unblock(blocked.queue, blocked.offset, Action::DeadLetter).unwrap();
    rig.wait_for_commit(q(0), 12);
    assert_eq!((consumer.metrics().dead_lettered, consumer.metrics().skipped), (7, 5));
    consumer.stop(30 * SECOND).unwrap();
}

#[test]
fn invalid_settings_are_rejected() {
    let usual = DeadLetterBudget::default();
    for budget in [usual.share(f64::NAN), usual.share(1.5), usual.burst(0), usual.interval(MS / 2)]
    {
        let error = Rig::new().builder().dead_letter_budget(budget).check().unwrap_err();
        assert!(error.to_string().contains("dead_letter_budget."), "{error}");
    }
}
