//! Tests events that occur between the start of a call and its end.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use keylane_source::{Message, Offset, Position, QueueId, SourceWaker};

use super::*;
use crate::config::{Config, Mode};
use crate::listener::{IntoListener, listen};
use crate::outcome::BatchOutcome;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::source_loop::stalls::Stalls;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::route::order::lay_out;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::chunk::{ChunkBuilder, Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::gate::GateState;
use crate::time::Clock;

/// Creates a shard with this many messages, and a worker for it.
fn worker(messages: u64, listener: impl IntoListener) -> (Arc<ShardCell>, Worker) {
    let shared = Shared::new(Clock, SourceWaker::noop(), None, None, Duration::ZERO);
    let config = Config { mode: Mode::KeySharded, shards: 1, ..Config::default() };
    let factory = listener.into_factory().expect("no executor is needed");
    let flow = factory.flow_control(&config, &SourceWaker::noop());
    let cell = lay_out(&config, false, &factory, &flow).cells.swap_remove(0);
    let queue = QueueId::new("runner", 0);
    let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
    let (mut tracker, mut chunk) = (Tracker::new(Position::ZERO), ChunkBuilder::default());
    for offset in 0..messages {
        let offset = Offset::new(offset).unwrap();
        let tag = Tag::new(Route::NoKeyOfQueue, tracker.register(offset, 0, Clock.now()), None);
        chunk.push(Message::new(queue, offset), tag, &epoch, tracker.page());
    }
    cell.shard.lock().offer(chunk.take(Clock.now()).unwrap());
    (cell, Worker::new(Arc::new(shared), factory, flow))
}

#[test]
fn a_call_that_was_announced_is_not_begun_once_the_consumer_has_stopped() {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let (cell, mut worker) = worker(
        2,
        listen::batches(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok(BatchOutcome::Done)
        }),
    );
    assert_eq!(worker.next_call(&cell, &cell, |_, _, _| ()).0, Next::Call);
    worker.shared.gate.move_to(GateState::Closed);
    worker.call(&cell);
    assert_eq!(calls.load(Ordering::Relaxed), 0, "it was called after the end");
    assert!(!worker.shared.has_progress(), "it counts as finished");
}

#[test]
fn a_call_is_a_stall_from_the_moment_on_that_the_option_names() {
    let (tick, after) = (Duration::from_millis(300), Duration::from_millis(600));
    let (cell, mut worker) = worker(1, listen::batches(|_| Ok(BatchOutcome::Done)));
    let shards = Shards::new(std::iter::once(Arc::clone(&cell)));
    let before = Clock.now();
    assert_eq!(worker.next_call(&cell, &cell, |_, _, _| ()).0, Next::Call);
    let begun_by = Clock.now();

    let mut stalls = Stalls::new(before);
    // The first check sees the call late. The next must come at the threshold, not a tick later.
    stalls.check(&shards, (tick, after), before + after - tick / 2);
    assert!(stalls.findings(before + after).is_empty());
    let at = stalls.next_at();
    assert!((before + after..=begun_by + after).contains(&at));
    stalls.check(&shards, (tick, after), at);
    let told: Vec<_> = stalls.findings(at).into_iter().map(|found| found.into_event()).collect();
    let [Event::Stalled { running_for, .. }] = &told[..] else { panic!("{told:?}") };
    assert_eq!(*running_for, after);
    worker.call(&cell);
}
