//! The opposite cases: bad messages that must be given up without an operator.

use keylane::{Exhausted, OrderlyStatus};

use super::*;
use crate::support::{by_prefix, runtime};

/// Sends live traffic to `busy` until `queue` is committed up to `end`.
fn await_commit_beside(script: &Script, busy: QueueId, (queue, end): (QueueId, u64)) {
    eventually("the commit, beside live traffic", || {
        send_live(script, busy, 50);
        script.committed(queue) >= Some(end)
    });
}

fn fails_at_offset_zero(message: &Message) -> Outcome {
    if message.offset().get() == 0 && !is_live(message) { Outcome::Retry } else { Outcome::Done }
}

#[test]
fn one_poison_message_on_the_only_key() {
    for exhausted in [Exhausted::Skip, Exhausted::DeadLetter] {
        let script = script();
        let end = send(&script, q(0), 10, |_| "only".into());
        let builder = builder(&script, policy().attempts_max(3).then(exhausted));
        let consumer = builder.start(listen::handler(fails_at_offset_zero)).unwrap();
        await_commit(&script, q(0), end);
        let metrics = consumer.metrics();
        assert_eq!((metrics.skipped + metrics.dead_lettered, metrics.delivered), (1, 12));
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn one_poison_message_on_a_quiet_topic_beside_a_busy_one() {
    let script = script();
    let end = send(&script, other_topic(), 10, |_| "only".into());
    let builder = builder(&script, policy().attempts_max(3));
    let consumer = builder.start(listen::handler(fails_at_offset_zero)).unwrap();
    await_commit_beside(&script, q(0), (other_topic(), end));
    assert_eq!(consumer.metrics().dead_lettered, 1);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn two_poison_messages_of_a_quiet_topic_after_one_success_there() {
    let script = script();
    let end = send(&script, other_topic(), 2, |at| at.to_string());
    let listener =
        listen::handler(|message| if is_live(message) { Outcome::Done } else { Outcome::Retry });
    let consumer = builder(&script, policy().attempts_max(3)).start(listener).unwrap();
    eventually("both wait", || {
        send_live(&script, q(0), 1);
        consumer.metrics().flow.over_budget >= 2
    });
    assert_eq!(consumer.metrics().dead_lettered, 0);
    send_live(&script, other_topic(), 1);
    await_commit(&script, other_topic(), end);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn poison_of_a_retry_queue_is_judged_by_its_original_topic() {
    let script = script();
    let retries = QueueId::new("%RETRY%billing", 0);
    script.assign(retries);
    let message = |at: u64| {
        let headers = [("RETRY_TOPIC", Some(q(0).topic()))].into_iter().collect();
        Message::new(retries, offset(at)).with_key(at.to_string()).with_headers(headers)
    };
    script.append(retries, (0..5).map(message));
    let listener =
        listen::handler(|message| if is_live(message) { Outcome::Done } else { Outcome::Retry });
    let consumer = builder(&script, policy().attempts_max(3)).start(listener).unwrap();
    await_commit_beside(&script, q(0), (retries, 5));
    assert_eq!(consumer.metrics().dead_lettered, 5);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_policy_that_stops_does_so_at_the_first_failure() {
    let script = script();
    send(&script, q(0), 1, |_| "only".into());
    send(&script, other_topic(), 1, |_| "only".into());
    let builder = builder(&script, policy().attempts_max(1).then(Exhausted::Stop));
    let consumer = builder.start(listen::handler(|_| Outcome::Retry)).unwrap();
    assert!(consumer.wait().unwrap_err().to_string().contains("attempts exhausted"));
    assert_eq!(consumer.metrics().flow.breaker_openings, 0);
}

#[test]
fn a_twentieth_of_a_backlog_that_is_invalid() {
    let is_invalid = |message: &Message| message.offset().get() % 20 == 7;
    for refusal in ["malformed", "rejected", "unroutable"] {
        let script = script();
        let end = send(&script, q(0), 10_000, |at| (at % 199).to_string());
        let builder = builder(&script, policy().give_up_after(200 * MS));
        let builder = builder.route_by(move |message| match refusal {
            "unroutable" if is_invalid(message) => Err("no such field".into()),
            _ => Ok(message.key_bytes().cloned()),
        });
        let listener = listen::handler(move |message| match refusal {
            _ if !is_invalid(message) => Outcome::Done,
            "malformed" => malformed(),
            _ => Outcome::Reject("HTTP 400".into()),
        });
        let consumer = builder.start(listener).unwrap();
        eventually(refusal, || script.committed(q(0)) == Some(end));
        assert_eq!(consumer.metrics().dead_lettered, 500, "{refusal}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_hundredth_of_an_async_listeners_backlog_with_only_a_sink() {
    let script = script();
    let end = send(&script, q(0), 6_000, |at| (at % 3).to_string());
    let listener = listen::async_each_on(runtime(), |message: Message, _| async move {
        tokio::task::yield_now().await;
        Ok(if message.offset().get() % 100 == 7 { malformed() } else { Outcome::Done })
    });
    let consumer = builder(&script, policy()).start(listener).unwrap();
    await_commit(&script, q(0), end);
    assert_eq!(consumer.metrics().dead_lettered, 60);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_backfill_in_which_an_invalid_message_waits_during_a_long_postponement() {
    let script = script();
    send(&script, q(0), BURST + 1, |at| at.to_string());
    send(&script, q(0), 100, |_| "live/only".into());
    let is_first = AtomicBool::new(true);
    let listener = listen::handler(move |message| match is_live(message) {
        true if is_first.swap(false, Ordering::Relaxed) => Outcome::TryLater(SECOND),
        true => Outcome::Done,
        false => malformed(),
    });
    let builder = builder(&script, policy()).stop_at_end(true).stall_after(SECOND / 2);
    let consumer = builder.start(listener).unwrap();
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().dead_lettered, BURST + 1);
}

#[test]
fn one_percent_poison_beside_transient_failures_in_live_traffic() {
    let script = script();
    let listener = listen::each(|message, context| {
        let at = message.offset().get();
        let fails = at % 100 == 50 || (at % 20 == 3 && context.attempt() == 1);
        Ok(if fails && at < 5_000 { Outcome::Retry } else { Outcome::Done })
    });
    let consumer = builder(&script, policy().attempts_max(3)).start(listener).unwrap();
    await_commit_beside(&script, q(0), (q(0), 5_000));
    assert_eq!(consumer.metrics().dead_lettered, 50);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_thousand_invalid_messages_of_one_key_beside_healthy_traffic() {
    let script = script();
    let end = send(&script, q(0), 1_000, |_| "broken".into());
    let listener =
        listen::handler(|message| if is_live(message) { Outcome::Done } else { malformed() });
    let consumer = builder(&script, policy()).start(listener).unwrap();
    await_commit_beside(&script, q(0), (q(0), end));
    assert_eq!(consumer.metrics().dead_lettered, 1_000);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_dead_tenant_drains_also_on_a_topic_of_its_own() {
    let failures: [fn() -> Outcome; 2] = [|| Outcome::Retry, || Outcome::unavailable("503", None)];
    let run = |queue, keys, fail: fn() -> Outcome| {
        let script = script();
        let end = send(&script, queue, 8, |at| format!("dead/{}", at % keys));
        let builder = builder(&script, policy().give_up_after(300 * MS)).tenants(by_prefix());
        let listener =
            listen::handler(move |message| if is_live(message) { Outcome::Done } else { fail() });
        let consumer = builder.start(listener).unwrap();
        eventually("the tenant's messages", || {
            send_live(&script, q(0), 1);
            script.committed(queue) >= Some(end)
        });
        assert_eq!(consumer.metrics().dead_lettered, 8);
        consumer.stop(PATIENCE).unwrap();
    };
    std::thread::scope(|scope| {
        for fail in failures {
            for (queue, keys) in [(q(0), 8), (other_topic(), 8), (other_topic(), 2)] {
                scope.spawn(move || run(queue, keys, fail));
            }
        }
    });
}

#[test]
fn an_orderly_poison_message_while_rebalances_interrupt_every_wait() {
    let script = script();
    let end = send(&script, q(0), 3, |_| "only".into());
    let listener = listen::orderly(|messages, _| match messages[0].offset().get() {
        0 => OrderlyStatus::SuspendCurrentQueueAMoment,
        _ => OrderlyStatus::Success,
    });
    let consumer = builder(&script, policy().attempts_max(1)).start(listener).unwrap();
    let mut calls = 0;
    eventually("the commit", || {
        let metrics = consumer.metrics();
        if metrics.failed > calls && metrics.dead_lettered == 0 {
            calls = metrics.failed;
            script.begin_revoke(q(0));
            script.wait_for("the release", |state| state.is_released(q(0)));
            script.assign(q(0));
        }
        script.committed(q(0)) == Some(end)
    });
    consumer.stop(PATIENCE).unwrap();
}
