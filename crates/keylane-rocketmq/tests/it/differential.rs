//! Runs identical scenarios through Java's orderly consumer and Keylane, on a real broker.
//! Deliveries, their order and committed offsets must match, except as
//! `docs/rocketmq/from-java.md` lists.
//!
//! Scenarios on `Pair::deep` run only with `KEYLANE_DEEP=1`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keylane::StartFrom;
use keylane_rocketmq::{Config, Outgoing};
use keylane_source::{QueueId, SeekTo, Source};
use serde_json::json;

use crate::apache::Apache;
use crate::broker::frame::Frame;
use crate::engine::until;
use crate::member::Member;
use crate::real::{create_topic, is_before_5, is_behind_a_proxy, is_deep};
use clients::{ALL, Kind, Options, Running, java};
use run::{Observed, Pair, Run, equal, expect};

pub(crate) mod clients;
mod run;

const LATEST: Options = Options { start: StartFrom::Latest, ..ALL };

/// Returns a whole second, Java's resolution, after all earlier sends and before all later ones.
fn next_second() -> i64 {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed();
    let second = now() + 2;
    until("the clock advances", || equal(now() >= second, true));
    second * 1_000
}

fn until_unhealthy(running: &Running, cause: &str) {
    let consumer = running.consumer.as_ref().unwrap();
    until(cause, || {
        let health = format!("{:?}", consumer.health());
        if health.contains(cause) { Ok(()) } else { Err(health) }
    });
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_java_producer_orders_by_queue_and_sets_unique_keys() {
    let pair = Pair::with_queues(3);
    if pair.0[0].real.route.masters().count() > 1 {
        return keylane_harness::skipped!("Java's member reports queues without their broker");
    }
    let observed = pair.same(|run| {
        java(&run.real.group, &["produce", &run.real.server, &run.real.topic, "20", "5"]).unwrap();
        let running = run.start(ALL);
        until("all are delivered", || equal(running.count(), 100));
        run.finish(running)
    });
    let real = &pair.0[1].real;
    for (queue, bodies) in observed.calls {
        for order in bodies.iter().filter_map(|body| body.strip_suffix("/0")) {
            let receipt =
                real.client.send_sharded(&real.topic, &Outgoing::new("x").sharding_key(order));
            assert_eq!(receipt.unwrap().sent.queue.index(), queue, "{order}");
        }
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_sql_filter_is_applied_and_commits_pass_its_gaps() {
    let pair = Pair::shared();
    let observed = pair.same(|run| {
        run.put(0..2_000);
        let filter = "amount BETWEEN 1000 AND 1100 AND TAGS = 'paid'";
        run.finish(run.start(Options { filter, is_sql: true, ..ALL }))
    });
    assert_eq!(observed, expect((1_002..=1_100).step_by(3), 2_000));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn invalid_sql_consumes_nothing() {
    if is_behind_a_proxy() {
        return keylane_harness::skipped!("a proxy accepts any SQL, from both clients");
    }
    let pair = Pair::shared();
    let [java, keylane] = pair.run(|run| {
        run.put(0..5);
        Running::start(run.kind, &run.real, Options { filter: "amount >", is_sql: true, ..ALL })
    });
    assert!(java.err().unwrap().contains("CODE: 23"));
    let mut keylane = keylane.unwrap();
    until_unhealthy(&keylane, "subscribe_sql");
    keylane.consumer.take().unwrap().wait().unwrap_err();
    assert_eq!(keylane.count(), 0);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn tag_filters() {
    for (filter, wanted) in [("", &[0, 1, 2][..]), (" paid||BB ", &[0, 2]), ("Aa", &[1])] {
        let Some(pair) = Pair::deep() else { return };
        let observed = pair.same(|run| {
            run.put(0..30);
            run.consume_then(Options { filter, ..ALL }, 30..60)
        });
        assert_eq!(observed, expect((0..60).filter(|n| wanted.contains(&(n % 3))), 60));
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_stored_offset_wins_over_the_start_position() {
    let Some(pair) = Pair::deep() else { return };
    let observed = pair.same(|run| {
        run.put(0..20);
        run.store_offsets(7);
        run.finish(run.start(LATEST))
    });
    assert_eq!(observed, expect(7..20, 20));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn only_java_ignores_the_start_position_on_young_queues() {
    for (by_time, first) in [(false, 20), (true, 10)] {
        let Some(pair) = Pair::deep() else { return };
        let observed = pair.run(|run| {
            run.put(0..10);
            let start = if by_time { StartFrom::TimestampMs(next_second()) } else { LATEST.start };
            run.put(10..20);
            run.consume_then(Options { start, ..ALL }, 20..25)
        });
        let first = if is_before_5() { 0 } else { first };
        assert_eq!(observed, [expect(0..25, 25), expect(first..25, 25)]);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_young_queue_that_was_added_is_read_from_its_start() {
    let Some(pair) = Pair::deep() else { return };
    let observed = pair.same(|run| {
        run.put(0..5);
        run.store_offsets(5);
        create_topic(&run.real.client, &run.real.topic, 3);
        run.put(5..7);
        run.finish(run.start(LATEST))
    });
    assert_eq!(observed.calls[&2], ["5", "6"]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn queues_whose_first_messages_expired_and_a_broker_without_sql() {
    let name = "queues_whose_first_messages_expired_and_a_broker_without_sql";
    let hours: Vec<String> = (0..24).map(|hour| format!("{hour:02}")).collect();
    let settings = format!(
        "mappedFileSizeCommitLog=1048576\nfileReservedTime=0\ncleanResourceInterval=1000\n\
         enablePropertyFilter=false\ndeleteWhen={}\n",
        hours.join(";")
    );
    let apache = is_deep(name).then(|| Apache::with_settings(name, &settings));
    let Some(apache) = apache else { return };
    let [filler, pairs @ ..] = [(); 5].map(|()| Pair::at(&apache.address(), 2));
    let runs = || pairs.iter().flat_map(|pair| &pair.0);
    runs().for_each(|run| run.put(0..10));
    // Starts the second file of the commit log, so that the first one expires.
    filler.0[0].send(&[Outgoing::new(vec![b'x'; 600_000])]);
    runs().for_each(|run| run.put(10..20));
    let by_time = Options { start: StartFrom::TimestampMs(next_second()), ..ALL };
    runs().for_each(|run| run.put(20..30));

    let sql = Options { filter: "amount > 1", is_sql: true, ..ALL };
    let [java, keylane] = filler.run(|run| Running::start(run.kind, &run.real, sql));
    assert!(java.err().unwrap().contains("does not support"));
    until_unhealthy(&keylane.unwrap(), "enablePropertyFilter");

    for (run, queue) in runs().flat_map(|run| run.queues().into_iter().map(move |q| (run, q))) {
        until("messages expire", || equal(run.real.client.min_offset(queue).unwrap().get(), 10));
    }
    pairs[1].run(|run| run.store_offsets(3));
    // A 4.9 broker starts at the message nearest in time, even an earlier one. So the start by time
    // uses the first pair: its message 20 is sent soonest after the timestamp, and its message 19
    // longest before it.
    for (pair, (options, first)) in
        pairs.iter().zip([(by_time, 20), (LATEST, 10), (ALL, 10), (LATEST, 30)])
    {
        assert_eq!(pair.same(|run| run.consume_then(options, 30..35)), expect(first..35, 35));
    }
}

fn past_the_end(pair: &Pair, stored: u64) -> [Observed; 2] {
    pair.run(|run| {
        run.put(0..200);
        run.store_offsets(stored);
        run.consume_then(ALL, 200..205)
    })
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn only_keylane_replays_from_an_offset_just_past_the_end() {
    let pair = Pair::shared();
    assert_eq!(past_the_end(&pair, 201), [expect(200..205, 205), expect(0..205, 205)]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn only_keylane_replays_from_an_offset_far_past_the_end() {
    let Some(pair) = Pair::deep() else { return };
    assert_eq!(past_the_end(&pair, 900), [expect(200..205, 205), expect(0..205, 205)]);
}

/// Java's result depends on when its next pull arrives, so this runs Keylane alone.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_recreated_shorter_topic_loses_nothing() {
    for keeps_running in [true, false] {
        let Some(Pair([_, run])) = Pair::deep() else { return };
        run.put(0..200);
        let running = run.start(ALL);
        run.until_caught_up();
        let running = keeps_running.then_some(running);
        // Without a timer wheel, version 5 reports an error after it has deleted the topic.
        run.real.ask(&Frame::request(215).with("topic", &run.real.topic));
        create_topic(&run.real.client, &run.real.topic, 2);
        run.put(200..399);
        let observed = run.finish(running.unwrap_or_else(|| run.start(ALL)));
        assert_eq!(observed, expect(if keeps_running { 0..399 } else { 200..399 }, 199));
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn consecutive_resets_under_traffic_are_followed() {
    let Some(pair) = Pair::deep() else { return };
    let observed = pair.same(|run| {
        run.put(0..10);
        let (running, mut calls) = (run.start(ALL), 20);
        for end in 11..14 {
            run.until_caught_up();
            run.admin(Frame::request(222).with("timestamp", 0).with("isForce", true));
            calls += 2 * usize::try_from(end).unwrap();
            if is_before_5() {
                // A 4.9 broker notifies asynchronously, so a new message could overtake the reset.
                until("the reset arrives", || equal(running.count(), calls - 2));
            }
            run.put(end - 1..end);
            until("the reset is followed", || equal(running.count(), calls));
        }
        run.finish(running)
    });
    assert_eq!(observed, expect((10..14).flat_map(|end| 0..end), 13));
}

fn blocked_until_allowed(pair: &Pair, filter: &'static str, cause: &str, allow: fn(&Run, bool)) {
    let running = pair.run(|run| {
        run.put(0..3);
        let running = run.start(Options { filter, ..ALL });
        run.until_caught_up();
        allow(run, false);
        run.put(3..9);
        running
    });
    until_unhealthy(&running[1], cause);
    std::thread::sleep(Duration::from_secs(2)); // Both clients retry meanwhile.
    for (run, running) in pair.0.iter().zip(running) {
        assert_eq!(running.count(), 6, "{:?}", run.kind);
        allow(run, true);
        assert_eq!(run.finish(running), expect(0..9, 9), "{:?}", run.kind);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_group_that_is_forbidden_to_read_receives_nothing() {
    if is_before_5() {
        return keylane_harness::skipped!("version 4 cannot forbid a topic for one group");
    }
    for (pair, filter) in [(Some(Pair::shared()), "*"), (Pair::deep(), "paid || Aa || BB")] {
        let Some(pair) = pair else { return };
        if is_behind_a_proxy() {
            // A proxy adds the filter to each pull, and brokers do not check such pulls.
            let observed = pair.same(|run| {
                run.admin(Frame::request(353).with("readable", false));
                run.put(0..3);
                run.finish(run.start(Options { filter, ..ALL }))
            });
            assert_eq!(observed, expect(0..3, 3));
            continue;
        }
        blocked_until_allowed(&pair, filter, "is forbidden for topic", |run, allowed| {
            run.admin(Frame::request(353).with("readable", allowed));
        });
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_disabled_group_receives_nothing() {
    let Some(pair) = Pair::deep() else { return };
    blocked_until_allowed(&pair, "*", "consumeEnable=false", |run, allowed| {
        run.configure_group(json!({"consumeEnable": allowed}));
    });
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn the_attempt_limit_applies_although_no_message_succeeds() {
    let pair = Pair::with_queues(1);
    let observed = pair.same(|run| {
        if matches!(run.kind, Kind::Java) && is_behind_a_proxy() {
            create_topic(&run.real.client, &format!("%RETRY%{}", run.real.group), 1);
        }
        let poison = |order: u8| Outgoing::new("poison").sharding_key(order.to_string());
        run.send(&Vec::from_iter((0..10).map(poison)));
        let mut observed = run.finish(run.start(ALL));
        observed.calls.values_mut().for_each(|calls| calls.sort());
        observed
    });
    assert_eq!(observed.calls.values().flatten().count(), 40);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn suspended_messages_are_retried_in_order_then_dead_lettered() {
    // One queue, because a broker may fail concurrent sends that create the dead-letter topic.
    let pair = Pair::with_queues(1);
    let observed = pair.same(|run| {
        if matches!(run.kind, Kind::Java) && is_behind_a_proxy() {
            // Java needs the retry topic's route, and no heartbeat reaches a broker to create it.
            create_topic(&run.real.client, &format!("%RETRY%{}", run.real.group), 1);
        }
        run.send(&["a", "flaky", "poison", "b"].map(|body| Outgoing::new(body).key(body)));
        let observed = run.finish(run.start(ALL));
        if matches!(run.kind, Kind::Java) && is_before_5() {
            return observed; // This broker applies the letter's delay level: two minutes.
        }
        let topic = format!("%DLQ%{}", run.real.group);
        let config = Config::new([&run.real.server], format!("{}-dlq", run.real.group));
        let mut reader = Member::join(config.subscribe(topic, "*").retries(false));
        let queue: QueueId = reader.assigned(1).into_keys().next().unwrap();
        reader.source.seek(queue, SeekTo::Earliest);
        let [letter] = &reader.fetch().messages[..] else { panic!("not one dead letter") };
        assert_eq!([letter.key(), letter.payload()], [Some(&b"poison"[..]); 2]);
        assert_eq!(letter.headers().get("RETRY_TOPIC"), Some(Some(run.real.topic.as_bytes())));
        observed
    });
    let calls = "a flaky flaky#2 flaky#3 poison poison#2 poison#3 poison#4 b";
    assert_eq!(observed.calls[&0].join(" "), calls);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn without_retry_queues_a_dead_letter_blocks_its_queue() {
    if is_behind_a_proxy() {
        return keylane_harness::skipped!(
            "the setting applies to a heartbeat, which a proxy keeps"
        );
    }
    let Some(pair) = Pair::deep() else { return };
    pair.run(|run| {
        run.configure_group(json!({"retryQueueNums": 0}));
        run.send(&["poison", "b"].map(Outgoing::new));
        let running = run.start(ALL);
        match run.kind {
            Kind::Java => until("it exceeds its limit", || equal(running.count() > 20, true)),
            Kind::Keylane => until("the cause is reported", || {
                let error = running.dead_letter_error.lock().unwrap().clone();
                if error.contains("retryQueueNums") { Ok(()) } else { Err(error) }
            }),
        }
        let observed = run.stop(running);
        assert_eq!(observed.offsets, [0, 0]);
        assert!(observed.calls.values().flatten().all(|call| call.starts_with("poison")));
    });
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_mixed_group_that_allocates_by_circle_reads_every_queue() {
    let Pair([run, _]) = Pair::with_queues(4);
    let options = Options { by_circle: true, ..ALL };
    let [java, keylane] =
        [Kind::Java, Kind::Keylane].map(|kind| Running::start(kind, &run.real, options).unwrap());
    until("Keylane has its share", || {
        let queues = keylane.consumer.as_ref().unwrap().metrics().queues;
        let place = |queue| run.real.route.readable().iter().position(|known| *known == queue);
        let mut own: Vec<usize> =
            queues.iter().filter(|q| q.epoch.is_some()).filter_map(|q| place(q.queue)).collect();
        own.sort_unstable();
        equal(own, vec![1, 3])
    });
    run.put(0..10);
    run.until_caught_up();
    let queues = |running: Running| running.stop().into_keys().collect::<Vec<_>>();
    assert_eq!([queues(keylane), queues(java)], [[1, 3], [0, 2]]);
}
