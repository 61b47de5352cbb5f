//! Models of revocations, pauses and tickets that race with calls. They run the production source
//! loop and one shard's worker, but only for the relevant steps. The assignment, the fetch and the
//! send to the shard happen before a second thread exists, so `loom` does not explore their
//! interleavings.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use keylane_source::{Message, Source, SourceEvent};
use loom::thread;

use super::consumer::config;
use super::counts::now;
use super::source::{ModelSource, Work};
use crate::config::Config;
use crate::config::Setting;
use crate::listener::{Factory, IntoListener, listen};
use crate::outcome::{BatchOutcome, Outcome};
use crate::pipeline::execute::thread::ShardThread;
use crate::pipeline::execute::worker::Next;
use crate::pipeline::pull::source_loop::{SourceLoop, Step};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::gate::GateState;
use crate::pipeline::threads::Parts;
use crate::sync::{AtomicBool, Ordering};

/// The source thread, which the model drives step by step.
pub(super) struct SourceThread {
    source: ModelSource,
    source_loop: SourceLoop,
    events: Vec<SourceEvent>,
}

impl SourceThread {
    /// Polls with the timeout `wait`, and runs one step. Returns the timeout of the next poll.
    fn step(&mut self, wait: Duration) -> Duration {
        let limits = self.source_loop.limits();
        let polled = self.source.poll(limits, wait, &mut self.events);
        let now = crate::time::Clock.now();
        match self.source_loop.step(&mut self.source, &mut self.events, polled, now) {
            Step::Poll(wait) => wait,
            other => panic!("nothing fails here: {other:?}"),
        }
    }

    /// Revokes the queue, waits for its release, and returns its committed offset. The source's
    /// polls never time out, so a lost wake-up makes the model hang.
    pub(super) fn revoke(&mut self, work: &Work) -> u64 {
        self.source.revoke();
        let mut wait = Duration::ZERO;
        while !work.is_released.load(Ordering::SeqCst) {
            wait = self.step(wait);
        }
        work.committed.load(Ordering::Relaxed)
    }
}

/// Creates a consumer whose only shard has this many messages in its channel.
pub(super) fn ready(
    messages: u64,
    work: &Arc<Work>,
    factory: &Factory,
) -> (SourceThread, ShardThread, Arc<Shared>) {
    now();
    let mut source = ModelSource::new(messages, work);
    source.stops = false;
    let capacity = usize::try_from(messages).expect("few");
    // Size the budget for all messages and disable `commit_count`, so that finishing a message does
    // not wake the source thread.
    let config = Config {
        channel_capacity: capacity,
        in_flight_max: Setting::Default(capacity),
        commit_count: None,
        ..config()
    };
    let parts = Parts::new(&Arc::new(config), source.waker(), false, factory, None);
    let Parts { shared, source_loop, shard_threads: mut workers, .. } = parts;
    let mut thread = SourceThread { source, source_loop, events: Vec::new() };
    let _assigned = thread.step(Duration::ZERO);
    // Step until the router has sent everything: the router holds back a full fetch until the next
    // poll.
    while thread.step(Duration::ZERO).is_zero() {}
    (thread, workers.remove(0), shared)
}

/// Like [`ShardThread::run`], but checks for work at most twice, and makes at most one call. Two
/// checks are needed, because the first may only run the listener's `on_revoked` hook.
pub(super) fn look_twice(thread: &mut ShardThread) {
    for _ in 0..2 {
        if thread.next_call() == Next::Call {
            return thread.call();
        }
    }
}

pub(super) fn begin_call(work: &Work) {
    // Record the violation for later, because the engine would catch a panic in a listener.
    if work.is_released.load(Ordering::SeqCst) {
        work.is_late.store(true, Ordering::Relaxed);
    }
    work.is_running.store(true, Ordering::SeqCst);
}

pub(super) fn end_call(work: &Work, message: u64) {
    work.done.store(message + 1, Ordering::Relaxed);
    work.is_running.store(false, Ordering::SeqCst);
}

