//! One member shows the whole group, and passes requests to the others.

use super::*;
use crate::fixture::Topic;

pub(super) const STUCK: [(&str, &str); 3] = [
    ("failure.backoff.first", "30m"),
    ("failure.backoff.max", "30m"),
    ("circuit_breaker", "false"),
];

fn field(list: &Value, name: &str) -> Value {
    list.as_array().unwrap().iter().map(|row| row[name].clone()).collect()
}

#[test]
fn another_members_key_is_found_and_dead_lettered_and_its_partition_is_missed() {
    let broker = &Broker::default();
    let a = Pod::ready(broker, 0, &STUCK);
    let keys: Vec<_> = (0..120).map(|n| format!("poison-{n}-x")).collect();
    let b = Pod::start(broker, 1, &keys.iter().map(String::as_str).collect::<Vec<_>>(), &STUCK);
    let [own, other] = [&a, &b].map(|pod| pod.member.get("/status")["member"]["id"].clone());
    until("the group is complete", || {
        let group = a.member.get("/group");
        field(&group["partitions"], "member") == json!([own, other])
            && group["counters"]["failed"] == 120
    });
    let blocked = |query: &str| a.member.get(&format!("/group/blocked?{query}"));
    let page = blocked("skip=98");
    assert_eq!(
        (field(&page["keys"], "offset"), &page["is_complete"]),
        (json!([98, 99]), &json!(false))
    );
    until("a key beyond the report is found by a part", || {
        field(&blocked("contains=-119-")["keys"], "member") == json!([other])
    });

    let call = |route: &str, body| {
        a.member.post("/group/call", json!({"member": other, "route": route, "body": body}))
    };
    until("the owner has acted", || {
        call("unblock", json!({"queue": "hooks/1", "offset": 119, "action": "dead_letter"}));
        b.member.metrics().dead_lettered == 1
    });
    until("its refusal is passed on", || call("status", json!({})).summary() == "400 invalid");
    until("the letter is listed", || {
        field(&a.member.get("/group")["dead_letters_by"], "tenant") == json!(["poison-119-x"])
    });

    b.member.stop();
    until("its partition has no owner", || {
        let group = a.member.get("/group");
        field(&group["partitions"], "member") == json!([own, null])
            && group["partitions"][1]["lag"] == broker::END - 190
            && group["health"]["problems"][0]["kind"] == "no_owner"
    });
    assert_eq!(field(&blocked("limit=1")["keys"], "key"), json!(["poison-0-x"]));
}

#[test]
fn a_partition_without_an_owner_is_found_without_a_state_topic() {
    let (topic, all) = (Topic::new(), [("topic", "hooks"), ("group", "g")]);
    let unowned = |service: Service| {
        let member = Member::start(service.run((), async |_, _| Outcome::Done));
        member.post("/unowned", json!({"owned": ["hooks/0"]})).json()["unowned"].take()
    };
    let expected = json!([{"queue": "hooks/1", "committed": 190, "end": 400, "lag": 210}]);
    assert_eq!(unowned(topic.service(&all).state_client(|| Ok(Broker::default()))), expected);
    assert_eq!(unowned(Topic::new().service(&all)), Value::Null);
}
