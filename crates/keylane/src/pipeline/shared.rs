//! State shared by the source thread, the shards and the consumer's handle. Each submodule covers
//! one kind of shared data or notification.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use keylane_source::{DeadLetter, SourceError, SourceWaker};
use parking_lot::Mutex as Plain;

pub(crate) mod chunk;
pub(crate) mod claim;
pub(crate) mod effects;
pub(crate) mod ending;
pub(crate) mod epoch;
pub(crate) mod failure;
pub(crate) mod gate;
pub(crate) mod history;
pub(crate) mod key_span;
mod last_health;
mod log_limit;
pub(crate) mod mailbox;
pub(crate) mod outputs;
pub(crate) mod page;
pub(crate) mod readable;
mod reported_losses;
pub(crate) mod reports;
pub(crate) mod scratch;
pub(crate) mod signals;
pub(crate) mod tenant;
mod tenant_progress;
pub(crate) mod timers;
pub(crate) mod topic;
pub(crate) mod turn;
pub(crate) mod turnstile;
pub(crate) mod user_code;

use self::effects::{Effects, LetterId};
use self::ending::{Ending, StopKind};
use self::gate::{Gate, GateState};
use self::last_health::LastHealth;
use self::reports::Reports;
use self::signals::Signals;
use self::timers::Timers;
use self::user_code::ConsumerId;
use crate::observer::Observer;
use crate::sync::Mutex;
use crate::time::Clock;

/// The consumer-wide state through which the source thread, the shards and the handle communicate.
pub(crate) struct Shared {
    pub(crate) id: ConsumerId,
    pub(crate) clock: Clock,
    pub(crate) gate: Gate,
    pub(crate) signals: Signals,
    pub(crate) timers: Timers,
    pub(crate) reports: Reports,
    pub(crate) ending: Ending,
    pub(crate) last_health: LastHealth,
    pub(crate) scratch: scratch::Jobs,
    pub(crate) has_sink: bool,
    pub(crate) stop_timeout: Duration,
    /// The slots of the queues in which messages have finished since the source thread last
    /// checked.
    progressed: Mutex<Vec<usize>>,
    letters: Mutex<Option<Sender<PendingLetter>>>,
    /// The time by which the source thread should return from its current poll, unless it hangs.
    poll_deadline: Plain<Instant>,
    /// The total size of the finished messages, in quarters of the byte budget. This is only a
    /// hint, so it is a standard atomic that the loom models do not track.
    turnover: AtomicU64,
}

/// The interface through which timers and the dead-letter sink call back into a shard.
pub(crate) trait ShardHandle: Send + Sync + 'static {
    fn index(&self) -> usize;

    /// Handles an expired timer. `is_submitted` means that the shard's pool task has yielded its
    /// thread, and must be resubmitted.
    fn timer_fired(self: Arc<Self>, is_submitted: bool);

    /// Records the sink's result for a dead letter.
    fn settle_letter(
        self: Arc<Self>,
        shared: &Shared,
        id: LetterId,
        result: Result<(), SourceError>,
    );
}

/// A dead letter on its way to the sink.
pub(crate) struct PendingLetter {
    pub(crate) cell: Arc<dyn ShardHandle>,
    pub(crate) id: LetterId,
    pub(crate) letter: DeadLetter,
}

impl Shared {
    pub(crate) fn new(
        clock: Clock,
        waker: SourceWaker,
        letters: Option<Sender<PendingLetter>>,
        observer: Option<Arc<dyn Observer>>,
        stop_timeout: Duration,
    ) -> Self {
        Self {
            id: ConsumerId::new(),
            clock,
            gate: Gate::new(),
            signals: Signals::new(waker),
            timers: Timers::default(),
            reports: Reports::new(observer),
            ending: Ending::default(),
            last_health: LastHealth::new(clock.now()),
            scratch: scratch::Jobs::default(),
            has_sink: letters.is_some(),
            stop_timeout,
            progressed: Mutex::new(Vec::new()),
            letters: Mutex::new(letters),
            poll_deadline: Plain::new(clock.now()),
            turnover: AtomicU64::new(0),
        }
    }

    /// Returns the total size of the finished messages, in quarters of the byte budget.
    pub(crate) fn turnover(&self) -> u64 {
        self.turnover.load(Ordering::Relaxed)
    }

    pub(crate) fn count_turnover(&self) {
        self.turnover.fetch_add(1, Ordering::Relaxed);
    }

