//! The manual's table of cancellation reasons: whether a success is committed, and when a future is
//! dropped.

use std::time::Duration;

use keylane::source::SourceEvent;
use keylane::{
    BatchOutcome, CancelReason, Consumer, ConsumerBuilder, Event, Message, OrderlyStatus, Outcome,
    listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// A listener whose first call waits for its cancellation and for `latch`, and then returns a success
/// without its write. Later calls write.
#[derive(Clone)]
struct Fixture {
    script: Script,
    events: Log<Event>,
    calls: Log<()>,
    reasons: Log<CancelReason>,
    latch: Latch,
    /// The queue of each message that was written.
    written: Log<u32>,
    /// The futures that were dropped before their end.
    dropped: Log<()>,
}

struct ReportsDrop(Option<Log<()>>);

impl Drop for ReportsDrop {
    fn drop(&mut self) {
        if let Some(log) = &self.0 {
            log.push(());
        }
    }
}

impl Fixture {
    /// Each queue has one message.
    fn new(queues: u32) -> Self {
        let script = Script::new();
        script.keep_metadata(4_096);
        for queue in 0..queues {
            script.produce(q(queue), queue.to_string(), "payload");
            script.assign(q(queue));
        }
        Self {
            script,
            events: Log::default(),
            calls: Log::default(),
            reasons: Log::default(),
            latch: Latch::new(),
            written: Log::default(),
            dropped: Log::default(),
        }
    }

    /// Writes the messages, unless this is the first call.
    fn writes(&self, messages: &[Message]) -> bool {
        self.calls.push(());
        let is_later = self.calls.len() > 1;
        if is_later {
            for message in messages {
                self.written.push(message.queue().index());
            }
        }
        is_later
    }

    fn may_return(&self, reason: impl Fn() -> Option<CancelReason>) -> bool {
        if self.reasons.len() == 0
            && let Some(reason) = reason()
        {
            self.reasons.push(reason);
        }
        self.latch.is_open()
    }

    fn block(&self, messages: &[Message], reason: impl Fn() -> Option<CancelReason>) {
        if !self.writes(messages) {
            eventually("the latch", || self.may_return(&reason));
        }
    }

    async fn wait(self, messages: &[Message], reason: impl Fn() -> Option<CancelReason>) {
        if self.writes(messages) {
            return;
        }
        let mut guard = ReportsDrop(Some(self.dropped.clone()));
        while !self.may_return(&reason) {
            tokio::time::sleep(MS).await;
        }
        guard.0 = None;
    }

    /// Returns once the first call is running.
    fn start(
        &self,
        kind: Kind,
        options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Consumer {
        let events = self.events.clone();
        let builder = Consumer::builder(self.script.source())
            .shards(1)
            .commit_interval(5 * MS)
            .revoke_timeout(PATIENCE)
            .observer(move |event: &Event| events.push(event.clone()));
        let builder = options(builder);
        let this = self.clone();
        let started = match kind {
            Kind::Each | Kind::PerShard => builder.start(listen::each(move |message, context| {
                this.block(std::slice::from_ref(message), || context.cancel_reason());
                Ok(Outcome::Done)
            })),
            Kind::Batches => builder.start(listen::batches(move |batch| {
                this.block(batch, || batch.cancel_reason());
                Ok(BatchOutcome::Done)
            })),
            Kind::Orderly => builder.start(listen::orderly(move |messages, context| {
                this.block(messages, || context.cancel_reason());
                OrderlyStatus::Success
            })),
            Kind::Tickets => builder.start(listen::each(move |message, context| {
                let (ticket, deferred) = context.defer();
                let this = this.clone();
                let messages = [message.clone()];
                spawn("ticket", move || {
                    this.block(&messages, || ticket.cancel_reason());
                    ticket.done();
                });
                Ok(deferred)
            })),
            Kind::AsyncEach => {
                builder.start(listen::async_each_on(runtime(), move |message, context| {
                    let this = this.clone();
                    async move {
                        this.wait(&[message], || context.cancel_reason()).await;
                        Ok(Outcome::Done)
                    }
                }))
            }
            Kind::AsyncBatches => {
                builder.start(listen::async_batches_on(runtime(), move |batch| {
                    let this = this.clone();
                    async move {
                        this.wait(&batch, || batch.cancel_reason()).await;
                        Ok(BatchOutcome::Done)
                    }
                }))
            }
        };
        let consumer = started.unwrap();
        self.calls.wait_for_len(1);
        consumer
    }

    #[track_caller]
    fn await_reason(&self, expected: CancelReason) {
        assert_eq!(self.reasons.wait_for("the reason", |_| true), expected);
    }

    #[track_caller]
    fn await_commit(&self, queue: u32) {
        eventually("the commit", || self.script.committed(q(queue)) == Some(1));
    }

    fn expire_lease(&self) {
        self.script.inject(SourceEvent::lease(q(0), now()));
        self.events.wait_for("the expiry", |event| matches!(event, Event::LockLost { .. }));
    }

    fn prove_lease(&self) {
        self.script.inject(SourceEvent::continuous_lease(q(0), now() + HOUR));
    }
}

const ASYNC: [Kind; 2] = [Kind::AsyncEach, Kind::AsyncBatches];

#[test]
fn a_success_after_stopping_is_committed() {
    for kind in Kind::ALL {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder.stop_timeout(PATIENCE));
        consumer.stopper().stop();
        fixture.await_reason(CancelReason::Stopping);
        fixture.latch.open();
        consumer.wait().unwrap();
        assert_eq!(fixture.script.committed(q(0)), Some(1), "{kind:?}");
    }
}

#[test]
fn a_success_after_the_deadline_of_a_stop_is_not_committed() {
    for kind in Kind::ALL {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder);
        assert!(consumer.stop(100 * MS).unwrap_err().is_deadline(), "{kind:?}");
        if kind.is_async() {
            fixture.dropped.wait_for_len(1);
        }
        fixture.latch.open();
        fixture.script.wait_for("the close", |state| state.is_closed());
        assert_ne!(fixture.script.committed(q(0)), Some(1), "{kind:?}");
    }
}

