//! The test rig around a consumer: its source, the recorder, and logs of calls and events.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use keylane::source::{Message, QueueId};
use keylane::{
    Batch, BatchHandled, BatchOutcome, Consumer, ConsumerBuilder, Context, FailurePolicy, Handled,
    IntoListener, Mode, OrderlyContext, OrderlyStatus, Outcome, StopReport, Ticket, listen,
};
use keylane_testkit::guarantee::{self, Scope};
use keylane_testkit::recorder::{Call, Recorded, Recorder};
use keylane_testkit::script::{Script, ScriptedSource};
use parking_lot::{Condvar, Mutex};

use super::kept::Kept;
use super::{Events, Latch, Log, MS, SECOND, offset, position};

/// Calls that have returned, by queue and offset.
type OpenCalls = HashMap<(QueueId, u64), Call>;

/// One message in one listener call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) queue: QueueId,
    pub(crate) offset: u64,
    pub(crate) key: Option<Bytes>,
    pub(crate) attempt: u32,
    pub(crate) shard: usize,
    pub(crate) epoch: u64,
    pub(crate) thread: String,
}

/// A scripted source, a recorder that checks the guarantees, and logs of calls and events. Clones
/// share their state.
#[derive(Clone)]
pub(crate) struct Rig {
    mode: Mode,
    pub(crate) script: Script,
    pub(crate) recorder: Recorder,
    /// One entry per delivered message, added when its call begins.
    pub(crate) calls: Log<Seen>,
    /// How many messages each batch had.
    pub(crate) batches: Log<usize>,
    pub(crate) events: Events,
    /// Calls that have returned, and whose ticket is open.
    open: Arc<(Mutex<OpenCalls>, Condvar)>,
    kept: Kept,
}

impl Rig {
    pub(crate) fn new() -> Self {
        Self::with(Script::new(), Recorder::new(Scope::key()))
    }

    pub(crate) fn with(script: Script, recorder: Recorder) -> Self {
        Self::build(Mode::KeySharded, script, recorder)
    }

    fn build(mode: Mode, script: Script, recorder: Recorder) -> Self {
        let (calls, batches, events) = (Log::default(), Log::default(), Log::default());
        let (open, kept) = (Arc::default(), Kept::default());
        Self { mode, script, recorder, calls, batches, events, open, kept }
    }

    /// Creates a rig with the queues `0..queues` assigned. Each has offset 0 committed, so the
    /// consumer's first commit covers a finished message.
    pub(crate) fn with_queues(queues: u32) -> Self {
        Self::in_mode(Mode::KeySharded, Script::new(), queues)
    }

    /// Like `with_queues`, for any mode. The recorder checks that mode's order and exclusion.
    pub(crate) fn in_mode(mode: Mode, script: Script, queues: u32) -> Self {
        let scope = match mode {
            Mode::QueueLocked => Scope::Queue,
            Mode::Concurrent => Scope::Free,
            _ => Scope::key(),
        };
        let rig = Self::build(mode, script, Recorder::new(scope));
        for queue in (0..queues).map(super::q) {
            rig.script.store(queue, super::watermark(0));
            rig.script.assign(queue);
        }
        rig
    }

    /// Returns a rig with fresh logs on the same broker, as for a restart after `kill -9`.
    pub(crate) fn crash(&self) -> Self {
        Self::build(self.mode, self.script.clone(), self.recorder.crash())
    }

    /// Returns a rig with fresh logs on the same broker, for another consumer after a clean stop.
    pub(crate) fn again(&self) -> Self {
        Self::build(self.mode, self.script.clone(), self.recorder.another_member())
    }

    /// Appends a message with this key, and returns its offset.
    pub(crate) fn produce(&self, queue: QueueId, key: impl Into<Bytes>) -> u64 {
        let offset = self.script.produce(queue, key, "payload");
        self.recorder.produced(queue, offset);
        offset.get()
    }

