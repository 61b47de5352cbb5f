//! The context of a call that takes all waiting messages of one key.

use std::fmt;
use std::ops::Deref;

use keylane::{Bytes, CancelReason, Outcome, Output};

use super::{BatchCall, Call};

/// The context of one key's waiting messages in a [route's handler](crate::Handler). Dereferences to
/// the shared state.
///
/// The handler's result covers all of the messages. After a failure or a rejection, they are
/// redelivered in smaller calls until the bad one fails alone.
///
/// ```
/// use keylane_service::{BoxError, Call, KeyCall, Outcome, Output};
///
/// fn total(amounts: Vec<u32>, call: KeyCall<()>) -> Result<Outcome, BoxError> {
///     Ok(call.reply("totals", amounts.iter().sum::<u32>().to_string()))
/// }
///
/// let outcome = total(vec![1, 2], KeyCall::new([Call::new(()).with_key("shop-7")]))?;
/// let output = Output::to("totals").with_key("shop-7").with_payload("3");
/// assert_eq!(outcome, Outcome::DoneWith(vec![output]));
/// # Ok::<(), BoxError>(())
/// ```
pub struct KeyCall<S>(BatchCall<S>);

impl<S> KeyCall<S> {
    /// Creates the context, for a unit test. Its state and its key are those of the first call.
    ///
    /// # Panics
    ///
    /// If there is no call.
    pub fn new(calls: impl IntoIterator<Item = Call<S>>) -> Self {
        Self(BatchCall::new(calls))
    }

    pub(crate) fn of(batch: BatchCall<S>) -> Self {
        Self(batch)
    }

    /// Returns the state that all calls share.
    pub fn state(&self) -> &S {
        self.0.state()
    }

    /// Returns the [key](Call::key) that the messages share.
    pub fn key(&self) -> Option<&[u8]> {
        self.calls()[0].key()
    }

    /// Returns the context of each value, in the same order. There is at least one.
    pub fn calls(&self) -> &[Call<S>] {
        self.0.calls()
    }

    /// Returns the outcome that finishes the messages with one output, which has their key.
    pub fn reply(&self, topic: &str, payload: impl Into<Bytes>) -> Outcome {
        let output = Output::to(topic).with_payload(payload);
        Outcome::DoneWith(vec![match self.calls()[0].output_key() {
            Some(key) => output.with_key(key.into_owned()),
            None => output,
        }])
    }

    /// Returns whether the call [is cancelled](Call::is_cancelled), which includes an
    /// [interruption](crate::Route::restart_on_newer).
    pub fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Completes when the call is [cancelled](Call::cancelled).
    pub async fn cancelled(&self) -> CancelReason {
        self.0.cancelled().await
    }
}

impl<S> Deref for KeyCall<S> {
    type Target = S;

    fn deref(&self) -> &S {
        self.state()
    }
}

impl<S> fmt::Debug for KeyCall<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
