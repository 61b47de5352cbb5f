//! The load generator's listener: does the configured work, injects failures, and records the
//! results.
//!
//! All threads share one listener, so that a slow call blocks only its own key. Its counters are
//! kept per shard, because a key's messages always go to the same shard.

use std::panic::panic_any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hdrhistogram::Histogram;
use keylane::{BatchOutcome, IntoListener, Message, Outcome, listen};
use keylane_harness::workload::{Fault, Faults, Work};
use keylane_testkit::guarantee;
use keylane_testkit::recorder::Recorder;
use parking_lot::{Mutex, MutexGuard};

use super::balances::Balances;
use super::states::States;
use super::timeline::Timeline;
use super::watch::Watched;
use crate::flags::Break;
use crate::shape::{self, Shape};

/// The state that all listener calls share.
pub(super) struct Shared {
    pub(super) work: Work,
    pub(super) service: Option<super::service::Service>,
    pub(super) faults: Faults,
    pub(super) shape: Option<Shape>,
    /// Whether poison messages and the stuck key still fail.
    pub(super) keys_fail: AtomicBool,
    pub(super) recorder: Recorder,
    pub(super) produced: Arc<Timeline>,
    pub(super) pulled: Arc<Timeline>,
    /// The initial balances, or `None` if the input is not the flights data.
    pub(super) base: Option<Balances>,
    /// The applied states, with `--newest-per-key`.
    pub(super) states: Option<States>,
    /// The data for the live view, with `--watch`.
    pub(super) watched: Option<Arc<Watched>>,
    pub(super) break_on_purpose: Option<Break>,
    /// Whether the listener has already broken a guarantee on purpose.
    pub(super) broken: AtomicBool,
    /// The counters of each shard.
    pub(super) tallies: Vec<OnceLock<Mutex<Tally>>>,
}

/// The counters of one shard.
pub(super) struct Tally {
    pub(super) failures: u64,
    pub(super) panics: u64,
    /// When the last message was done.
    pub(super) last_done: Option<Instant>,
    pub(super) balances: Option<Balances>,
    /// The latency from pull to first call, in microseconds. `in_engine` measures from pull to
    /// done, and `end_to_end` from produce to done.
    pub(super) hand_off: Histogram<u64>,
    pub(super) in_engine: Histogram<u64>,
    pub(super) end_to_end: Histogram<u64>,
    /// The latency from produce to done of the keys outside a burst or a failing set.
    pub(super) others: Histogram<u64>,
    pub(super) last_other: Option<Instant>,
    /// The errors of rows that could not be parsed.
    pub(super) unreadable: Vec<String>,
    /// Messages that `--break order` holds back until a later one of their key has been handled.
    held: Vec<Message>,
}

/// The payload of injected panics, which the panic hook does not print.
pub(super) struct PlannedPanic;

impl Shared {
    /// Takes the counters of all shards, in order. Call it after the consumer has stopped.
    pub(super) fn take_tallies(&self) -> Vec<Tally> {
        let tallies = self.tallies.iter().filter_map(OnceLock::get);
        tallies.map(|tally| std::mem::replace(&mut *tally.lock(), Tally::new(None))).collect()
    }

    fn tally(&self, shard: usize) -> MutexGuard<'_, Tally> {
        let new = || Mutex::new(Tally::new(self.base.as_ref()));
        self.tallies[shard].get_or_init(new).lock()
    }

    fn fault(&self, message: &Message, attempt: u32) -> Fault {
        if self.keys_fail.load(Ordering::Relaxed) && shape::is_failing(message.key()) {
            return Fault::Fail;
        }
        if self.service.as_ref().is_some_and(|service| !service.call()) {
            return Fault::Fail;
        }
        self.faults.decide(message.queue(), message.offset(), attempt)
    }

    /// Returns whether the message is included in the measurement of key isolation. After the
    /// failing keys have recovered, no message is included.
    fn counts_as_other(&self, message: &Message) -> bool {
        let is_blocking =
            |shape: Shape| !shape.has_failures() || self.keys_fail.load(Ordering::Relaxed);
        self.shape.is_some_and(is_blocking) && shape::is_other(message.key())
    }

    /// Handles the messages of a call. Returns the index of the one that failed, if any.
    ///
    /// Outcomes are recorded only at the end of the call, because after a panic the engine
    /// redelivers all of the call's messages.
    fn handle(
        &self,
        messages: &[Message],
        shard: usize,
        attempt: impl Fn(usize) -> u32,
    ) -> Option<usize> {
        if self.break_on_purpose.is_some() && self.tally(shard).breaks_on_purpose(messages, self) {
            return None;
        }
        let now = Instant::now();
        let mut tally = self.tally(shard);
        for (index, message) in messages.iter().enumerate() {
            if attempt(index) == 1
                && let Some(pulled) = self.pulled.at(message.queue(), message.offset())
            {
                tally.hand_off.saturating_record(micros(pulled, now));
            }
        }
        drop(tally);
        // If a panic drops `call`, the whole call is recorded as failed.
        let call = self.recorder.begin_batch(messages, shard);
        let mut failed = None;
        for (index, message) in messages.iter().enumerate() {
            self.work.run();
            match self.fault(message, attempt(index)) {
                Fault::None => {}
                Fault::Fail => {
                    failed = Some(index);
                    break;
                }
                Fault::Panic => {
                    self.tally(shard).panics += 1;
                    panic_any(PlannedPanic);
                }
            }
        }
        let done = &messages[..failed.unwrap_or(messages.len())];
        let mut tally = self.tally(shard);
        tally.failures += u64::from(failed.is_some());
        done.iter().for_each(|message| tally.done(message, self));
        // Record the outcome before returning, so that it precedes the engine's next action.
        match failed {
            None => call.settle(guarantee::Outcome::Done),
            // The messages without an outcome count as failed.
            Some(_) => call.settle_each(&vec![guarantee::Outcome::Done; done.len()]),
        }
        tally.handle_held(messages, self, shard);
        failed
    }
}

