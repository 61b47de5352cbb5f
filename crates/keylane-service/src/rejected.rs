//! A rejection in the form of an error, for handlers that return `Result<(), E>`.

use std::cell::Cell;
use std::error::Error;
use std::fmt;
use std::sync::{Arc, Weak};

use keylane::{BoxError, Handled};
use parking_lot::Mutex;

use crate::Call;

/// The error form of [`Call::reject`], created by [`Call::rejected`].
///
/// The service also recognizes it as the cause of another error, so it may pass through `?`,
/// anyhow's `context`, or an error type that returns it from `source()`. It may also be the argument
/// of `context`.
pub struct Rejected(Verdict);

/// The `source()` of a [`Rejected`]. anyhow hides the type of an error that it converts to a
/// [`BoxError`], but not the types of its causes.
struct Verdict(Arc<Rejection>);

struct Rejection {
    reason: String,
    /// The outcome to return to the engine, or `None` once it was taken.
    handled: Mutex<Option<Handled>>,
}

thread_local! {
    /// The rejection that this thread has displayed last. The argument of anyhow's `context` is no
    /// cause, and its type is hidden, so only its `Display` implementation can reveal it.
    static DISPLAYED: Cell<Weak<Rejection>> = const { Cell::new(Weak::new()) };
}

impl<S> Call<S> {
    /// Like [`reject`](Self::reject), as an error that works with `?`.
    ///
    /// ```
    /// use keylane_service::{BoxError, Call};
    ///
    /// async fn charge(amount: String, call: Call<()>) -> Result<(), BoxError> {
    ///     let cents: i64 = amount.parse().map_err(|error| call.rejected(error))?;
    ///     if cents < 0 {
    ///         return Err(call.rejected("the amount is negative").into());
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn rejected(&self, reason: impl fmt::Display) -> Rejected {
        let reason = reason.to_string();
        let handled = Mutex::new(Some(self.reject(reason.clone())));
        Rejected(Verdict(Arc::new(Rejection { reason, handled })))
    }
}

fn rejection(error: &BoxError) -> Option<Arc<Rejection>> {
    let error: &(dyn Error + 'static) = &**error;
    let mut chain = std::iter::successors(Some(error), |&error| error.source());
    chain.find_map(|error| match error.downcast_ref() {
        Some(Verdict(rejection)) => Some(Arc::clone(rejection)),
        None => displayed_by(error),
    })
}

/// Returns the rejection whose reason is the whole text of this error.
fn displayed_by(error: &dyn Error) -> Option<Arc<Rejection>> {
    DISPLAYED.set(Weak::new());
    let text = error.to_string();
    DISPLAYED.take().upgrade().filter(|rejection| rejection.reason == text)
}

pub(crate) fn is_rejection(error: &BoxError) -> bool {
    rejection(error).is_some()
}

/// Converts a rejection into the result of [`Call::reject`]. Any other error is returned unchanged.
pub(crate) fn resolve(error: BoxError) -> Handled {
    let handled = rejection(&error).and_then(|rejection| rejection.handled.lock().take());
    handled.unwrap_or(Err(error))
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rejected").field(&self.0).finish()
    }
}

impl Error for Rejected {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        DISPLAYED.set(Arc::downgrade(&self.0));
        f.write_str(&self.0.reason)
    }
}

impl fmt::Debug for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.reason, f)
    }
}

impl Error for Verdict {}
