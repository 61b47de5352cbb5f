//! A release adds or removes a route with its own key, while a key of another route is stuck.

use std::time::Duration;

use keylane::Output;
use keylane_testkit::outputs::MemoryOutputs;

use super::*;

/// Starts a release that copies `orders` exactly once, and postpones the key `stuck` if `is_stuck`.
fn release(
    script: &Script,
    outputs: &MemoryOutputs,
    all: &[(&str, &str)],
    is_stuck: bool,
) -> Member {
    let source = outputs.on(script.restart());
    script.assign(QueueId::new("orders", 0));
    let copy = async |_: Bytes, call: Call<bool>| match call.message().key() {
        Some(b"stuck") if *call => Outcome::TryLater(Duration::from_secs(3_600)),
        _ => Outcome::DoneWith(vec![Output::to("out")]),
    };
    let service = Service::new(settings(all).set_default("commit_interval", "5ms")).source(source);
    let mut routes = service.route("orders", Route::bytes(copy));
    if all.iter().any(|(name, _)| name.starts_with("routes.balance")) {
        routes = routes.route("balance", done());
    }
    Member::start(routes.run(is_stuck))
}

#[test]
fn another_routes_key_stores_no_output_twice() {
    let own = ("routes.orders.key_header", "id");
    let other = ("routes.balance.key_field", "/account");
    let changed = ("routes.balance.key_field", "/customer");
    let histories: [&[&[_]]; 2] =
        [&[&[], &[other], &[changed], &[]], &[&[own], &[own, other], &[own]]];
    // The first number of messages is listed as ranges, and the second by key.
    for (history, messages) in histories.into_iter().flat_map(|it| [(it, 20), (it, 800)]) {
        let (script, outputs) = (Script::new(), MemoryOutputs::new());
        script.keep_metadata(400);
        let mut finished = 0;
        for all in history {
            for key in ["stuck", "ann"].repeat(messages / 2) {
                let headers = [("id", Some(key))].into_iter().collect();
                script.produce_with(QueueId::new("orders", 0), |message| {
                    message.with_key(key).with_payload("{}").with_headers(headers)
                });
            }
            finished += messages / 2;
            let member = release(&script, &outputs, all, true);
            until("the healthy key", || outputs.outputs().len() >= finished);
            member.stop();
            assert_eq!(outputs.outputs().len(), finished, "{all:?}");
        }
        let member = release(&script, &outputs, history[0], false);
        let end = Some(2 * finished as u64);
        until("the commit", || script.committed(QueueId::new("orders", 0)) == end);
        member.stop();
        assert_eq!(outputs.outputs().len(), 2 * finished);
    }
}

#[test]
fn a_routes_own_new_key_makes_it_wait_until_an_operator_seeks() {
    let (script, outputs) = (Script::new(), MemoryOutputs::new());
    script.keep_metadata(400);
    for key in ["stuck", "ann"] {
        script.produce(QueueId::new("orders", 0), key, r#"{"id": 1}"#);
    }
    let member = release(&script, &outputs, &[], true);
    until("the healthy key", || outputs.outputs().len() == 1);
    member.stop();
    let member = release(&script, &outputs, &[("routes.orders.key_field", "/id")], false);
    until("the problem", || member.problems("queue").iter().any(|it| it.contains("outputs twice")));
    let seek = json!({"queue": "orders/0", "to": {"offset": 0}, "no_skip": true});
    assert_eq!(member.post("/seek", seek).status, 204);
    until("the replay", || outputs.outputs().len() == 3);
}
