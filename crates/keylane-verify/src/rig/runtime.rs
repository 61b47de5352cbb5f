//! A single-threaded executor that polls woken tasks in order.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

use crate::listener::Executor;

type Woken = Mutex<VecDeque<Arc<Task>>>;

#[derive(Clone, Default)]
pub(crate) struct Runtime(Arc<Woken>);

struct Task {
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    woken: Weak<Woken>,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if let Some(woken) = self.woken.upgrade() {
            woken.lock().push_back(self);
        }
    }
}

impl Executor for Runtime {
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let woken = Arc::downgrade(&self.0);
        Arc::new(Task { future: Mutex::new(Some(Box::pin(future))), woken }).wake();
    }
}

impl Runtime {
    pub(crate) fn is_idle(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Polls the next woken task. Returns whether there was one.
    pub(crate) fn step(&self) -> bool {
        let Some(task) = self.0.lock().pop_front() else { return false };
        let waker = Waker::from(Arc::clone(&task));
        let context = &mut Context::from_waker(&waker);
        task.future.lock().take_if(|future| future.as_mut().poll(context).is_ready());
        true
    }
}
