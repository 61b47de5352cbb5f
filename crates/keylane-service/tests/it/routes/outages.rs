//! One route fails, hangs or is throttled beside a healthy one.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use keylane_service::{Throttled, Unavailable};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);
const IMPATIENT: [(&str, &str); 3] = [
    ("failure.give_up_after", "50ms"),
    ("failure.backoff.first", "1ms"),
    ("failure.backoff.max", "20ms"),
];

fn route_status(member: &Member, topic: &str) -> Value {
    let status = member.get("/status");
    status["routes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|route| route["route"] == topic)
        .unwrap()
        .clone()
}

/// The service behind the route `balance`.
#[derive(Default)]
struct Bank {
    is_up: AtomicBool,
    seen: Mutex<Vec<u32>>,
}

/// Sends an order, and waits for its success.
fn serve_one_order(topics: &Topics, sent: &mut u64) {
    topics.send("orders", 0, 0);
    *sent += 1;
    topics.await_commit("orders", *sent);
}

fn survives_an_outage(keys: u32, error: fn() -> BoxError) {
    let topics = Topics::new();
    for number in 0..40 {
        topics.send("balance", number % keys, number);
    }
    let notify = move |number: u32, bank: Call<Arc<Bank>>| {
        if !bank.is_up.load(Ordering::SeqCst) {
            return Err(error());
        }
        bank.seen.lock().push(number);
        Ok(())
    };
    let bank = Arc::new(Bank::default());
    let routes = topics.service(&IMPATIENT).route("balance", Route::json(notify));
    let member = Member::start(routes.route("orders", done()).run(Arc::clone(&bank)));
    let mut sent = 0;
    until("the outage is known", || {
        serve_one_order(&topics, &mut sent);
        route_status(&member, "balance")["state"] == "failing"
    });
    // Outlast `give_up_after`, and the second for which an exhausted message waits for evidence.
    let known_at = Instant::now();
    while known_at.elapsed() < Duration::from_millis(1_500) {
        serve_one_order(&topics, &mut sent);
    }
    assert_eq!(topics.letters.letters().len(), 0);

    let problems = member.problems("tenant");
    assert!(problems[0].starts_with("route \"balance\" is failing"), "{problems:?}");
    assert_eq!(route_status(&member, "orders")["succeeded"], sent);
    let (_, metrics) = member.probe("/metrics");
    for line in [
        "keylane_route_failing{route=\"balance\"} 1",
        "keylane_route_failing{route=\"orders\"} 0",
        &format!("keylane_route_succeeded_messages_total{{route=\"orders\"}} {sent}"),
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}: {metrics}");
    }
    until("a blocked key names the route", || member.get("/blocked")[0]["tenant"] == "balance");

    bank.is_up.store(true, Ordering::SeqCst);
    topics.await_commit("balance", 40);
    assert_eq!((topics.letters.letters().len(), member.metrics().flow.breaker_openings), (0, 0));
    let mut seen = bank.seen.lock().clone();
    seen.sort_by_key(|number| number % keys);
    let mut expected = Vec::from_iter(0..40);
    expected.sort_by_key(|number| number % keys);
    assert_eq!(seen, expected);
    member.stop();
}

#[test]
fn an_outage_that_outlasts_give_up_after_costs_no_message() {
    survives_an_outage(10, || "refused".into());
}

#[test]
fn an_unavailable_service_costs_no_message_of_a_routes_only_key() {
    survives_an_outage(1, || Unavailable::new("refused").into());
}

#[test]
fn a_poison_message_is_dead_lettered_on_a_quiet_route_and_on_a_busy_one() {
    let topics = Topics::new();
    let picky = || {
        Route::json(async |number: u32, _: Call<()>| if number == 13 { Err("no") } else { Ok(()) })
    };
    let routes = topics.service(&IMPATIENT).route("balance", picky()).route("orders", picky());
    let member = Member::start(routes.run(()));
    topics.send("balance", "ann", 13);
    topics.send("balance", "ann", 1);
    topics.send("orders", "ann", 13);
    until("both are dead-lettered", || {
        topics.send("orders", "bob", 1);
        topics.letters.letters().len() == 2
    });
    topics.await_commit("balance", 2);
    let status = route_status(&member, "balance");
    assert_eq!([&status["succeeded"], &status["dead_lettered"]], [1, 1]);
    member.stop();
}

#[test]
fn outages_of_all_busy_routes_do_not_open_the_consumers_breaker() {
    let topics = Topics::new();
    for key in 0..50 {
        topics.send("balance", key, 0);
        topics.send("orders", key, 0);
    }
    let down = || Route::bytes(async |_: Bytes, _: Call<()>| Err::<(), _>("refused"));
    let routes = topics.service(&IMPATIENT).route("balance", down()).route("orders", down());
    let member = Member::start(routes.route("refunds", done()).run(()));
    until("both fail", || member.problems("tenant").len() == 2);
    assert_eq!(member.metrics().flow.breaker_openings, 0);
    member.stop();
}

