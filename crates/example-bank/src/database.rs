//! The ledger in PostgreSQL, over one connection that is reopened after a failure.

use std::time::Duration;

use example_bank::{Entry, Ledger, StoreError};
use keylane::BoxError;
use postgres::{Client, Config, NoTls};

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0);
    CREATE TABLE IF NOT EXISTS entries (
        id text PRIMARY KEY,
        account text NOT NULL,
        cents bigint NOT NULL,
        declined boolean NOT NULL DEFAULT false
    )";
const RECORD: &str =
    "INSERT INTO entries (id, account, cents) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";
const OPEN: &str = "INSERT INTO accounts (name) VALUES ($1) ON CONFLICT DO NOTHING";
const APPLY: &str =
    "UPDATE accounts SET balance = balance + $2 WHERE name = $1 AND balance + $2 >= 0";
const DECLINE: &str = "UPDATE entries SET declined = true WHERE id = $1";

/// Keylane cannot interrupt a blocking call, so the client needs its own timeouts.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Database {
    config: Config,
    /// `None` after a failure.
    connection: Option<Client>,
}

impl Database {
    pub(crate) fn connect(url: &str) -> Result<Self, BoxError> {
        let mut config: Config = url.parse()?;
        config.connect_timeout(TIMEOUT).tcp_user_timeout(TIMEOUT).keepalives_idle(TIMEOUT);
        config.options(&format!("-c statement_timeout={}", TIMEOUT.as_millis()));
        Ok(Self { connection: Some(config.connect(NoTls)?), config })
    }

    pub(crate) fn create_tables(&mut self) -> Result<(), postgres::Error> {
        self.connection()?.batch_execute(TABLES)
    }

    fn connection(&mut self) -> Result<&mut Client, postgres::Error> {
        let open = self.connection.take().map_or_else(|| self.config.connect(NoTls), Ok)?;
        Ok(self.connection.insert(open))
    }

    /// An account belongs to one shard, so the shards' transactions cannot deadlock.
    fn transact(&mut self, entries: &[Entry<'_>]) -> Result<(), postgres::Error> {
        let mut transaction = self.connection()?.transaction()?;
        let record = transaction.prepare(RECORD)?;
        let (open, apply) = (transaction.prepare(OPEN)?, transaction.prepare(APPLY)?);
        for Entry { id, account, cents } in entries {
            // The id is stored in the same transaction as its effect, so a redelivery has none.
            if transaction.execute(&record, &[id, account, cents])? == 0 {
                continue;
            }
            transaction.execute(&open, &[account])?;
            // An overdraft is stored too, or its redelivery could succeed after a later deposit.
            if transaction.execute(&apply, &[account, cents])? == 0 {
                transaction.execute(DECLINE, &[id])?;
            }
        }
        transaction.commit()
    }
}

impl Ledger for Database {
    fn store(&mut self, entries: &[Entry<'_>]) -> Result<(), StoreError> {
        self.transact(entries).map_err(|error| match error.as_db_error() {
            // SQLSTATE class 22 is "data exception", such as a balance that overflows.
            Some(cause) if cause.code().code().starts_with("22") => {
                StoreError::Invalid(cause.message().to_owned())
            }
            _ => {
                self.connection = None;
                StoreError::Temporary(error.into())
            }
        })
    }
}
