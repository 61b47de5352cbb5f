//! Tests which shard a thread takes its next call from, and which threads are woken.

use std::time::Duration;

use keylane_source::{Message, Offset, Position, QueueId, SourceWaker};

use super::*;
use crate::config::{Config, Mode, Tenants};
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::CUT_AFTER;
use crate::pipeline::shared::chunk::{ChunkBuilder, Extra, Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::turn::{Lag, Turn};
use crate::pipeline::threads::Parts;
use crate::time::Clock;

/// A call of this duration counts as slow.
const SLOW: Duration = Duration::from_micros(300);

/// Creates threads with these numbers of unordered messages in their channels.
fn threads<const N: usize>(messages: [u64; N]) -> Vec<ShardThread> {
    threads_of(slow(), messages)
}

fn slow() -> impl IntoListener {
    listen::each(|_, _| {
        let until = Clock.now() + SLOW;
        while Clock.now() < until {}
        Ok(Outcome::Done)
    })
}

fn threads_of<const N: usize>(listener: impl IntoListener, messages: [u64; N]) -> Vec<ShardThread> {
    threads_with(Config::default(), listener, messages)
}

fn threads_with<const N: usize>(
    config: Config,
    listener: impl IntoListener,
    messages: [u64; N],
) -> Vec<ShardThread> {
    let config = Arc::new(Config { shards: N, batch_max: 1, ..config });
    let factory = listener.into_factory().expect("no executor is needed");
    let parts = Parts::new(&config, SourceWaker::noop(), false, &factory, None);
    let queue = QueueId::new("threads", 0);
    let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
    let (mut tracker, mut chunk) = (Tracker::new(Position::ZERO), ChunkBuilder::default());
    let mut offsets = 0..;
    let tenant = parts.source_loop.flow().tenants.as_ref().map(|table| table.named(b"threads"));
    let extra = tenant.map(|tenant| Arc::new(Extra { tenant: Some(tenant), ..Extra::default() }));
    for (thread, messages) in parts.shard_threads.iter().zip(messages) {
        for offset in offsets.by_ref().take(usize::try_from(messages).unwrap()) {
            let offset = Offset::new(offset).unwrap();
            let bit = tracker.register(offset, 0, Clock.now());
            let tag = Tag::new(Route::Spread, bit, extra.clone());
            chunk.push(Message::new(queue, offset), tag, &epoch, tracker.page());
            let RunsOn::Thread { mailbox, .. } = &thread.home.runs_on else { panic!("no thread") };
            mailbox.send(chunk.take(Clock.now()).unwrap());
        }
    }
    parts.shard_threads
}

/// Starts the thread's next call, and returns its shard.
fn start(thread: &mut ShardThread) -> usize {
    assert_eq!(thread.next_call(), Next::Call);
    thread.current().1.index
}

fn park(thread: &mut ShardThread) {
    assert_eq!(thread.next_call(), Next::Wait(None));
    thread.begin_park();
}

fn woken(threads: &[ShardThread]) -> Vec<usize> {
    threads.iter().filter(|it| it.parker.is_woken()).map(|it| it.home.index).collect()
}

#[test]
fn every_other_call_is_for_a_shard_that_is_far_behind() {
    let shards_if_calls_are_short = || {
        let mut threads = threads([5, 50]);
        start(&mut threads[1]);
        let thread = &mut threads[0];
        let calls = [(); 7].map(|()| {
            let began = Clock.now();
            let shard = start(thread);
            thread.call();
            (shard, Clock.now() - began)
        });
        // A thread that is preempted sees a long call, for which another rule applies.
        calls.iter().all(|(_, took)| *took < CUT_AFTER).then(|| calls.map(|(shard, _)| shard))
    };
    let shards = (0..1_000).find_map(|_| shards_if_calls_are_short());
    assert_eq!(shards, Some([0, 0, 0, 1, 0, 1, 0]));
}

#[test]
fn in_order_of_arrival_a_thread_helps_a_shard_that_is_far_behind_or_may_be() {
    let cases = [
        (Some(10), false, false),
        (Some(1_000), false, true),
        (None, false, true),
        (Some(0), true, true),
    ];
    for (arrivals, offers, is_helped) in cases {
        let config = Config { tenants: Some(Tenants::by_topic()), ..Config::default() };
        let mut threads = threads_with(config, slow(), [12, 12]);
        start(&mut threads[1]);
        if offers {
            threads[1].home.owner().unwrap().offer_work();
        }
        let mut call = || {
            for (thread, arrivals) in threads.iter().zip([Some(10), arrivals]) {
                thread.home.owner().unwrap().set_arrivals(arrivals);
            }
            let shard = start(&mut threads[0]);
            threads[0].call();
            shard
        };
        assert_eq!((0..8).any(|_| call() == 1), is_helped, "{arrivals:?}");
    }
}

#[test]
fn offers_wake_two_searchers_and_each_passes_its_search_on() {
    let mut threads = threads([9, 9, 9, 9, 0, 0, 0, 0, 0]);
    let (busy, idle) = threads.split_at_mut(4);
    idle.iter_mut().for_each(park);
    for thread in busy {
        // The first call shows that calls are slow, so the second offers the rest.
        start(thread);
        thread.call();
        start(thread);
    }
    assert_eq!(woken(idle), [7, 8]);
    idle[4].end_park();
    assert_eq!(start(&mut idle[4]), 0);
    assert_eq!(woken(idle), [6, 7]);
}

#[test]
fn a_thread_that_its_own_shard_has_woken_is_not_claimed() {
    let mut threads = threads([9, 0, 0]);
    threads[1..].iter_mut().for_each(park);
    threads[2].home.unpark();
    threads[2].end_park();
    start(&mut threads[0]);
    threads[0].call();
    start(&mut threads[0]);
    assert_eq!(woken(&threads[1..]), [1]);
}

#[test]
fn threads_that_share_a_channel_take_turns() {
    let config = Arc::new(Config { mode: Mode::Concurrent, shards: 3, ..Config::default() });
    let factory = listen::each(|_, _| Ok(Outcome::Done)).into_factory().unwrap();
    let mut threads = Parts::new(&config, SourceWaker::noop(), false, &factory, None).shard_threads;
    threads.iter_mut().for_each(park);
    let Sharing::Channel(idle) = &threads[0].sharing else { panic!("no shared channel") };
    let idle = Arc::clone(idle);
    let mut wake = || {
        idle.wake_one();
        let [index] = woken(&threads)[..] else { panic!("one thread is woken") };
        threads[index].end_park();
        park(&mut threads[index]);
        index
    };
    assert_eq!([(); 4].map(|()| wake()), [0, 1, 2, 0]);
}

#[test]
fn under_saturation_only_a_watched_shard_delays_its_offer() {
    for (is_watched, expected) in [(true, &[][..]), (false, &[1])] {
        let mut threads = threads([9, 0]);
        park(&mut threads[1]);
        let owner = threads[0].home.owner().unwrap();
        owner.set_watched(is_watched);
        owner.saturate(Clock.now() + Duration::from_secs(3_600));
        start(&mut threads[0]);
        threads[0].call();
        start(&mut threads[0]);
        assert_eq!(woken(&threads[1..]), expected);
    }
}

#[test]
fn a_retry_goes_to_an_idle_thread_if_a_call_that_should_be_fast_blocks_its_shard() {
    let hour = Duration::from_secs(3_600);
    let fast = listen::each(move |message, _| match message.offset().get() {
        500 => Ok(Outcome::RetryAfter(hour)),
        _ => Ok(Outcome::Done),
    });
    let mut threads = threads_of(fast, [502, 0]);
    for _ in 0..=500 {
        start(&mut threads[0]);
        threads[0].call();
    }
    start(&mut threads[0]);
    park(&mut threads[1]);
    threads[0].worker.shared.timers.fire(Clock.now() + 2 * hour);
    assert_eq!(woken(&threads[1..]), [1]);
}

#[test]
fn after_a_long_call_a_thread_helps_the_shard_whose_messages_have_waited_longest() {
    let long = listen::each(|_, _| {
        let until = Clock.now() + CUT_AFTER;
        while Clock.now() < until {}
        Ok(Outcome::Done)
    });
    let mut threads = threads_of(long, [5, 5, 5]);
    let began = Clock.now();
    for _ in 0..2 {
        assert_eq!(start(&mut threads[0]), 0);
        threads[0].call();
    }
    for (thread, since) in threads.iter().zip([Clock.now(), began + CUT_AFTER / 2, began]) {
        thread.home.owner().unwrap().set_turn(Some(Turn { lag: Lag::Far, since }));
    }
    assert_eq!(start(&mut threads[0]), 2);
}
