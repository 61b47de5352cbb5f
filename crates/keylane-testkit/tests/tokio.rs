//! The test kit with an async listener on a current-thread runtime.

use std::time::Duration;

use keylane::source::SourceError;
use keylane::{Consumer, Outcome, QueueId, Watermark, listen};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use keylane_testkit::script::Script;
use keylane_testkit::wait;

#[tokio::test]
async fn an_async_listener_runs_while_the_test_waits() {
    let (script, queue) = (Script::new(), QueueId::new("orders", 0));
    script.assign(queue);
    for payload in ["good", "bad", "good"] {
        script.produce(queue, "account-7", payload);
    }
    let dead = MemoryDeadLetters::new();
    dead.fail_sends(1, &SourceError::retryable("unavailable"));
    let listener = listen::async_each(|message, _| async move {
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(match message.payload() {
            Some(b"bad") => Outcome::DeadLetter("malformed".into()),
            _ => Outcome::Done,
        })
    });
    let consumer =
        Consumer::builder(script.source()).dead_letters(dead.clone()).start(listener).unwrap();

    wait::until_async("a dead letter", || !dead.letters().is_empty()).await;
    script.wait_for_async("the commit", |state| state.committed(queue) == Watermark::new(3)).await;
    consumer.stopper().stop();
    consumer.stopped().await.unwrap();

    let offsets: Vec<_> = dead.letters().iter().map(|dead| dead.message.offset().get()).collect();
    assert_eq!(offsets, [1]);
}

#[tokio::test]
async fn an_async_wait_times_out() {
    assert!(!Script::new().wait_until_async(|_| false, Duration::from_millis(10)).await);
}