/// The queue is revoked while its shard is about to call the listener. This needs a batch listener,
/// because the engine checks the epoch once more before a per-message call.
pub(super) fn revoke() {
    let work = Arc::<Work>::default();
    let of_listener = Arc::clone(&work);
    let handle = move |_: &crate::Batch<'_>| {
        begin_call(&of_listener);
        end_call(&of_listener, 0);
        Ok(BatchOutcome::Done)
    };
    let factory = listen::batches(handle).into_factory().expect("no executor is needed");
    let (mut source, mut worker, _shared) = ready(1, &work, &factory);
    let shard = thread::spawn(move || look_twice(&mut worker));
    let committed = source.revoke(&work);
    shard.join().expect("it ends");
    assert!(!work.is_late.load(Ordering::Relaxed), "a call after the release");
    assert_eq!(committed, work.done.load(Ordering::Relaxed), "what was handled counts");
}

/// The consumer is paused while its shard is about to call the listener. This needs a batch
/// listener, because the engine checks the gate once more before a per-message call.
pub(super) fn pause() {
    let work = Arc::<Work>::default();
    let of_listener = Arc::clone(&work);
    let is_quiet = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_quiet);
    let handle = move |_: &crate::Batch<'_>| {
        if seen.load(Ordering::SeqCst) {
            of_listener.is_late.store(true, Ordering::Relaxed);
        }
        Ok(BatchOutcome::Done)
    };
    let factory = listen::batches(handle).into_factory().expect("no executor is needed");
    let (source, mut worker, shared) = ready(1, &work, &factory);
    let shard = thread::spawn(move || look_twice(&mut worker));
    shared.gate.pause(true);
    let runs =
        source.source_loop.shards().iter().any(|cell| cell.shard.lock().in_flight().running() > 0);
    is_quiet.store(!runs, Ordering::SeqCst);
    shard.join().expect("it ends");
    assert!(!work.is_late.load(Ordering::Relaxed), "a call after nothing was seen to run");
}

/// Another thread settles the first message's ticket, during or after its call. The second message
/// has the same key, and must not start before the ticket is settled.
pub(super) fn ticket() {
    let work = Arc::<Work>::default();
    let of_listener = Arc::clone(&work);
    let gate = Arc::<OnceLock<Arc<Shared>>>::default();
    let of_all = Arc::clone(&gate);
    let handle = move |message: &Message, context: &mut crate::Context<'_>| {
        if message.offset().get() == 1 {
            if of_listener.done.load(Ordering::Relaxed) == 1 {
                of_listener.done.store(2, Ordering::Relaxed);
            }
            // This was the last message, so let the worker exit.
            gate.get().expect("it was set").gate.move_to(GateState::Closed);
            return Ok(Outcome::Done);
        }
        let (ticket, deferred) = context.defer();
        let work = Arc::clone(&of_listener);
        thread::spawn(move || {
            work.done.store(1, Ordering::Relaxed);
            ticket.done();
        });
        Ok(deferred)
    };
    let factory = listen::each(handle).into_factory().expect("no executor is needed");
    let (_source, worker, shared) = ready(2, &work, &factory);
    assert!(of_all.set(shared).is_ok(), "set once");
    worker.run();
    assert_eq!(work.done.load(Ordering::Relaxed), 2, "called before the ticket was settled");
}

/// The queue is revoked while another thread settles the ticket of its only call.
pub(super) fn leave() {
    let work = Arc::<Work>::default();
    let of_listener = Arc::clone(&work);
    let handle = move |_: &Message, context: &mut crate::Context<'_>| {
        begin_call(&of_listener);
        let (ticket, deferred) = context.defer();
        let work = Arc::clone(&of_listener);
        thread::spawn(move || {
            end_call(&work, 0);
            ticket.done();
        });
        Ok(deferred)
    };
    let factory = listen::each(handle).into_factory().expect("no executor is needed");
    let (mut source, mut worker, _shared) = ready(1, &work, &factory);
    look_twice(&mut worker);
    assert_eq!(source.revoke(&work), 1, "what was handled counts");
}
