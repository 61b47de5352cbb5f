//! Both recipes keep every balance exact on both brokers: through kills, a database restart, a
//! frozen owner and a restored backup. Each fault hits a member during a call.

use keylane_harness::process::{Process, signal};
use keylane_harness::workload::Keys;

use crate::database::Database;
use crate::group::{Broker, Group, QUEUES, run_if_member};
use crate::support::{Model, Recipe};
use crate::until;

const ROUND: usize = 3_000;

struct Scenario {
    recipe: Recipe,
    database: Database,
    group: Group,
    model: Model,
}

impl Scenario {
    /// Sends a round of entries, with one malformed message. Every round also opens new accounts.
    fn send(&mut self) {
        let model = &mut self.model;
        let draft = |index| if index == ROUND / 2 { model.malformed() } else { model.entry() };
        self.group.send(&Vec::from_iter((0..ROUND).map(draft)));
    }

    /// Sends a round, and blocks a call in its first statement until the result is dropped.
    fn block_a_call(&mut self) -> postgres::Client {
        let lock = self.database.execute("BEGIN; LOCK accounts");
        self.send();
        self.database.until_blocked(1);
        lock
    }

    fn wrong(&self) -> usize {
        self.model.wrong(&mut self.database.client()).unwrap()
    }

    #[track_caller]
    fn until_exact(&self) {
        until("every balance is exact", || self.wrong() == 0);
    }

    /// Sends one more round, stops the member, and checks the balances. That round follows any
    /// redelivery, so no repeated effect can come after the check.
    #[track_caller]
    fn finish(&mut self, mut member: Process) {
        self.send();
        self.until_exact();
        assert!(member.wait().unwrap().success());
        assert_eq!(self.wrong(), 0);
    }

    /// Each member dies right after a write, and its successor forms different batches.
    fn kills(&mut self) {
        let total = "SELECT coalesce(sum(balance), 0)::bigint FROM accounts";
        let mut client = self.database.client();
        let mut total = || client.query_one(total, &[]).unwrap().get::<_, i64>(0);
        for shards in [4, 1, 3] {
            let (before, mut member) = (total(), self.group.start("a", shards));
            drop(self.block_a_call());
            until("a batch is stored", || total() != before);
            member.kill();
        }
        self.finish(self.group.start("a", 4));
    }

    fn database_restart(&mut self) {
        let member = self.group.start("a", 4);
        let _lock = self.block_a_call();
        self.database.restart();
        self.finish(member);
    }

    /// Freezes an owner while a successor takes over. With ids, it freezes in a transaction that
    /// has claimed them. With offsets, it freezes after its read, and writes outdated rows when it
    /// resumes.
    fn frozen_owner(&mut self) {
        let owner = self.group.start("a", 4);
        let lock = self.block_a_call();
        signal(owner.id(), "STOP").unwrap();
        drop(lock);
        let successor = self.group.start("b", 3);
        self.send();
        self.until_exact();
        signal(owner.id(), "CONT").unwrap();
        self.finish(successor);
        self.finish(owner);
    }

    /// The manual's steps: stop, restore, reset, start.
    fn restored_backup(&mut self) {
        let tables: &[_] = match self.recipe {
            Recipe::Ids => &["accounts", "applied"],
            Recipe::Offsets => &["accounts"],
        };
        for table in tables {
            self.database.execute(&format!("CREATE TABLE old_{table} AS TABLE {table}"));
        }
        self.finish(self.group.start("a", 4));
        for it in tables {
            self.database.execute(&format!("TRUNCATE {it}; INSERT INTO {it} TABLE old_{it}"));
        }
        assert_ne!(self.wrong(), 0);
        self.group.reset();
        self.finish(self.group.start("a", 4));
    }
}

fn stays_exact(broker: Broker, recipe: Recipe) {
    if run_if_member(broker, recipe) {
        return;
    }
    let database = Database::with(recipe.tables());
    let group = Group::create(broker, database.url());
    let model = Model::new(Keys::zipf(5_000, 0.8), QUEUES);
    let mut scenario = Scenario { recipe, database, group, model };
    scenario.kills();
    scenario.database_restart();
    scenario.restored_backup();
    scenario.frozen_owner();
}

#[test]
fn ids_stay_exact_on_kafka() {
    stays_exact(Broker::Kafka, Recipe::Ids);
}

#[test]
fn offsets_stay_exact_on_kafka() {
    stays_exact(Broker::Kafka, Recipe::Offsets);
}

#[test]
fn ids_stay_exact_on_rocketmq() {
    stays_exact(Broker::RocketMq, Recipe::Ids);
}

#[test]
fn offsets_stay_exact_on_rocketmq() {
    stays_exact(Broker::RocketMq, Recipe::Offsets);
}