#[test]
fn a_route_that_hangs_leaves_the_other_its_workers_and_its_keys() {
    let topics = Topics::new();
    let started = Arc::<[AtomicUsize; 2]>::default();
    let service = topics.service(&[("open_max", "8"), ("call_timeout", "1h")]);
    let routes = service.route("balance", Route::bytes(hang)).route("orders", Route::bytes(hang));
    let member = Member::start(routes.run(Arc::clone(&started)));
    for key in 0..40 {
        topics.send("balance", key % 20, 0);
    }
    until("the first route hangs", || started[0].load(Ordering::SeqCst) >= 8);
    // The same keys, of which eight are in the calls that hang.
    for key in 0..8 {
        topics.send("orders", key, 0);
    }
    until("the other has all its calls", || started[1].load(Ordering::SeqCst) == 8);
    member.stop();
    assert_eq!(started[0].load(Ordering::SeqCst), 8);
}

#[test]
fn a_requested_delay_holds_only_its_route_and_other_routes_do_not_end_it() {
    let throttled: fn() -> BoxError = || Throttled::new(HOUR).into();
    for (keys, error) in
        [(40, throttled), (1, || Unavailable::new("503").with_retry_after(HOUR).into())]
    {
        let topics = Topics::new();
        for key in 0..keys {
            topics.send("balance", key, 0);
        }
        let calls = Arc::new(AtomicU64::new(0));
        let refuse = move |_: Bytes, calls: Call<Arc<AtomicU64>>| {
            calls.fetch_add(1, Ordering::SeqCst);
            Err::<(), _>(error())
        };
        let service = topics.service(&[("failure.backoff.first", "1ms")]);
        let routes = service.route("balance", Route::bytes(refuse).concurrency(1));
        let member = Member::start(routes.route("orders", done()).run(Arc::clone(&calls)));
        until("the delay", || match keys {
            1 => member.metrics().failed == 1,
            _ => route_status(&member, "balance")["state"] == "held",
        });
        let before = calls.load(Ordering::SeqCst);
        let mut sent = 0;
        // A waiting message checks for other successes twice a second.
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(if keys == 1 { 700 } else { 50 }) {
            serve_one_order(&topics, &mut sent);
        }
        assert_eq!(calls.load(Ordering::SeqCst), before);
        member.stop();
    }
}

#[test]
fn a_blocking_call_keeps_its_key_after_its_timeout_and_is_abandoned_by_a_stop() {
    let topics = Topics::new();
    topics.send("balance", "ann", 0);
    topics.send("balance", "ann", 1);
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let seen = Seen::default();
    let slow = move |number: u32, call: Call<Seen>| {
        record(number, &call);
        until("the timeout", || call.is_cancelled());
        record(number, &call);
        _ = released.lock().recv();
        Outcome::Done
    };
    let all =
        [("call_timeout", "20ms"), ("failure.backoff.first", "1ms"), ("stop_timeout", "100ms")];
    let routes = topics.service(&all).route("balance", Route::json(slow)).route("orders", done());
    let member = Member::start(routes.run(Arc::clone(&seen)));
    let numbers = || seen.lock().values().flatten().copied().collect::<Vec<_>>();
    until("the call has timed out", || numbers().len() >= 2);
    let mut sent = 0;
    for _ in 0..10 {
        serve_one_order(&topics, &mut sent);
    }
    assert_eq!(numbers(), [0, 0]);
    release.send(()).unwrap();
    topics.await_commit("balance", 1);
    until("the next call has timed out", || numbers() == [0, 0, 1, 1]);
    let error = RUNTIME.block_on(member.0.stop()).unwrap_err();
    assert_eq!(error.report().unwrap().unfinished, 1, "{error}");
}

#[test]
fn each_run_method_and_a_route_resume_after_an_outage_without_a_loss() {
    fn one(number: u32, bank: Call<Arc<Bank>>) -> Result<(), Unavailable> {
        many(vec![number], BatchCall::new([bank]))
    }
    fn many(numbers: Vec<u32>, bank: BatchCall<Arc<Bank>>) -> Result<(), Unavailable> {
        if !bank.is_up.load(Ordering::SeqCst) {
            return Err(Unavailable::new("refused"));
        }
        bank.seen.lock().extend(numbers);
        Ok(())
    }
    let launches: [fn(Service, Arc<Bank>) -> Launch; 5] = [
        |service, bank| service.json().run(bank, async |number, call| one(number, call)),
        |service, bank| service.json().run_batches(bank, async |all, call| many(all, call)),
        |service, bank| service.json().run_blocking(bank, one),
        |service, bank| service.json().run_blocking_batches(bank, many),
        |service, bank| service.route("balance", Route::json(one)).run(bank),
    ];
    for launch in launches {
        let (topics, bank) = (Topics::new(), Arc::<Bank>::default());
        for number in 0..40 {
            topics.send("balance", number % 10, number);
        }
        let member = Member::start(launch(topics.service(&IMPATIENT), Arc::clone(&bank)));
        until("the outage is known", || {
            member.metrics().flow.breaker_openings > 0 || !member.problems("tenant").is_empty()
        });
        bank.is_up.store(true, Ordering::SeqCst);
        topics.await_commit("balance", 40);
        member.stop();
        let mut seen = bank.seen.lock().clone();
        seen.sort_by_key(|number| number % 10);
        assert_eq!(seen, Vec::from_iter((0..10).flat_map(|key| (key..40).step_by(10))));
        assert_eq!(topics.letters.letters().len(), 0);
    }
}
