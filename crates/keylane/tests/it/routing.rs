//! Routing of messages to lanes and threads, for all kinds of keys and payloads.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use keylane::source::{Message, Offset};
use keylane::{Event, Exhausted, FailurePolicy, NoKey, Outcome};
use keylane_testkit::guarantee::{self, Lane, Scope};
use keylane_testkit::recorder::Recorder;
use keylane_testkit::script::Script;

use crate::support::{
    Log, MS, Rig, SECOND, eventually, offset, position, q, threads_match, watermark,
};

/// Appends messages, each of which `make` builds from an empty one.
fn append(rig: &Rig, messages: u64, make: impl Fn(u64, Message) -> Message) {
    let all = (0..messages).map(|n| make(n, Message::new(q(0), offset(n))));
    rig.script.append(q(0), all.collect::<Vec<_>>());
    rig.recorder.produced_range(q(0), offset(0), position(messages));
}

fn rig(scope: Scope) -> Rig {
    let rig = Rig::with(Script::new(), Recorder::new(scope));
    rig.script.store(q(0), watermark(0));
    rig.script.assign(q(0));
    rig
}

/// 95 % without a key, the rest alternately with an empty one and "a"; payloads absent, empty,
/// full.
fn calls_without_keys(policy: NoKey, scope: Scope) -> Vec<(Option<Bytes>, usize)> {
    let rig = rig(scope);
    append(&rig, 10_000, |n, message| {
        let message = match n % 40 {
            0 => message.with_key(""),
            20 => message.with_key("a"),
            _ => message,
        };
        match n % 3 {
            0 => message,
            1 => message.with_payload(""),
            _ => message.with_payload("0123456789"),
        }
    });
    let listener = rig.each(|message, _| {
        let expected = [None, Some(&b""[..]), Some(&b"0123456789"[..])];
        let payload = expected[(message.offset().get() % 3) as usize];
        if message.payload() == payload { Ok(Outcome::Done) } else { Err("mixed up".into()) }
    });
    let consumer = rig.builder().shards(8).no_key(policy).start(listener).unwrap();
    rig.wait_for_commit(q(0), 10_000);
    assert_eq!(consumer.metrics().failed, 0);
    rig.stop(&consumer);
    rig.calls.all().into_iter().map(|seen| (seen.key, seen.shard)).collect()
}

#[test]
fn absent_and_empty_keys_share_one_lane_by_default() {
    let calls = calls_without_keys(NoKey::OneLane, Scope::key());
    let lane = calls.iter().filter(|(key, _)| key.as_ref().is_none_or(|key| key.is_empty()));
    assert_eq!(lane.map(|(_, shard)| shard).collect::<HashSet<_>>().len(), 1);
}

#[test]
fn spread_messages_reach_all_threads_and_an_empty_key_stays_a_lane() {
    let calls = calls_without_keys(NoKey::Spread, Scope::Key(guarantee::NoKey::Spread));
    let mut shards = HashMap::<_, usize>::new();
    calls.iter().filter(|(key, _)| key.is_none()).for_each(|(_, shard)| {
        *shards.entry(shard).or_default() += 1;
    });
    let busy = shards.values().filter(|&&n| n > 9_500 / 20).count();
    assert!(busy >= 6, "{shards:?}");
    let empty = calls.iter().filter(|(key, _)| key.as_ref().is_some_and(|key| key.is_empty()));
    assert_eq!(empty.map(|(_, shard)| shard).collect::<HashSet<_>>().len(), 1);
}

#[test]
fn with_by_queue_each_queue_has_a_lane_for_keyless_messages() {
    let calls = calls_without_keys(NoKey::ByQueue, Scope::Key(guarantee::NoKey::ByQueue));
    let lane = calls.iter().filter(|(key, _)| key.is_none());
    assert_eq!(lane.map(|(_, shard)| shard).collect::<HashSet<_>>().len(), 1);
}

