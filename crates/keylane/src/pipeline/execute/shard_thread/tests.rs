//! Where a thread calls the listener.

use std::time::Duration;

use keylane_source::{Message, Offset, Position, QueueId, SourceWaker};

use super::*;
use crate::config::{Config, Mode};
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shared::chunk::{Collected, Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::threads::Parts;
use crate::sync::Ordering;
use crate::time::Clock;

/// From this time on calls count as slow.
const SLOW: Duration = Duration::from_micros(300);

/// Two threads with so many messages in their channels, all of different keys.
fn threads(messages: [u64; 2]) -> Vec<ShardThread> {
    let config = Arc::new(Config { mode: Mode::KeySharded, shards: 2, ..Config::default() });
    let slow = listen::each(|_, _| {
        let until = Clock.now() + SLOW;
        while Clock.now() < until {}
        Ok(Outcome::Done)
    });
    let factory = slow.into_factory().expect("no executor is needed");
    let parts = Parts::new(&config, SourceWaker::noop(), false, &factory, None);
    let queue = QueueId::new("threads", 0);
    let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
    let (mut tracker, mut chunk) = (Tracker::new(Position::ZERO), Collected::default());
    let mut offsets = 0..;
    for (thread, messages) in parts.shard_threads.iter().zip(messages) {
        for offset in offsets.by_ref().take(usize::try_from(messages).unwrap()) {
            let offset = Offset::new(offset).unwrap();
            let tag = Tag::new(Route::Spread, tracker.register(offset, 0, Clock.now()), None);
            chunk.push(Message::new(queue, offset), tag, &epoch, tracker.page());
            thread.mailbox.send(chunk.take(Clock.now()).unwrap());
        }
    }
    parts.shard_threads
}

#[test]
fn every_other_call_is_where_much_more_waits() {
    let mut threads = threads([5, 50]);
    // Others may take what waits for a thread that is in a call.
    assert_eq!(threads[1].look(), Look::Call);
    let thread = &mut threads[0];
    let mut places = Vec::new();
    for _ in 0..7 {
        assert_eq!(thread.look(), Look::Call);
        places.push(thread.at.index);
        let asks = thread.home.thread().unwrap().is_asked.load(Ordering::SeqCst);
        assert!(asks || thread.at.index == 0, "nobody looks after home");
        thread.worker.call(&thread.at);
    }
    assert_eq!(places, [0, 0, 0, 1, 0, 1, 0]);
}
