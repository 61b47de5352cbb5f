//! Listening without a wait.
#![cfg(any(feature = "sim", feature = "models"))]

use super::{Waits, Woken};

impl<T> Waits<'_, T> {
    /// What there is: the one with this number first.
    pub(crate) fn hear(&self, first: usize) -> Option<Woken<T>> {
        (first..first + 3).find_map(|at| match at % 3 {
            0 => self.chunks.try_recv().ok().map(Woken::Chunk),
            1 => self.bell.try_recv().ok().map(|()| Woken::Nothing),
            _ => self.asked?.try_recv().ok().map(Woken::Asked),
        })
    }
}