#[test]
fn a_success_during_the_wait_of_a_revocation_is_committed() {
    for kind in Kind::ALL {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder);
        fixture.script.begin_revoke(q(0));
        fixture.await_reason(CancelReason::Revoked);
        fixture.latch.open();
        fixture.script.wait_for("the release", |state| state.is_released(q(0)));
        assert_eq!(fixture.script.committed(q(0)), Some(1), "{kind:?}");
        assert_eq!(fixture.dropped.len(), 0, "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_success_after_the_wait_of_a_revocation_is_not_committed() {
    for kind in Kind::ALL {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder.revoke_timeout(50 * MS));
        fixture.script.begin_revoke(q(0));
        fixture.script.wait_for("the release", |state| state.is_released(q(0)));
        if kind.is_async() {
            fixture.dropped.wait_for_len(1);
        }
        fixture.latch.open();
        fixture.script.assign(q(0));
        fixture.await_commit(0);
        assert_eq!(fixture.written.all(), [0], "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_success_after_lost_is_not_committed() {
    type Action = fn(&Fixture);
    let causes: [(&str, Action, Action); 3] = [
        ("a loss", |fixture| fixture.script.lose(q(0)), |fixture| fixture.script.assign(q(0))),
        ("a continuous lease", Fixture::expire_lease, Fixture::prove_lease),
        ("a lease without proof", Fixture::expire_lease, |fixture| {
            fixture.script.inject(SourceEvent::lease(q(0), now() + HOUR));
        }),
    ];
    for kind in Kind::ALL {
        for (cause, lose, regain) in causes {
            for returns_first in [true, false] {
                let fixture = Fixture::new(1);
                let consumer = fixture.start(kind, |builder| builder);
                lose(&fixture);
                fixture.await_reason(CancelReason::Lost);
                if returns_first {
                    fixture.latch.open();
                    eventually("its end", || consumer.metrics().shards[0].running == 0);
                }
                regain(&fixture);
                fixture.latch.open();
                fixture.await_commit(0);
                assert_eq!(fixture.written.all(), [0], "{kind:?} after {cause}");
                consumer.stop(PATIENCE).unwrap();
            }
        }
    }
}

#[test]
fn a_batch_that_has_read_lost_commits_no_message_of_its_other_queues() {
    for kind in [Kind::Batches, Kind::AsyncBatches] {
        let fixture = Fixture::new(2);
        let consumer = fixture.start(kind, |builder| builder.batch_max(2).linger(SECOND));
        fixture.script.lose(q(0));
        fixture.await_reason(CancelReason::Lost);
        fixture.latch.open();
        fixture.await_commit(1);
        assert_eq!(fixture.written.all(), [1], "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

/// `is_cancelled` promises nothing about a success, so the lease's survivors repeat nothing.
#[test]
fn a_call_that_has_not_read_the_reason_is_committed_after_a_continuous_lease() {
    for kind in Kind::ALL {
        let rig = Rig::with_queues(1);
        rig.script.keep_metadata(4_096);
        rig.produce(q(0), "K");
        let builder = rig.builder().revoke_timeout(PATIENCE);
        let consumer = kind.start(&rig, builder, |delivery| match delivery.is_cancelled {
            true => Step::Done,
            false => Step::Wait,
        });
        rig.calls.wait_for_len(1);
        rig.script.inject(SourceEvent::lease(q(0), now()));
        rig.events.wait_for("the expiry", |event| matches!(event, Event::LockLost { .. }));
        rig.script.inject(SourceEvent::continuous_lease(q(0), now() + HOUR));
        rig.wait_for_commit(q(0), 1);
        assert_eq!(rig.offsets(q(0)), [0], "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_future_is_dropped_after_lost() {
    for kind in ASYNC {
        for lose in [Fixture::expire_lease, |fixture: &Fixture| fixture.script.lose(q(0))] {
            let fixture = Fixture::new(1);
            let consumer = fixture.start(kind, |builder| builder.revoke_timeout(50 * MS));
            lose(&fixture);
            fixture.dropped.wait_for_len(1);
            consumer.stop(PATIENCE).unwrap();
            assert_ne!(fixture.script.committed(q(0)), Some(1), "{kind:?}");
        }
    }
}

#[test]
fn a_success_after_a_timeout_is_committed() {
    for kind in Kind::ALL.into_iter().filter(|kind| !kind.is_async()) {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder.call_timeout(20 * MS));
        fixture.await_reason(CancelReason::TimedOut);
        fixture.latch.open();
        fixture.await_commit(0);
        assert_eq!(fixture.calls.len(), 1, "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_future_is_dropped_at_its_timeout() {
    for kind in ASYNC {
        let fixture = Fixture::new(1);
        let consumer = fixture.start(kind, |builder| builder.call_timeout(20 * MS));
        fixture.await_commit(0);
        assert_eq!((fixture.dropped.len(), fixture.written.all()), (1, vec![0]), "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}
