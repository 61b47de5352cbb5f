//! A poison message in an orderly batch, under rebalances that come faster than its suspend time.

use keylane::OrderlyContext;
use keylane::OrderlyStatus::{Success, SuspendCurrentQueueAMoment as Suspend};

use super::*;

#[test]
fn a_batch_that_was_suspended_before_a_rebalance_is_split_at_once() {
    let limits =
        [FailurePolicy::default().attempts_max(1), FailurePolicy::default().give_up_after(50 * MS)];
    for (mode, policy) in [Mode::KeySharded, Mode::QueueLocked].into_iter().zip(limits) {
        let topic = Topic::new();
        let message = |at| Message::new(q(0), offset(at)).with_key("key");
        topic.script.append(q(0), (0..8).map(message));
        let listener = listen::orderly(|messages: &[Message], context: &mut OrderlyContext| {
            context.set_suspend_current_queue_time(30 * SECOND);
            if messages.iter().any(|it| it.offset().get() == 5) { Suspend } else { Success }
        });
        let letters = Letters::default();
        let builder = topic.builder(mode).batch_max(8).failure(policy);
        let consumer = builder.dead_letters(letters.clone()).start(listener).unwrap();
        let what = problem(&consumer, ProblemKind::Retry);
        let mut rebalances = 0;
        while letters.stored.len() == 0 && rebalances < 5 {
            let failures = || topic.events.count(|it| matches!(it, Event::BatchFailed { .. }));
            let before = failures();
            topic.script.begin_revoke(q(0));
            topic.script.wait_for("the release", |state| state.is_released(q(0)));
            topic.script.assign(q(0));
            rebalances += 1;
            eventually("the next batch", || failures() > before || letters.stored.len() > 0);
            let_waiting_messages_be_checked();
        }
        assert_eq!(letters.stored.all(), [5], "{mode:?}");
        topic.await_commit(8);
        assert!(what.contains("failed in a batch"), "{what}");
        consumer.stop(PATIENCE).unwrap();
    }
}
