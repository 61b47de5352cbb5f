//! What the log shows: lasting failures and losses as errors, at a bounded rate, and no keys.

use keylane::source::{ResetCause, SourceError};
use keylane::{
    CircuitBreaker, Consumer, ConsumerBuilder, Effect, Event, Exhausted, FailurePolicy, Outcome,
    Rule, Subject, listen,
};
use keylane_testkit::script::Script;
use log::Level;

use crate::support::*;

mod quotes;

const ADDRESS: &str = "ann@example.com";

/// Returns a builder for one assigned queue with these keys, and what the consumer will log.
fn logging(name: &str, keys: &[&'static str]) -> (Script, ConsumerBuilder, Lines) {
    let script = Script::new();
    script.store(q(0), watermark(0));
    for key in keys {
        script.produce(q(0), *key, "payload");
    }
    script.assign(q(0));
    let builder = Consumer::builder(script.source()).shards(2).thread_name(name);
    (script, builder.commit_interval(MS).failure(fast()), logged_by(name))
}

fn fast() -> FailurePolicy {
    FailurePolicy::default().backoff(MS, MS)
}

/// Returns what `env_logger::init()` would print.
fn errors(lines: &Lines) -> Vec<String> {
    let errors = lines.all().into_iter().filter(|(level, _)| *level == Level::Error);
    errors.map(|(_, line)| line).collect()
}

fn wait_for_error(lines: &Lines, text: &str) -> String {
    lines.wait_for(text, |(level, line)| *level == Level::Error && line.contains(text)).1
}

#[test]
fn a_listener_that_always_fails_is_one_error_however_often_it_is_retried() {
    let policies = [("retried-often", fast()), ("retried-rarely", no_retry())];
    for (name, policy) in policies {
        let (_script, builder, lines) = logging(name, &["a", "b", "c"]);
        let listener = listen::handler(|_| Err::<(), _>("no database"));
        let consumer = builder.failure(policy).stall_after(100 * MS).start(listener).unwrap();
        let line = wait_for_error(&lines, "keys that keep failing");
        assert!(line.contains("it/0 offset") && line.contains("no database"), "{line}");
        if name == "retried-often" {
            let failed = consumer.metrics().failed;
            eventually("more failures", || consumer.metrics().failed > failed + 600);
        }
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(errors(&lines), [line]);
    }
}

#[test]
fn an_open_breaker_failing_commits_and_a_source_outage_are_errors_once_they_last() {
    let (script, builder, lines) = logging("outages", &["a", "b", "c", "fine"]);
    script.fail_commits(1_000, &SourceError::retryable("no coordinator"));
    script.store(q(1), watermark(0));
    script.hole(q(1), 5);
    script.assign(q(1));
    let builder = builder.circuit_breaker(CircuitBreaker::default().failures(2));
    let listener = listen::handler(|_| Err::<(), _>("no database"));
    let consumer = builder.stall_after(100 * MS).start(listener).unwrap();
    wait_for_error(&lines, "circuit breaker");
    wait_for_error(&lines, "no coordinator");
    script.go_away(&SourceError::retryable("connection refused"));
    wait_for_error(&lines, "connection refused");
    _ = consumer.stop(MS);
}

#[test]
fn failures_that_a_retry_cures_a_rebalance_and_deliberate_skips_are_no_errors() {
    let (script, builder, lines) = logging("transient", &["a"; 20]);
    script.fail_commits(2, &SourceError::retryable("no coordinator"));
    script.fail_polls(2, &SourceError::retryable("connection refused"));
    let listener = listen::per_shard(|_| Flaky);
    let consumer = builder.start(listener).unwrap();
    script.wait_for("the commit", |state| state.committed(q(0)) == Some(watermark(20)));
    script.reset(q(0), ResetCause::moved(position(20)));
    script.lose(q(0));
    lines.wait_for("the loss", |(_, line)| line.contains("it/0: lost"));
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(errors(&lines), [""; 0]);
    assert!(lines.count(|(level, line)| *level == Level::Warn && line.contains("deadlock")) > 0);
}

/// Fails twice for each message, and then skips it.
struct Flaky;

impl keylane::Listener for Flaky {
    fn on_message(
        &mut self,
        _: &keylane::Message,
        context: &mut keylane::Context<'_>,
    ) -> keylane::Handled {
        if context.attempt() < 3 {
            Err("a deadlock".into())
        } else {
            Ok(Outcome::Skip("old".into()))
        }
    }
}

#[test]
fn a_long_pause_is_no_error() {
    let (script, builder, lines) = logging("pausing", &[]);
    let consumer = builder.stall_after(50 * MS).start(listen::handler(|_| Outcome::Done)).unwrap();
    consumer.pause();
    script.produce(q(0), "a", "payload");
    lines.wait_until("reminders", |all| {
        all.iter().filter(|(_, line)| line.contains("`keylane resume`), for")).count() >= 4
    });
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(errors(&lines), [""; 0]);
}

#[test]
fn messages_that_retention_deletes_unread_are_an_error() {
    let (script, builder, lines) = logging("retention", &["a"; 10]);
    script.trim(q(0), position(7));
    let consumer = builder.stop_at_end(true).start(listen::handler(|_| Outcome::Done)).unwrap();
    assert_eq!(consumer.wait().unwrap().finished, 3);
    let [line] = &errors(&lines)[..] else { panic!("{:#?}", lines.all()) };
    assert!(line.ends_with("the broker has deleted 7 unfinished offsets"), "{line}");
}

#[test]
fn messages_that_are_given_up_are_errors_at_a_bounded_rate() {
    for (name, then) in [("skipping", Exhausted::Skip), ("lettering", Exhausted::DeadLetter)] {
        let (script, builder, lines) = logging(name, &[]);
        for at in 0..1_500 {
            script.produce(q(0), "a", if at % 100 == 50 { "poison" } else { "fine" });
        }
        let builder = builder.failure(fast().attempts_max(1).then(then));
        // Nothing may delay giving up, so that all of it falls into one period of the limit.
        let builder = builder.circuit_breaker(None).dead_letter_budget(None);
        let listener = listen::handler(|message| match message.payload() {
            Some(b"poison") => Err("invalid"),
            _ => Ok(()),
        });
        let builder = builder.dead_letters(Letters::default()).stop_at_end(true);
        builder.start(listener).unwrap().wait().unwrap();
        let errors = errors(&lines);
        assert_eq!(errors.len(), 11, "{errors:#?}");
        assert!(errors[10].contains(": 5 more, logged at debug level"), "{errors:#?}");
    }
}

#[test]
fn an_observer_that_always_panics_is_logged_at_a_bounded_rate() {
    let (_script, builder, lines) = logging("observing", &["a"; 200]);
    let builder = builder.observer(|_: &Event| panics("broken")).stop_at_end(true);
    builder.start(listen::handler(|_| Outcome::Skip(String::new()))).unwrap().wait().unwrap();
    assert!((10..=12).contains(&errors(&lines).len()), "{:#?}", errors(&lines));
}

#[test]
fn a_stop_with_an_error_is_logged_unless_the_application_has_requested_it() {
    let listener = || listen::handler(|_| Outcome::Stop("out of balance".into()));
    let (_script, builder, lines) = logging("unattended", &["a"]);
    let _consumer = builder.start(listener()).unwrap();
    wait_for_error(&lines, "out of balance");

    let (_script, builder, lines) = logging("attended", &["a"]);
    let (latch, release) = (Latch::new(), Latch::new());
    let (entered, wait) = (latch.clone(), release.clone());
    let listener = listen::handler(move |_| {
        entered.open();
        wait.pass();
        Outcome::Done
    });
    let consumer = builder.start(listener).unwrap();
    latch.pass();
    assert!(consumer.stop(50 * MS).unwrap_err().is_deadline());
    lines.wait_for("the end", |(_, line)| line.starts_with("stopped in"));
    release.open();
    assert!(errors(&lines).iter().all(|line| !line.contains("timed out")), "{:#?}", lines.all());
}

#[test]
fn keys_are_in_events_health_and_reports_but_not_in_the_log_or_in_errors() {
    let (script, builder, lines) = logging("private", &[ADDRESS]);
    let (events, latch) = (Events::default(), Latch::new());
    let stuck = latch.clone();
    let listener = listen::handler(move |message| match message.offset().get() {
        0 => Ok(Outcome::Skip("old".into())),
        1 => Err("no mailbox"),
        2 => {
            stuck.pass();
            Ok(Outcome::Done)
        }
        _ => Ok(Outcome::Stop("enough".into())),
    });
    let builder = builder.observer(events.clone()).stall_after(50 * MS).stop_timeout(100 * MS);
    let consumer = builder.shards(4).batch_max(1).start(listener).unwrap();
    let rule = Rule::new(Subject::key(format!("paused-{ADDRESS}")), Effect::Pause);
    consumer.set_rules(vec![rule]).unwrap();
    script.produce(q(0), ADDRESS, "fails");
    script.produce(q(0), format!("\"stuck\" {ADDRESS}"), "hangs");
    wait_for_error(&lines, "keys that keep failing: 1, such as it/0 offset 1, key (hidden)");
    wait_for_error(&lines, "the call for it/0 offset 2, key (hidden), on shard");
    eventually("health names the key", || consumer.health().to_string().contains(ADDRESS));
    script.produce(q(0), format!("last-{ADDRESS}"), "stops");
    let error = consumer.wait().unwrap_err();
    lines.wait_for("the end", |(_, line)| line.starts_with("stopped in"));
    latch.open();

    let mut logged: Vec<_> = lines.all().into_iter().map(|(_, line)| line).collect();
    assert!(logged.iter().any(|line| line == "rules in force: 1"), "{logged:#?}");
    logged.extend([error.to_string(), format!("{error:?}")]);
    logged.retain(|line| line.contains("example"));
    assert_eq!(logged, [""; 0]);

    let mut report = error.report().unwrap().clone();
    assert!(report.abandoned[0].key.to_string().contains(ADDRESS));
    report.hot_keys.truncate(1);
    report.hot_keys[0].busy = 60 * SECOND;
    let text = report.to_string();
    assert!(text.contains("key (hidden) took 60.0s") && !text.contains("example"), "{text}");
    let failed = events.wait_for("a failure", |event| matches!(event, Event::Failed { .. }));
    assert!(failed.to_string().contains(ADDRESS), "{failed}");
}

#[test]
fn an_open_ticket_and_a_standstill_are_logged_without_their_key() {
    let (_script, builder, lines) = logging("tickets", &[ADDRESS; 20]);
    let tickets = parking_lot::Mutex::new(Vec::new());
    let listener = listen::each(move |_, context| {
        let (ticket, deferred) = context.defer();
        tickets.lock().push(ticket);
        Ok(deferred)
    });
    let consumer = builder.span_max(4).stall_after(50 * MS).start(listener).unwrap();
    wait_for_error(&lines, "the ticket for it/0 offset 0, key (hidden), is not settled");
    wait_for_error(&lines, "span_max, behind offset 0, key (hidden)");
    assert_eq!(consumer.health().to_string().matches(ADDRESS).count(), 2);
    _ = consumer.stop(MS);
    assert_eq!(lines.count(|(_, line)| line.contains("example")), 0, "{:#?}", lines.all());
}

#[test]
fn log_keys_puts_keys_in_the_log_unless_hide_keys_is_set() {
    for (name, hides, key) in
        [("keyed", false, "\"ann@example.com\""), ("unkeyed", true, "(hidden)")]
    {
        let (_script, builder, lines) = logging(name, &[ADDRESS]);
        let builder = builder.log_keys(true).hide_keys(hides).stall_after(50 * MS);
        let consumer = builder.start(listen::handler(|_| Err::<(), _>("no mailbox"))).unwrap();
        wait_for_error(&lines, &format!("such as it/0 offset 0, key {key}: no mailbox"));
        let warning = format!("offset 0, key {key}, shard");
        assert!(lines.count(|(_, line)| line.contains(&warning)) > 0, "{:#?}", lines.all());
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn every_kind_of_listener_logs_its_lasting_failure_and_no_key() {
    for (index, kind) in Kind::ALL.into_iter().chain([Kind::PerShard]).enumerate() {
        let (rig, name) = (Rig::with_queues(1), format!("kind{index}-"));
        let lines = logged_by(&name);
        rig.produce(q(0), ADDRESS);
        let builder = rig.builder().thread_name(name).stall_after(50 * MS);
        let consumer = kind.start(&rig, builder, |_| Step::Fail);
        wait_for_error(&lines, "keys that keep failing: 1, such as it/0 offset 0, key (hidden)");
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(lines.count(|(_, line)| line.contains("example")), 0, "{kind:?}");
    }
}
