//! Calls that outlive their turn on a shard's thread: a future ends them, on an async runtime.
//!
//! The thread begins the call and goes on with the next one. Until the call ends it runs, for all
//! that the shard knows: its keys are held, a revoke and a stop wait for it, and its end is settled
//! like any other's.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::Waker;

use super::cell::ShardCell;
use crate::pipeline::shard::{Call, Verdict, Verdicts};
use crate::pipeline::shared::Shared;
use crate::sync::Mutex;

/// A call on its way through an async runtime. It ends once: [settled](Self::settle), or dropped.
pub(crate) struct OpenCall {
    cell: Arc<ShardCell>,
    shared: Arc<Shared>,
    /// Absent once it is settled.
    call: Option<Arc<Call>>,
    _permit: Permit,
}

impl OpenCall {
    pub(super) fn new(
        cell: &Arc<ShardCell>,
        shared: &Arc<Shared>,
        call: Arc<Call>,
        permit: Permit,
    ) -> Self {
        let (cell, shared) = (Arc::clone(cell), Arc::clone(shared));
        Self { cell, shared, call: Some(call), _permit: permit }
    }

    pub(crate) fn call(&self) -> &Call {
        self.call.as_ref().expect("only settling takes it")
    }

    pub(crate) fn shard(&self) -> usize {
        self.cell.index
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The future of this message is not ready. The call ends for all others; those behind it were not
    /// looked at.
    pub(crate) fn waits(&mut self, index: usize, verdicts: &mut Verdicts) {
        if self.call().len() == 1 {
            if self.call().is_awaited {
                self.cell.begin_others(self.shared.clock.now());
            }
            return;
        }
        let call = self.call.take().expect("only settling takes it");
        verdicts.decide(&call, index, Verdict::GoesOn);
        verdicts.return_from(&call, index + 1);
        self.call = self.cell.end_call(&self.shared, call, verdicts);
    }

    /// Ends the call.
    pub(crate) fn settle(mut self, mut verdicts: Verdicts) {
        if let Some(call) = self.call.take() {
            self.cell.end_call(&self.shared, call, &mut verdicts);
        }
    }
}

impl Drop for OpenCall {
    /// The runtime has dropped the future, so it has shut down: no later call could end either.
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        let mut verdicts = Verdicts::default();
        let reason = "the async runtime of the listener has shut down before the consumer";
        verdicts.decide(&call, 0, Verdict::Stop(reason.to_owned()));
        verdicts.return_from(&call, 1);
        self.cell.end_call(&self.shared, call, &mut verdicts);
    }
}

/// Whether a call still counts. Its future asks each time that it is polled.
#[derive(Debug, Default)]
pub(crate) struct Cancel(Mutex<Cancelled>);

#[derive(Debug, Default)]
enum Cancelled {
    #[default]
    No,
    /// Not yet; this wakes the future when it is.
    Wake(Waker),
    Yes,
}

impl Cancel {
    /// Whether the call was cancelled. If not, `waker` is woken when it is.
    pub(crate) fn is_cancelled_or_wakes(&self, waker: &Waker) -> bool {
        let mut state = self.0.lock();
        match &*state {
            Cancelled::Yes => return true,
            Cancelled::Wake(before) if before.will_wake(waker) => {}
            Cancelled::No | Cancelled::Wake(_) => *state = Cancelled::Wake(waker.clone()),
        }
        false
    }

    /// Cancels the call, and returns what wakes its future. To be woken outside of the shard's mutex.
    pub(crate) fn cancel(&self) -> Option<Waker> {
        match std::mem::replace(&mut *self.0.lock(), Cancelled::Yes) {
            Cancelled::Wake(waker) => Some(waker),
            Cancelled::No | Cancelled::Yes => None,
        }
    }
}

/// Bounds the futures that are open at a time.
///
/// Invariant: *while a permit is free, no shard waits for one, or one of them is about to look.* A shard
/// that is nudged takes the permit, or passes it on.
#[derive(Debug)]
pub(crate) struct Permits {
    max: usize,
    state: Mutex<PermitState>,
}

#[derive(Debug, Default)]
struct PermitState {
    taken: usize,
    /// Shards that have a call and no permit for it, by index.
    waiting: BTreeMap<usize, Weak<ShardCell>>,
    /// The shard that was nudged last: the others come first.
    last: usize,
}

/// One open future. Dropping it lets another one begin.
#[derive(Debug)]
pub(crate) struct Permit(Arc<Permits>);

impl Permits {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, state: Mutex::default() })
    }

    /// A permit for a call of this shard. `None`: the shard is nudged when there is one.
    pub(super) fn take(self: &Arc<Self>, cell: &Arc<ShardCell>) -> Option<Permit> {
        let mut state = self.state.lock();
        if state.taken < self.max {
            state.taken += 1;
            return Some(Permit(Arc::clone(self)));
        }
        state.waiting.insert(cell.index, Arc::downgrade(cell));
        None
    }

    /// Whether another future may begin. If not, the shard is nudged when one may.
    pub(super) fn are_left(&self, cell: &Arc<ShardCell>) -> bool {
        let mut state = self.state.lock();
        let are_left = state.taken < self.max;
        if !are_left {
            state.waiting.insert(cell.index, Arc::downgrade(cell));
        }
        are_left
    }

    /// A shard has nothing to call. It may have been nudged for a permit that nobody has taken: then it
    /// is another one's turn.
    pub(super) fn pass_on(&self) {
        let mut state = self.state.lock();
        let next = if state.taken < self.max { state.next() } else { None };
        drop(state);
        nudge(next);
    }
}

fn nudge(shard: Option<Weak<ShardCell>>) {
    if let Some(cell) = shard.and_then(|cell| cell.upgrade()) {
        cell.nudge();
    }
}

impl PermitState {
    /// The shard whose turn it is.
    fn next(&mut self) -> Option<Weak<ShardCell>> {
        let mut later = self.waiting.range(self.last + 1..);
        let next = later.next().or_else(|| self.waiting.first_key_value());
        self.last = *next?.0;
        self.waiting.remove(&self.last)
    }
}

impl Drop for Permit {
    /// A shard that is nudged for nothing drops its permit again, and so nudges the next one.
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.taken -= 1;
        let next = state.next();
        drop(state);
        nudge(next);
    }
}
