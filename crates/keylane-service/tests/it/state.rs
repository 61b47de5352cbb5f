//! Members on scripted sources that share a state topic in memory.

mod broker;
mod commands;
mod expiry;
mod faults;
mod group_calls;
mod network;
mod released;
mod warnings;
mod whole;

use std::time::{Duration, Instant};

use keylane_service::{Call, Launch, Outcome, Service};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use keylane_testkit::script::Script;
use keylane_testkit::wait;
use serde_json::{Value, json};

use crate::fixture::{Member, Seen, queue, settings};
use broker::{Broker, STATE};

/// A member that reads one partition. A payload is a tenant, and the key of its message.
struct Pod {
    member: Member,
    script: Script,
    partition: u32,
    seen: Seen<String>,
}

/// Polls slowly, because a condition may be an HTTP request.
#[track_caller]
fn until(what: &str, condition: impl FnMut() -> bool) {
    let held = wait::poll(Duration::from_secs(120), Duration::from_millis(40), condition);
    assert!(held, "timed out waiting for: {what}");
}

fn launch(broker: &Broker, script: &Script, seen: &Seen<String>, more: &[(&str, &str)]) -> Launch {
    let usual = [("topic", "hooks"), ("group", "g"), ("state_topic", STATE), ("tenant_field", "t")];
    let broker = broker.clone();
    let service = Service::new(settings(&[&usual, more].concat())).source(script.source());
    let service = service.state_client(move || Ok(broker.clone()));
    service.dead_letters(MemoryDeadLetters::new()).json().run(seen.clone(), handle)
}

async fn handle(payload: Value, call: Call<Seen<String>>) -> Outcome {
    let tenant = payload["t"].as_str().unwrap();
    call.lock().push(tenant.to_owned());
    match tenant {
        "busy" if payload["first"] == true => call.hold_tenant(Duration::from_secs(3_600)),
        _ if tenant.starts_with("poison") => Outcome::Retry,
        _ => Outcome::Done,
    }
}

fn send(script: &Script, partition: u32, tenant: &str, is_first: bool) {
    let (key, payload) = (tenant.to_owned(), json!({"t": tenant, "first": is_first}).to_string());
    script.produce_with(queue(partition), |message| message.with_key(key).with_payload(payload));
}

impl Pod {
    /// Starts a member whose partition already has one message for each tenant in `backlog`.
    fn start(broker: &Broker, partition: u32, backlog: &[&str], more: &[(&str, &str)]) -> Self {
        let (script, seen) = (Script::new(), Seen::default());
        script.assign(queue(partition));
        backlog.iter().for_each(|tenant| send(&script, partition, tenant, false));
        let member = Member::start(launch(broker, &script, &seen, more));
        Self { member, script, partition, seen }
    }

    fn ready(broker: &Broker, partition: u32, more: &[(&str, &str)]) -> Self {
        let pod = Self::start(broker, partition, &[], more);
        until("the member is ready", || pod.member.0.consumer().health().ready);
        pod
    }

    fn send(&self, tenant: &str) {
        send(&self.script, self.partition, tenant, false);
    }

    fn calls(&self, tenant: &str) -> usize {
        self.seen.lock().iter().filter(|seen| *seen == tenant).count()
    }

    fn rules(&self) -> usize {
        self.member.0.consumer().rules().len()
    }

    /// Sends a change, and repeats it if an overloaded machine does not confirm it in time.
    #[track_caller]
    fn store(&self, path: &str, body: Value) {
        until("the change is stored", || {
            let response = self.member.post(path, body.clone());
            assert!(matches!(response.status, 200 | 204 | 408 | 503 | 504), "{}", response.text);
            response.summary().ends_with("durable=true")
        });
    }

    /// A removal that was not confirmed may still be stored, so only a refused one is repeated.
    fn remove_rule(&self, id: &str) {
        until("the removal is sent", || {
            let response = self.member.post("/rules/remove", json!({ "id": id }));
            assert!(matches!(response.status, 200 | 204 | 408 | 503 | 504), "{}", response.text);
            response.status != 503
        });
    }
}

fn pause_of(tenant: &str) -> Value {
    json!({"id": tenant, "tenant": tenant, "action": "pause"})
}

#[test]
fn a_rule_reaches_every_member_and_precedes_the_first_call_of_their_replacement() {
    let broker = &Broker::default();
    let [a, b] = [0, 1].map(|partition| Pod::ready(broker, partition, &[]));
    let mut rule = pause_of("acme");
    rule["reason"] = "ticket 4711".into();
    a.store("/rules/add", rule);
    assert_eq!(a.rules(), 1, "the response follows the effect");
    a.store("/limit", json!({"concurrency_limit": 7}));
    until("the other member has both", || b.member.metrics().flow.concurrency_limit == Some(7));
    assert_eq!(b.rules(), 1);
    drop((a.member.stop(), b.member.stop()));

    let new = Pod::start(broker, 0, &[&["acme"; 50][..], &["globex"]].concat(), &[]);
    until("the other tenant is served", || new.calls("globex") == 1);
    assert_eq!(new.calls("acme"), 0);
    let shown = &new.member.get("/rules")["rules"][0];
    assert_eq!((&shown["reason"], &shown["durable"]), (&json!("ticket 4711"), &json!(true)));
    assert!(shown["changed_ms"].is_i64(), "{shown}");
    new.remove_rule("acme");
    until("the backlog is delivered", || new.calls("acme") == 50);
    assert_eq!(new.member.post("/rules/remove", json!({"id": "acme"})).summary(), "404 no_rule");
}

