//! What one bad message or one locked account costs the other messages, with the manual's consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use example_bank::{connect, consume};
use keylane::{Consumer, Message, Offset, QueueId};
use keylane_harness::memory::MemoryTopic;
use keylane_harness::workload::Keys;
use keylane_testkit::dead_letters::MemoryDeadLetters;

use crate::database::Database;
use crate::recipes::entry;
use crate::support::{Draft, Model, Recipe};
use crate::until;

const STOP: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Calls {
    stored: AtomicUsize,
    /// Failed calls that had several messages.
    failed_batches: AtomicUsize,
}

fn start(
    recipe: Recipe,
    database: &Database,
    topic: &MemoryTopic,
    dead: MemoryDeadLetters,
) -> (Consumer, Arc<Calls>) {
    let pool = connect(&database.url()).unwrap();
    let calls = Arc::new(Calls::default());
    let counts = Arc::clone(&calls);
    let store = move |batch: &[Message]| {
        let result = recipe.store(batch, &pool);
        if result.is_ok() {
            counts.stored.fetch_add(1, Ordering::Relaxed);
        } else if batch.len() > 1 {
            counts.failed_batches.fetch_add(1, Ordering::Relaxed);
        }
        result
    };
    (consume(topic.source(), dead, store).unwrap(), calls)
}

#[test]
fn a_malformed_message_splits_no_batch() {
    for recipe in [Recipe::Ids, Recipe::Offsets] {
        let database = Database::with(recipe.tables());
        // With so few accounts, each malformed message has later ones of its key in its batch.
        let mut model = Model::new(Keys::uniform(100), 1);
        let message = |offset| {
            let Draft { account, amount, .. } =
                if offset % 2_000 == 1_000 { model.malformed() } else { model.entry() };
            let message = Message::new(QueueId::new("bank", 0), Offset::new(offset).unwrap());
            message.with_key(account).with_payload(amount)
        };
        let topic = MemoryTopic::from_messages((0..20_000).map(message));
        let dead = MemoryDeadLetters::new();
        let (consumer, calls) = start(recipe, &database, &topic, dead.clone());
        until("everything is committed", || topic.is_committed());
        consumer.stop(STOP).unwrap();
        assert_eq!(model.wrong(&mut database.client()).unwrap(), 0, "{recipe:?}");
        assert_eq!(dead.letters().len(), 10, "{recipe:?}");
        let stored = calls.stored.load(Ordering::Relaxed);
        assert_eq!(calls.failed_batches.load(Ordering::Relaxed), 0, "{recipe:?}, {stored} stored");
        assert!(stored < 150, "{recipe:?}: {stored} transactions for 40 full batches");
    }
}

#[test]
fn a_locked_account_delays_the_others_by_two_timeouts() {
    let test = |recipe: Recipe| {
        let database = Database::with(recipe.tables());
        database.execute("INSERT INTO accounts (name) SELECT generate_series(0, 1999)");
        let lock = database.execute("BEGIN; SELECT FROM accounts WHERE name = '700' FOR UPDATE");
        let deposit = |number: u64| entry(0, number, "", 1).with_key(number.to_string());
        let topic = MemoryTopic::from_messages((0..2_000).map(deposit));
        let (consumer, calls) = start(recipe, &database, &topic, MemoryDeadLetters::new());
        let total = || database.number("SELECT sum(balance)::bigint FROM accounts");
        until("the other accounts are stored", || total() == 1_999);
        let failed = calls.failed_batches.load(Ordering::Relaxed);
        drop(lock);
        until("everything is committed", || topic.is_committed());
        consumer.stop(STOP).unwrap();
        assert!(failed <= 2, "{recipe:?}: {failed} batches have timed out");
        assert_eq!(total(), 2_000);
    };
    thread::scope(|scope| {
        for recipe in [Recipe::Ids, Recipe::Offsets] {
            scope.spawn(move || test(recipe));
        }
    });
}
