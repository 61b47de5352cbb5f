//! The threads on which routes run their blocking handlers.
//!
//! A call never waits for a thread, because the engine limits each route's calls. Tokio's blocking
//! pool does not fit: it has one limit for the whole program, and a call that hangs would keep the
//! runtime from shutting down.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, mpsc};

use keylane::{BoxError, Unavailable};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::handler::Boxed;

type Job = Box<dyn FnOnce() + Send>;

/// A pool that grows to the highest number of concurrent calls. Its threads end after it is dropped.
pub(crate) struct Threads {
    idle: Mutex<Vec<mpsc::Sender<Job>>>,
    stack_size: Option<usize>,
}

impl Threads {
    pub(super) fn new(stack_size: Option<usize>) -> Arc<Self> {
        Arc::new(Self { idle: Mutex::default(), stack_size })
    }

    /// Starts a call. The future returns its result, or continues its panic.
    pub(super) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce() -> Result<T, BoxError> + Send + 'static,
    ) -> Boxed<Result<T, BoxError>> {
        let (sender, result) = oneshot::channel();
        let pool = Arc::downgrade(self);
        #[cfg(feature = "opentelemetry")]
        let trace = opentelemetry::Context::current();
        let started = self.idle_thread().map(|thread| {
            let own = thread.clone();
            let job = move || {
                #[cfg(feature = "opentelemetry")]
                let _current = trace.attach();
                let returned = catch_unwind(AssertUnwindSafe(call));
                // Become idle first, or the route's next call would start another thread.
                if let Some(pool) = pool.upgrade() {
                    pool.idle.lock().push(own);
                }
                // The receiver is gone only if the runtime has shut down.
                drop(sender.send(returned));
            };
            // A failure drops the job's sender, which the future reports.
            drop(thread.send(Box::new(job)));
        });
        Box::pin(async move {
            started.map_err(|error| Unavailable::new(format!("start a thread: {error}")))?;
            result.await?.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn idle_thread(&self) -> std::io::Result<mpsc::Sender<Job>> {
        if let Some(thread) = self.idle.lock().pop() {
            return Ok(thread);
        }
        let (sender, jobs) = mpsc::channel::<Job>();
        let mut builder = std::thread::Builder::new().name("keylane-handler".to_owned());
        if let Some(bytes) = self.stack_size {
            builder = builder.stack_size(bytes);
        }
        builder.spawn(move || {
            for job in jobs {
                job();
            }
        })?;
        Ok(sender)
    }
}