    /// Applies the side effects of a shard's step. Must not be called under a shard's mutex.
    #[inline]
    pub(crate) fn apply_effects(&self, cell: &Arc<impl ShardHandle>, out: &mut Effects) {
        if !out.progressed.is_empty() {
            self.progressed.lock().append(&mut out.progressed);
        }
        if out.finished > 0 {
            self.signals.finished(out.finished);
            out.finished = 0;
            if std::mem::take(&mut out.has_outputs) {
                self.signals.request_flush();
            }
        }
        let is_quiet = out.letters.is_empty() && out.stale.is_empty() && out.events.is_empty();
        if !is_quiet || out.stop.is_some() || !out.interrupted_tasks.is_empty() {
            self.apply_rare_effects(cell, out);
        }
    }

    /// Like [`apply_effects`](Self::apply_effects), but defers the events. The source thread uses
    /// this, because it reports events only after its step.
    pub(crate) fn apply_effects_deferred(&self, cell: &Arc<impl ShardHandle>, mut out: Effects) {
        out.events.drain(..).for_each(|event| self.reports.defer(event));
        self.apply_effects(cell, &mut out);
    }

    #[cold]
    fn apply_rare_effects(&self, cell: &Arc<impl ShardHandle>, out: &mut Effects) {
        for task in out.interrupted_tasks.drain(..) {
            task.wake();
        }
        for (id, letter) in out.letters.drain(..) {
            self.post(PendingLetter { cell: Arc::clone(cell) as _, id, letter });
        }
        if !out.stale.is_empty() {
            self.reports.add_stale(out.stale.drain(..));
        }
        out.events.drain(..).for_each(|event| self.reports.report_from_shard(&event));
        if let Some(reason) = out.stop.take() {
            self.gate.move_to(GateState::Closed); // Close now, so that no further call starts.
            self.ending.set_by_listener(&reason);
            self.request_stop(&reason);
        }
    }

    fn post(&self, posted: PendingLetter) {
        // Without a sink, no dead letters are sent. If the sink has exited, the consumer has
        // stopped too, and the message stays unfinished.
        if let Some(sender) = self.letters.lock().as_ref() {
            drop(sender.send(posted));
        }
    }

    /// Closes the channels of the dead-letter thread and the spill thread. Each thread exits once
    /// it has drained its channel.
    pub(crate) fn close_worker_channels(&self) {
        self.scratch.close();
        self.letters.lock().take();
    }

    /// Moves the slots of the queues that have newly finished messages to `into`.
    pub(crate) fn take_progressed(&self, into: &mut Vec<usize>) {
        into.append(&mut self.progressed.lock());
    }

    pub(crate) fn has_progress(&self) -> bool {
        !self.progressed.lock().is_empty()
    }

    /// Sets a timer that notifies the shard at the given time. If `submitted` is set, the shard's
    /// pool task counts as submitted until then. Returns `false`, and sets no timer, if the
    /// consumer has stopped.
    #[must_use]
    pub(super) fn wait_until(
        &self,
        at: Instant,
        cell: &Arc<impl ShardHandle>,
        submitted: bool,
    ) -> bool {
        let wakes = self.timers.add(at, cell, submitted);
        if wakes == Some(true) {
            self.signals.wake();
        }
        wakes.is_some()
    }

    /// Sets a timer for a shard whose thread is in a call, and so cannot wait for the deadline
    /// itself.
    pub(super) fn notify_at(&self, at: Instant, cell: &Arc<impl ShardHandle>) {
        // A consumer that has stopped needs no timers.
        let _ = self.wait_until(at, cell, false);
    }

    /// Records the time by which the source thread should return from its next poll.
    pub(crate) fn set_poll_deadline(&self, at: Instant) {
        *self.poll_deadline.lock() = at;
    }

    /// Returns how long the source thread is overdue from its poll, or zero if it is on time.
    pub(crate) fn overdue(&self) -> Duration {
        self.clock.now().saturating_duration_since(*self.poll_deadline.lock())
    }

    /// Requests an immediate stop with the default timeout.
    pub(crate) fn request_stop(&self, reason: &str) {
        self.request_stop_within(reason, self.stop_timeout);
    }

    pub(crate) fn request_stop_within(&self, reason: &str, allowed: Duration) {
        self.request(StopKind::Immediate, reason, allowed);
    }

    /// Requests a stop that first levels the queues, which means finishing all messages that
    /// precede the newest started message.
    pub(crate) fn request_graceful_stop(&self, reason: &str, allowed: Duration) {
        self.request(StopKind::Graceful, reason, allowed);
    }

    /// Requests a stop that first processes all fetched messages.
    pub(crate) fn request_drain(&self, reason: &str, allowed: Duration) {
        self.request(StopKind::Drain, reason, allowed);
    }

    fn request(&self, kind: StopKind, reason: &str, allowed: Duration) {
        self.ending.request_stop(reason, allowed, kind, self.clock.now());
        self.signals.wake();
    }

    /// Records an internal error, and stops the consumer. Finished messages are still committed.
    pub(crate) fn fail(&self, what: &str) {
        self.ending.set_internal(what);
        self.request_stop(what);
    }
}
