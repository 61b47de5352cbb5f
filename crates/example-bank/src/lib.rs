//! The bank's listener: it stores each batch of entries in one transaction.
//!
//! It knows neither the broker nor the database, so its tests need neither. `main.rs` connects both.

use keylane::{Batch, BatchHandled, BatchListener, BatchOutcome, BoxError, Message, Outcome};

/// A deposit or a withdrawal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Stays the same when the message is redelivered, redriven or sent twice by its producer.
    pub id: String,
    /// The message's key.
    pub account: &'a str,
    /// The message's body, such as `+100` or `-80`.
    pub cents: i64,
}

impl<'a> Entry<'a> {
    fn of(message: &'a Message) -> Result<Self, BoxError> {
        let amount = str::from_utf8(message.payload().unwrap_or_default())?;
        Ok(Self {
            // Java's producers give each message its own UNIQ_KEY, and keep it if they send again.
            // Go's batches share one: use `origin_id` for those.
            id: message.origin_id_from("UNIQ_KEY"),
            account: str::from_utf8(message.key().ok_or("the message names no account")?)?,
            cents: amount.parse().map_err(|error| format!("the amount is invalid: {error}"))?,
        })
    }
}

/// Where the entries are stored.
pub trait Ledger: Send + 'static {
    /// Stores all entries in order, or none. Ignores an entry whose id is already stored.
    ///
    /// # Errors
    ///
    /// The transaction was rolled back, or its result is unknown.
    fn store(&mut self, entries: &[Entry<'_>]) -> Result<(), StoreError>;
}

/// Why a transaction failed.
#[derive(Debug)]
pub enum StoreError {
    /// The database will never accept one of the entries.
    Invalid(String),
    /// A retry may succeed.
    Temporary(BoxError),
}

/// The listener. Each shard has its own, and so its own connection.
#[derive(Debug)]
pub struct Bank<L>(pub L);

impl<L: Ledger> BatchListener for Bank<L> {
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        let refusal = match batch.iter().map(Entry::of).collect::<Result<Vec<_>, _>>() {
            Err(error) => Outcome::Malformed(error.to_string()),
            Ok(entries) => match self.0.store(&entries) {
                Ok(()) => return Ok(BatchOutcome::Done),
                Err(StoreError::Temporary(error)) => return Err(error),
                Err(StoreError::Invalid(reason)) => Outcome::Reject(reason),
            },
        };
        // Nothing was stored, so `FailedAt` would lose the entries before the bad one. After an
        // `Err` the messages are redelivered one by one, and only the bad one is dead-lettered.
        match batch.len() {
            1 => Ok(BatchOutcome::Each(vec![Ok(refusal)])),
            _ => Err(refusal.to_string().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane::{Offset, QueueId, TestCall};

    use super::*;

    /// Refuses a transaction that has an entry of zero cents.
    impl Ledger for Vec<i64> {
        fn store(&mut self, entries: &[Entry<'_>]) -> Result<(), StoreError> {
            if entries.iter().any(|entry| entry.cents == 0) {
                return Err(StoreError::Invalid("zero".to_owned()));
            }
            self.extend(entries.iter().map(|entry| entry.cents));
            Ok(())
        }
    }

    /// The listener's result for one batch, and what it has stored.
    fn call(amounts: &[&'static str]) -> (BatchHandled, Vec<i64>) {
        let message = |(offset, amount): (u64, &&'static str)| {
            let headers = [("UNIQ_KEY", Some(offset.to_string()))].into_iter().collect();
            let message = Message::new(QueueId::new("bank", 0), Offset::new(offset).unwrap());
            message.with_key("ann").with_payload(*amount).with_headers(headers)
        };
        let (call, mut bank) = (TestCall::new((0..).zip(amounts).map(message)), Bank(Vec::new()));
        (bank.on_batch(&call.batch()), bank.0)
    }

    #[test]
    fn a_batch_is_stored_in_order() {
        let (result, stored) = call(&["+100", "-80"]);
        assert!(matches!(result, Ok(BatchOutcome::Done)));
        assert_eq!(stored, [100, -80]);
    }

    #[test]
    fn a_bad_entry_finishes_no_other_message_of_its_batch() {
        for bad in ["0", "ten"] {
            let (result, stored) = call(&["+100", bad, "-80"]);
            assert!(result.is_err() && stored.is_empty(), "{bad}: {result:?}");
        }
    }

    #[test]
    fn a_bad_entry_alone_is_dead_lettered_with_its_reason() {
        let outcome = |amount| match call(&[amount]).0 {
            Ok(BatchOutcome::Each(mut results)) => results.remove(0).unwrap().to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(outcome("0"), "rejected: zero");
        assert!(outcome("ten").starts_with("malformed: the amount is invalid"));
    }
}
