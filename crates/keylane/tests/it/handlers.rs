//! Listeners from plain functions.

use std::rc::Rc;
use std::thread::{ThreadId, current};

use anyhow::Context;
use keylane::{Consumer, Event, Exhausted, IntoListener, Message, Mode, OrderlyStatus, listen};

use crate::support::*;

fn parse(message: &Message) -> anyhow::Result<()> {
    str::from_utf8(message.key().unwrap_or_default())?.parse::<u8>().context("bad account")?;
    Ok(())
}

/// Consumes a good key, a bad one and a good one, and returns why the second was skipped.
fn failure_of(listener: impl IntoListener) -> String {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["1", "x", "3"]);
    let policy = keylane::FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let consumer = rig.builder().shards(1).failure(policy).start(listener).unwrap();
    rig.wait_for_commit(q(0), 3);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(consumer.metrics().succeeded, 2);
    match rig.events.wait_for("the skip", |it| matches!(it, Event::Skipped { .. })) {
        Event::Skipped { reason, .. } => reason,
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_of_any_type_is_a_failed_attempt_with_its_causes() {
    let reasons = [
        failure_of(listen::handler(parse)),
        failure_of(listen::async_handler((), async |message, ()| parse(&message))),
        failure_of(listen::stateful(|_| Ok(()), |message, ()| parse(message))),
        failure_of(listen::try_orderly(|messages, _| {
            parse(&messages[0])?;
            Ok(OrderlyStatus::Success)
        })),
    ];
    for reason in reasons {
        assert!(reason.contains("bad account: invalid digit"), "{reason}");
    }
}

/// Not `Send`. It logs its calls when it is dropped.
struct Connection {
    thread: Rc<ThreadId>,
    calls: usize,
    closed: Log<usize>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        assert_eq!(*self.thread, current().id());
        self.closed.push(self.calls);
    }
}

#[test]
fn a_state_stays_on_its_thread_and_is_dropped_after_a_panic_and_at_the_stop() {
    let closed = Log::default();
    let log = closed.clone();
    let open =
        move |_| Ok(Connection { thread: current().id().into(), calls: 0, closed: log.clone() });
    let reason = failure_of(listen::stateful(open, |message, connection| {
        connection.calls += 1;
        parse(message).inspect_err(|_| panics("torn"))
    }));
    assert!(reason.contains("torn"), "{reason}");
    assert_eq!(closed.all(), [2, 1]);
}

#[test]
fn a_state_per_thread_is_rejected_where_shards_have_no_thread() {
    let builder = Consumer::in_mode(Mode::QueueLocked, Rig::new().script.source());
    let error = builder.start(listen::stateful(|_| Ok(()), |it, ()| parse(it))).unwrap_err();
    assert!(error.is_config() && error.to_string().contains("listen::per_shard"), "{error}");
}
