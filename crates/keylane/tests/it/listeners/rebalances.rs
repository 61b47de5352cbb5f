//! A rebalance replaces an instance that has no `on_revoked`, because its cache may be stale.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use keylane::{
    Batch, BatchHandled, BatchListener, BatchOutcome, Consumer, Context, Handled, Listener,
    Message, Mode, OrderlyContext, OrderlyListener, OrderlyStatus, Outcome, QueueId, listen,
};

use crate::support::{Log, MS, PATIENCE, Rig, q};

/// Adds 100 to a stored balance for each message, and reads that balance only once.
#[derive(Clone, Default)]
struct Account {
    stored: Arc<AtomicU64>,
    cached: Option<u64>,
    /// The cached balance of each instance at its `on_stop`.
    stopped: Log<Option<u64>>,
}

impl Account {
    fn deposit(&mut self, messages: usize) {
        let balance = self.cached.get_or_insert_with(|| self.stored.load(SeqCst));
        *balance += 100 * messages as u64;
        self.stored.store(*balance, SeqCst);
    }
}

impl Listener for Account {
    fn on_message(&mut self, _: &Message, _: &mut Context<'_>) -> Handled {
        self.deposit(1);
        Ok(Outcome::Done)
    }

    fn on_stop(&mut self) {
        self.stopped.push(self.cached);
    }
}

impl BatchListener for Account {
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        self.deposit(batch.len());
        Ok(BatchOutcome::Done)
    }
}

impl OrderlyListener for Account {
    fn consume(&mut self, messages: &[Message], _: &mut OrderlyContext) -> OrderlyStatus {
        self.deposit(messages.len());
        OrderlyStatus::Success
    }
}

fn builder(rig: &Rig, mode: Mode) -> keylane::ConsumerBuilder {
    Consumer::in_mode(mode, rig.script.source()).shards(1).commit_interval(5 * MS)
}

fn revoke(rig: &Rig, queue: QueueId) {
    rig.script.begin_revoke(queue);
    rig.script.wait_for("the release", |state| state.is_released(queue));
}

#[test]
fn three_deposits_of_two_members_add_up() {
    for mode in [Mode::KeySharded, Mode::QueueLocked] {
        for kind in ["each", "batch", "orderly"] {
            let rig = Rig::with_queues(1);
            let account = Account::default();
            let stored = Arc::clone(&account.stored);
            let make = move |_| account.clone();
            let builder = builder(&rig, mode);
            let consumer = match kind {
                "each" => builder.start(listen::per_shard::<dyn Listener, _>(make)),
                "batch" => builder.start(listen::per_shard::<dyn BatchListener, _>(make)),
                _ => builder.start(listen::per_shard::<dyn OrderlyListener, _>(make)),
            };
            rig.commit_round(q(0), "ann");
            revoke(&rig, q(0));
            stored.fetch_add(100, SeqCst);
            rig.script.assign(q(0));
            rig.commit_round(q(0), "ann");
            consumer.unwrap().stop(PATIENCE).unwrap();
            assert_eq!(stored.load(SeqCst), 300, "{mode:?}, {kind}");
        }
    }
}

#[test]
fn only_an_instance_that_has_handled_the_queue_is_replaced_and_it_is_stopped_first() {
    let rig = Rig::with_queues(2);
    let account = Account::default();
    let stopped = account.stopped.clone();
    let listener = listen::per_shard::<dyn Listener, _>(move |_| account.clone());
    let consumer = builder(&rig, Mode::KeySharded).start(listener).unwrap();
    rig.commit_round(q(0), "ann");
    revoke(&rig, q(1));
    rig.commit_round(q(0), "ann");
    assert_eq!(stopped.all(), []);
    revoke(&rig, q(0));
    assert_eq!(stopped.all(), [Some(200)]);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(stopped.all(), [Some(200)]);
}

/// Leaves the first message of queue 0 uncommitted, and commits the count at the second one.
struct Transfer {
    steps: usize,
    counts: Log<usize>,
}

impl OrderlyListener for Transfer {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        context.set_auto_commit(false);
        if context.queue() != q(0) {
            return OrderlyStatus::Commit;
        }
        self.steps += 1;
        self.counts.push(self.steps);
        if messages[0].offset().get() == 0 { OrderlyStatus::Success } else { OrderlyStatus::Commit }
    }
}

#[test]
fn an_orderly_instance_keeps_the_uncommitted_work_of_another_queue() {
    let rig = Rig::with_queues(2);
    let counts = Log::default();
    let own = counts.clone();
    let listener = listen::per_shard(move |_| Transfer { steps: 0, counts: own.clone() });
    let consumer = builder(&rig, Mode::KeySharded).start(listener).unwrap();
    rig.produce(q(0), "ann");
    counts.wait_for_len(1);
    rig.commit_round(q(1), "bob");
    revoke(&rig, q(1));
    rig.commit_round(q(0), "ann");
    assert_eq!(counts.all(), [1, 2]);
    revoke(&rig, q(0));
    rig.script.assign(q(0));
    rig.commit_round(q(0), "ann");
    assert_eq!(counts.all(), [1, 2, 1]);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_orderly_instance_is_replaced_once_it_has_committed_its_work() {
    let rig = Rig::with_queues(2);
    let counts = Log::default();
    let own = counts.clone();
    let listener = listen::per_shard(move |_| Transfer { steps: 0, counts: own.clone() });
    let consumer = builder(&rig, Mode::KeySharded).start(listener).unwrap();
    rig.produce(q(0), "ann");
    rig.commit_round(q(0), "ann");
    rig.commit_round(q(1), "bob");
    revoke(&rig, q(1));
    rig.commit_round(q(0), "ann");
    assert_eq!(counts.all(), [1, 2, 1]);
    consumer.stop(PATIENCE).unwrap();
}
