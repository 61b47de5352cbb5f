//! The program on real RocketMQ and PostgreSQL, through a database restart, a deploy, a replay and
//! a redrive. `KEYLANE_ROCKETMQ` names the name server.

use std::io::Read;
use std::process::{Child, Command, Stdio};

use keylane::redrive::{Query, Redrive};
use keylane::rocketmq::{Client, Outgoing, RocketMqTopics};

use crate::server::Server;
use crate::support::{unique_name, url};
use crate::until;

const ACCOUNTS: i64 = 40;

struct Deployment {
    name_server: String,
    topic: String,
    database_url: String,
}

/// A running program that does not outlive its test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl Running {
    /// Sends SIGTERM, and returns the stop report.
    fn terminate(mut self) -> String {
        assert!(Command::new("kill").arg(self.0.id().to_string()).status().unwrap().success());
        let mut report = String::new();
        self.0.stdout.take().unwrap().read_to_string(&mut report).unwrap();
        assert!(self.0.wait().unwrap().success(), "{report}");
        report
    }
}

impl Deployment {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_example-bank"));
        command.env("ROCKETMQ", &self.name_server).env("DATABASE_URL", &self.database_url);
        command.env("TOPIC", &self.topic).args(arguments);
        command
    }

    fn run(&self) -> Running {
        Running(self.command(&["run"]).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Each round deposits 100 and withdraws 99, which is declined if it overtakes the deposit.
    fn send(&self, rounds: std::ops::Range<u32>) {
        let client = Client::new([&self.name_server]).unwrap();
        let route = client.route(&self.topic).unwrap();
        for account in (0..ACCOUNTS).map(|number| format!("account-{number}")) {
            let entry = |round, amount: &'static str| {
                let id = format!("{account}-{round}{amount}");
                Outgoing::new(amount).sharding_key(&account).property("entry_id", id)
            };
            let entries =
                rounds.clone().flat_map(|round| ["+100", "-99"].map(|it| entry(round, it)));
            let queue = route.queue_for(&account).unwrap();
            client.send_batch(queue, &entries.collect::<Vec<_>>()).unwrap();
        }
    }

    fn number(&self, query: &str) -> i64 {
        let mut client = postgres::Client::connect(&self.database_url, postgres::NoTls).unwrap();
        client.query_one(query, &[]).unwrap().get(0)
    }

    fn until_entries(&self, count: i64) {
        until("entries are stored", || self.number("SELECT count(*) FROM applied") >= count);
    }
}

#[test]
fn each_entry_applies_once_and_in_order() {
    let mut database = Server::start().unwrap();
    let bank = Deployment {
        name_server: std::env::var("KEYLANE_ROCKETMQ").expect("KEYLANE_ROCKETMQ is not set"),
        topic: unique_name(),
        database_url: url(&database.socket()),
    };
    assert!(bank.command(&["setup"]).status().unwrap().success());
    // In one batch: a valid entry, an overflow that rolls it back, a malformed one and an
    // overdraft.
    let ann = ["send", "ann:+5", "ann:+9223372036854775807", "ann:ten", "ann:-6", "ann:-2"];
    assert!(bank.command(&ann).status().unwrap().success());
    bank.send(0..10);
    let first = bank.run();
    bank.until_entries(3 + 20 * ACCOUNTS);

    database.restart().unwrap();
    bank.send(10..100);
    bank.until_entries(40 * ACCOUNTS);
    let report = first.terminate();
    assert!(report.contains(" 0 finished will be redelivered"), "{report}");

    // A producer repeats ten rounds, and adds one.
    bank.send(90..101);
    let second = bank.run();
    bank.until_entries(3 + 202 * ACCOUNTS);
    second.terminate();
    let right = "SELECT count(*) FROM accounts WHERE balance = 101";
    assert_eq!(bank.number(right), ACCOUNTS);
    assert_eq!(bank.number("SELECT balance FROM accounts WHERE name = 'ann'"), 3);
    assert_eq!(bank.number("SELECT count(*) FROM applied"), 3 + 202 * ACCOUNTS);
    let client = Client::new([&bank.name_server]).unwrap();
    let dead = client.route(&format!("{}-dead", bank.topic)).unwrap().readable()[0];
    assert_eq!(client.max_offset(dead).unwrap().get(), 2);
    redrive_a_batch(&bank, &client, dead);
    reuse_a_message_object(&bank, &client);
}

/// Java keeps the `UNIQ_KEY` of a `Message` object that is sent again, even to another account.
fn reuse_a_message_object(bank: &Deployment, client: &Client) {
    let running = bank.run();
    for (account, unique_key, amount) in [
        ("flo", "first", "+10"),
        ("gus", "first", "+10"),
        ("flo", "second", "+20"),
        ("flo", "second", "+20"),
        ("flo", "last", "+1"),
        ("gus", "very-last", "+1"),
    ] {
        let entry = Outgoing::new(amount).sharding_key(account).property("UNIQ_KEY", unique_key);
        client.send_sharded(&bank.topic, &entry).unwrap();
    }
    let both = "FROM accounts WHERE name IN ('flo', 'gus')";
    let finished = format!("SELECT count(*) {both} AND balance % 10 = 1");
    until("the last ones are applied", || bank.number(&finished) == 2);
    running.terminate();
    assert_eq!(bank.number(&format!("SELECT sum(balance)::bigint {both}")), 62);
}

/// Five equal deposits of one batch overflow, and are redriven twice once they fit.
fn redrive_a_batch(bank: &Deployment, client: &Client, dead: keylane::QueueId) {
    let send = |entry: &str| assert!(bank.command(&["send", entry]).status().unwrap().success());
    let running = bank.run();
    send(&format!("eve:{}", i64::MAX - 500));
    let queue = client.route(&bank.topic).unwrap().queue_for("eve").unwrap();
    client.send_batch(queue, &vec![Outgoing::new("+100").sharding_key("eve"); 10]).unwrap();
    until("five are rejected", || client.max_offset(dead).unwrap().get() == 7);
    send(&format!("eve:{}", 500 - i64::MAX));
    let mut topics = RocketMqTopics::new(Client::new([&bank.name_server]).unwrap());
    let letters = Query::new(dead.topic()).list(&mut topics).unwrap();
    for _ in 0..2 {
        let redrive = Redrive::plan(&mut topics, letters.clone(), None).unwrap();
        redrive.send(&mut topics, |_| Ok(())).unwrap();
    }
    send("eve:+1");
    let eve = "SELECT balance FROM accounts WHERE name = 'eve'";
    until("the last one is applied", || bank.number(eve) % 100 == 1);
    running.terminate();
    assert_eq!(bank.number(eve), 1_001);
}
