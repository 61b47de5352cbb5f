//! Applies a service's rejections and outputs to the results of its handlers.

use keylane::{BatchHandled, BatchOutcome, Handled, Outcome, Reply};

use crate::intake::NOT_CALLED;
use crate::rejected;

const NO_OUTPUTS: &str = "the handler has returned outputs, but the source cannot store them; on \
    Kafka, set kafka.enable_outputs";

/// Converts a handler's replies into the engine's result types.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replies {
    pub(crate) stores_outputs: bool,
}

impl Replies {
    pub(crate) fn message(self, reply: impl Reply<Outcome>) -> Handled {
        match reply.into_outcome() {
            Ok(Outcome::DoneWith(outputs)) if !self.stores_outputs => match outputs.is_empty() {
                true => Ok(Outcome::Done),
                // Stop the consumer: no retry can succeed, and the failure policy would dead-letter
                // valid messages.
                false => Ok(Outcome::Stop(NO_OUTPUTS.to_owned())),
            },
            Ok(outcome) => Ok(outcome),
            Err(error) => rejected::resolve(error),
        }
    }

    /// Converts a batch handler's reply. A rejection of a batch with several messages stays a plain
    /// error, because it does not identify a message. The engine then splits the batch to find it.
    pub(crate) fn batch(self, reply: impl Reply<BatchOutcome>, size: usize) -> BatchHandled {
        match reply.into_outcome() {
            Ok(BatchOutcome::Each(each)) => {
                Ok(BatchOutcome::Each(each.into_iter().map(|it| self.message(it)).collect()))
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Call;

    #[test]
    fn a_rejection_at_an_index_of_a_batch_concerns_that_message() {
        let call = Call::new(());
        let failed = BatchOutcome::FailedAt { index: 1, error: call.rejected("bad").into() };
        let Ok(BatchOutcome::Each(each)) = Replies { stores_outputs: false }.batch(failed, 3)
        else {
            panic!("the rejection has become a failed attempt");
        };
        assert!(matches!(
            each[..],
            [Ok(Outcome::Done), Ok(Outcome::DeadLetter(_)), Ok(Outcome::TryLater(_))]
        ));
    }
}
