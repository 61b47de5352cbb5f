//! The cancellation signal of blocking calls, futures and tickets.
//!
//! The signal is derived from the gate, the epoch's phase and the call's [`Interruption`], none of
//! which can undo a cancellation. So a cancellation that a listener has seen is still visible when
//! its call is settled, and the failure does not count as an attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Instant;

use keylane_source::Offset;
use parking_lot::Mutex;

use crate::pipeline::shared::Shared;
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::gate::{Gate, GateState};
use crate::time::Clock;

/// Why a running call should end early.
///
/// The failure of a cancelled call does not count as an attempt, unless the call timed out. The
/// call's messages are redelivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CancelReason {
    /// The consumer is stopping. A success before the deadline is still committed. A drain cancels
    /// calls only when it runs out of time.
    Stopping,
    /// The queue is being revoked. A success within `revoke_timeout` is still committed.
    Revoked,
    /// The queue was lost or reset, its lock or lease has expired, or `revoke_timeout` has passed.
    ///
    /// Once a call has read this reason, its success is never committed, and its messages are
    /// redelivered. In a batch, that includes the messages of other queues.
    Lost,
    /// The call has exceeded [`call_timeout`](crate::ConsumerBuilder::call_timeout). A failure
    /// counts as an attempt, and a success is still committed.
    TimedOut,
    /// The call's key has a newer message, and
    /// [`restart_on_newer`](crate::ConsumerBuilder::restart_on_newer) is set. The next call gets the
    /// old and the new messages. A success is still committed.
    NewerMessage,
}

impl CancelReason {
    /// Returns `TimedOut` if the call's deadline has passed.
    pub(crate) fn of_deadline(deadline: Option<Instant>, clock: Clock) -> Option<Self> {
        (deadline? <= clock.now()).then_some(Self::TimedOut)
    }

    /// Returns the reason to cancel a call for a message of `epoch`, if there is one.
    pub(crate) fn of(gate: &Gate, epoch: &Epoch) -> Option<Self> {
        match epoch.phase() {
            _ if gate.state() == GateState::Closed => Some(Self::Stopping),
            Phase::Open => None,
            Phase::Closing => Some(Self::Revoked),
            Phase::Expired | Phase::Fenced => Some(Self::Lost),
        }
    }

    /// Like [`of`](Self::of), but for a reason that is passed to the listener. If the reason is
    /// `Lost`, records that the listener has seen it, so that the message's success is never
    /// committed.
    pub(crate) fn report(gate: &Gate, epoch: &Epoch, offset: Offset) -> Option<Self> {
        let reason = Self::of(gate, epoch);
        if reason == Some(Self::Lost) {
            epoch.reported_losses.insert(offset);
        }
        reason
    }
}

/// An owned cancellation signal for tickets and async contexts, which can outlive their call.
#[derive(Clone)]
pub(crate) struct CancelSignal {
    pub(crate) shared: Arc<Shared>,
    pub(crate) epoch: Arc<Epoch>,
    interruption: Option<Arc<Interruption>>,
}

impl CancelSignal {
    pub(crate) fn new(shared: &Arc<Shared>, epoch: &Arc<Epoch>) -> Self {
        Self { shared: Arc::clone(shared), epoch: Arc::clone(epoch), interruption: None }
    }

    /// Makes the signal see a call's interruption too.
    pub(crate) fn with_interruption(self, interruption: Option<&Arc<Interruption>>) -> Self {
        Self { interruption: interruption.cloned(), ..self }
    }

    pub(crate) fn reason(&self) -> Option<CancelReason> {
        CancelReason::of(&self.shared.gate, &self.epoch)
            .or_else(|| self.interruption.as_ref()?.reason())
    }

    /// Returns whether a call with this deadline is cancelled or has timed out.
    pub(crate) fn is_cancelled(&self, deadline: Option<Instant>) -> bool {
        self.reason().is_some() || CancelReason::of_deadline(deadline, self.shared.clock).is_some()
    }

    /// Returns the cancellation reason to show to the listener of the message at `offset`. If the
    /// reason is `Lost`, also [records](CancelReason::report) that the listener has seen this
    /// reason.
    pub(crate) fn report(&self, offset: Offset, deadline: Option<Instant>) -> Option<CancelReason> {
        CancelReason::report(&self.shared.gate, &self.epoch, offset)
            .or_else(|| self.interruption.as_ref()?.reason())
            .or_else(|| CancelReason::of_deadline(deadline, self.shared.clock))
    }
}

/// Set once a newer message of its key has interrupted a call.
#[derive(Debug, Default)]
pub(crate) struct Interruption(AtomicBool);

impl Interruption {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    pub(crate) fn reason(&self) -> Option<CancelReason> {
        self.0.load(Ordering::SeqCst).then_some(CancelReason::NewerMessage)
    }
}

/// Signals a task to drop the future of a cancelled call whose grace period is over.
#[derive(Debug, Default)]
pub(crate) struct Abort {
    is_set: AtomicBool,
    /// The task's waker. The mutex orders calls of `set` and `register`, so the later call sees the
    /// effect of the earlier one.
    waker: Mutex<Option<Waker>>,
}

impl Abort {
    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Requests the abort. Returns the task's waker, which must be woken outside the shard's mutex.
    pub(crate) fn set(&self) -> Option<Waker> {
        self.is_set.store(true, Ordering::Relaxed);
        // Keep the waker, because the caller of an interruption may not wake the task during a pause.
        self.waker.lock().clone()
    }

    /// Stores the waker for [`set`](Self::set). Check [`is_set`](Self::is_set) afterwards.
    pub(crate) fn register(&self, waker: &Waker) {
        self.waker.lock().get_or_insert_with(|| waker.clone()).clone_from(waker);
    }

    /// Clears the flag. The waker is kept, because the same task runs the next call.
    pub(crate) fn reset(&mut self) {
        *self.is_set.get_mut() = false;
    }
}
