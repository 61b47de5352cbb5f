//! The four kinds of handlers, decoding, routing and what a call offers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane::{CancelReason, Headers};
use keylane_service::{BatchCall, BatchOutcome, Bytes, Call, Launch, Outcome, Service};
use keylane_testkit::wait::until;
use serde::Deserialize;

use crate::fixture::{Member, RUNTIME, Seen, Topic, queue};

#[derive(Debug, Deserialize)]
struct Hook {
    endpoint: String,
    n: u32,
}

type Hooks = Seen<(String, u32)>;

/// Fails the first attempt of every fifth message.
fn record(hook: Hook, call: &Call<Hooks>) -> anyhow::Result<()> {
    anyhow::ensure!(!hook.n.is_multiple_of(5) || call.attempt() > 1, "unavailable");
    assert_eq!(call.key(), Some(hook.endpoint.as_bytes()));
    call.lock().push((hook.endpoint, hook.n));
    Ok(())
}

fn record_all(hooks: Vec<Hook>, batch: BatchCall<Hooks>) -> BatchOutcome {
    for (index, (hook, call)) in hooks.into_iter().zip(batch.calls()).enumerate() {
        if let Err(error) = record(hook, call) {
            return BatchOutcome::FailedAt { index, error: error.into() };
        }
    }
    BatchOutcome::Done
}

const KINDS: [fn(Service<Hook>, Hooks) -> Launch; 4] = [
    |service, seen| service.run(seen, async |hook, call| record(hook, &call)),
    |service, seen| service.run_blocking(seen, |hook, call| record(hook, &call)),
    |service, seen| service.run_batches(seen, async |hooks, call| record_all(hooks, call)),
    |service, seen| service.run_blocking_batches(seen, record_all),
];

const FAST: [(&str, &str); 3] =
    [("failure.backoff.first", "1ms"), ("failure.backoff.max", "5ms"), ("commit_interval", "5ms")];