#[test]
fn binary_keys_are_delivered_unchanged() {
    let rig = rig(Scope::key());
    append(&rig, 20_000, |n, message| {
        message.with_key((n % 10_000).to_be_bytes().to_vec()).with_payload((n / 10_000).to_string())
    });
    let listener = rig.each(|message, context| {
        let produced = (message.offset().get() % 10_000).to_be_bytes();
        if message.key() != Some(&produced[..]) {
            return Ok(Outcome::Stop("another key".into()));
        }
        if produced[7] == 0x84 && produced[6] == 0 && context.attempt() == 1 {
            return Err("forced".into());
        }
        Ok(Outcome::Done)
    });
    let consumer = rig.builder().shards(8).start(listener).unwrap();
    rig.wait_for_commit(q(0), 20_000);
    rig.stop(&consumer);
    let keys: HashMap<_, _> =
        rig.calls.all().into_iter().map(|seen| (seen.key, seen.shard)).collect();
    assert_eq!(keys.len(), 10_000);
    let mut shards = [0; 8];
    keys.values().for_each(|&shard| shards[shard] += 1);
    assert!(shards.iter().all(|keys| (1_000..=1_500).contains(keys)), "{shards:?}");
    let event = rig.events.wait_for("it", |event| matches!(event, Event::Failed { .. }));
    let shown = "key \"\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x84\"";
    assert!(event.to_string().contains(shown), "{event}");
}

#[test]
fn every_hash_has_a_shard() {
    let hashes = [i32::MIN as u64, -1_i64 as u64, i64::MIN as u64, u64::MAX, 0];
    let rig = rig(Scope::key());
    append(&rig, 50, |n, message| message.with_key(vec![(n % 5) as u8]));
    let builder = rig.builder().shards(7).hasher(move |key| hashes[usize::from(key[0])]);
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 50);
    rig.stop(&consumer);
    for seen in rig.calls.all() {
        let hash = hashes[(seen.offset % 5) as usize];
        assert_eq!(seen.shard as u64, hash % 7, "{hash:x}");
    }
}

#[test]
fn keys_whose_java_hash_is_the_smallest_integer_have_a_shard() {
    let java = |key: &[u8]| {
        let add = |hash: i32, byte: &u8| hash.wrapping_mul(31).wrapping_add(i32::from(*byte));
        key.iter().fold(0, add)
    };
    let keys = ["polygenelubricants", "GydZG_", "DESIGNING WORKHOUSES"];
    assert!(keys.iter().all(|key| java(key.as_bytes()) == i32::MIN));
    let rig = rig(Scope::key());
    append(&rig, 3, |n, message| message.with_key(keys[usize::try_from(n).unwrap()]));
    let builder = rig.builder().shards(7).hasher(move |key| java(key).rem_euclid(7) as u64);
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 3);
    rig.stop(&consumer);
    assert!(rig.calls.all().iter().all(|seen| seen.shard == 5));
}

#[test]
fn a_routing_function_decides_the_lane() {
    let lane = |message: &Message| match message.key() {
        Some(key) => Lane::key(key[..1].to_vec()),
        None => Lane::key("__nokey"),
    };
    let rig = rig(Scope::Routed(std::sync::Arc::new(lane)));
    append(&rig, 300, |n, message| match n % 10 {
        0 => message,
        _ => message.with_key(format!("{}-{n}", n % 3)),
    });
    let builder = rig.builder().shards(3).batch_max(4);
    let builder =
        builder.route_by(|message| Ok(message.key().map(|key| Bytes::copy_from_slice(&key[..1]))));
    let listener = rig.each(|message, context| {
        let fails = message.offset().get() % 7 == 0 && context.attempt() == 1;
        if fails { Ok(Outcome::Retry) } else { Ok(Outcome::Done) }
    });
    let consumer = builder.start(listener).unwrap();
    rig.wait_for_commit(q(0), 300);
    rig.stop(&consumer);
    let lanes: HashSet<_> =
        rig.calls.all().into_iter().filter_map(|seen| Some((seen.key?[0], seen.shard))).collect();
    assert_eq!(lanes.len(), 3, "one shard a lane: {lanes:?}");
}

