//! Passes one message's delivery result from the producer's thread to a thread or a future.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use keylane_source::SourceError;
use parking_lot::{Condvar, Mutex};

type Delivered = Result<(), SourceError>;

#[derive(Default)]
pub(super) struct Receipt {
    state: Mutex<State>,
    completed: Condvar,
}

#[derive(Default)]
struct State {
    result: Option<Delivered>,
    waker: Option<Waker>,
}

/// Completes a [`Receipt`]. If it is dropped without a result, the message counts as failed.
pub(super) struct Reporter {
    receipt: Arc<Receipt>,
    result: Option<Delivered>,
}

impl Receipt {
    pub(super) fn new() -> (Arc<Self>, Reporter) {
        let receipt = Arc::new(Self::default());
        (Arc::clone(&receipt), Reporter { receipt, result: None })
    }

    pub(super) fn wait(&self) -> Delivered {
        let mut state = self.state.lock();
        loop {
            if let Some(result) = state.result.take() {
                return result;
            }
            self.completed.wait(&mut state);
        }
    }

    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<Delivered> {
        let mut state = self.state.lock();
        if let Some(result) = state.result.take() {
            return Poll::Ready(result);
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Reporter {
    pub(super) fn report(mut self, result: Delivered) {
        self.result = Some(result);
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let dropped = || Err(SourceError::retryable("the producer has dropped the message"));
        let mut state = self.receipt.state.lock();
        state.result = Some(self.result.take().unwrap_or_else(dropped));
        let waker = state.waker.take();
        drop(state);
        self.receipt.completed.notify_one();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
