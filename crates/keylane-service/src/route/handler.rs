//! The kinds of handlers. Each becomes a function of the engine's messages, so that one listener can
//! call all of them.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use keylane::{AsyncBatch, AsyncContext, BatchHandled, BatchOutcome, Handled, Message, Outcome};

use crate::intake::Intake;
use crate::{BatchCall, Call, KeyCall, Reply, reply};

pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A handler with its decoder and state.
pub(crate) enum Bound {
    Async(Function<Boxed<Handled>, Boxed<BatchHandled>>),
    Blocking(Function<Handled, BatchHandled>),
}

/// A function that returns `E` for each message, or `B` for several.
pub(crate) enum Function<E, B> {
    Each(Arc<dyn Fn(Message, AsyncContext) -> E + Send + Sync>),
    Batches(Arc<dyn Fn(AsyncBatch) -> B + Send + Sync>),
}

/// How a handler is called.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) is_blocking: bool,
    pub(crate) takes: Takes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takes {
    Message,
    Batch,
    Key,
}

/// A function that handles a [`Route`](crate::Route)'s values of type `T`, with the state `S`.
///
/// | | async | blocking |
/// | --- | --- | --- |
/// | each message | `async fn(T, Call<S>)` | `fn(T, Call<S>)` |
/// | all waiting messages of one key | `async fn(Vec<T>, KeyCall<S>)` | `fn(Vec<T>, KeyCall<S>)` |
/// | batches of any keys | `async fn(Vec<T>, BatchCall<S>)` | `fn(Vec<T>, BatchCall<S>)` |
///
/// It returns a [`Reply`]. `Kind` is inferred, so a closure has to declare its parameters' types. A
/// blocking handler runs on threads of the service, and a timeout cancels its call but cannot
/// interrupt it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not the handler of a route",
    note = "a handler takes `(T, Call<S>)`, `(Vec<T>, KeyCall<S>)` or `(Vec<T>, BatchCall<S>)`, and \
            returns `Result<(), E>` or an outcome; if it is async, its future must be `Send`"
)]
pub trait Handler<T, S, Kind>: Send + Sync + 'static {
    #[doc(hidden)]
    fn erase(self) -> Erased<T, S>;
}

/// A handler without its type.
pub struct Erased<T, S> {
    shape: Shape,
    bind: Box<dyn FnOnce(Intake<T, S>) -> Bound + Send>,
}

impl<T, S> Erased<T, S> {
    fn of_async(
        takes: Takes,
        bind: impl FnOnce(Intake<T, S>) -> Function<Boxed<Handled>, Boxed<BatchHandled>>
        + Send
        + 'static,
    ) -> Self {
        let shape = Shape { is_blocking: false, takes };
        Self { shape, bind: Box::new(|intake| Bound::Async(bind(intake))) }
    }

    fn of_blocking(
        takes: Takes,
        bind: impl FnOnce(Intake<T, S>) -> Function<Handled, BatchHandled> + Send + 'static,
    ) -> Self {
        let shape = Shape { is_blocking: true, takes };
        Self { shape, bind: Box::new(|intake| Bound::Blocking(bind(intake))) }
    }

    pub(super) fn shape(&self) -> Shape {
        self.shape
    }

    pub(super) fn bind(self, intake: Intake<T, S>) -> Bound {
        (self.bind)(intake)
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

/// The `Kind` of a [`Handler`] that takes a [`KeyCall`].
#[derive(Debug)]
pub struct KindPerKey<const IS_BLOCKING: bool>;

impl<T, S, H, F> Handler<T, S, Kind<false, false>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(T, Call<S>) -> F + Send + Sync + 'static,
    F: Future<Output: Reply<Outcome>> + Send + 'static,
{
    fn erase(self) -> Erased<T, S> {
        Erased::of_async(Takes::Message, |intake| {
            Function::Each(Arc::new(move |message, context| {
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
        Erased::of_async(Takes::Batch, |intake| {
            Function::Batches(Arc::new(move |batch| {
                Box::pin(intake.run_batch(&self, reply::of_batch, &batch))
            }))
        })
    }
}

impl<T, S, H, F> Handler<T, S, KindPerKey<false>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(Vec<T>, KeyCall<S>) -> F + Send + Sync + 'static,
    F: Future<Output: Reply<Outcome>> + Send + 'static,
{
    fn erase(self) -> Erased<T, S> {
        Erased::of_async(Takes::Key, |intake| {
            let handler = move |values, batch| self(values, KeyCall::of(batch));
            Function::Batches(Arc::new(move |batch| {
                Box::pin(intake.run_batch(&handler, reply::of_key, &batch))
            }))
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
        Erased::of_blocking(Takes::Message, |intake| {
            Function::Each(Arc::new(move |message, context| {
                intake.run_blocking(&self, message, context)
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
        Erased::of_blocking(Takes::Batch, |intake| {
            Function::Batches(Arc::new(move |batch| {
                intake.run_blocking_batch(&self, reply::of_batch, &batch)
            }))
        })
    }
}

impl<T, S, H, R> Handler<T, S, KindPerKey<true>> for H
where
    T: Send + 'static,
    S: Send + Sync + 'static,
    H: Fn(Vec<T>, KeyCall<S>) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    fn erase(self) -> Erased<T, S> {
        Erased::of_blocking(Takes::Key, |intake| {
            let handler = move |values, batch| self(values, KeyCall::of(batch));
            Function::Batches(Arc::new(move |batch| {
                intake.run_blocking_batch(&handler, reply::of_key, &batch)
            }))
        })
    }
}