    /// Appends messages with these keys.
    pub(crate) fn produce_all<K: Into<Bytes>>(
        &self,
        queue: QueueId,
        keys: impl IntoIterator<Item = K>,
    ) -> Range<u64> {
        let begin = self.script.look(|state| state.end(queue)).get();
        let make = |(offset, key): (u64, K)| {
            let offset = super::offset(offset);
            Message::new(queue, offset).with_key(key.into()).with_payload("payload")
        };
        let messages: Vec<_> = (begin..).zip(keys).map(make).collect();
        let end = begin + messages.len() as u64;
        self.recorder.produced_range(queue, offset(begin), position(end));
        self.script.append(queue, messages);
        begin..end
    }

    /// Returns a builder under which a failure policy applies at once, and every listener that takes
    /// batches gets them.
    pub(crate) fn builder(&self) -> ConsumerBuilder {
        Self::exposed(self.default_builder())
    }

    fn exposed(builder: ConsumerBuilder) -> ConsumerBuilder {
        builder.circuit_breaker(None).dead_letter_budget(None).batch_max(32)
    }

    /// Returns a builder with options that make a test fast, and defaults otherwise.
    pub(crate) fn default_builder(&self) -> ConsumerBuilder {
        assert_eq!(self.mode, Mode::KeySharded, "`mode_builder` is for any mode");
        self.quick(Consumer::builder(self.source()))
    }

    /// Like `builder`, in the rig's mode and without the options for keys.
    pub(crate) fn mode_builder(&self) -> ConsumerBuilder {
        Self::exposed(self.quick(Consumer::in_mode(self.mode, self.source())))
    }

    fn source(&self) -> Recorded<ScriptedSource> {
        Recorded::new(self.script.source(), &self.recorder)
    }

    fn quick(&self, builder: ConsumerBuilder) -> ConsumerBuilder {
        builder
            .shards(4)
            .commit_interval(5 * MS)
            .failure(quick())
            .stop_timeout(5 * SECOND)
            .revoke_timeout(5 * SECOND)
            .observer(self.events.clone())
    }

    /// Returns a single-message listener that records each call and passes it to `handle`.
    pub(crate) fn each<F>(&self, handle: F) -> impl IntoListener + use<F>
    where
        F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
    {
        let rig = self.clone();
        listen::each(move |message, context| rig.record(message, context, &handle))
    }

    /// Returns a listener that finishes every message.
    pub(crate) fn done(&self) -> impl IntoListener + use<> {
        self.each(|_, _| Ok(Outcome::Done))
    }

    /// Returns a listener that finishes every message, but first blocks on the latch if `waits`
    /// returns true.
    pub(crate) fn passing<F>(&self, latch: &Latch, waits: F) -> impl IntoListener + use<F>
    where
        F: Fn(&Message) -> bool + Send + Sync + 'static,
    {
        let latch = latch.clone();
        self.each(move |message, _| {
            if waits(message) {
                latch.pass();
            }
            Ok(Outcome::Done)
        })
    }

