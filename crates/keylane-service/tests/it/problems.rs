//! The service's own problems in health and in the log.

use keylane_harness::logs;
use keylane_service::Outcome;
use keylane_testkit::wait::until;
use serde_json::json;

use crate::fixture::{Member, Topic, logged};

/// Starts a member that has handled 100 messages without fields.
fn consume(settings: &[(&str, &str)]) -> Member {
    logged();
    let topic = Topic::new();
    (0..100).for_each(|_| topic.send("k", "{}"));
    let service = topic.service(&[&[("commit_interval", "5ms")], settings].concat());
    let member = Member::start(service.run((), async |_, _| Outcome::Done));
    topic.await_commit(100);
    member
}

#[test]
fn a_problem_has_an_age_and_is_logged_once() {
    let member = consume(&[("tenant_field", "logged_once")]);
    let lines = || logs::containing(&["no message has tenant_field /logged_once"]).len();
    until("the log line, without a request for health", || lines() > 0);
    let problem = member.get("/health")["problems"][0].clone();
    assert_eq!([&problem["kind"], &problem["severity"]], ["tenant_missing", "error"]);
    assert!(problem["lasting"].as_f64() > Some(0.0), "{problem}");
    assert!(member.probe("/metrics").1.contains("\nkeylane_key_problems 1\n"));
    member.stop();
    assert_eq!(lines(), 1);
}

#[test]
fn a_problem_that_begins_just_before_a_stop_is_logged() {
    consume(&[("tenant_field", "short_job"), ("probes.address", "false")]).stop();
    assert_eq!(logs::containing(&["tenant_field /short_job"]).len(), 1);
}

#[test]
fn a_rare_selector_is_logged_and_is_no_problem() {
    let member =
        consume(&[("barrier.header", "rare"), ("barrier.values", "t"), ("rare_selectors", "true")]);
    until("the log line", || logged().contains("has the barrier.header rare"));
    assert_eq!(member.get("/health")["problems"], json!([]));
    member.stop();
}

/// An operator lowers a key's rate during an incident, and leaves the permanent rule in place.
#[test]
fn a_rule_that_overrides_another_is_a_notice_until_it_is_removed() {
    let member = consume(&[]);
    for (id, rate) in [("usual", 100), ("incident", 5)] {
        let rule = json!({"id": id, "key": "k", "action": "limit", "rate": {"per_second": rate}});
        assert_eq!(member.post("/rules/add", rule).status, 200);
    }
    let warning = "rule incident overrides the rate of rule usual";
    assert_eq!(member.problems("rule_warning"), [warning]);
    let expected = (200, "healthy: rule, rule_warning\n".to_owned());
    until("a healthy member with both notices", || member.probe("/health") == expected);
    assert_eq!(member.probe("/health/ready").0, 200);
    assert_eq!(member.post("/rules/remove", json!({"id": "incident"})).status, 200);
    assert_eq!(member.problems("rule_warning"), [""; 0]);
    member.stop();
    assert_eq!(logs::containing(&[warning]).len(), 1);
}
