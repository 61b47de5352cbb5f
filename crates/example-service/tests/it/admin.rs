//! Options from the environment, and an operator's actions on the admin port.

use serde_json::{Value, json};

use crate::service::{Service, command, eventually, order};

fn get(service: &Service, path: &str) -> Value {
    let mut response = ureq::get(format!("http://{}{path}", service.admin)).call().unwrap();
    serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap()
}

fn post(service: &Service, path: &str, body: Value) -> u16 {
    let request = ureq::post(format!("http://{}{path}", service.admin));
    status(request.content_type("application/json").send(body.to_string()))
}

fn status(response: Result<ureq::http::Response<ureq::Body>, ureq::Error>) -> u16 {
    match response {
        Err(ureq::Error::StatusCode(status)) => status,
        response => response.unwrap().status().as_u16(),
    }
}

#[test]
fn an_operator_unblocks_pauses_and_replays_an_account() {
    let folder = tempfile::tempdir().unwrap();
    let backoff =
        [("CONSUMER_FAILURE__BACKOFF__FIRST", "1h"), ("CONSUMER_FAILURE__BACKOFF__MAX", "1h")];
    let service = &Service::spawn(command(folder.path()).envs(backoff));
    // The second order overflows the balance.
    for (id, cents) in [i64::MAX, 1, -i64::MAX].into_iter().enumerate() {
        assert!(order(&service.address, id, 7, cents));
    }
    let await_attempts = |attempts: u32| {
        eventually("the blocked key", || {
            let key = &get(service, "/blocked")[0];
            key["attempts"] == attempts && key["waiting"] == 1 && key["state"] == "backing_off"
        });
    };
    let await_balance = |cents: &str| {
        eventually(cents, || service.get("/accounts/7").is_ok_and(|it| it.trim() == cents));
    };
    await_attempts(1);
    let key = &get(service, "/blocked")[0];
    assert!(key["key"] == "7" && key["offset"] == 1 && key["age"].is_f64(), "{key}");
    let queue = key["queue"].as_str().unwrap();
    assert_eq!(get(service, &format!("/blocked?after_queue={queue}&after_offset=1")), json!([]));
    let problems = get(service, "/health")["problems"].to_string();
    assert!(problems.contains(r#""kind":"retry""#), "{problems}");

    let unblock = |action| {
        post(service, "/unblock", json!({ "queue": queue, "offset": 1, "action": action }))
    };
    assert_eq!(unblock("retry"), 204);
    await_attempts(2);
    assert_eq!(unblock("dead_letter"), 204);
    await_balance("0");
    assert_eq!((unblock("skip"), &get(service, "/metrics")["dead_lettered"]), (409, &json!(1)));

    assert_eq!(post(service, "/pause", json!({ "queue": queue })), 204);
    assert!(get(service, "/metrics").to_string().contains(r#""paused_by_request":true"#));
    assert!(order(&service.address, 3, 7, 10));
    assert_eq!(post(service, "/resume", json!({ "queue": queue })), 204);
    await_balance("10");
    assert_eq!(post(service, "/seek", json!({ "queue": queue, "to": { "offset": 1 } })), 204);
    await_balance("11");
}

#[test]
fn the_admin_port_is_local_and_validates_requests() {
    let folder = tempfile::tempdir().unwrap();
    let service = &Service::spawn(command(folder.path()).env("CONSUMER_OPEN_MAX", "2"));
    assert!(service.admin.starts_with("127.0.0.1:"));
    assert!(matches!(service.get("/blocked"), Err(ureq::Error::StatusCode(404))));
    let request = ureq::get(format!("http://{}/blocked", service.admin));
    assert_eq!(status(request.header("host", "other.invalid").call()), 403);
    assert_eq!(status(ureq::post(format!("http://{}/pause", service.admin)).send_empty()), 415);
    assert_eq!(post(service, "/pause", json!({ "queue": "orders/99" })), 404);
    assert_eq!(post(service, "/limit", json!({ "concurrency_limit": 3 })), 400);
    assert_eq!(post(service, "/limit", json!({ "concurrency_limit": 1 })), 204);
    assert_eq!(post(service, "/limit", json!({ "rate_limit": null })), 204);
    assert_eq!(get(service, "/metrics")["flow"]["concurrency_limit"], 1);
}

#[test]
fn an_invalid_variable_is_named_and_prevents_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let run = |name, value| {
        let mut command = command(folder.path());
        command.env("CONSUMER_STOP_AT_END", "true").env(name, value).output().unwrap()
    };
    assert!(run("CONSUMER_SHARDS", "1").status.success());
    for (name, value, text) in [
        ("CONSUMER_SHARD", "4", "CONSUMER_SHARD: unknown field"),
        ("CONSUMER_FAILURE__GIVE_UP_AFTER", "30", "CONSUMER_FAILURE__GIVE_UP_AFTER: invalid value"),
        ("CONSUMER_STOP_AT_END__NOW", "true", "conflicts with another variable"),
        ("CONSUMER_SHARDS", "0", "CONSUMER_SHARDS: shards is 0; allowed: 1..=4096"),
        ("ADMIN_PORT", "none", "ADMIN_PORT: invalid digit"),
    ] {
        let output = run(name, value);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(text), "{error}");
    }
}
