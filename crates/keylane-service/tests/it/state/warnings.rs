//! What the admin API tells an operator about a key, a rule or a member.

use super::faults::record;
use super::network::now_ms;
use super::whole::STUCK;
use super::*;

#[test]
fn a_retry_that_starts_no_call_has_a_warning() {
    let of_key = json!({"key": "poison", "action": "pause"});
    for (route, body, wait, why) in [
        ("/rules/add", of_key, "rule", "a rule pauses its key"),
        ("/rules/add", pause_of("poison"), "tenant_rule", "a rule pauses its tenant"),
        ("/pause", json!({}), "pause", "everything is paused"),
    ] {
        let pod = Pod::start(&Broker::default(), 0, &["poison"], &STUCK);
        let waits_for = || pod.member.get("/blocked")[0]["waits_for"].clone();
        until("the key has failed", || waits_for() == "backoff");
        pod.store(route, body);
        until(wait, || waits_for() == wait);
        let retry = json!({"queue": "hooks/0", "offset": 0, "action": "retry"});
        let warning = pod.member.post("/unblock", retry).json()["warnings"][0].to_string();
        assert!(warning.contains(&format!("is not attempted yet, because {why}")), "{warning}");
        assert_eq!(pod.calls("poison"), 1);
    }
}

#[test]
fn a_check_names_a_similar_key_or_tenant_unless_keys_are_hidden() {
    for hide_keys in ["false", "true"] {
        let settings = [&STUCK[..], &[("hide_keys", hide_keys)]].concat();
        let pod = Pod::start(&Broker::default(), 0, &["poison"], &settings);
        until("the key has failed", || pod.member.metrics().failed == 1);
        for kind in ["key", "tenant"] {
            let rule = json!({kind: "Poison", "action": "pause"});
            let text =
                format!(r#"no unfinished message has the {kind} "Poison"; did you mean "poison"?"#);
            let expected = if hide_keys == "true" { json!([]) } else { json!([text]) };
            assert_eq!(pod.member.post("/rules/check", rule).json()["warnings"], expected);
        }
    }
}

#[test]
fn a_silent_member_is_missing_unless_it_has_left() {
    let broker = &Broker::default();
    let started_ms = now_ms() - 600_000;
    // The one member that starts below replaces the member that was lost first.
    for (id, silent_ms, left) in
        [("replaced", 120_000, false), ("killed", 60_000, false), ("stopped", 30_000, true)]
    {
        let time_ms = now_ms() - silent_ms;
        let status = json!({"member": {"id": id, "started_ms": started_ms}, "time_ms": time_ms});
        broker.append(record("report", json!({"member": id, "status": status})));
        broker.append(record("pulse", json!({"member": id, "time_ms": time_ms, "left": left})));
    }
    let pod = Pod::ready(broker, 0, &[]);
    until("only the killed member is missing", || {
        let group = pod.member.get("/group");
        let missing = group["missing_members"].as_array().unwrap();
        missing.len() == 1 && missing[0]["member"]["id"] == "killed"
    });
}
