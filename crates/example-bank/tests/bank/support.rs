//! What the tests and the benchmark share: the recipes, and entries with their expected balances.

use std::collections::HashMap;
use std::path::Path;
use std::time::UNIX_EPOCH;

use example_bank::{Pool, ids, offsets};
use keylane::kafka::{KafkaProducer, Record};
use keylane::{BatchOutcome, BoxError, Message};
use keylane_harness::workload::{Keys, Prng};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Recipe {
    Ids,
    Offsets,
}

impl Recipe {
    pub(crate) fn tables(self) -> &'static str {
        match self {
            Self::Ids => ids::TABLES,
            Self::Offsets => offsets::TABLES,
        }
    }

    pub(crate) fn store(self, batch: &[Message], pool: &Pool) -> anyhow::Result<BatchOutcome> {
        match self {
            Self::Ids => ids::store(batch, pool, Message::origin_id),
            Self::Offsets => offsets::store(batch, pool),
        }
    }
}

/// A message to send.
pub(crate) struct Draft {
    pub(crate) queue: u32,
    pub(crate) account: String,
    pub(crate) amount: String,
}

/// Draws entries, and computes the balances without the bank's code.
pub(crate) struct Model {
    keys: Keys,
    queues: u32,
    random: Prng,
    balances: HashMap<String, i64>,
}

impl Model {
    pub(crate) fn new(keys: Keys, queues: u32) -> Self {
        Self { keys, queues, random: Prng::new(1), balances: HashMap::new() }
    }

    /// Amounts vary widely, so that errors do not cancel out. Many withdrawals are declined, so a
    /// balance also depends on the order.
    pub(crate) fn entry(&mut self) -> Draft {
        let cents = self.random.below(2_000_000).cast_signed() - 1_100_000;
        let draft = self.draft(cents.to_string());
        let balance = self.balances.entry(draft.account.clone()).or_default();
        *balance += if -cents > *balance { 0 } else { cents };
        draft
    }

    pub(crate) fn malformed(&mut self) -> Draft {
        self.draft("ten".to_owned())
    }

    fn draft(&mut self, amount: String) -> Draft {
        let key = u32::try_from(self.keys.pick(self.random.next_u64())).expect("few accounts");
        Draft { queue: key % self.queues, account: format!("account-{key}"), amount }
    }

    /// The number of accounts that are missing or have a wrong balance.
    pub(crate) fn wrong(&self, client: &mut postgres::Client) -> Result<usize, postgres::Error> {
        let mut missing = self.balances.clone();
        let rows = client.query("SELECT name, balance FROM accounts", &[])?;
        let stored = rows.iter().map(|row| (row.get::<_, &str>(0), row.get::<_, i64>(1)));
        let wrong = stored.filter(|(name, cents)| missing.remove(*name).unwrap_or(0) != *cents);
        Ok(wrong.count() + missing.len())
    }
}

pub(crate) fn produce(to: &KafkaProducer, topic: &str, drafts: &[Draft]) -> Result<(), BoxError> {
    to.send_all(|bulk| {
        for Draft { queue, account, amount } in drafts {
            let record = Record::to(topic).partition(*queue);
            bulk.push(record.key(account.as_bytes()).payload(amount.as_bytes()))?;
        }
        Ok(())
    })?;
    Ok(())
}

/// The connection string for a server's Unix socket.
pub(crate) fn url(socket: &Path) -> String {
    format!("user=postgres host={}", socket.parent().expect("it is in a folder").display())
}

/// Returns a unique name for a topic or a group.
pub(crate) fn unique_name() -> String {
    format!("bank-{:x}", UNIX_EPOCH.elapsed().unwrap_or_default().as_micros())
}
