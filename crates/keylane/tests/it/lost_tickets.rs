//! Tickets that are never settled: they expire, or an operator ends them.

use std::sync::Arc;

use keylane::{Action, Consumer, ConsumerBuilder, Event, Outcome, Ticket, listen};
use parking_lot::Mutex;

use crate::support::*;

type Tickets = Arc<Mutex<Vec<Ticket>>>;

/// Two messages of one key. The first call leaves a ticket, which takes the only permit.
fn lose_a_ticket(
    rig: &Rig,
    options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> (Consumer, Tickets, Log<(u64, u32)>) {
    rig.produce_all(q(0), ["K"; 2]);
    let (tickets, calls) = (Tickets::default(), Log::default());
    let (open, seen) = (Arc::clone(&tickets), calls.clone());
    let listener = listen::each(move |message, context| {
        seen.push((message.offset().get(), context.attempt()));
        if seen.len() > 1 {
            return Ok(Outcome::Done);
        }
        let (ticket, deferred) = context.defer();
        open.lock().push(ticket);
        Ok(deferred)
    });
    let builder = Consumer::builder(rig.script.source()).shards(1).commit_interval(5 * MS);
    let builder = builder.observer(rig.events.clone()).call_timeout(50 * MS);
    (options(builder).start(listener).unwrap(), tickets, calls)
}

#[test]
fn an_expired_ticket_is_a_failed_attempt_and_its_late_result_is_ignored() {
    let rig = Rig::with_queues(1);
    let (consumer, tickets, calls) = lose_a_ticket(&rig, |it| it.expire_tickets(true));
    rig.wait_for_commit(q(0), 2);
    assert_eq!(calls.all(), [(0, 1), (0, 2), (1, 1)]);
    let event = rig.events.wait_for("it", |it| matches!(it, Event::Failed { .. }));
    assert!(event.to_string().contains("ticket timed out after 50ms"), "{event}");
    tickets.lock().pop().unwrap().done();
    let metrics = consumer.metrics();
    assert_eq!((metrics.succeeded, metrics.stale_completions), (2, 1));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_operator_ends_an_overdue_ticket() {
    let expected: [(_, &[_]); 3] = [
        (Action::Retry, &[(0, 1), (0, 1), (1, 1)]),
        (Action::Skip, &[(0, 1), (1, 1)]),
        (Action::SkipAll, &[(0, 1)]),
    ];
    for (action, expected) in expected {
        let rig = Rig::with_queues(1);
        let (consumer, _tickets, calls) = lose_a_ticket(&rig, |it| it);
        eventually("its key waits", || consumer.metrics().parked == 1);
        eventually("it is overdue", || consumer.unblock(q(0), offset(0), action).is_ok());
        rig.wait_for_commit(q(0), 2);
        assert_eq!(calls.all(), expected, "{action:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn tickets_cannot_expire_without_a_timeout() {
    let error = Rig::new().builder().expire_tickets(true).check().unwrap_err();
    let expected = "option expire_tickets is true; allowed: only together with call_timeout";
    assert_eq!(error.to_string(), expected);
}
