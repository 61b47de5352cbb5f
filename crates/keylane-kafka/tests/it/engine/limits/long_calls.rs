//! A member joins while a call runs for longer than the session timeout and `stall_after`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane::{Consumer, ConsumerBuilder, Event, Outcome, Output, listen};
use keylane_kafka::{KafkaSource, KafkaSourceBuilder};

use crate::engine::{STOP, Stage};
use crate::fetch::COOPERATIVE;
use crate::observed::{Shared, events, wait_for};

const SESSION: Duration = Duration::from_secs(3);

/// Two members, of which the first is in a stalled call when the second one joins.
struct Handover {
    first: Consumer,
    second: Consumer,
    /// The events of the first member.
    events: Shared<Event>,
    /// The partition and offset of each call that has ended.
    applied: Shared<(u32, u64)>,
    may_end: Arc<AtomicBool>,
}

impl Handover {
    /// Returns once the first member's revocation has begun. The topic has two partitions, whose
    /// first messages hang.
    fn begin(
        stage: &Stage,
        source: KafkaSourceBuilder,
        options: fn(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Self {
        let (observer, events) = events();
        let applied = Shared::default();
        let may_end = Arc::new(AtomicBool::new(false));
        let outputs = format!("{}-outputs", stage.broker.topic);
        stage.broker.create(&outputs, 1, &[]);
        let start = |builder: ConsumerBuilder, may_end: Arc<AtomicBool>| {
            let applied = Arc::clone(&applied);
            let outputs = outputs.clone();
            let listener = listen::each(move |message, _| {
                wait_for("the call may end", || may_end.load(Ordering::Relaxed));
                applied.lock().push((message.queue().index(), message.offset().get()));
                Ok(Outcome::DoneWith(vec![Output::copy_of(&outputs, message)]))
            });
            builder.start(listener).unwrap()
        };
        stage.broker.fill(0, 0..2);
        stage.broker.fill(1, 0..2);
        // Each partition has one key, and a thread of its own.
        let builder = || {
            let source = source.clone().build().unwrap();
            Consumer::in_mode(keylane::Mode::QueueLocked, source).shards(2).batch_max(1)
        };
        let first = options(builder().stall_after(Duration::from_millis(200)).observer(observer));
        let first = start(first, Arc::clone(&may_end));
        let is_stalled = |event: &&Event| matches!(event, Event::Stalled { .. });
        wait_for("both calls stall", || events.lock().iter().filter(is_stalled).count() >= 2);
        let second = start(builder(), Arc::new(AtomicBool::new(true)));
        let handover = Self { first, second, events, applied, may_end };
        handover.wait_for("the rebalance", |event| matches!(event, Event::Revoking { .. }));
        handover
    }

    #[track_caller]
    fn wait_for(&self, what: &str, is_it: impl Fn(&Event) -> bool) {
        wait_for(what, || self.events.lock().iter().any(&is_it));
    }

    fn end_calls(&self) {
        self.may_end.store(true, Ordering::Relaxed);
    }
}

fn with_each_protocol(test: &str, run: impl Fn(&Stage, KafkaSourceBuilder) + Sync) {
    let eager = ("partition.assignment.strategy", "range");
    std::thread::scope(|scope| {
        for protocol in [Some(eager), Some(COOPERATIVE), None] {
            let stage = Stage::new(test, 2, &[]);
            let broker = &stage.broker;
            let source = match protocol {
                Some((name, value)) => broker.source().set(name, value),
                None => KafkaSource::builder(&broker.servers, &broker.topic)
                    .subscribe([&broker.topic])
                    .set("group.protocol", "consumer"),
            };
            let run = &run;
            scope.spawn(move || run(&stage, source));
        }
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_key_keeps_its_order_while_a_call_outlasts_the_session() {
    with_each_protocol("outlasts-session", |stage, source| {
        let handover = Handover::begin(stage, source, |builder| builder);
        std::thread::sleep(SESSION * 3 / 2);
        handover.end_calls();
        handover.wait_for("the release", |event| matches!(event, Event::Revoked { .. }));
        stage.until_committed(2);
        handover.first.stop(STOP).unwrap();
        handover.second.stop(STOP).unwrap();
        let mut applied = handover.applied.lock().clone();
        applied.sort_by_key(|(partition, _)| *partition);
        assert_eq!(applied, [(0, 0), (0, 1), (1, 0), (1, 1)], "{:?}", handover.events.lock());
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_hung_call_delays_a_rebalance_only_until_the_poll_interval_or_the_call_timeout() {
    let unchanged: fn(ConsumerBuilder) -> ConsumerBuilder = |builder| builder;
    let rows = [
        ("5000", unchanged, "max.poll.interval.ms"),
        ("300000", |builder| builder.call_timeout(Duration::from_secs(1)), "call_timeout"),
    ];
    for (poll_interval, options, setting) in rows {
        let stage = Stage::new("hung-call", 2, &[]);
        let source = stage.broker.source().set("max.poll.interval.ms", poll_interval);
        let handover = Handover::begin(&stage, source, options);
        handover.wait_for(setting, |event| {
            matches!(event, Event::RevokeWaitEnded { setting: named, .. } if *named == setting)
        });
        wait_for("the second member works", || handover.second.metrics().succeeded >= 2);
        handover.end_calls();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_stop_during_the_wait_keeps_its_own_timeout() {
    with_each_protocol("stop-in-wait", |stage, source| {
        let handover = Handover::begin(stage, source, |builder| builder);
        let began = Instant::now();
        let error = handover.first.stop(Duration::from_secs(1)).unwrap_err();
        assert!(began.elapsed() < STOP, "{:?}: {error}", began.elapsed());
        wait_for("the second member takes over", || handover.second.metrics().succeeded == 4);
        handover.end_calls();
    });
}