/// The listener for single messages.
pub(super) fn each(shared: &Arc<Shared>) -> impl IntoListener + use<> {
    let shared = Arc::clone(shared);
    listen::each(move |message, context| {
        let messages = std::slice::from_ref(message);
        match shared.handle(messages, context.shard(), |_| context.attempt()) {
            None => Ok(Outcome::Done),
            Some(_) => Err("planned".into()),
        }
    })
}

/// Creates the batch listener. It does the work for each message in turn, and the first failure
/// ends the call.
pub(super) fn batches(shared: &Arc<Shared>) -> impl IntoListener + use<> {
    let shared = Arc::clone(shared);
    listen::batches(move |batch| {
        Ok(match shared.handle(batch, batch.shard(), |index| batch.attempt(index)) {
            None => BatchOutcome::Done,
            Some(index) => BatchOutcome::FailedAt { index, error: "planned".into() },
        })
    })
}

impl Tally {
    pub(super) fn new(base: Option<&Balances>) -> Self {
        // Covers 1 µs to an hour with 1 % precision. Longer values are recorded as an hour.
        let histogram = || Histogram::new_with_bounds(1, 3_600_000_000, 2);
        let histogram = || histogram().unwrap_or_else(|_| unreachable!("the bounds are constants"));
        Self {
            failures: 0,
            panics: 0,
            last_done: None,
            balances: base.map(Balances::empty_like),
            hand_off: histogram(),
            in_engine: histogram(),
            end_to_end: histogram(),
            others: histogram(),
            last_other: None,
            unreadable: Vec::new(),
            held: Vec::new(),
        }
    }

    fn done(&mut self, message: &Message, shared: &Shared) {
        let (queue, offset, now) = (message.queue(), message.offset(), Instant::now());
        self.last_done = Some(now);
        if let Some(states) = &shared.states {
            states.apply(message, now);
        }
        if let Some(pulled) = shared.pulled.at(queue, offset) {
            let took = micros(pulled, now);
            self.in_engine.saturating_record(took);
            shared.watched.iter().for_each(|watched| watched.done(took));
        }
        let produced = shared.produced.at(queue, offset);
        if shared.counts_as_other(message) {
            self.others.saturating_record(micros(produced.unwrap_or(now), now));
            self.last_other = Some(now);
        }
        if let Some(produced) = produced {
            self.end_to_end.saturating_record(micros(produced, now));
        }
        if let (Some(balances), Some(base)) = (&mut self.balances, &shared.base) {
            let key = message.key().unwrap_or_default();
            let row = message.payload().unwrap_or_default();
            if let Err(error) = balances.apply_on(base, queue.index(), key, row)
                && self.unreadable.len() < 5
            {
                self.unreadable.push(format!("{queue} offset {offset}: {error}"));
            }
        }
    }
}

impl Tally {
    /// Implements `--break`: drops or holds back the first messages that have a key, once per run.
    /// Returns whether these messages were dropped or held back.
    fn breaks_on_purpose(&mut self, messages: &[Message], shared: &Shared) -> bool {
        let Some(what) = shared.break_on_purpose else { return false };
        let has_key = messages.first().is_some_and(|message| message.key().is_some());
        let chosen = what != Break::Commit && has_key;
        if !chosen || shared.broken.swap(true, Ordering::Relaxed) {
            return false;
        }
        if what == Break::Order {
            self.held = messages.to_vec();
        }
        true
    }

    /// Handles the held-back messages, once a later message of their key has been handled.
    fn handle_held(&mut self, after: &[Message], shared: &Shared, shard: usize) {
        let lane = |message: &Message| (message.queue(), message.key_bytes().cloned());
        let Some(first) = self.held.first().map(lane) else { return };
        if after.iter().any(|message| lane(message) == first) {
            let held = std::mem::take(&mut self.held);
            let call = shared.recorder.begin_batch(&held, shard);
            held.iter().for_each(|message| self.done(message, shared));
            call.settle(guarantee::Outcome::Done);
        }
    }
}

pub(super) fn micros(from: Instant, to: Instant) -> u64 {
    u64::try_from(to.saturating_duration_since(from).as_micros()).unwrap_or(u64::MAX).max(1)
}

/// Installs a panic hook that suppresses injected panics, and passes on all others.
pub(super) fn silence_planned_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !info.payload().is::<PlannedPanic>() {
            report(info);
        }
    }));
}