#[test]
fn route_threads_keep_order_and_end_with_the_consumer() {
    let lane = |message: &Message| Lane::key(message.key().unwrap()[..1].to_vec());
    let (rig, routed) = (rig(Scope::Routed(std::sync::Arc::new(lane))), Log::default());
    append(&rig, 3_000, |n, message| message.with_key(format!("{}-{n}", n % 7)).with_payload(""));
    let log = routed.clone();
    // The budget admits each fetch in many steps.
    let builder = rig.builder().shards(3).in_flight_max(50).thread_name("fanned").route_threads(3);
    let builder = builder.route_by(move |message| {
        let thread = std::thread::current().name().map(str::to_owned);
        log.push((message.offset().get(), thread.unwrap()));
        Ok(message.key().map(|key| Bytes::copy_from_slice(&key[..1])))
    });
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 3_000);
    rig.stop(&consumer);
    let offsets: HashSet<_> = routed.all().into_iter().map(|(offset, _)| offset).collect();
    assert_eq!(offsets.len(), 3_000);
    // A queue that stalls on a busy machine copies its backlog, and routes that again.
    assert!(routed.len() <= 6_000, "{}", routed.len());
    assert!(routed.count(|(_, thread)| thread.starts_with("fanned-route-")) > 2_000);
    eventually("the end of the pool", || threads_match("fanned", |count| count == 0));
}

#[test]
fn route_threads_survive_errors_and_panics_and_need_a_function() {
    let rig = rig(Scope::key());
    append(&rig, 100, |n, message| message.with_key(n.to_string()));
    let error = rig.builder().route_threads(2).check().unwrap_err().to_string();
    assert!(error.contains("route_threads") && error.contains("route_by"), "{error}");
    let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let builder = rig.builder().failure(policy).route_threads(2).route_by(|message| match message
        .offset()
        .get()
    {
        20 => Err("no account in it".into()),
        30 => std::panic::resume_unwind(Box::new("nor here")),
        _ => Ok(message.key_bytes().cloned()),
    });
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 100);
    assert_eq!((consumer.metrics().succeeded, consumer.metrics().skipped), (98, 2));
    assert!(rig.offsets(q(0)).iter().all(|offset| ![20, 30].contains(offset)));
    consumer.stop(10 * SECOND).unwrap();
}

#[test]
fn a_routing_function_that_fails_is_a_failed_attempt() {
    let rig = rig(Scope::key());
    append(&rig, 6, |n, message| match n {
        0 | 4 => message,
        _ => message.with_key(n.to_string()).with_payload(""),
    });
    let policy = FailurePolicy::default().backoff(MS, MS).attempts_max(2).then(Exhausted::Skip);
    let asked = Log::default();
    let builder = rig.builder().shards(2).failure(policy).route_by({
        let asked = asked.clone();
        move |message| {
            asked.push(message.offset().get());
            match message.offset().get() {
                2 => Err("no account in it".into()),
                3 => std::panic::resume_unwind(Box::new("nor here")),
                _ => Ok(message.key_bytes().cloned()),
            }
        }
    });
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 6);
    consumer.stop(10 * SECOND).unwrap();
    let mut called = rig.offsets(q(0));
    called.sort_unstable();
    assert_eq!(called, [0, 1, 4, 5]);
    assert_eq!(asked.all(), [0, 1, 2, 3, 4, 5], "its answer would be the same again");
    let errors = rig.events.all().into_iter().filter_map(|event| match event {
        Event::Failed { offset, attempts, error, .. } => Some((offset.get(), attempts, error)),
        _ => None,
    });
    let (failed, panicked) = (
        "the routing function failed: no account in it".to_owned(),
        "the routing function panicked: nor here".to_owned(),
    );
    let expected =
        [(2, 1, failed.clone()), (2, 2, failed), (3, 1, panicked.clone()), (3, 2, panicked)];
    let mut errors: Vec<_> = errors.collect();
    errors.sort();
    assert_eq!(errors, expected);
}

