//! Runs one scripted behaviour as any kind of listener.

use std::sync::{Arc, LazyLock};

use keylane::{
    BatchHandled, BatchOutcome, Consumer, ConsumerBuilder, Handled, Message, OrderlyStatus,
    Outcome, listen,
};
use keylane_testkit::guarantee;
use keylane_testkit::recorder::Call;
use tokio::runtime::{Builder, Runtime};

use super::rig::{Seen, seen};
use super::{MS, Rig, panics, spawn};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Each,
    PerShard,
    Batches,
    Orderly,
    Tickets,
    AsyncEach,
    AsyncBatches,
}

/// What a behaviour knows about a message.
pub(crate) struct Delivery {
    pub(crate) queue: u32,
    pub(crate) offset: u64,
    pub(crate) attempt: u32,
    pub(crate) is_cancelled: bool,
}

/// What the listener does with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Done,
    Fail,
    Panic,
    /// Keeps the call running. The behaviour is polled again after a millisecond.
    Wait,
}

#[derive(Clone)]
struct Behaviour(Arc<dyn Fn(&Delivery) -> Step + Send + Sync>);

/// One shard's own listener.
struct Instance(Rig, Behaviour);

impl keylane::Listener for Instance {
    fn on_message(&mut self, message: &Message, context: &mut keylane::Context<'_>) -> Handled {
        self.0.record(message, context, |message, context| {
            self.1.block(message, context.attempt(), || context.is_cancelled())
        })
    }
}

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap());

pub(crate) fn runtime() -> tokio::runtime::Handle {
    RUNTIME.handle().clone()
}

impl Kind {
    /// The kinds of listener with which other keys continue during a hung call.
    pub(crate) const ALL: [Self; 6] = [
        Self::Each,
        Self::Batches,
        Self::Orderly,
        Self::Tickets,
        Self::AsyncEach,
        Self::AsyncBatches,
    ];

    pub(crate) fn is_async(self) -> bool {
        matches!(self, Self::AsyncEach | Self::AsyncBatches)
    }

    pub(crate) fn takes_batches(self) -> bool {
        matches!(self, Self::Batches | Self::AsyncBatches | Self::Orderly)
    }

    /// Starts a consumer whose calls are recorded in `rig`.
    pub(crate) fn start(
        self,
        rig: &Rig,
        builder: ConsumerBuilder,
        behaviour: impl Fn(&Delivery) -> Step + Send + Sync + 'static,
    ) -> Consumer {
        let (behaviour, own) = (Behaviour(Arc::new(behaviour)), rig.clone());
        let runtime = runtime();
        let started = match self {
            Self::Each => builder.start(rig.each(move |message, context| {
                behaviour.block(message, context.attempt(), || context.is_cancelled())
            })),
            Self::PerShard => {
                builder.start(listen::per_shard(move |_| Instance(own.clone(), behaviour.clone())))
            }
            Self::Batches => builder.start(rig.batches(move |batch| {
                let is_cancelled = || batch.is_cancelled();
                for (index, message) in batch.iter().enumerate() {
                    if let Err(error) = behaviour.block(message, batch.attempt(index), is_cancelled)
                    {
                        return Ok(BatchOutcome::FailedAt { index, error });
                    }
                }
                Ok(BatchOutcome::Done)
            })),
            Self::Orderly => builder.start(rig.orderly(move |messages, context| {
                let is_done = |message| {
                    behaviour.block(message, context.attempt(), || context.is_cancelled()).is_ok()
                };
                match messages.iter().all(is_done) {
                    true => OrderlyStatus::Success,
                    false => OrderlyStatus::SuspendCurrentQueueAMoment,
                }
            })),
            Self::Tickets => builder.start(listen::each(move |message, context| {
                Ok(behaviour.defer(&own, message, context))
            })),
            Self::AsyncEach => {
                builder.start(listen::async_each_on(runtime, move |message, context| {
                    let call = record(&own, &message, context.shard(), context.attempt());
                    let behaviour = behaviour.clone();
                    async move {
                        settle(
                            call,
                            behaviour
                                .wait(&message, context.attempt(), || context.is_cancelled())
                                .await,
                        )
                    }
                }))
            }
            Self::AsyncBatches => builder.start(listen::async_batches_on(runtime, move |batch| {
                behaviour.clone().wait_for_batch(own.clone(), batch)
            })),
        };
        started.unwrap()
    }
}

impl Behaviour {
    fn poll(&self, message: &Message, attempt: u32, is_cancelled: bool) -> Option<Handled> {
        let (queue, offset) = (message.queue().index(), message.offset().get());
        match self.0(&Delivery { queue, offset, attempt, is_cancelled }) {
            Step::Done => Some(Ok(Outcome::Done)),
            Step::Fail => Some(Err("scripted failure".into())),
            Step::Panic => panics("scripted panic"),
            Step::Wait => None,
        }
    }

    fn block(&self, message: &Message, attempt: u32, is_cancelled: impl Fn() -> bool) -> Handled {
        loop {
            match self.poll(message, attempt, is_cancelled()) {
                Some(handled) => return handled,
                None => std::thread::park_timeout(MS),
            }
        }
    }

    fn defer(&self, rig: &Rig, message: &Message, context: &mut keylane::Context<'_>) -> Outcome {
        let (attempt, behaviour, message) = (context.attempt(), self.clone(), message.clone());
        let call = record(rig, &message, context.shard(), attempt);
        let first = self.poll(&message, attempt, context.is_cancelled());
        let (ticket, deferred) = context.defer();
        spawn("ticket", move || {
            let is_cancelled = || ticket.is_cancelled();
            let handled = first.unwrap_or_else(|| behaviour.block(&message, attempt, is_cancelled));
            ticket.settle(settle(call, handled));
        });
        deferred
    }

    async fn wait(
        &self,
        message: &Message,
        attempt: u32,
        is_cancelled: impl Fn() -> bool,
    ) -> Handled {
        loop {
            match self.poll(message, attempt, is_cancelled()) {
                Some(handled) => return handled,
                None => tokio::time::sleep(MS).await,
            }
        }
    }

    async fn wait_for_batch(self, rig: Rig, batch: keylane::AsyncBatch) -> BatchHandled {
        let call = rig.recorder.begin_batch(batch.iter(), batch.context(0).shard());
        for (index, message) in batch.iter().enumerate() {
            rig.calls.push(Seen { attempt: batch.context(index).attempt(), ..seen(message) });
        }
        let mut handled = Ok(BatchOutcome::Done);
        for (index, message) in batch.iter().enumerate() {
            if let Err(error) =
                self.wait(message, batch.context(index).attempt(), || batch.is_cancelled()).await
            {
                handled = Ok(BatchOutcome::FailedAt { index, error });
                break;
            }
        }
        call.settle_each(&super::rig::outcomes(&handled, batch.len()));
        handled
    }
}

fn record(rig: &Rig, message: &Message, shard: usize, attempt: u32) -> Call {
    let call = rig.recorder.begin(message, shard, attempt);
    rig.calls.push(Seen { attempt, shard, ..seen(message) });
    call
}

/// Records a successful call. A failed one is dropped, which the recorder counts as a failure.
fn settle(call: Call, handled: Handled) -> Handled {
    if handled.is_ok() {
        call.settle(guarantee::Outcome::Done);
    }
    handled
}
