//! **What does order per key cost an async listener?**
//!
//! The same futures on a runtime of two threads, two ways in turn:
//!
//! - *bare*: a loop that spawns one for each message, at most so many at a time by a semaphore; nothing
//!   is kept in order, tracked or committed;
//! - *keylane*: order per key, with `listen::async_each`.
//!
//! First futures that sleep 50 ms, 100,000 keys, 5,000 open at a time: messages a second. *64 threads*
//! that block instead stand beside it, and *tickets* of a listener that spawns the same futures by hand.
//! Then futures that are ready at once: CPU time a message.
//!
//! `-- ready` prints the last part alone. Medians, as ratios. Every run of keylane checks that
//! everything was delivered and committed.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::sync::Arc;
use std::time::Duration;

use benches::{measure, pull, topic_of};
use keylane::{Message, Outcome, listen};
use runner::{COMPARED, async_listener, compare, consume, has_argument, measured_or};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

const QUEUES: u32 = 4;
const KEYS: u64 = 100_000;
const OPEN: usize = 5_000;
const SLEEP: Duration = Duration::from_millis(50);

fn main() {
    let (sleeping, ready) = measured_or((400_000, 2_000_000), (2_000, 10_000));
    let runtime = runner::runtime();
    let row = |name, messages, sleep| {
        let listener = || async_listener(&runtime, OPEN, move |message| handle(message, sleep));
        let keylane = || consume(&topic_of(QUEUES, messages, KEYS), None, listener());
        compare(name, messages, || bare(&runtime, messages, sleep), keylane);
    };
    println!("{COMPARED}");
    if !has_argument("ready") {
        row("50 ms each", sleeping, SLEEP);
        println!("64 threads    | {:25.0}", threads(sleeping.min(20_000)));
        println!("tickets       | {:25.0}", tickets(&runtime, sleeping));
    }
    row("ready at once", ready, Duration::ZERO);
}

async fn handle(message: Message, sleep: Duration) {
    if !sleep.is_zero() {
        tokio::time::sleep(sleep).await;
    }
    std::hint::black_box(&message);
}

/// What a program does by hand that needs no order.
fn bare(runtime: &Runtime, messages: u64, sleep: Duration) {
    let source = topic_of(QUEUES, messages, KEYS).source();
    let places = Arc::new(Semaphore::new(OPEN));
    pull(source, messages, 512, |fetched| {
        for message in fetched {
            let place = runtime.block_on(Arc::clone(&places).acquire_owned());
            runtime.spawn(async move {
                handle(message, sleep).await;
                drop(place);
            });
        }
    });
    let all = u32::try_from(OPEN).expect("a few thousand");
    drop(runtime.block_on(places.acquire_many(all)));
}

/// Messages a second with 64 threads that block.
fn threads(messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, KEYS);
    let listener = listen::each(|_, _| {
        std::thread::sleep(SLEEP);
        Ok(Outcome::Done)
    });
    measure(messages, || consume(&topic, Some(64), listener))[0]
}

/// Messages a second of futures that a blocking listener spawns, with a ticket each. What bounds them
/// is the budget.
fn tickets(runtime: &Runtime, messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, KEYS);
    let runtime = runtime.handle().clone();
    let listener = listen::each(move |message: &Message, context| {
        let (message, (ticket, later)) = (message.clone(), context.defer());
        runtime.spawn(async move {
            handle(message, SLEEP).await;
            ticket.done();
        });
        Ok(later)
    });
    measure(messages, || consume(&topic, None, listener))[0]
}
