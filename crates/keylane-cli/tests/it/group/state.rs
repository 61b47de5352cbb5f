//! A group of processes with a state topic, on the brokers in `KEYLANE_KAFKA` and
//! `KEYLANE_ROCKETMQ`. With `KEYLANE_ROCKETMQ_PROXY`, members and the command
//! go through that proxy.
#![expect(clippy::print_stderr, reason = "the tests print what they have measured")]

mod chaos;
mod cluster;
mod expiry;
#[cfg(feature = "forward")]
mod mixed;
#[cfg(feature = "forward")]
mod upgrade;

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::field;
use super::member::{self, FIXED, until};
use cluster::{Cluster, KAFKA, ROCKETMQ};

/// Runs a scenario, or acts as one of its members if this process was started as one.
fn play(variable: &str, queues: u32, scenario: fn(&mut Cluster)) {
    if member::is_this_process() {
        return member::serve();
    }
    scenario(&mut Cluster::create(variable, queues));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_controls_and_status_outlive_the_members() {
    play(KAFKA, 4, controls_and_status);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_controls_and_status_outlive_the_members() {
    play(ROCKETMQ, 2, controls_and_status);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_members_share_a_rate_limit() {
    play(KAFKA, 6, |group| shared_rate(group, "GROUP_RATE_LIMIT", 50));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_members_share_a_tenants_rate_limit() {
    play(KAFKA, 6, |group| shared_rate(group, "GROUP_TENANT_RATE_LIMIT", 1));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_members_share_a_rate_limit() {
    play(ROCKETMQ, 6, |group| shared_rate(group, "GROUP_RATE_LIMIT", 50));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_repeats_nothing_beside_a_dead_tenant() {
    play(KAFKA, 1, dead_tenant);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_repeats_nothing_beside_a_dead_tenant() {
    play(ROCKETMQ, 1, dead_tenant);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_repeats_after_an_outsider_or_a_reset() {
    play(ROCKETMQ, 1, outsider_and_reset);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_isolates_a_crash_without_a_directory() {
    play(ROCKETMQ, 1, fatal_message);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_refuses_a_group_without_its_offsets_until_a_reset() {
    play(KAFKA, 1, expiry::run);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_survives_chaos() {
    play(KAFKA, 4, chaos::run);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_survives_chaos() {
    play(ROCKETMQ, 2, chaos::run);
}

#[cfg(feature = "forward")]
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_members_of_two_releases_form_one_group() {
    play(KAFKA, 2, mixed::run);
}

#[cfg(feature = "forward")]
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_members_of_two_releases_form_one_group() {
    play(ROCKETMQ, 2, mixed::run);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_isolates_a_crash_behind_a_filter() {
    play(ROCKETMQ, 1, |group| {
        group.has_filter = true;
        fatal_message(group);
    });
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_repeats_nothing_behind_a_filter() {
    play(ROCKETMQ, 1, |group| {
        group.has_filter = true;
        group.produce(0, [("broken".to_owned(), 0)].into_iter());
        for sent in [0..856, 856..857] {
            group.produce(0, sent.clone().map(|n| ("fine".to_owned(), n)));
            group.start(&["a"], &[]);
            until("the last message", || {
                group.calls("fine").contains(&(sent.end - 1)).then_some(())
            });
            group.stop("a");
            assert_eq!(group.calls("fine").len(), sent.end);
        }
    });
}

fn controls_and_status(group: &mut Cluster) {
    let queues = group.queues.len();
    let missing = format!("{} --state-topic {}-missing", group.broker_flags(), group.topic);
    group.shell.fails(&format!("status {missing}"), 3, "create it with one partition");
    group.start(&["a"], &[]);
    // A misspelled group is refused only once the topic has a record of the right one.
    until("the member's first report is stored", || {
        (group.try_run(&format!("status {}", group.by_broker())).0 == 0).then_some(())
    });
    let (misspelled, topic) = (group.broker_flags() + "x", &group.topic);
    for command in ["pause --all", "rules add pause --key k"] {
        group.shell.fails(
            &format!("{command} {misspelled} --state-topic {topic}-state"),
            1,
            "correct --group",
        );
    }
    // RocketMQ 4 reports the offset 0 for an unknown group, so only the state topic can tell.
    let state = if group.is_kafka { String::new() } else { format!("--state-topic {topic}-state") };
    group.shell.fails(
        &format!("reset --topic {topic} --to latest {misspelled} {state}"),
        1,
        "correct --group",
    );
    let start = Instant::now();
    let added = group.run("rules add pause --tenant of-acme --id acme --reason ticket-4711");
    assert_eq!(field(&added, "durable"), json!([true]));
    eprintln!("the command has stored a rule in {:?}", start.elapsed());
    group.stop("a");
    for queue in 0..queues {
        for (endpoint, count) in [("acme", 100), ("broken", 1), ("fine", 1)] {
            group.produce(queue, (0..count).map(|n| (endpoint.to_owned(), n)));
        }
    }
    group.start(&["b", "c"], &[]);
    until("the others are served", || (group.calls("fine").len() >= queues).then_some(()));
    assert_eq!(group.calls("acme"), [0; 0], "the replacements have the rule");

    let by_one = format!("--admin {}", group.members["b"].address);
    let blocked = |via: &str| group.try_run(&format!("blocked --key broken {via}")).1;
    for via in [&by_one, &group.by_broker()] {
        until("both members' keys are listed", || (blocked(via).len() == queues).then_some(()));
    }
    until("each owner has skipped its message", || {
        group.try_run(&format!("unblock skip --key broken {by_one}"));
        blocked(&by_one).is_empty().then_some(())
    });
    let reset = format!("reset {} --topic {} --to", group.broker_flags(), group.topic);
    group.shell.fails(&format!("{reset} latest"), 1, "stop all members first");

    group.members.remove("c");
    if group.is_kafka {
        // RocketMQ reassigns its queues at once.
        until("the dead member's partitions are missed", || {
            let (status, rows) = group.try_run(&format!("status {by_one}"));
            let lag = |row: &Value| row["partition"]["lag"] == 102;
            (status == 1 && rows.iter().filter(|row| lag(row)).count() == queues / 2).then_some(())
        });
    }
    group.start(&["c"], &[]);
    ["b", "c"].into_iter().for_each(|name| group.stop(name));
    let (status, rows) = group.try_run(&format!("status {}", group.by_broker()));
    let lags: Vec<_> = rows.iter().map(|row| &row["partition"]["lag"]).collect();
    assert_eq!((status, json!(lags)), (1, json!(vec![102; queues])), "{rows:?}");
    assert_eq!(field(&group.run("rules list"), "reason"), json!(["ticket-4711"]));

    group.shell.fails(&format!("{reset} latest --no-skip"), 1, "nothing was changed");
    let plan = || group.shell.json(&format!("{reset} latest --dry-run"));
    assert_eq!(field(&plan(), "skipped"), json!(vec![102; queues]));
    // Kafka keeps static members until their sessions end.
    until("the group is reset", || {
        (group.try_run(&format!("{reset} latest")).0 == 0).then_some(())
    });
    assert_eq!(field(&plan(), "committed"), json!(vec![102; queues]));
    group.run("rules remove acme");
    group.produce(0, [("acme".to_owned(), 100)].into_iter());
    group.start(&["d"], &[]);
    assert_eq!(until("a call", || Some(group.calls("acme")).filter(|it| !it.is_empty())), [100]);
}

/// The load is twice the limit, and skewed 80 : 15 : 5 among three members.
fn shared_rate(group: &mut Cluster, setting: &str, tenants: u32) {
    const LIMIT: f64 = 100.0;

    let limit = [(setting, "100")];
    let owned = group.start(&["a", "b", "c"], &limit);
    let (start, mut samples, mut sent) = (Instant::now(), Vec::new(), [0; 3]);
    let mut events = [20.0, 32.0].into_iter().peekable();
    while start.elapsed() < Duration::from_secs(46) {
        let seconds = start.elapsed().as_secs_f64();
        samples.push((seconds, group.all_calls().len() as f64));
        for (member, part) in [0.8, 0.15, 0.05].into_iter().enumerate() {
            let from = sent[member];
            while f64::from(sent[member]) < seconds * 2.0 * LIMIT * part {
                sent[member] += 1;
            }
            let hook = |n: u32| (format!("shop-{}", n % tenants), n as usize);
            group.produce(owned[member], (from..sent[member]).map(hook));
        }
        match events.next_if(|at| seconds >= *at) {
            Some(20.0) => group.spawn("d", &limit),
            Some(_) => _ = group.members.remove("a"),
            None => std::thread::sleep(Duration::from_millis(200)),
        }
    }
    let extremes = |from: f64, to: f64| {
        let within: Vec<_> = samples.iter().filter(|(at, _)| (from..to).contains(at)).collect();
        let parts = within.iter().filter_map(|(at, calls)| {
            let (end, later) = within.iter().find(|(end, _)| *end >= at + 10.0)?;
            Some((later - calls) / (end - at) / LIMIT)
        });
        parts.fold((f64::NAN, f64::NAN), |(low, high), part| (part.min(low), part.max(high)))
    };
    let (steady, all) = (extremes(6.0, 20.0), extremes(0.0, 46.0));
    eprintln!("parts of the limit in any 10 s: {steady:.2?}; with a join and a kill: {all:.2?}");
    assert!(steady.0 >= 0.9 && steady.1 <= 1.1 && all.1 <= 1.3, "{steady:?} {all:?}");
}

/// One of 20 tenants is down, in a queue that is longer than RocketMQ's span without metadata.
fn dead_tenant(group: &mut Cluster) {
    const MESSAGES: usize = 120_000;

    let endpoint =
        |n: usize| if n.is_multiple_of(20) { "broken".into() } else { format!("shop-{}", n % 20) };
    group.produce(0, (0..MESSAGES).map(|n| (endpoint(n), n)));
    let mut healthy = MESSAGES / 20 * 19;
    let served = |group: &Cluster| group.all_calls().iter().filter(|it| it.0 != "broken").count();
    // Each new member takes the queue over from one that stops cleanly.
    for (starts, stops) in [("c", None), ("b", Some("c")), ("a", Some("b"))] {
        group.spawn(starts, &[]);
        stops.into_iter().for_each(|name| group.stop(name));
        healthy += 1;
        group.produce(0, [("last".to_owned(), healthy)].into_iter());
        until("every healthy message is served", || {
            std::thread::sleep(Duration::from_secs(1));
            (served(group) >= healthy && group.calls("last").contains(&healthy)).then_some(())
        });
        assert_eq!(served(group), healthy, "after {starts} has started");
    }
    std::fs::write(group.shell.path(FIXED), "").unwrap();
    until("the tenant's backlog is delivered", || {
        std::thread::sleep(Duration::from_secs(1));
        let mut calls = group.calls("broken");
        calls.dedup();
        (calls == (0..MESSAGES).step_by(20).collect::<Vec<_>>()).then_some(())
    });
}

/// A member without the state topic simulates a Java client or an older release.
fn outsider_and_reset(group: &mut Cluster) {
    group.produce(0, [("broken".to_owned(), 0), ("fine".to_owned(), 1)].into_iter());
    let mut markers = 0;
    let mut calls_after = |group: &mut Cluster, name: &'static str| {
        markers += 1;
        group.produce(0, [("fine".to_owned(), 1 + markers)].into_iter());
        until("the last message", || group.calls("fine").contains(&(1 + markers)).then_some(()));
        group.stop(name);
        group.calls("fine").iter().filter(|n| **n == 1).count()
    };
    for _ in 0..2 {
        group.start(&["b"], &[]);
        assert_eq!(calls_after(group, "b"), 1);
    }
    group.start(&["b"], &[]);
    group.spawn("a", &[("STATE_TOPIC", "")]);
    let is_repeated = || group.calls("fine").iter().filter(|n| **n == 1).count() == 2;
    until("the outsider has the queue", || is_repeated().then_some(()));
    group.stop("a");
    assert_eq!(calls_after(group, "b"), 3, "the list from before the outsider is void");

    group.shell.json(&format!(
        "reset {} --topic {} --to earliest",
        group.broker_flags(),
        group.topic
    ));
    group.start(&["b"], &[]);
    assert_eq!(calls_after(group, "b"), 4, "a reset to the same offset replays");
}

/// The members have no crash directory, so only the state topic records their crashes.
fn fatal_message(group: &mut Cluster) {
    let hooks = ["fine", "fatal", "fine"].map(str::to_owned);
    group.produce(0, hooks.into_iter().zip(0..));
    let mut sent = 3;
    for start in 1..=8 {
        group.spawn("a", &[]);
        let blocked = format!("blocked --key fatal --admin {}", group.members["a"].address);
        let is_isolated = until("the member crashes or blocks the key", || {
            // Crash isolation blames a message only after another message has succeeded.
            group.produce(0, [("fine".to_owned(), sent)].into_iter());
            sent += 1;
            let is_blamed = |row: &Value| row.to_string().contains("crashed the process");
            let is_isolated = group.try_run(&blocked).1.iter().any(is_blamed);
            let has_exited = group.members.get_mut("a").unwrap().has_exited();
            (is_isolated || has_exited).then_some(is_isolated)
        });
        if is_isolated {
            eprintln!("the message was isolated at start {start}");
            let is_served = |calls: Vec<usize>| (0..sent).all(|n| n == 1 || calls.contains(&n));
            until("the others are served", || is_served(group.calls("fine")).then_some(()));
            return group.stop("a");
        }
    }
    panic!("the member still crashes");
}
