//! The four kinds of handlers of a route. Each becomes a function that returns a future, so that one
//! listener can call all of them.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use keylane::{AsyncBatch, AsyncContext, BatchHandled, BatchOutcome, Handled, Message, Outcome};

use super::threads::Threads;
use crate::intake::Intake;
use crate::{BatchCall, Call, Reply};

pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A handler with its decoder and state.
pub(crate) enum Bound {
    Each(Box<dyn Fn(Message, AsyncContext) -> Boxed<Handled> + Send + Sync>),
    Batches(Box<dyn Fn(AsyncBatch) -> Boxed<BatchHandled> + Send + Sync>),
}

/// How a handler is called.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) is_blocking: bool,
    pub(crate) takes_batches: bool,
}

/// A function that handles a [`Route`](crate::Route)'s values of type `T`, with the state `S`.
///
/// | | async | blocking |
/// | --- | --- | --- |
/// | each message | `async fn(T, Call<S>)` | `fn(T, Call<S>)` |
/// | batches | `async fn(Vec<T>, BatchCall<S>)` | `fn(Vec<T>, BatchCall<S>)` |
///
/// It returns a [`Reply`]. `Kind` is inferred, so a closure has to declare its parameters' types. A
/// blocking handler runs on threads of the service, and a timeout cancels its call but cannot
/// interrupt it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not the handler of a route",
    note = "a handler takes `(T, Call<S>)` or `(Vec<T>, BatchCall<S>)`, and returns `Result<(), E>` \
            or an outcome; if it is async, its future must be `Send`"
)]
pub trait Handler<T, S, Kind>: Send + Sync + 'static {
    #[doc(hidden)]
    fn erase(self) -> Erased<T, S>;
}

type BindIntake<T, S> = Box<dyn FnOnce(Intake<T, S>, Arc<Threads>) -> Bound + Send>;

/// A handler without its type.
pub struct Erased<T, S> {
    shape: Shape,
    bind: BindIntake<T, S>,
}

impl<T, S> Erased<T, S> {
    fn new(
        shape: Shape,
        bind: impl FnOnce(Intake<T, S>, Arc<Threads>) -> Bound + Send + 'static,
    ) -> Self {
        Self { shape, bind: Box::new(bind) }
    }

    pub(super) fn shape(&self) -> Shape {
        self.shape
    }

    pub(super) fn bind(self, intake: Intake<T, S>, threads: Arc<Threads>) -> Bound {
        (self.bind)(intake, threads)
    }
}

impl<T, S> fmt::Debug for Erased<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shape.fmt(f)
    }
}

/// The `Kind` of a [`Handler`].
#[derive(Debug)]
pub struct Kind<const IS_BLOCKING: bool, const TAKES_BATCHES: bool>;

impl<T, S, H, F> Handler<T, S, Kind<false, false>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(T, Call<S>) -> F + Send + Sync + 'static,
    F: Future<Output: Reply<Outcome>> + Send + 'static,
{
    fn erase(self) -> Erased<T, S> {
        Erased::new(Shape { is_blocking: false, takes_batches: false }, |intake, _| {
            Bound::Each(Box::new(move |message, context| {
                Box::pin(intake.run(&self, message, context))
            }))
        })
    }
}

impl<T, S, H, F> Handler<T, S, Kind<false, true>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(Vec<T>, BatchCall<S>) -> F + Send + Sync + 'static,
    F: Future<Output: Reply<BatchOutcome>> + Send + 'static,
{
    fn erase(self) -> Erased<T, S> {
        Erased::new(Shape { is_blocking: false, takes_batches: true }, |intake, _| {
            Bound::Batches(Box::new(move |batch| Box::pin(intake.run_batch(&self, &batch))))
        })
    }
}

impl<T, S, H, R> Handler<T, S, Kind<true, false>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(T, Call<S>) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    fn erase(self) -> Erased<T, S> {
        Erased::new(Shape { is_blocking: true, takes_batches: false }, |intake, threads| {
            let call =
                Arc::new(move |message, context| intake.run_blocking(&self, message, context));
            Bound::Each(Box::new(move |message, context| {
                let call = Arc::clone(&call);
                threads.run(move || call(message, context))
            }))
        })
    }
}

impl<T, S, H, R> Handler<T, S, Kind<true, true>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(Vec<T>, BatchCall<S>) -> R + Send + Sync + 'static,
    R: Reply<BatchOutcome>,
{
    fn erase(self) -> Erased<T, S> {
        Erased::new(Shape { is_blocking: true, takes_batches: true }, |intake, threads| {
            let call = Arc::new(move |batch: AsyncBatch| intake.run_blocking_batch(&self, &batch));
            Bound::Batches(Box::new(move |batch| {
                let call = Arc::clone(&call);
                threads.run(move || call(batch))
            }))
        })
    }
}
