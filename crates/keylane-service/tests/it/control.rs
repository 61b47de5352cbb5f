//! The status that a member reports to operators, and the handling of their rules.

use std::collections::BTreeSet;

use keylane::source::ResetCause;
use keylane::{Message, Offset};
use keylane_service::{Call, Outcome, Service};
use keylane_testkit::wait::until;
use serde_json::{Value, json};

use crate::fixture::{Member, Topic, queue, settings, try_start};

const STUCK: [(&str, &str); 3] =
    [("failure.backoff.first", "30m"), ("failure.backoff.max", "30m"), ("call_timeout", "30m")];
const TENANTS: (&str, &str) = ("tenant_field", "t");
const NO_BREAKER: (&str, &str) = ("circuit_breaker", "false");

/// Starts a member. The payload's field `do` is `hang`, an error text, or empty for success.
fn start(topic: &Topic, more: &[(&str, &str)]) -> Member {
    let service = topic.service(&[&STUCK, more].concat()).json();
    Member::start(service.run((), async |payload: Value, call: Call<()>| {
        match payload["do"].as_str().unwrap() {
            "" => Ok(()),
            "hang" => {
                call.cancelled().await;
                Ok(())
            }
            error => Err(format!("order {}{error}", call.message().offset())),
        }
    }))
}

fn send(topic: &Topic, key: &str, tenant: &str, what: &str) {
    topic.send(key, &json!({"t": tenant, "do": what}).to_string());
}

#[test]
fn a_wrong_key_field_counts_in_the_gauge_of_problems() {
    let topic = Topic::new();
    let member = start(&topic, &[("key_field", "wrong"), ("thread_name", "wrong-key")]);
    send(&topic, "k", "acme", "");
    until("the problem", || !member.problems("key_missing").is_empty());
    let series = r#"keylane_problems{consumer="wrong-key",kind="key_missing"} 1"#;
    until("the engine's export", || member.probe("/metrics").1.contains(series));
    assert!(member.probe("/metrics").1.contains("keylane_key_problems 1\n"));
}

#[test]
fn a_rule_is_spent_beside_a_stuck_key_but_not_while_it_covers_a_message() {
    let topic = Topic::new();
    [("stuck", " fails"), ("slow", "hang"), ("slow", "")]
        .iter()
        .for_each(|it| send(&topic, it.0, "", it.1));
    (0..20).for_each(|_| send(&topic, "flood", "", " fails"));
    let member = start(&topic, &[NO_BREAKER]);
    until("each key has had a call", || member.metrics().delivered == 3);
    for key in ["slow", "flood"] {
        member.post(
            "/rules/add",
            json!({"key": key, "action": "skip", "until": {"offsets": {"hooks/0": 23}}}),
        );
    }
    until("the rule is spent", || member.get("/rules")["rules"][1]["spent"] == true);
    assert_eq!(member.get("/rules")["rules"][0]["spent"], false);
    assert_eq!(member.metrics().skipped, 20);
}

#[test]
fn a_rules_offsets_do_not_apply_to_a_topic_that_is_recreated_under_a_member() {
    let topic = Topic::new();
    let member = start(&topic, &[]);
    member.post(
        "/rules/add",
        json!({"key": "k", "action": "skip", "until": {"offsets": {"hooks/0": 200}}}),
    );
    (0..200).for_each(|_| send(&topic, "k", "", ""));
    topic.await_commit(200);
    topic.script.reset(queue(0), ResetCause::recreated(Offset::ZERO));
    (0..200).for_each(|_| send(&topic, "k", "", ""));
    until("the new topic is read", || {
        let it = member.metrics();
        it.skipped + it.succeeded == 400
    });
    assert_eq!(member.metrics().succeeded, 200);
    assert!(member.get("/rules")["warnings"].to_string().contains("deleted topic"));
}

