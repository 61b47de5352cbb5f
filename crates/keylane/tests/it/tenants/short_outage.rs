//! Quiet tenants fail together for a moment, which looks like a short outage of the whole service.

use super::*;

/// Two tenants fail with their only messages. A third one succeeds 200 ms later, after which
/// the first two fail again unless `is_over`. Returns the number of dead letters.
#[expect(clippy::disallowed_methods, reason = "the length of the outage is the subject")]
fn dead_letters_after_a_short_outage(kind: Kind, policy: FailurePolicy, is_over: bool) -> u64 {
    let (rig, has_worked) = (Rig::with_queues(1), Latch::new());
    let builder = rig.builder().failure(policy).dead_letters(Letters::default());
    let builder = builder.circuit_breaker(CircuitBreaker::default().failures(1_000));
    let is_late = has_worked.clone();
    let consumer = kind.start(&rig, builder.tenants(by_prefix()), move |it| {
        if it.offset == 2 {
            is_late.open();
        }
        if it.offset == 2 || (is_over && is_late.is_open()) { Step::Done } else { Step::Fail }
    });
    rig.produce_all(q(0), keys("a", 1).chain(keys("b", 1)));
    eventually("both calls", || (0..2).all(|offset| rig.attempts(q(0), offset) > 0));
    eventually("both failures", || consumer.metrics().failed >= 2);
    std::thread::sleep(200 * MS); // A shorter series of failures is not an outage.
    rig.produce_all(q(0), keys("up", 1));
    rig.wait_for_commit(q(0), 3);
    let dead_letters = consumer.metrics().dead_lettered;
    consumer.stop(PATIENCE).unwrap();
    dead_letters
}

#[test]
fn a_short_outage_does_not_excuse_the_failures_that_follow_it() {
    for kind in Kind::ALL {
        let policy = FailurePolicy::default().backoff(50 * MS, 50 * MS).give_up_after(600 * MS);
        assert_eq!(dead_letters_after_a_short_outage(kind, policy, false), 2, "{kind:?}");
    }
}

#[test]
fn a_short_outage_excuses_the_failures_within_it() {
    for kind in Kind::ALL {
        let policy = FailurePolicy::default().attempts_max(1).give_up_after(600 * SECOND);
        assert_eq!(dead_letters_after_a_short_outage(kind, policy, true), 0, "{kind:?}");
    }
}
