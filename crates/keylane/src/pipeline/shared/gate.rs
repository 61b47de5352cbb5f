//! The gate, a consumer-wide switch that decides whether listener calls may start.

use crate::sync::{AtomicU8, Ordering};

/// An atomic [`GateState`], which shards check before each call.
#[derive(Debug)]
pub(crate) struct Gate(AtomicU8);

/// The state of the gate. It only advances in the order of the variants, except that `Paused` can
/// return to `Open`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum GateState {
    Open = 0,
    /// No call starts, but the rest of the consumer keeps running.
    Paused = 1,
    /// The shards process the messages that they have, and then exit.
    Draining = 2,
    /// No call will ever start again.
    Closed = 3,
}

impl Gate {
    pub(super) fn new() -> Self {
        Self(AtomicU8::new(0))
    }

    pub(crate) fn state(&self) -> GateState {
        match self.0.load(Ordering::Acquire) {
            0 => GateState::Open,
            1 => GateState::Paused,
            2 => GateState::Draining,
            _ => GateState::Closed,
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state() == GateState::Paused
    }

    pub(crate) fn admits(&self) -> bool {
        matches!(self.state(), GateState::Open | GateState::Draining)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state() >= GateState::Draining
    }

    /// Pauses or resumes calls. Does nothing if the consumer is stopping.
    pub(crate) fn pause(&self, pause: bool) {
        let (from, to) = if pause { (0, 1) } else { (1, 0) };
        // The exchange fails if the consumer is stopping, or if the gate is already in that state.
        let _ = self.0.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Advances to `state`, unless the gate is already in a later state.
    pub(crate) fn move_to(&self, state: GateState) {
        self.0.fetch_max(state as u8, Ordering::AcqRel);
    }
}
