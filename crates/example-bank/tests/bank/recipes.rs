//! The manual's handlers and SQL on PostgreSQL, without a broker.

use std::thread;

use example_bank::{connect, ids, offsets};
use keylane::{Message, Offset, Permanent, QueueId};

use crate::database::Database;
use crate::support::Recipe;

const PAGE: &str = include_str!("../../../../docs/guide/databases.md");

pub(crate) fn entry(queue: u32, offset: u64, account: &'static str, cents: i64) -> Message {
    let message = Message::new(QueueId::new("bank", queue), Offset::new(offset).unwrap());
    message.with_key(account).with_payload(cents.to_string())
}

pub(crate) fn balance(database: &Database, account: &str) -> i64 {
    database.number(&format!("SELECT balance FROM accounts WHERE name = '{account}'"))
}

#[test]
fn two_copies_of_an_id_in_one_batch_apply_once() {
    let database = Database::with(ids::TABLES);
    let copy = |at| entry(0, at, "ann", 5).with_headers([("id", Some("7"))].into_iter().collect());
    let pool = connect(&database.url()).unwrap();
    _ = ids::store(&[copy(0), copy(1)], &pool, |message| message.origin_id_from("id")).unwrap();
    assert_eq!(balance(&database, "ann"), 5);
}

#[test]
fn redeliveries_and_failed_batches_change_nothing() {
    for recipe in [Recipe::Ids, Recipe::Offsets] {
        let database = Database::with(recipe.tables());
        let pool = connect(&database.url()).unwrap();
        // A declined overdraft, a key that another has overtaken, and a key in a second queue.
        let batch = [(0, 5, "ann", -7), (0, 6, "ann", 100), (0, 0, "bob", 3), (1, 0, "ann", -80)]
            .map(|(queue, offset, account, cents)| entry(queue, offset, account, cents));
        let overflow = [&batch[..], &[entry(0, 7, "bob", i64::MAX)]].concat();
        assert!(recipe.store(&overflow, &pool).unwrap_err().is::<Permanent>());
        assert_eq!(database.number("SELECT count(*) FROM accounts"), 0);
        for part in [&batch[..2], &batch, &batch] {
            _ = recipe.store(part, &pool).unwrap();
        }
        assert_eq!(["ann", "bob"].map(|it| balance(&database, it)), [20, 3], "{recipe:?}");
    }
}

#[test]
fn concurrent_owners_lose_no_update_of_a_new_or_existing_account() {
    for recipe in [Recipe::Ids, Recipe::Offsets] {
        let database = Database::with(recipe.tables());
        let pool = &connect(&database.url()).unwrap();
        for (offset, expected) in [(0, 111), (1, 222)] {
            // This lock admits reads, so both owners have begun before either writes.
            let lock = database.execute("BEGIN; LOCK accounts IN SHARE MODE");
            thread::scope(|scope| {
                for (queue, cents) in [(1, 10), (2, 100)] {
                    let batch = [entry(0, offset, "ann", 1), entry(queue, offset, "ann", cents)];
                    let store = move || recipe.store(&batch, pool);
                    scope.spawn(move || store().or_else(|_| store()).map(drop).unwrap());
                }
                database.until_blocked(2);
                drop(lock);
            });
            assert_eq!(balance(&database, "ann"), expected, "{recipe:?}");
        }
    }
}

#[test]
fn the_upsert_accepts_a_repeated_key_and_keeps_the_highest_version() {
    let statement = |start| PAGE[PAGE.find(start).unwrap()..].split(';').next().unwrap();
    let database = Database::with(statement("CREATE TABLE states"));
    let (mut client, upsert) = (database.client(), statement("INSERT INTO states"));
    for (ids, states, versions) in [
        (["a", "a", "b"], [Some("new"), Some("paid"), None], [1_i64, 2, 5]),
        (["a", "b", "c"], [Some("new"); 3], [1, 4, 1]),
    ] {
        client.execute(upsert, &[&&ids[..], &&states[..], &&versions[..]]).unwrap();
    }
    let rows = client.query("SELECT state FROM states ORDER BY id", &[]).unwrap();
    let states: Vec<Option<&str>> = rows.iter().map(|row| row.get(0)).collect();
    assert_eq!(states, [Some("paid"), None, Some("new")]);
}

#[test]
fn pruning_deletes_a_limited_number_of_old_ids_through_the_index() {
    let statement = |start| PAGE[PAGE.find(start).unwrap()..].split(';').next().unwrap();
    let database = Database::with(ids::TABLES);
    let mut client = database.execute(
        "INSERT INTO applied SELECT gen_random_uuid(), now() - CASE WHEN number <= 1500
             THEN interval '31 days' ELSE interval '29 days' END FROM generate_series(1, 50000) number",
    );
    client.batch_execute(statement("CREATE INDEX")).unwrap();
    client.batch_execute("ANALYZE applied").unwrap();
    let prune = statement("DELETE FROM applied");
    let plan = client.query(&format!("EXPLAIN {prune}"), &[]).unwrap();
    let plan: String = plan.iter().map(|row| row.get::<_, &str>(0)).collect();
    assert!(!plan.contains("Seq Scan"), "{plan}");
    assert_eq!([(); 3].map(|()| client.execute(prune, &[]).unwrap()), [1_000, 500, 0]);
}

/// The page says that a reset skips a dead letter, and that a redrive applies it.
#[test]
fn with_offsets_only_a_new_offset_applies_a_message_that_was_left_out() {
    let database = Database::with(offsets::TABLES);
    let pool = connect(&database.url()).unwrap();
    for (offset, cents, expected) in [(1, 5, 5), (0, 100, 5), (2, 100, 105)] {
        _ = offsets::store(&[entry(0, offset, "ann", cents)], &pool).unwrap();
        assert_eq!(balance(&database, "ann"), expected);
    }
}
