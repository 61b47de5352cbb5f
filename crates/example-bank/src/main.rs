//! A bank: deposits and withdrawals arrive through RocketMQ, and balances are kept in PostgreSQL.
//! Each account's entries apply in order and once, across deploys, crashes and database restarts.
//!
//! ```text
//! export ROCKETMQ=localhost:9876 DATABASE_URL=postgres://bank@localhost/bank
//! cargo run -p example-bank --features postgres -- setup
//! cargo run -p example-bank --features postgres -- send ann:+100 bob:+50 ann:-80 bob:ten
//! cargo run -p example-bank --features postgres -- run
//! ```
//!
//! The topic and the consumer group are `bank`, or what `TOPIC` says. Invalid entries go to
//! `bank-dead`. The consumer creates `bank-state`, where it stores which entries are finished.
//! `setup` also sets timeouts on the database role, so give the bank a role of its own.
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::env;

use example_bank::{TIMEOUTS, connect, consume, ids};
use keylane::rocketmq::{Client, Config, KeyFrom, Outgoing, RocketMqSource};
use keylane::{BoxError, Message};

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let required = |name| env::var(name).map_err(|error| format!("{name}: {error}"));
    let name_server = required("ROCKETMQ")?;
    let topic = env::var("TOPIC").unwrap_or_else(|_| "bank".to_owned());
    let mut arguments = env::args().skip(1);
    match arguments.next().as_deref() {
        Some("setup") => setup(&name_server, &topic, &required("DATABASE_URL")?),
        Some("send") => send(&name_server, &topic, arguments),
        Some("run") => run(&name_server, &topic, &required("DATABASE_URL")?),
        _ => Err("expected setup, send ACCOUNT:AMOUNT..., or run".into()),
    }
}

fn run(name_server: &str, topic: &str, database_url: &str) -> Result<(), BoxError> {
    let config = Config::new([name_server], topic)
        .subscribe(topic, "*")
        .state_topic(format!("{topic}-state"));
    let dead = config.dead_letters_in(dead_letter_topic(topic))?;
    let source = RocketMqSource::new(config.key(KeyFrom::Property("__SHARDINGKEY".to_owned())))?;
    // An entry that its producer resends applies once if it has the property `entry_id`.
    // RocketMQ's own `UNIQ_KEY` would not do: different entries can share it.
    let id = |message: &Message| message.origin_id_from("entry_id");
    let pool = connect(database_url)?;
    let consumer = consume(source, dead, move |batch| ids::store(batch, &pool, id))?;
    let stopper = consumer.stopper();
    ctrlc::set_handler(move || stopper.interrupt())?; // Ctrl-C and SIGTERM.
    println!("{}", consumer.wait()?);
    Ok(())
}

fn setup(name_server: &str, topic: &str, database_url: &str) -> Result<(), BoxError> {
    connect(database_url)?.take()?.batch_execute(&[ids::TABLES, TIMEOUTS].concat())?;
    let client = Client::new([name_server])?;
    client.ensure_topic(topic, 4)?;
    client.ensure_topic(&dead_letter_topic(topic), 1)?;
    Ok(())
}

fn send(
    name_server: &str,
    topic: &str,
    entries: impl Iterator<Item = String>,
) -> Result<(), BoxError> {
    let client = Client::new([name_server])?;
    for entry in entries {
        let (account, amount) = entry.split_once(':').ok_or("expected ACCOUNT:AMOUNT")?;
        client.send_sharded(topic, &Outgoing::new(amount.to_owned()).sharding_key(account))?;
    }
    Ok(())
}

fn dead_letter_topic(topic: &str) -> String {
    format!("{topic}-dead")
}
