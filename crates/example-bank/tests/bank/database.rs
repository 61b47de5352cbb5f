//! A test's own PostgreSQL server.

use std::path::PathBuf;

use postgres::{Client, NoTls};

use crate::server::Server;
use crate::{support, until};

pub(crate) struct Database(Server);

impl Database {
    pub(crate) fn with(tables: &str) -> Self {
        let database = Self(Server::start().unwrap());
        database.execute(tables);
        database.execute(example_bank::TIMEOUTS);
        database
    }

    pub(crate) fn url(&self) -> String {
        support::url(&self.0.socket())
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.0.socket()
    }

    /// A session without the role's timeouts, so that it can hold a lock for long.
    pub(crate) fn client(&self) -> Client {
        let options = "-c statement_timeout=0 -c idle_in_transaction_session_timeout=0";
        Client::connect(&format!("{} options='{options}'", self.url()), NoTls).unwrap()
    }

    /// Returns the session, which holds the locks of an open transaction until it is dropped.
    pub(crate) fn execute(&self, statements: &str) -> Client {
        let mut client = self.client();
        client.batch_execute(statements).unwrap();
        client
    }

    pub(crate) fn number(&self, query: &str) -> i64 {
        self.client().query_one(query, &[]).unwrap().get(0)
    }

    /// Waits until this many sessions are waiting for a lock.
    pub(crate) fn until_blocked(&self, sessions: i64) {
        let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        until("a call waits for a lock", || self.number(waiting) >= sessions);
    }

    pub(crate) fn restart(&mut self) {
        self.0.restart().unwrap();
    }
}