#[test]
fn offsets_may_stand_anywhere_up_to_the_last_one() {
    let rig = rig(Scope::key());
    let end = 1_u64 << 63;
    let offsets = [7, 1_000_000_000_007, end - 2, end - 1];
    let make = |n| Message::new(q(0), offset(n)).with_key("K");
    rig.script.append(q(0), offsets.map(make));
    let consumer = rig.builder().start(rig.done()).unwrap();
    rig.script.wait_for("the last commit", |state| state.committed(q(0)) == Some(watermark(end)));
    assert_eq!(Offset::MAX.get(), end - 1);
    assert_eq!(rig.offsets(q(0)), offsets);
    assert_eq!(consumer.metrics().queues[0].lag, Some(0));
    rig.stop(&consumer);
}

#[cfg(target_os = "linux")]
#[test]
fn the_cpu_time_of_the_routing_function_shows_in_the_metrics() {
    let rig = Rig::with_queues(1);
    let builder = rig.builder().stall_after(200 * MS).route_by(|message| {
        std::hint::black_box((0..500_000).map(std::hint::black_box).sum::<u64>());
        Ok(message.key_bytes().cloned())
    });
    let consumer = builder.start(rig.done()).unwrap();
    let busy = || consumer.metrics().source_thread_busy;
    eventually("an idle source thread", || busy().is_some_and(|share| share < 0.03));
    eventually("a busy source thread", || {
        let offset = rig.produce(q(0), "a");
        rig.wait_for_commit(q(0), offset + 1);
        busy().is_some_and(|share| share > 0.03)
    });
    rig.stop(&consumer);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a slow routing function is the subject")]
fn every_queue_commits_long_before_a_slow_function_has_routed_its_backlog() {
    const MESSAGES: u64 = 400;
    for threads in [None, Some(2)] {
        let rig = Rig::with_queues(3);
        for queue in (0..3).map(q) {
            rig.produce_all(queue, (0..MESSAGES).map(|at| at.to_string()));
        }
        let routed = Log::default();
        let calls = routed.clone();
        let mut builder = rig.builder().route_by(move |message| {
            std::thread::sleep(20 * MS);
            calls.push(message.queue());
            Ok(message.key_bytes().cloned())
        });
        if let Some(threads) = threads {
            builder = builder.route_threads(threads);
        }
        let consumer = builder.start(rig.done()).unwrap();
        eventually("commits", || (0..3).all(|index| rig.script.committed(q(index)) > Some(0)));
        assert!((routed.len() as u64) < MESSAGES, "{} were routed", routed.len());
        assert!(consumer.health().live);
        rig.stop_early(&consumer);
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a slow routing function is the subject")]
fn a_backlog_that_is_routed_in_several_steps_is_delivered_once_and_in_order() {
    for threads in [None, Some(2)] {
        let rig = Rig::with_queues(2);
        for queue in (0..2).map(q) {
            rig.produce_all(queue, (0..300).map(|at| (at % 7).to_string()));
        }
        let routed = Log::default();
        let calls = routed.clone();
        let mut builder = rig.builder().route_by(move |message| {
            std::thread::sleep(2 * MS);
            calls.push(());
            Ok(message.key_bytes().cloned())
        });
        if let Some(threads) = threads {
            builder = builder.route_threads(threads);
        }
        let consumer = builder.start(rig.done()).unwrap();
        rig.wait_for_commit(q(0), 300);
        rig.wait_for_commit(q(1), 300);
        rig.stop(&consumer);
        assert_eq!((routed.len(), rig.calls.len()), (600, 600));
    }
}