#[test]
fn a_rules_offsets_do_not_apply_to_messages_from_after_they_were_taken() {
    let topic = Topic::new();
    let member = start(&topic, &[]);
    let until = json!({"offsets": {"hooks/0": 200, "(as_of_ms)/0": 5_000}});
    member.post("/rules/add", json!({"key": "k", "action": "skip", "until": until}));
    for time in [4_999, 5_000, 5_001, i64::MAX] {
        let fill =
            |it: Message| it.with_key("k").with_payload(r#"{"do":""}"#).with_timestamp_ms(time);
        topic.script.produce_with(queue(0), fill);
    }
    topic.await_commit(4);
    assert_eq!(member.get("/status")["newest_timestamp_ms"], 5_001, "an absurd one is ignored");
    assert_eq!((member.metrics().skipped, member.metrics().succeeded), (2, 2));
}

#[test]
fn problems_and_blocked_keys_are_grouped_by_cause() {
    let topic = Topic::new();
    (0..50).for_each(|n| send(&topic, &format!("k{n}"), "acme", ": no token"));
    (0..2).for_each(|n| send(&topic, &format!("poison{n}"), "globex", ": unknown currency"));
    let member = start(&topic, &[NO_BREAKER, ("shards", "16")]);
    until("every key has failed", || member.metrics().failed == 52);
    let problems = member.problems("retry");
    assert!(problems.len() == 2 && problems[0].starts_with("50 keys wait"), "{problems:?}");
    let causes = member.get("/status")["blocked_by"].take();
    assert_eq!(json!([causes[0]["keys"], causes[1]["keys"], causes[2]]), json!([50, 2, null]));
    let keys = member.get(&format!("/blocked?cause={}", causes[1]["id"].as_str().unwrap()));
    assert_eq!(
        json!([keys[0]["key"], keys[1]["key"], keys[2]]),
        json!(["poison0", "poison1", null])
    );
}

#[test]
fn an_active_tenant_with_a_stuck_key_is_no_problem() {
    let topic = Topic::new();
    (0..2).for_each(|_| send(&topic, "stuck", "acme", " fails"));
    let member = start(&topic, &[TENANTS, NO_BREAKER, ("stall_after", "200ms")]);
    until("the tenant has waited", || {
        send(&topic, "fine", "acme", "");
        let tenant = &member.get("/status")["tenants"][0];
        tenant["state"] == "active" && tenant["age"].as_f64() > Some(0.3)
    });
    assert!(!member.problems("tenant").concat().contains("is active"));
}

#[test]
fn only_messages_that_wait_for_a_worker_are_runnable() {
    let rows = [
        (1, " fails", NO_BREAKER, 0..1),
        (1, "hang", NO_BREAKER, 0..1),
        (2_000, "hang", NO_BREAKER, 1_950..2_000),
        (2_000, "hang", ("in_flight_max", "200"), 1_000..2_000),
        (2_000, "hang", ("rate_limit", "0.001"), 0..1),
    ];
    for tenants in [TENANTS, NO_BREAKER] {
        for (keys, what, setting, expected) in rows.clone() {
            let topic = Topic::new();
            (0..2_000).for_each(|n| send(&topic, &format!("k{}", n % keys), "acme", what));
            let member = start(&topic, &[tenants, setting, ("open_max", "50")]);
            let what =
                format!("{expected:?} are runnable with {keys} keys, {tenants:?} and {setting:?}");
            until("the first call", || member.metrics().delivered > 0);
            until(&what, || {
                expected.contains(&member.get("/status")["gauges"]["runnable"].as_u64().unwrap())
            });
            member.post("/pause", json!({}));
            assert_eq!(member.get("/status")["gauges"]["runnable"], 0);
        }
    }
}

#[test]
fn errors_name_the_setting_that_was_meant() {
    let error = |service: Service| {
        try_start(service.run((), async |_, _| Outcome::Done)).unwrap_err().to_string()
    };
    for (name, expected) in [
        ("dead_leter_topic", "did you mean dead_letter_topic?"),
        ("call_timout", "did you mean call_timeout?"),
        ("admin.adress", "did you mean address?"),
        ("route_threads", "key_field or key_header"),
    ] {
        let error = error(Topic::new().service(&[(name, "2")]));
        assert!(error.contains(expected) && !error.contains("option"), "{error}");
    }
    let error = error(Service::new(settings(&[("topc", "t")])));
    assert!(error.contains("is topc a misspelling"), "{error}");
}

#[test]
fn every_kind_of_problem_has_a_remedy_and_an_alert_or_a_reason_for_none() {
    let read = |name| {
        std::fs::read_to_string(format!("{}/../../docs/{name}", env!("CARGO_MANIFEST_DIR")))
            .unwrap()
    };
    let (runbook, alerts) = (read("service/runbook.md"), read("prometheus/alerts.yml"));
    let (_, page) = runbook.split_once("\n## Problems\n").expect("the runbook lists the problems");
    let code = read("../crates/keylane/src/health.rs");
    let of_engine = code.split_once("fn is_error").unwrap().1.split_once('}').unwrap().0;
    let is_notice = |kind: &str| {
        let mut variants = of_engine.split(|it: char| !it.is_alphabetic());
        ["rule_warning", "unused_filter"].contains(&kind)
            || variants.any(|it| it.eq_ignore_ascii_case(&kind.replace('_', "")))
    };
    let listed = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let notices: BTreeSet<_> = listed.filter(|kind| is_notice(kind)).collect();
    let excluded = Vec::from_iter(notices).join("|");
    let selector = format!(r#"kind!~\"{excluded}\""#);
    assert!(
        read("prometheus/dashboard.json").contains(&selector),
        "the dashboard lacks {selector}"
    );
    let member = start(&Topic::new(), &[("thread_name", "kinds")]);
    let prefix = r#"keylane_problems{consumer="kinds",kind=""#;
    // The engine exports this series after its problems.
    until("the export", || member.probe("/metrics").1.contains(r#"busy_ratio{consumer="kinds""#));
    let (_, metrics) = member.probe("/metrics");
    let exported = metrics.lines().filter_map(|line| line.strip_prefix(prefix)?.split('"').next());
    let mut kinds: BTreeSet<_> =
        exported.chain(["stopped", "no_owner", "member_missing"]).collect();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        let ["", kind, severity, _, remedy, alert, ""] = cells[..] else { panic!("{row}") };
        assert_eq!(severity, if is_notice(kind) { "notice" } else { "error" }, "{kind}");
        assert!(kinds.remove(kind) && !remedy.is_empty(), "no such kind, or no remedy: {row}");
        if !alert.starts_with("none: ") {
            let rule = alerts.split("- alert: ").find(|it| it.starts_with(alert)).expect(row);
            let is_selected = rule.split(['"', '|']).any(|word| word == kind);
            assert!(is_selected || !rule.contains("keylane_problems"), "{alert} leaves out {kind}");
        }
    }
    assert!(kinds.is_empty(), "add these to docs/service/runbook.md: {kinds:?}");
}
