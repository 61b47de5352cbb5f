//! Applies a service's rejections to the results of its handlers.

use std::time::Duration;

use keylane::{BatchHandled, BatchOutcome, Handled, Outcome, Reply};

use crate::rejected;

/// The outcome of a message in a batch that the handler did not process.
pub(crate) const NOT_CALLED: Outcome = Outcome::TryLater(Duration::from_millis(1));

/// Converts a handler's reply into the engine's result.
pub(crate) fn of_message(reply: impl Reply<Outcome>) -> Handled {
    reply.into_outcome().or_else(rejected::resolve)
}

/// Converts the reply that covers all `size` messages of one key.
pub(crate) fn of_key(reply: impl Reply<Outcome>, size: usize) -> BatchHandled {
    keylane::for_all(of_message(reply), size)
}

/// Converts a batch handler's reply. A rejection of a batch with several messages stays a plain
/// error, because it does not identify a message. The engine then splits the batch to find it.
pub(crate) fn of_batch(reply: impl Reply<BatchOutcome>, size: usize) -> BatchHandled {
    match reply.into_outcome() {
        Ok(BatchOutcome::Each(each)) => {
            Ok(BatchOutcome::Each(each.into_iter().map(of_message).collect()))
        }
        Ok(BatchOutcome::FailedAt { index, error })
            if index < size && rejected::is_rejection(&error) =>
        {
            let done = (0..index).map(|_| Ok(Outcome::Done));
            let rest = (index + 1..size).map(|_| Ok(NOT_CALLED));
            Ok(BatchOutcome::Each(done.chain([rejected::resolve(error)]).chain(rest).collect()))
        }
        Err(error) if size == 1 && rejected::is_rejection(&error) => {
            Ok(BatchOutcome::Each(vec![rejected::resolve(error)]))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Call;

    #[test]
    fn a_rejection_at_an_index_of_a_batch_concerns_that_message() {
        let call = Call::new(());
        let failed = BatchOutcome::FailedAt { index: 1, error: call.rejected("bad").into() };
        let Ok(BatchOutcome::Each(each)) = of_batch(failed, 3) else {
            panic!("the rejection has become a failed attempt");
        };
        assert!(matches!(
            each[..],
            [Ok(Outcome::Done), Ok(Outcome::DeadLetter(_)), Ok(Outcome::TryLater(_))]
        ));
    }
}