    /// Runs `handle`, and records the call and its result.
    pub(crate) fn record(
        &self,
        message: &Message,
        context: &mut Context<'_>,
        handle: impl FnOnce(&Message, &mut Context<'_>) -> Handled,
    ) -> Handled {
        let call = self.recorder.begin(message, context.shard(), context.attempt());
        let (attempt, shard, epoch) = (context.attempt(), context.shard(), context.epoch());
        self.calls.push(Seen { attempt, shard, epoch, ..seen(message) });
        let handled = handle(message, context);
        match &handled {
            Ok(Outcome::Done) => call.settle(guarantee::Outcome::Done),
            Ok(Outcome::Skip(_)) => call.settle(guarantee::Outcome::Skipped),
            Ok(Outcome::Deferred(_)) => {
                let name = (message.queue(), message.offset().get());
                self.open.0.lock().insert(name, call);
                self.open.1.notify_all();
            }
            // The recorder counts a dropped call as failed.
            _ => drop(call),
        }
        handled
    }

    /// Takes a deferred call, and first waits for the listener to return from it, because its
    /// ticket may be settled earlier.
    fn deferred(&self, queue: QueueId, offset: u64) -> Call {
        let (open, returned) = &*self.open;
        let mut open = open.lock();
        loop {
            if let Some(call) = open.remove(&(queue, offset)) {
                return call;
            }
            let late = returned.wait_for(&mut open, 10 * SECOND).timed_out();
            assert!(!late, "no call of {queue} at {offset} was deferred");
        }
    }

    /// Records a deferred message as done, then settles its ticket.
    pub(crate) fn finish(&self, queue: QueueId, offset: u64, ticket: Ticket) {
        let call = self.deferred(queue, offset);
        call.settle(guarantee::Outcome::Done);
        ticket.done();
    }

    /// Records a deferred message as failed, then fails its ticket.
    pub(crate) fn fail(&self, queue: QueueId, offset: u64, ticket: Ticket, error: &str) {
        drop(self.deferred(queue, offset));
        ticket.fail(error);
    }

    /// Returns a batch listener that records each call and passes it to `handle`.
    pub(crate) fn batches<F>(&self, handle: F) -> impl IntoListener + use<F>
    where
        F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
    {
        let rig = self.clone();
        listen::batches(move |batch| rig.record_batch(batch, &handle))
    }

    fn record_batch(
        &self,
        batch: &Batch<'_>,
        handle: impl FnOnce(&Batch<'_>) -> BatchHandled,
    ) -> BatchHandled {
        let call = self.recorder.begin_batch(batch.iter(), batch.shard());
        for (index, message) in batch.iter().enumerate() {
            let (attempt, shard) = (batch.attempt(index), batch.shard());
            self.calls.push(Seen { attempt, shard, ..seen(message) });
        }
        self.batches.push(batch.len());
        let handled = handle(batch);
        call.settle_each(&outcomes(&handled, batch.len()));
        handled
    }

    /// Returns an orderly listener that records each call and passes it to `consume`. It uses the
    /// minimum suspend time, unless the call sets another.
    pub(crate) fn orderly<F>(&self, consume: F) -> impl IntoListener + use<F>
    where
        F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
    {
        let rig = self.clone();
        let listener = listen::orderly(move |messages, context| {
            rig.record_orderly(messages, context, &consume)
        });
        listener.suspend_current_queue_time(10 * MS)
    }

    /// Records an orderly call, and what its status means for the messages of earlier ones.
    fn record_orderly(
        &self,
        messages: &[Message],
        context: &mut OrderlyContext,
        consume: impl FnOnce(&[Message], &mut OrderlyContext) -> OrderlyStatus,
    ) -> OrderlyStatus {
        let call = self.recorder.begin_batch(messages, 0);
        let attempt = context.attempt();
        messages.iter().for_each(|message| self.calls.push(Seen { attempt, ..seen(message) }));
        self.batches.push(messages.len());
        // The call counts as failed if it is dropped: by a panic, or after a status that redelivers
        // its messages.
        let status = consume(messages, context);
        let lane = match self.mode {
            Mode::KeySharded => (context.queue(), messages[0].key_bytes().cloned()),
            _ => (context.queue(), None),
        };
        match (status, context.auto_commit()) {
            (OrderlyStatus::Success, false) => {
                call.settle(guarantee::Outcome::Held);
                self.kept.keep(&self.recorder, lane, messages);
            }
            (OrderlyStatus::Success, true) | (OrderlyStatus::Commit, _) => {
                call.settle(guarantee::Outcome::Done);
                for message in self.kept.take(&self.recorder, &lane) {
                    self.recorder.later(&message).settle(guarantee::Outcome::Done);
                }
            }
            (OrderlyStatus::Rollback, _) => {
                drop(call);
                self.recorder.rewound(&self.kept.take(&self.recorder, &lane));
            }
            (OrderlyStatus::SuspendCurrentQueueAMoment, _) => drop(call),
        }
        status
    }

    /// Returns this queue's offsets in the order in which their calls began, once per attempt.
    pub(crate) fn offsets(&self, queue: QueueId) -> Vec<u64> {
        let all = self.calls.all();
        all.iter().filter(|seen| seen.queue == queue).map(|seen| seen.offset).collect()
    }

    /// Returns how often this message was delivered to the listener.
    pub(crate) fn attempts(&self, queue: QueueId, offset: u64) -> usize {
        self.calls.count(|seen| seen.queue == queue && seen.offset == offset)
    }

    /// Waits until the group's offset of this queue has reached `committed`.
    #[track_caller]
    pub(crate) fn wait_for_commit(&self, queue: QueueId, committed: u64) {
        let reached = super::watermark(committed);
        self.script.wait_for(&format!("commit {queue} at {committed}"), |state| {
            state.committed(queue).is_some_and(|stored| stored >= reached)
        });
    }

    /// Waits for a full round of commits: produces a message to this queue, and waits until it is
    /// committed, and with it everything that was finished before. The key's shard must be free.
    #[track_caller]
    pub(crate) fn commit_round(&self, queue: QueueId, key: &'static str) {
        let offset = self.produce(queue, key);
        self.wait_for_commit(queue, offset + 1);
    }

    /// Stops the consumer, and asserts that the stop succeeded and all guarantees held.
    #[track_caller]
    pub(crate) fn stop(&self, consumer: &Consumer) -> StopReport {
        let report = consumer.stop(10 * SECOND).expect("an orderly stop");
        self.recorder.verdict().assert_clean();
        report
    }

    /// Like `stop`, but first handles all fetched messages.
    #[track_caller]
    pub(crate) fn drain(&self, consumer: &Consumer) -> StopReport {
        let report = consumer.drain(10 * SECOND).expect("an orderly stop");
        self.recorder.verdict().assert_clean();
        report
    }

    /// Like `stop`, for a run that is not expected to finish every message.
    #[track_caller]
    pub(crate) fn stop_early(&self, consumer: &Consumer) -> StopReport {
        let report = consumer.stop(10 * SECOND).expect("an orderly stop");
        self.recorder.verdict_so_far().assert_clean();
        report
    }
}

/// Returns a policy that retries indefinitely, with a negligible backoff.
pub(crate) fn quick() -> FailurePolicy {
    FailurePolicy::default().backoff(MS, 5 * MS)
}

pub(super) fn seen(message: &Message) -> Seen {
    let thread = std::thread::current().name().unwrap_or_default().to_owned();
    let (queue, offset) = (message.queue(), message.offset().get());
    let key = message.key_bytes().cloned();
    Seen { queue, offset, key, attempt: 0, shard: 0, epoch: 0, thread }
}

/// Returns each message's outcome according to a batch's result. The recorder itself handles
/// results that follow a failure of their key.
pub(super) fn outcomes(handled: &BatchHandled, messages: usize) -> Vec<guarantee::Outcome> {
    use guarantee::Outcome::{Done, Failed, Skipped};
    let through = |done: usize| (0..messages).map(move |i| if i < done { Done } else { Failed });
    match handled {
        Ok(BatchOutcome::Done) => vec![Done; messages],
        Ok(BatchOutcome::DoneFirst(done)) if *done <= messages => through(*done).collect(),
        Ok(BatchOutcome::FailedAt { index, .. }) if *index < messages => through(*index).collect(),
        Ok(BatchOutcome::Each(each)) if each.len() == messages => each
            .iter()
            .map(|handled| match handled {
                Ok(Outcome::Done) => Done,
                Ok(Outcome::Skip(_)) => Skipped,
                _ => Failed,
            })
            .collect(),
        _ => vec![Failed; messages],
    }
}
