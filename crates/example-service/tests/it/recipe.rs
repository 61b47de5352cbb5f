//! The idempotency recipe of `docs/order.md`: its SQL statement, on SQLite.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane::log::{Log, Record};
use keylane::{BatchOutcome, BoxError, Consumer, FailurePolicy, Message, Outcome, listen};
use sqlx::sqlite::{SqlitePool, SqlitePoolOptions};

const UPDATES: u32 = 600;

/// The page's SQL blocks: the table, then the update.
fn statement(index: usize) -> &'static str {
    let page = include_str!("../../../../docs/order.md");
    let mut blocks = page.split_once("### With offsets").unwrap().1.split("```sql").skip(1);
    blocks.nth(index).unwrap().split_once("```").unwrap().0
}

async fn apply(pool: &SqlitePool, message: &Message) -> Result<(), BoxError> {
    let query = sqlx::query(statement(1))
        .bind(str::from_utf8(message.key().unwrap())?)
        .bind(message.queue().to_string())
        .bind(1)
        .bind(i64::try_from(message.offset().get())?);
    query.execute(pool).await?;
    Ok(())
}

/// Consumes a whole topic in batches, while every 17th statement fails.
async fn consume(log: &Log, topic: &str, group: &str, distinct: bool, pool: &SqlitePool) {
    let (pool, statements) = (pool.clone(), Arc::new(AtomicU64::new(0)));
    let listener = listen::async_batches(move |batch| {
        let (pool, statements) = (pool.clone(), Arc::clone(&statements));
        async move {
            let mut outcomes = Vec::new();
            for (index, message) in batch.iter().enumerate() {
                if statements.fetch_add(1, Ordering::Relaxed) % 17 != 3 {
                    outcomes.push(apply(&pool, message).await.map(|()| Outcome::Done));
                } else if distinct {
                    outcomes.push(Err("deadlock".into()));
                } else {
                    return Ok(BatchOutcome::FailedAt { index, error: "deadlock".into() });
                }
            }
            Ok(BatchOutcome::Each(outcomes))
        }
    });
    let millisecond = Duration::from_millis(1);
    let consumer = Consumer::builder(log.source(topic, group).unwrap())
        .failure(FailurePolicy::default().backoff(millisecond, millisecond))
        .batch_distinct_keys(distinct)
        .start(listener)
        .unwrap();
    let start = Instant::now();
    while consumer.metrics().succeeded < UPDATES.into() {
        assert!(start.elapsed() < Duration::from_secs(120), "{}", consumer.health());
        tokio::time::sleep(10 * millisecond).await;
    }
    consumer.shut_down(Duration::from_secs(30)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_update_counts_once_despite_failures_redelivery_and_keys_in_two_queues() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    let pool = SqlitePoolOptions::new().max_connections(1);
    let pool = pool.connect("sqlite::memory:").await.unwrap();
    sqlx::query(statement(0)).execute(&pool).await.unwrap();
    for topic in ["a", "b"] {
        log.ensure_topic(topic, 2).unwrap();
        let producer = log.producer(topic).unwrap();
        for n in 0..UPDATES {
            producer.send(&Record::new().with_key(&(n % 10).to_string())).unwrap();
        }
        consume(&log, topic, "first", topic == "b", &pool).await;
    }
    consume(&log, "a", "redelivery", true, &pool).await;
    let sums = sqlx::query_scalar("SELECT sum(balance) FROM balances GROUP BY account");
    let sums: Vec<u32> = sums.fetch_all(&pool).await.unwrap();
    assert_eq!(sums, [2 * UPDATES / 10; 10]);
}