#[test]
fn a_pause_follows_its_partition_and_a_change_can_expire() {
    let broker = &Broker::default();
    let a = Pod::ready(broker, 0, &[]);
    a.store("/pause", json!({"queue": "hooks/1"}));
    let unknown = || a.member.post("/pause", json!({"queue": "other/2"})).summary();
    until("an unknown partition is refused", || unknown() == "404 not_assigned");
    let b = Pod::start(broker, 1, &["acme"], &[]);
    until("it is paused", || b.member.metrics().queues.iter().any(|it| it.paused_by_request));
    b.script.assign(queue(2));
    send(&b.script, 2, "globex", false);
    until("another partition is served", || b.calls("globex") == 1);
    assert_eq!(b.calls("acme"), 0);

    a.store("/pause", json!({}));
    until("the group is paused", || b.member.metrics().paused);
    a.store("/resume", json!({"queue": "hooks/1"}));
    a.store("/pause", json!({"expires_in": 0.2}));
    until("the pause has expired", || b.calls("acme") == 1);
}

#[test]
fn the_topic_overrides_the_rules_file_until_its_entry_is_removed() {
    let (broker, folder) = (&Broker::default(), tempfile::tempdir().unwrap());
    let (path, text) = (folder.path().join("rules.toml"), "limits.concurrency_limit = 5\n");
    let text = format!("{text}[[rules]]\nid = 'acme'\nkey = 'of-file'\naction = 'pause'\n");
    std::fs::write(&path, &text).unwrap();
    let pod = Pod::ready(broker, 0, &[("rules_file", path.to_str().unwrap())]);
    let in_force = || {
        let status = pod.member.get("/status");
        json!([status["limits"]["concurrency"], status["rules"][0]["key"], pod.rules()])
    };
    pod.store("/limit", json!({"concurrency_limit": 9}));
    pod.store("/rules/add", pause_of("acme"));
    assert_eq!(in_force(), json!([9, null, 1]));
    pod.store("/limit", json!({"concurrency_limit": "default"}));
    pod.remove_rule("acme");
    until("the file applies again", || in_force() == json!([5, "of-file", 1]));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    for invalid in [
        json!({"concurrency_limit": 0}),
        json!({"rate_limit": {"per_second": 0}}),
        json!({"group_rate_limit": {"per_second": 5, "burst": 5}}),
        json!({"rate_limit": null, "expires_in": -1}),
        json!({"speed": "default"}),
    ] {
        assert_eq!(
            pod.member.post("/limit", invalid.clone()).summary(),
            "400 invalid",
            "{invalid}"
        );
    }
}

#[test]
fn a_tenants_hold_reaches_the_other_members_without_its_hidden_name() {
    for hide_keys in ["false", "true"] {
        let broker = &Broker::default();
        let [a, b] = [0, 1].map(|index| Pod::ready(broker, index, &[("hide_keys", hide_keys)]));
        let is_held = || b.member.0.consumer().tenants(9).iter().any(|it| it.held_for.is_some());
        send(&a.script, 0, "busy", true);
        until("the other member holds the tenant", || {
            b.send("busy");
            is_held()
        });
        let records = broker.lock().records.clone();
        let texts = || records.iter().map(|it| String::from_utf8_lossy(it.payload().unwrap()));
        let has_name = texts().any(|text| text.contains("62757379") || text.contains(r#":"busy""#));
        assert_eq!(has_name, hide_keys == "false");
        until("the hold is released", || {
            a.member.post("/release", json!({}));
            !is_held()
        });
    }
}

#[test]
fn a_limit_of_the_group_applies_from_the_first_call_until_it_is_turned_off() {
    for name in ["group_rate_limit", "group_tenant_rate_limit"] {
        let (broker, limit) = (&Broker::default(), [(name, "100")]);
        let start = Instant::now();
        let [busy, _idle] = [(0, 2_000), (1, 0)]
            .map(|(index, n)| Pod::start(broker, index, &vec!["acme"; n], &limit));
        until("messages are delivered", || busy.calls("acme") >= 60);
        let (calls, seconds) = (busy.calls("acme") as f64, start.elapsed().as_secs_f64());
        assert!(calls <= 20.0 + 130.0 * seconds, "{name}: {calls} calls in {seconds} s");
        busy.store("/limit", json!({name: null}));
        until("the limit is gone", || busy.calls("acme") == 2_000);
    }
}
