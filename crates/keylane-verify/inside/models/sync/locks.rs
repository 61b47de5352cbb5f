//! The locks and channels that the engine uses, built on `loom`'s primitives, so that a model
//! explores every order of acquisition.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};

use crossbeam_channel::{SendError, TryRecvError};

pub(crate) use loom::sync::MutexGuard;

/// Replaces `parking_lot::Mutex`.
#[derive(Debug)]
pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().ok()
    }
}

impl<T: Default> Default for Mutex<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

/// Replaces `crossbeam_channel::unbounded`.
pub(crate) fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    let queue = Arc::new(Mutex::default());
    (Sender { queue: Arc::clone(&queue) }, Receiver { queue })
}

/// Replaces `crossbeam_channel::Sender`. The channel is never disconnected.
#[derive(Debug, Clone)]
pub(crate) struct Sender<T> {
    queue: Arc<Mutex<VecDeque<T>>>,
}

impl<T> Sender<T> {
    #[expect(clippy::unnecessary_wraps, reason = "it has the signature of the original")]
    pub(crate) fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.queue.lock().push_back(value);
        Ok(())
    }
}

/// Replaces `crossbeam_channel::Receiver`.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    queue: Arc<Mutex<VecDeque<T>>>,
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { queue: Arc::clone(&self.queue) }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn try_recv(&self) -> Result<T, TryRecvError> {
        self.queue.lock().pop_front().ok_or(TryRecvError::Empty)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.lock().is_empty()
    }
}
