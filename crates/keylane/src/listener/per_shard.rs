//! Listeners with an instance of the user's type for each shard.

use std::cell::Cell;

use super::kinds::{Blocking, Orderly};
use super::{
    BatchListener, Factory, Listener, OrderlyListener, PerBatch, PerMessage, creation_error,
};
use crate::outcome::BoxError;

/// Creates one [`Listener`], [`BatchListener`] or [`OrderlyListener`] for each shard, so that it can
/// keep state without a lock. In queue-locked mode, each queue has one. `make` gets the shard's
/// index. It runs on the shard's thread, and again after a panic.
///
/// An instance without [`on_revoked`](Listener::on_revoked) is also replaced when a queue that it
/// has handled is revoked, lost or reset, because another member may change what it has cached.
///
/// `make` may return a `Result` with a [`BoxError`]. After an error it is retried with a backoff.
/// Meanwhile the shard's messages wait without counting any attempt, and
/// [`health`](crate::Consumer::health) reports the error.
///
/// ```
/// use keylane::{listen, Context, Handled, Listener, Message, Outcome};
/// use std::io::Write;
///
/// struct Journal(std::fs::File);
///
/// impl Listener for Journal {
///     fn on_message(&mut self, message: &Message, _context: &mut Context<'_>) -> Handled {
///         self.0.write_all(message.payload().unwrap_or_default())?;
///         self.0.sync_data()?; // The message is committed after this call.
///         Ok(Outcome::Done)
///     }
/// }
///
/// let listener = listen::per_shard(|shard| {
///     let file = std::fs::File::options().append(true).create(true).open(format!("{shard}.log"))?;
///     Ok(Journal(file))
/// });
/// # drop(listener);
/// ```
///
/// If the type has several of these traits, name one: `per_shard::<dyn BatchListener, _>(make)`.
pub fn per_shard<Kind: ?Sized, L: Instance<Kind>>(
    make: impl Fn(usize) -> L + Send + Sync + 'static,
) -> L::Listener {
    L::listener(make)
}

/// What the closure of [`per_shard`] returns: a value with the trait `Kind`, or a `Result` of one.
#[diagnostic::on_unimplemented(
    note = "return a `Listener`, `BatchListener` or `OrderlyListener`, or a `Result` of one with \
            `keylane::BoxError`"
)]
pub trait Instance<Kind: ?Sized>: Sized + Sealed<Kind> {
    /// [`Orderly`] for an [`OrderlyListener`], and otherwise [`Blocking`].
    type Listener;

    #[doc(hidden)]
    fn listener(make: impl Fn(usize) -> Self + Send + Sync + 'static) -> Self::Listener;
}

pub trait Sealed<Kind: ?Sized> {}

macro_rules! instances {
    ($($kind:ident => $listener:ident, |$make:ident| $create:expr;)*) => {$(
        impl<L: $kind> Sealed<dyn $kind> for L {}
        impl<L: $kind> Sealed<dyn $kind> for Result<L, BoxError> {}

        impl<L: $kind> Instance<dyn $kind> for L {
            type Listener = $listener;

            fn listener(make: impl Fn(usize) -> Self + Send + Sync + 'static) -> $listener {
                per_shard::<dyn $kind, Result<L, BoxError>>(move |shard| Ok(make(shard)))
            }
        }

        impl<L: $kind> Instance<dyn $kind> for Result<L, BoxError> {
            type Listener = $listener;

            fn listener(make: impl Fn(usize) -> Self + Send + Sync + 'static) -> $listener {
                let $make = move |shard| {
                    make(shard).map_err(creation_error)
                };
                $create
            }
        }
    )*};
}

instances! {
    Listener => Blocking, |make| {
        Blocking::new(Factory::per_message(move |shard| Ok(Box::new(PerMessage(make(shard)?)))))
    };
    BatchListener => Blocking, |make| {
        Blocking::new(Factory::per_batch(move |shard| Ok(Box::new(PerBatch(make(shard)?)))))
    };
    OrderlyListener => Orderly, |make| Orderly::new(move |shard| Ok(Box::new(make(shard)?)));
}

thread_local! {
    static RAN_DEFAULT_HOOK: Cell<bool> = const { Cell::new(false) };
}

/// The body of the default `on_revoked` hooks. A hook returns nothing, so only running it reveals
/// whether a type has its own.
pub(super) fn default_hook() {
    RAN_DEFAULT_HOOK.set(true);
}

/// Runs an instance's `on_revoked` hook, and returns whether that is the default one.
pub(crate) fn is_default_hook(hook: impl FnOnce()) -> bool {
    RAN_DEFAULT_HOOK.set(false);
    hook();
    RAN_DEFAULT_HOOK.get()
}
