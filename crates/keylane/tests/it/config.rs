//! G10: invalid options are rejected with a clear message, before anything is started.

use std::time::Duration;

use keylane::source::{FetchLimits, SourceError, SourceEvent, SourceWaker};
use keylane::{Consumer, ConsumerBuilder, Exhausted, FailurePolicy, Outcome, listen};
use keylane_source::wrapper::{EmptySource, Wrapper};

use crate::support::{MS, Rig, SECOND, q, threads_match};

/// A source that must not be touched.
struct Untouched(EmptySource);

impl Wrapper for Untouched {
    type Inner = EmptySource;

    fn inner(&self) -> &EmptySource {
        &self.0
    }

    fn inner_mut(&mut self) -> &mut EmptySource {
        &mut self.0
    }

    fn wrap_poll(
        &mut self,
        _: FetchLimits,
        _: Duration,
        _: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        unreachable!()
    }

    fn wrap_waker(&self) -> SourceWaker {
        unreachable!()
    }

    fn wrap_close(&mut self, _: Duration, _: &mut Vec<SourceEvent>) -> Result<(), SourceError> {
        unreachable!()
    }
}

/// Returns the error that `start` reports for these options. The factory must not be called.
#[track_caller]
fn rejected(options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> String {
    let builder = options(Consumer::builder(Untouched(EmptySource)).thread_name("rejected"));
    let listener = listen::per_shard(|_| -> Never { unreachable!() });
    let error = builder.start(listener).expect_err("it cannot work");
    assert!(error.is_config() && !error.is_deadline() && !error.is_source());
    assert!(error.report().is_none());
    assert_eq!(format!("{error:?}"), format!("Error({error})"));
    error.to_string()
}

struct Never;

impl keylane::Listener for Never {
    fn on_message(
        &mut self,
        _: &keylane::Message,
        _: &mut keylane::Context<'_>,
    ) -> keylane::Handled {
        unreachable!()
    }
}

/// A function that sets invalid options, and the expected error message.
type Wrong = (fn(ConsumerBuilder) -> ConsumerBuilder, &'static str);

#[test]
fn sizes_of_zero_or_above_their_limits_are_rejected_with_a_reason() {
    let all: [Wrong; 19] = [
        (|b| b.shards(0), "option shards is 0; allowed: 1..=4096"),
        (|b| b.shards(1_000_000), "option shards is 1000000; allowed: 1..=4096"),
        (|b| b.channel_capacity(0), "option channel_capacity is 0; allowed: 1..=1048576"),
        (
            |b| b.channel_capacity(1 << 21),
            "option channel_capacity is 2097152; allowed: 1..=1048576",
        ),
        (|b| b.batch_max(0), "option batch_max is 0; allowed: 1..=65536"),
        (|b| b.batch_max(65_537), "option batch_max is 65537; allowed: 1..=65536"),
        (|b| b.fetch_max(0), "option fetch_max is 0; allowed: 1..=1048576"),
        (|b| b.fetch_bytes_max(0), "option fetch_bytes_max is 0; allowed: 1..=1099511627776"),
        (|b| b.in_flight_max(0), "option in_flight_max is 0; allowed: 1..=100000000"),
        (
            |b| b.in_flight_bytes_max(0),
            "option in_flight_bytes_max is 0; allowed: 1..=1099511627776",
        ),
        (|b| b.queue_in_flight_max(0), "option queue_in_flight_max is 0; allowed: 1..=10000"),
        (
            |b| b.in_flight_max(10).queue_in_flight_max(11),
            "option queue_in_flight_max is 11; allowed: 1..=10 (the option in_flight_max)",
        ),
        (|b| b.span_max(0), "option span_max is 0; allowed: 1..=4294967296"),
        (|b| b.commit_count(0), "option commit_count is 0; allowed: 1..=18446744073709551615"),
        (|b| b.stack_size(1), "option stack_size is 1; allowed: 16384..=1073741824"),
        (
            |b| b.stack_size(usize::MAX),
            "option stack_size is 18446744073709551615; allowed: 16384..=1073741824",
        ),
        (
            |b| b.thread_name(""),
            "option thread_name is \"\"; allowed: a name without NUL, not empty",
        ),
        (
            |b| b.thread_name("a\0b"),
            "option thread_name is \"a\\0b\"; allowed: a name without NUL, not empty",
        ),
        (
            |b| b.failure(FailurePolicy::default().attempts_max(0).then(Exhausted::Skip)),
            "option failure.attempts_max is 0; allowed: 1..=4294967295",
        ),
    ];
    for (options, sentence) in all {
        assert_eq!(rejected(options), sentence);
    }
    assert!(threads_match("rejected", |count| count == 0));
}

#[test]
fn times_of_zero_or_above_their_limits_are_rejected_with_a_reason() {
    let day = 24 * 3_600 * SECOND;
    assert_eq!(
        rejected(|b| b.commit_interval(Duration::ZERO)),
        "option commit_interval is 0ns; allowed: 1ms..=3600s"
    );
    assert_eq!(
        rejected(|b| b.commit_interval(day)),
        "option commit_interval is 86400s; allowed: 1ms..=3600s"
    );
    assert_eq!(rejected(|b| b.linger(day)), "option linger is 86400s; allowed: 0ns..=3600s");
    assert_eq!(
        rejected(|b| b.revoke_timeout(Duration::ZERO)),
        "option revoke_timeout is 0ns; allowed: 1ms..=3600s"
    );
    assert_eq!(
        rejected(|b| b.stop_timeout(Duration::ZERO)),
        "option stop_timeout is 0ns; allowed: 1ms..=3600s"
    );
    assert_eq!(
        rejected(|b| b.stall_after(Duration::ZERO)),
        "option stall_after is 0ns; allowed: 1ms..=86400s"
    );
    let backoff = |first, max| FailurePolicy::default().backoff(first, max);
    assert_eq!(
        rejected(|b| b.failure(backoff(Duration::ZERO, SECOND))),
        "option failure.backoff.first is 0ns; allowed: 1ms..=3600s"
    );
    assert_eq!(
        rejected(|b| b.failure(backoff(SECOND, MS))),
        "option failure.backoff.max is 1ms; allowed: 1s..=3600s"
    );
    assert_eq!(
        rejected(|b| b.failure(backoff(SECOND, day))),
        "option failure.backoff.max is 86400s; allowed: 1s..=3600s"
    );
}

#[test]
fn what_does_not_fit_together_is_rejected_by_a_sentence() {
    for jitter in [-0.1, 1.5, f64::NAN, f64::INFINITY] {
        assert_eq!(
            rejected(|b| b.failure(FailurePolicy::default().jitter(jitter))),
            format!("option failure.jitter is {jitter}; allowed: 0.0..=1.0")
        );
    }
    assert_eq!(
        rejected(|b| b.failure(FailurePolicy::default().attempts_max(3))),
        "option failure.then is DeadLetter without a dead-letter sink; allowed: Skip, Stop, or \
         DeadLetter together with the option dead_letters"
    );
    assert!(threads_match("rejected", |count| count == 0));
}

#[test]
fn a_consumer_works_with_every_size_set_to_one() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..100).map(|n| n.to_string()));
    let policy = FailurePolicy::default().backoff(MS, MS).attempts_max(1).then(Exhausted::Skip);
    let builder = rig
        .builder()
        .shards(1)
        .channel_capacity(1)
        .batch_max(1)
        .fetch_max(1)
        .fetch_bytes_max(1)
        .in_flight_max(1)
        .in_flight_bytes_max(1)
        .queue_in_flight_max(1)
        .span_max(1)
        .commit_count(1)
        .commit_interval(MS)
        .failure(policy)
        .stack_size(16 << 10);
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 100);
    assert_eq!(consumer.metrics().in_flight_max, 1);
    rig.stop(&consumer);
    assert!(rig.offsets(q(0)).into_iter().eq(0..100));
}

#[test]
fn a_source_without_queues_is_a_consumer_that_waits() {
    let rig = Rig::new();
    let consumer = rig.builder().start(rig.done()).unwrap();
    rig.script.wait_for("polls", |state| state.polls() > 1);
    let report = rig.stop(&consumer);
    assert!(report.queues.is_empty() && report.all_committed());
}

#[test]
fn a_consumer_without_a_message_does_nothing_else() {
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().start(rig.each(|_, _| Ok(Outcome::Done))).unwrap();
    rig.script.wait_for("the start", |state| state.position(q(0)).is_some());
    rig.stop(&consumer);
    assert!(rig.script.commits(q(0)).is_empty());
}
