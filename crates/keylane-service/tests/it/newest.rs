//! The setting `newest_per_key`.

use keylane::QueueId;
use keylane_service::{Bytes, Call, Error, Outcome, Route, Service};
use serde_json::Value;

use crate::fixture::{Member, Seen, Topic, queue, try_start};

const ON: (&str, &str) = ("newest_per_key", "true");

/// Consumes these keys and payloads as JSON. Returns the offsets that the handler has seen, and the
/// status's count of superseded messages.
fn consume(messages: &[(&str, &str)], service: fn(&Topic) -> Service) -> (Vec<u64>, u64) {
    let (topic, seen) = (Topic::new(), Seen::default());
    for (key, payload) in messages {
        topic.send(key, payload);
    }
    let handler = async |_: Value, call: Call<Seen<u64>>| {
        call.lock().push(call.message().offset().get());
        Outcome::Done
    };
    let member = Member::start(service(&topic).json().run(Seen::clone(&seen), handler));
    let finished = |it: keylane::Metrics| it.succeeded + it.superseded + it.dead_lettered;
    keylane_testkit::wait::until("the end", || finished(member.metrics()) == messages.len() as u64);
    let superseded = member.get("/status")["counters"]["superseded"].as_u64().unwrap();
    member.stop();
    let mut seen = seen.lock().clone();
    seen.sort_unstable();
    (seen, superseded)
}

#[test]
fn a_malformed_message_replaces_nothing_and_is_not_replaced() {
    let messages = ["1", "2", "{", "3", "4"].map(|payload| ("a", payload));
    assert_eq!(consume(&messages, |topic| topic.service(&[ON])), (vec![1, 4], 2));
    assert_eq!(consume(&messages, |topic| topic.service(&[])), (vec![0, 1, 3, 4], 0));
}

#[test]
fn keys_that_are_ordered_as_one_keep_their_own_states() {
    let [short, long] = [r#"{"id":7}"#, r#"{"id":7,"region":0}"#].map(|key| (key, "1"));
    assert_eq!(consume(&[short, long, long], |topic| topic.service(&[ON])), (vec![0, 2], 1));
    let orders = ["order-1", "order-2", "order-2"].map(|key| (key, r#"{"customer": 7}"#));
    let by_customer = |topic: &Topic| topic.service(&[ON]).key_field("/customer");
    assert_eq!(consume(&orders, by_customer), (vec![0, 2], 1));
}

#[test]
fn a_program_chooses_the_states_and_the_setting_can_turn_that_off() {
    let messages = ["1", "2", "0"].map(|payload| ("a", payload));
    let on = |topic: &Topic| topic.service(&[]).newest_per_key(|it| it.payload() != Some(b"0"));
    assert_eq!(consume(&messages, on), (vec![1, 2], 1));
    let off =
        |topic: &Topic| topic.service(&[("newest_per_key", "false")]).newest_per_key(|_| true);
    assert_eq!(consume(&messages, off), (vec![0, 1, 2], 0));
}

#[test]
fn spill_is_refused_by_name() {
    let service =
        Topic::new().service(&[ON, ("spill.directory", "unused"), ("spill.bytes_max", "1")]);
    let error = try_start(service.run((), async |_, _| Outcome::Done)).unwrap_err();
    let text = error.to_string();
    assert!(
        error.is_settings() && text.contains("newest_per_key") && text.contains("with spill"),
        "{text}"
    );
}

type Prepare = fn(Service, Route<Seen<QueueId>>) -> (Service, Route<Seen<QueueId>>);

/// Consumes 100 messages of one key in each of the routes `hooks` and `orders`. Returns the number
/// of calls of each.
fn calls(all: &[(&str, &str)], prepare: Prepare) -> Result<[usize; 2], Error> {
    let topic = Topic::new();
    let queues = [queue(0), QueueId::new("orders", 0)];
    topic.script.assign(queues[1]);
    for queue in queues {
        (0..100).for_each(|_| _ = topic.script.produce(queue, "a", "1"));
    }
    let route = || {
        Route::bytes(async |_: Bytes, call: Call<Seen<QueueId>>| {
            call.lock().push(call.message().queue());
            Outcome::Done
        })
    };
    let seen = Seen::default();
    let (service, hooks) = prepare(topic.service(all), route());
    let routes = service.route("hooks", hooks).route("orders", route());
    let member = Member(try_start(routes.run(Seen::clone(&seen)))?);
    let finished = |metrics: keylane::Metrics| metrics.succeeded + metrics.superseded;
    keylane_testkit::wait::until("the end", || finished(member.metrics()) == 200);
    member.stop();
    Ok(queues.map(|queue| seen.lock().iter().filter(|called| **called == queue).count()))
}

#[test]
fn a_routes_setting_drops_nothing_of_another_route() {
    let plain = |service, route| (service, route);
    let [hooks, orders] = calls(&[("routes.hooks.newest_per_key", "true")], plain).unwrap();
    assert!(hooks < 100 && orders == 100, "{hooks}, {orders}");
}

#[test]
fn the_bare_setting_is_refused_with_several_routes_but_not_with_one() {
    let error = calls(&[ON], |service, route| (service, route)).unwrap_err();
    let text = error.to_string();
    assert!(error.is_settings() && text.contains("routes.hooks.newest_per_key"), "{text}");

    let topic = Topic::new();
    (0..100).for_each(|_| topic.send("a", "1"));
    let route = Route::bytes(async |_: Bytes, _: Call<()>| Outcome::Done);
    let member = Member::start(topic.service(&[ON]).route("hooks", route).run(()));
    topic.await_commit(100);
    assert!(member.metrics().superseded > 0);
    member.stop();
}

#[test]
fn a_programs_function_selects_the_states_of_the_routes_that_do_not_turn_it_off() {
    let of_hooks = |service: Service, route| {
        (service.newest_per_key(|message| message.topic() == "hooks"), route)
    };
    let [hooks, orders] = calls(&[], of_hooks).unwrap();
    assert!(hooks < 100 && orders == 100, "{hooks}, {orders}");
    assert_eq!(calls(&[("routes.hooks.newest_per_key", "false")], of_hooks).unwrap(), [100, 100]);
}

#[test]
fn a_routes_method_turns_it_on_and_its_setting_off() {
    let on = |service, route: Route<_>| (service, route.newest_per_key());
    let [hooks, orders] = calls(&[], on).unwrap();
    assert!(hooks < 100 && orders == 100, "{hooks}, {orders}");
    assert_eq!(calls(&[("routes.hooks.newest_per_key", "false")], on).unwrap(), [100, 100]);
}
