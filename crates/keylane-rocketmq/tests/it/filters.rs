//! Tests which subscriptions are accepted, and members whose subscriptions differ.

use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, ProblemKind, StartFrom, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_testkit::wait::until;

use crate::broker::{Cluster, Put, What};
use crate::logs;
use crate::member::{Member, cluster, config, on_broker, queue, unsubscribed};
use crate::real::real;

mod deploys;

fn tagged(tag: &str) -> Put {
    Put::new(tag).with("TAGS", tag)
}

/// Joins a member whose subscription version is newer than the registered one, however fast the
/// test runs.
fn newcomer(cluster: &Cluster, config: Config) -> Member {
    let started = Instant::now();
    while started.elapsed().as_millis() < 2 {
        std::thread::yield_now();
    }
    let before = cluster.state().brokers["a"].members["g"].len();
    let mut member = Member::join(config.client_id("~last"));
    member.until_so("it joined", |_| cluster.state().brokers["a"].members["g"].len() > before);
    member
}

#[test]
fn subscribe_accepts_only_plain_tags() {
    let config = || Config::new(["127.0.0.1:1"], "g");
    let source = |filter| RocketMqSource::new(config().subscribe("t", filter));
    let lists = ["a|b", "a | b", "a,b", "a b", "order_*", "a || *", "a ||| b", "v=2", " || "];
    let sql = ["amount > 100 AND TAGS = 'paid'", "amount>100", "a is not null", "paid || n >= 5"];
    for filter in lists.into_iter().chain(sql) {
        let error = source(filter).expect_err(filter);
        let names_fixes =
            ["subscribe_tags", "subscribe_sql"].map(|fix| error.to_string().contains(fix));
        assert!(error.is_configuration() && names_fixes == [true; 2], "{error}");
    }
    for filter in ["", " * ", "a || b", "a||b", "order.paid", "eu/order:new-1_b", "已支付"] {
        source(filter).expect(filter);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_delivers_the_tags_that_only_subscribe_tags_accepts() {
    let real = real(1);
    let queue = real.route.readable()[0];
    let tags = ["a|b", "a,b", "a b", "order_*", "v=2"];
    let all = ["a", "order_1"].into_iter().chain(tags);
    real.send(queue, &all.map(|tag| Outgoing::new(tag).tag(tag)).collect::<Vec<_>>());
    let config = || real.config_of(&real.group).retries(false);
    for tag in tags {
        assert!(RocketMqSource::new(config().subscribe(&real.topic, tag)).is_err(), "{tag}");
    }
    let mut member = Member::reading(config().subscribe_tags(&real.topic, tags), &[queue]);
    assert_eq!(member.read(5)[&queue], tags);
}

#[test]
fn a_filter_that_never_matches_is_a_problem_and_logged_once_with_the_reset_command() {
    logs::capture();
    // Each case: topic, filter, the start among 3,000 messages, expected warnings.
    for (topic, filter, start, expected) in [
        ("unmatched-case", "PAID", StartFrom::Earliest, 1),
        ("unmatched-rare", "new", StartFrom::Earliest, 0),
        ("unmatched-late", "PAID", StartFrom::Latest, 0),
        ("unmatched-declared", "PAID", StartFrom::Earliest, 0),
    ] {
        let cluster = Cluster::start(&["a"]);
        cluster.topic("a", topic, 1);
        for number in 0..3_000 {
            cluster.put("a", topic, 0, tagged(if number == 10 { "new" } else { "paid" }));
        }
        let config = unsubscribed(&cluster).rare_matches(topic == "unmatched-declared");
        let source = RocketMqSource::new(config.subscribe(topic, filter)).unwrap();
        let builder = Consumer::builder(source).shards(1).start_from(start);
        let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
        until(topic, || cluster.committed("a", "g", topic, 0) == Some(3_000));
        cluster.put("a", topic, 0, tagged("paid"));
        until(topic, || cluster.committed("a", "g", topic, 0) == Some(3_001));
        let kinds = || Vec::from_iter(consumer.health().problems.iter().map(|found| found.kind));
        assert_eq!(kinds(), [ProblemKind::SkippedMessages].repeat(expected), "{topic}");
        assert_eq!(consumer.health().is_well(), expected == 0, "{topic}");
        cluster.put("a", topic, 0, tagged(filter));
        until("the first match ends the problem", || kinds().is_empty());
        consumer.stop(Duration::from_secs(20)).unwrap();
        let texts = [topic, "has matched none of", "mqadmin resetOffsetByTime", "-g g"];
        assert_eq!(logs::count(&texts), expected, "{topic}");
    }
}

#[test]
fn an_empty_filter_selects_every_message() {
    let cluster = cluster(1);
    cluster.put("a", "t", 0, tagged("x"));
    let mut member = Member::reading(unsubscribed(&cluster).subscribe("t", ""), &[queue("a", 0)]);
    assert_eq!(member.read(1)[&queue("a", 0)], ["x"]);
}

#[test]
fn spacing_and_order_of_tags_are_no_mismatch() {
    let cluster = cluster(2);
    let mut old = Member::join(unsubscribed(&cluster).subscribe("t", "x || y"));
    old.assigned(2);
    let _new = newcomer(&cluster, unsubscribed(&cluster).subscribe("t", "y||x"));
    old.revoking();
    assert_eq!(old.status(), "working");
}

#[test]
fn a_mismatch_ends_when_the_other_member_leaves() {
    let cluster = cluster(2);
    let mut old = Member::join(config(&cluster));
    old.assigned(2);
    let new = newcomer(&cluster, unsubscribed(&cluster).subscribe("t", "x"));
    old.until_so("it is reported", |old| old.status().contains("another member subscribes"));
    new.close().1.unwrap();
    old.until_so("it recovers", |old| {
        let registered = on_broker(&cluster, |a| a.subscriptions["g"]["t"]["subString"].clone());
        old.status() == "working" && registered == "*"
    });
}

#[test]
fn another_members_filter_hides_no_message() {
    for (own, registered) in [("*", Some("y")), ("*", Some("z")), ("x||y", Some("y")), ("*", None)]
    {
        let (cluster, id) = (cluster(1), queue("a", 0));
        let mut member = Member::reading(unsubscribed(&cluster).subscribe("t", own), &[id]);
        member.until_so("it waits", |_| cluster.holds_pull("a", 0));
        on_broker(&cluster, |a| {
            let table = a.subscriptions.get_mut("g").unwrap();
            match registered {
                Some(tags) => table.get_mut("t").unwrap()["subString"] = tags.into(),
                None => table.clear(),
            }
            a.topics.get_mut("t").unwrap()[0].messages =
                ["x", "y", "x"].map(tagged).map(Some).into();
        });
        assert_eq!(member.read(3)[&id], ["x", "y", "x"], "{own} under {registered:?}");
    }
}

#[test]
fn sql_that_does_not_compile_is_fatal_before_the_first_pull() {
    let cluster = cluster(1);
    cluster.fault("a", 46, 1, What::Refuse(23));
    let config = unsubscribed(&cluster).subscribe_sql("t", "a >");
    let mut member = Member::reading(config, &[queue("a", 0)]);
    member.until_so("it fails", |member| member.errors.iter().any(|error| error.is_fatal()));
    assert_eq!(cluster.count("a", 11), 0);
}

#[test]
fn a_live_members_filter_stays_registered_on_every_broker() {
    let cluster = Cluster::start(&["a", "b"]);
    ["a", "b"].iter().for_each(|broker| cluster.topic(broker, "t", 1));
    let all_have = |filter: &str| {
        let state = cluster.state();
        let mut tables = state.brokers.values().map(|broker| broker.subscriptions.get("g"));
        tables.all(|table| table.is_some_and(|table| table["t"]["subString"] == filter))
    };
    let mut old = Member::join(config(&cluster).rebalance_every(Duration::from_millis(50)));
    old.until_so("it joined", |_| all_have("*"));
    let mut new = newcomer(&cluster, unsubscribed(&cluster).subscribe("t", "x"));
    new.until_so("it joined", |_| all_have("x"));
    let before = cluster.count("b", 203);
    old.until_so("it has compared often", |_| cluster.count("b", 203) > before + 5);
    assert!(all_have("x") && old.status().contains("another member subscribes"));
    new.close().1.unwrap();
    old.until_so("it recovers", |old| all_have("*") && old.status() == "working");
}