#[test]
fn each_kind_keeps_order_by_a_field_and_dead_letters_malformed_messages_at_once() {
    for kind in KINDS {
        let (topic, seen) = (Topic::new(), Hooks::default());
        for n in 0..60 {
            let payload = match n {
                7 => "not JSON".to_owned(),
                22 => r#"{"endpoint": "e1", "n": "a secret"}"#.to_owned(),
                _ => format!(r#"{{"endpoint": "e{}", "n": {n}}}"#, n % 3),
            };
            topic.send(&format!("unrelated-{n}"), &payload);
        }
        topic.script.produce_with(queue(0), |tombstone| tombstone.with_key("e0"));
        let service = topic.service(&FAST).json().key_field("/endpoint");
        let member = Member::start(kind(service, Arc::clone(&seen)));
        topic.await_commit(61);
        member.stop();
        for key in 0..3 {
            let name = format!("e{key}");
            let seen: Vec<_> =
                seen.lock().iter().filter(|it| it.0 == name).map(|it| it.1).collect();
            let expected: Vec<_> =
                (0..60).filter(|n| n % 3 == key && ![7, 22].contains(n)).collect();
            assert_eq!(seen, expected);
        }
        let mut letters = topic.letters.letters();
        letters.sort_by_key(|letter| letter.message.offset());
        let reasons: Vec<_> = letters.iter().map(|letter| letter.reason.to_string()).collect();
        assert!(letters.len() == 3 && letters.iter().all(|it| it.attempts == 1), "{letters:?}");
        assert!(
            reasons[1].ends_with("invalid type, expected u32 at line 1 column 34"),
            "{reasons:?}"
        );
        assert!(reasons[2].contains("tombstones"), "{reasons:?}");
    }
}

#[test]
fn without_a_sink_a_malformed_message_blocks_only_its_key_and_is_not_dropped() {
    for kind in KINDS {
        let (topic, seen) = (Topic::new(), Hooks::default());
        for payload in [r#""a", "n": "x""#, r#""a", "n": 1"#, r#""b", "n": 2"#] {
            topic.send("", &format!(r#"{{"endpoint": {payload}}}"#));
        }
        let service = topic.without_sink(&FAST).json().key_field("endpoint");
        let member = Member::start(kind(service, Arc::clone(&seen)));
        until("retries", || member.metrics().failed >= 5 && member.metrics().succeeded == 1);
        assert_eq!(member.stop().unfinished, 2);
        assert_eq!(*seen.lock(), [("b".to_owned(), 2)]);
        assert_eq!(topic.script.committed(queue(0)).unwrap_or(0), 0);
    }
}

#[test]
fn any_decoder_fits_and_tombstones_are_explicit() {
    let (topic, seen) = (Topic::new(), Seen::default());
    let header = || Headers::from_iter([("account", Some("a"))]);
    for payload in [Some("7"), None, Some("seven"), Some("8")] {
        topic.script.produce_with(queue(0), |message| {
            payload
                .into_iter()
                .fold(message.with_headers(header()), |it, text| it.with_payload(text))
        });
    }
    let number = |bytes: &[u8]| anyhow::Ok(str::from_utf8(bytes)?.parse::<u8>()?);
    let service = topic.service(&FAST).decode(number).tombstones().key_header("account");
    let member = Member::start(service.run_blocking(Arc::clone(&seen), |number, call| {
        assert_eq!(call.key(), Some(&b"a"[..]));
        call.lock().push(number);
        Outcome::Done
    }));
    topic.await_commit(4);
    member.stop();
    assert_eq!((&seen.lock()[..], topic.dead_offsets()), (&[Some(7), None, Some(8)][..], vec![2]));
}

#[test]
fn raw_payloads_that_lack_the_key_field_are_delivered_unless_they_are_not_json() {
    let (topic, seen) = (Topic::new(), Seen::default());
    ["{}", "text"].into_iter().for_each(|payload| topic.send("own", payload));
    let service = topic.service(&FAST).key_field("/id");
    let member = Member::start(service.run_blocking(Arc::clone(&seen), |payload: Bytes, call| {
        call.lock().push((payload, call.key().is_some()));
        Outcome::Done
    }));
    topic.await_commit(2);
    member.stop();
    assert_eq!((&seen.lock()[..], topic.dead_offsets()), (&[("{}".into(), false)][..], vec![1]));
}

#[test]
fn a_rebalance_and_a_stop_cancel_async_and_blocking_calls() {
    let kinds: [fn(Service, Seen<CancelReason>) -> Launch; 2] = [
        |service, seen| {
            service.run(seen, async |_, call| {
                let reason = call.cancelled().await;
                call.lock().push(reason);
                Err::<(), _>("cancelled")
            })
        },
        |service, seen| {
            service.run_blocking_batches(seen, |_, call| {
                let reason = RUNTIME.block_on(call.cancelled());
                call.lock().push(reason);
                Err::<(), _>("cancelled")
            })
        },
    ];
    for kind in kinds {
        let (topic, seen) = (Topic::new(), Seen::default());
        topic.send("a", "1");
        let service = topic.service(&[("call_timeout", "false"), ("revoke_timeout", "1m")]);
        let member = Member::start(kind(service, Arc::clone(&seen)));
        until("the call", || member.metrics().delivered == 1);
        topic.script.begin_revoke(queue(0));
        topic.script.wait_for("the release", |state| state.is_released(queue(0)));
        topic.script.assign(queue(0));
        until("the redelivery", || member.metrics().delivered == 2);
        assert_eq!(member.stop().unfinished, 1);
        assert_eq!(*seen.lock(), [CancelReason::Revoked, CancelReason::Stopping]);
        assert_eq!(topic.dead_offsets(), [0; 0]);
    }
}

#[test]
fn rejections_stop_at_the_budget_and_successes_refill_it() {
    let topic = Topic::new();
    (0..10).for_each(|n| topic.send(&format!("bad-{n}"), "bad"));
    let budget = [
        ("dead_letter_budget.burst", "3"),
        ("dead_letter_budget.share", "0.5"),
        ("dead_letter_budget.interval", "24h"),
        ("circuit_breaker", "false"),
    ];
    let service = topic.service(&[&FAST[..], &budget].concat());
    let member = Member::start(service.run((), async |payload, call| match &payload[..] {
        b"bad" => call.reject("status 400"),
        _ => Ok(Outcome::Done),
    }));
    let settles_at = |letters: u64| {
        until("the letters", || member.metrics().dead_lettered >= letters);
        let failed = member.metrics().failed;
        until("more retries", || member.metrics().failed > failed + 20);
        assert_eq!(member.metrics().dead_lettered, letters);
    };
    settles_at(3);
    (0..4).for_each(|_| topic.send("good", "good"));
    settles_at(5);
    member.stop();
}

#[test]
fn a_hold_delays_one_tenant_or_everything_without_using_attempts() {
    const DELAY: Duration = Duration::from_millis(300);

    let (topic, seen) = (Topic::new(), Seen::default());
    let state = (Arc::clone(&seen), AtomicBool::new(true));
    let service = topic.service(&FAST).tenant_field("/customer");
    let member = Member::start(service.run(state, async |_, call| {
        let (seen, is_first) = call.state();
        seen.lock().push((call.key().unwrap().to_vec(), Instant::now()));
        match call.key().unwrap() {
            b"tenant" => call.hold_tenant(Duration::MAX),
            b"all" if is_first.swap(false, Ordering::Relaxed) => call.hold_all(DELAY),
            _ => Outcome::Done,
        }
    }));
    let send = |key, customer: &str| topic.send(key, &format!(r#"{{"customer": "{customer}"}}"#));
    send("tenant", "acme");
    until("the tenant's hold", || member.metrics().flow.postponed == 1);
    send("held", "acme");
    send("all", "other");
    until("the hold of all", || member.metrics().flow.postponed == 2);
    send("late", "third");
    until("the others", || member.metrics().succeeded == 2);
    assert_eq!(member.metrics().failed, 0);
    member.stop();
    let at = |key: &[u8]| seen.lock().iter().find(|it| it.0 == key).map(|it| it.1);
    assert_eq!(at(b"held"), None);
    assert!(at(b"late").unwrap() >= at(b"all").unwrap() + DELAY);
}

#[test]
fn a_handler_is_tested_as_a_function() {
    let call = Call::new(Hooks::default()).with_key("e").with_tenant("acme");
    let hook = |n| Hook { endpoint: "e".into(), n };
    assert!(record(hook(5), &call).is_err());
    let retried = call.clone().with_message(call.message().clone().with_broker_redeliveries(1));
    assert!(matches!(record_all(vec![hook(5)], BatchCall::new([retried])), BatchOutcome::Done));
    assert_eq!((call.lock().len(), call.tenant()), (1, Some(&b"acme"[..])));
    let cancelled = call.with_cancel_reason(CancelReason::Stopping);
    assert_eq!(RUNTIME.block_on(cancelled.cancelled()), CancelReason::Stopping);
}
