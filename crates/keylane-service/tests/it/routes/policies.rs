//! A route's own timeout, failure policy and limits.

use std::time::Duration;

use keylane::Exhausted;
use keylane_service::{FailurePolicy, Rate};

use super::*;

const MS: Duration = Duration::from_millis(1);

type Started = Arc<[AtomicUsize; 2]>;

fn counts(started: &Started) -> [usize; 2] {
    started.each_ref().map(|count| count.load(Ordering::SeqCst))
}

#[test]
fn a_routes_timeout_comes_from_the_settings_or_the_program_and_spares_the_other_route() {
    for (all, timeout) in
        [(&[][..], 10 * MS), (&[("routes.balance.call_timeout", "10ms")], 3_600_000 * MS)]
    {
        let (topics, started) = (Topics::new(), Started::default());
        topics.send("orders", "ann", 0);
        let service = topics.service(&[all, &[("failure.backoff.first", "1ms")]].concat());
        let routes = service.route("balance", Route::bytes(hang).call_timeout(timeout));
        let member = Member::start(routes.route("orders", Route::bytes(hang)).run(started.clone()));
        until("the other route's call", || counts(&started)[1] == 1);
        topics.send("balance", "ann", 0);
        until("two timeouts", || counts(&started)[0] >= 3);
        member.stop();
        assert_eq!(counts(&started)[1], 1);
    }
}

#[test]
fn a_routes_failure_policy_gives_up_only_its_own_messages() {
    let picky = || {
        Route::json(async |number: u32, _: Call<()>| if number == 13 { Err("no") } else { Ok(()) })
    };
    let policy = FailurePolicy::default().backoff(MS, MS).attempts_max(2);
    for (all, route, letters) in [
        (&[][..], picky().failure(policy), 1),
        (&[("routes.balance.failure.attempts_max", "2")], picky(), 1),
        (&[("routes.balance.failure.then", "skip")], picky().failure(policy), 0),
        (&[], picky().failure(policy.then(Exhausted::Skip)), 0),
    ] {
        let topics = Topics::new();
        let routes = topics.service(all).route("balance", route).route("orders", picky());
        let member = Member::start(routes.run(()));
        topics.send("orders", "ann", 13);
        topics.send("balance", "ann", 13);
        until("the message is given up", || {
            topics.send("balance", "bob", 1);
            topics.send("orders", "bob", 1);
            topics.script.committed(QueueId::new("balance", 0)) > Some(0)
        });
        member.stop();
        assert!(topics.script.committed(QueueId::new("orders", 0)) <= Some(0), "{all:?}");
        assert_eq!(topics.letters.letters().len(), letters, "{all:?}");
    }
}

#[test]
fn a_routes_rate_limit_spares_the_other_route_and_a_setting_can_remove_it() {
    let slow = || done().rate_limit(Rate::per_second(0.001).burst(2));
    let in_settings = [
        ("routes.balance.rate_limit.per_second", "0.001"),
        ("routes.balance.rate_limit.burst", "3"),
    ];
    for (all, route, expected) in [
        (&[][..], slow(), 2),
        (&in_settings, done(), 3),
        (&[("routes.balance.rate_limit", "false")], slow(), 20),
    ] {
        let topics = Topics::new();
        for topic in ["balance", "orders"] {
            for _ in 0..20 {
                topics.send(topic, "ann", 0);
            }
        }
        let routes = topics.service(all).route("balance", route).route("orders", done());
        let member = Member::start(routes.run(()));
        topics.await_commit("orders", 20);
        topics.await_commit("balance", expected);
        assert_eq!(member.stop().finished, 20 + expected);
    }
}

#[test]
fn the_embedded_logs_only_member_has_the_groups_whole_limit() {
    for (all, expected) in [(&[][..], 20), (&[("group_concurrency_limit", "5")], 5)] {
        let folder = tempfile::tempdir().unwrap();
        let records = (0..40).map(|key| (key.to_string(), String::new()));
        append(&Log::open(folder.path()).unwrap(), "balance", records);
        let started = Started::default();
        let route = Route::bytes(hang).group_concurrency(20);
        let routes = Service::new(on_log(folder.path(), all)).route("balance", route);
        let member = Member::start(routes.run(Arc::clone(&started)));
        until("the limit is reached", || counts(&started)[0] >= expected);
        member.stop();
        assert_eq!(counts(&started)[0], expected);
    }
}

#[test]
fn an_invalid_policy_is_refused_in_the_terms_of_routes() {
    for (name, value, expected) in [
        ("routes.orders.failure.attempts_max", "3", "attempts_max for the route \"orders\""),
        ("failure.attempts_max", "3", "a route's circuit breaker"),
        ("routes.orders.call_timeout", "0s", "the route \"orders\": call_timeout is"),
        ("routes.orders.rate_limit.per_second", "0", "the route \"orders\": rate_limit"),
        ("routes.orders.restart_on_newer", "1", "needs a handler that takes a KeyCall"),
        ("routes.orders.group_concurrency", "3", "needs state_topic"),
        ("group_concurrency_limit", "3", "needs state_topic"),
        ("concurrency_limit", "5000", "for more, raise a route's concurrency"),
    ] {
        let all = [(name, value), ("failure.give_up_after", "false")];
        let routes = Topics::new().service(&all).route("balance", done()).route("orders", done());
        let error = try_start(routes.run(())).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("tenant"), "{name}: {error}");
    }
}

#[test]
fn a_search_finds_a_key_that_only_waits_for_a_worker() {
    let blocks = |_: Bytes, call: Call<Started>| {
        call[0].fetch_add(1, Ordering::SeqCst);
        until("the stop", || call.is_cancelled());
        Outcome::Retry
    };
    for is_route in [true, false] {
        let (topics, started) = (Topics::new(), Started::default());
        let service = topics.service(&[("shards", "1")]);
        let member = Member::start(match is_route {
            true => service.route("balance", Route::bytes(blocks)).run(Arc::clone(&started)),
            false => service.run_blocking(Arc::clone(&started), blocks),
        });
        topics.send("balance", "ann", 0);
        until("the only worker is busy", || counts(&started)[0] == 1);
        topics.send("balance", "bob", 0);
        topics.send("balance", "bob", 0);
        let found = || member.get(&format!("/blocked?blocks_hex={}", hex::encode("bob")));
        until("both messages are found", || found()[0]["waiting"] == 1);
        assert_eq!(json!([found()[0]["state"], found()[0]["offset"]]), json!(["waiting", 1]));
        assert_eq!(member.get("/blocked?key=bob"), json!([]));
        member.stop();
    }
}
