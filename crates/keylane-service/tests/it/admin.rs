//! The admin API, its guards, and the probes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use keylane::log::Record;
use keylane::{Consumer, listen};
use keylane_service::{Admin, Outcome};
use keylane_testkit::wait::until;
use serde_json::{Value, json};

use crate::fixture::{Member, RUNTIME, Topic, fill_log, logged, on_log, queue, request};

/// Starts a member that fails the payload `bad`, and retries it only on request.
fn start(topic: &Topic, all: &[(&str, &str)]) -> Member {
    let slow = [("failure.backoff.first", "30m"), ("failure.backoff.max", "30m")];
    let service = topic.service(&[&slow, &[("commit_interval", "5ms")][..], all].concat());
    Member::start(service.run((), async |payload, _| match &payload[..] {
        b"bad" => Err("a private error"),
        _ => Ok(()),
    }))
}

fn pick(object: &Value, names: &str) -> Value {
    names.split(' ').map(|name| object[name].clone()).collect()
}

#[test]
fn the_status_shows_an_incident_and_the_probes_show_no_key_or_error() {
    let topic = Topic::new();
    let all = [("a", "ok"), ("private", "bad"), ("private", "ok"), ("a", "ok"), ("b", "bad")];
    all.into_iter().for_each(|(key, payload)| topic.send(key, payload));
    let member = start(&topic, &[("group", "g"), ("stall_after", "2s")]);
    let names = "queue committed watermark finished_above in_flight end";
    until("the partition", || {
        pick(&member.get("/status")["partitions"][0], names) == json!(["hooks/0", 1, 1, 1, 3, 5])
    });
    until("both failures", || member.metrics().failed == 2);
    let status = member.get("/status");
    assert_eq!((&status["member"]["group"], &status["dead_letters"]), (&json!("g"), &json!(true)));
    assert_eq!(pick(&status["counters"], "succeeded failed"), json!([2, 2]));
    until("recent calls", || {
        topic.send("a", "ok");
        member.get("/status?cached=true")["latency"]["recent"]["p50"].is_f64()
    });

    let page = |query: &str| -> Value {
        let keys = member.get(&format!("/blocked?{query}"));
        keys.as_array().unwrap().iter().map(|key| pick(key, "key key_hex offset waiting")).collect()
    };
    assert_eq!(page("limit=1"), json!([["private", "70726976617465", 1, 1]]));
    assert_eq!(page("after_queue=hooks/0&after_offset=1"), json!([["b", "62", 4, 0]]));
    assert_eq!(
        (page("key=b&limit=1"), page("queue=hooks/1")),
        (json!([["b", "62", 4, 0]]), json!([]))
    );
    assert!(member.get("/health").to_string().contains("a private error"));

    until("the retries have lasted", || {
        member.probe("/health") == (503, "degraded: key_failing, retry\n".to_owned())
    });
    assert_eq!(["/health/live", "/health/ready"].map(|path| member.probe(path).0), [200; 2]);
    until("metrics", || member.probe("/metrics").1.contains("keylane_lag_messages"));
    assert!(!member.probe("/metrics").1.contains("private"));
    assert_eq!(["/", "/status", "/blocked"].map(|path| member.probe(path).0), [404; 3]);
    member.stop();
}

#[test]
fn the_status_counts_what_an_earlier_owner_finished_behind_a_stuck_key() {
    let folder = tempfile::tempdir().unwrap();
    let keys = ["bad", "a", "b", "bad"];
    fill_log(folder.path(), keys.map(|key| Record::new().with_key(key).with_payload(key)));
    for (succeeded, finished_before) in [(2, 0), (0, 2)] {
        let service = on_log(folder.path(), &[("failure.backoff.first", "10s")]);
        let member = Member::start(service.run((), async |payload, _| match &payload[..] {
            b"bad" => Err("stuck"),
            _ => Ok(()),
        }));
        until("the other keys", || {
            let metrics = member.metrics();
            (metrics.succeeded, metrics.finished_before) == (succeeded, finished_before)
        });
        until("the partition", || {
            let names = "watermark finished_above unfinished end";
            pick(&member.get("/status")["partitions"][0], names) == json!([0, 2, 2, 4])
        });
        member.stop();
    }
}

#[test]
fn an_operator_unblocks_pauses_and_seeks() {
    let topic = Topic::new();
    ["bad", "ok", "ok"].into_iter().for_each(|payload| topic.send("a", payload));
    let member = start(&topic, &[]);
    let post = |path, body| member.post(path, body).summary();
    until("the failure", || member.metrics().failed == 1);
    let unblock =
        |queue| post("/unblock", json!({ "queue": queue, "offset": 0, "action": "dead_letter" }));
    assert_eq!([unblock("hooks/1"), unblock("hooks/0")], ["404 not_assigned", "204 durable=false"]);
    topic.await_commit(3);
    assert_eq!((unblock("hooks/0"), topic.dead_offsets()), ("409 not_blocked".to_owned(), vec![0]));

    let seek = |to, dry_run| {
        member.post("/seek", json!({ "queue": "hooks/0", "to": to, "dry_run": dry_run }))
    };
    let preview = seek(json!({ "offset": 1 }), true).json();
    assert_eq!(pick(&preview, "from to skipped replayed"), json!([3, 1, 0, 2]));
    assert_eq!(
        [true, false].map(|dry| seek(json!({ "offset": 4 }), dry).summary()),
        ["409 past_end"; 2]
    );
    assert_eq!(seek(json!({ "offset": 2 }), false).status, 204);
    until("the replay", || member.metrics().succeeded == 3);

    let paused = || {
        let status = member.get("/status?cached=true");
        json!([status["paused"], status["partitions"][0]["paused"]])
    };
    for (scope, expected) in
        [(json!({}), [true, false]), (json!({ "queue": "hooks/0" }), [false, true])]
    {
        assert_eq!(
            (post("/pause", scope.clone()), paused()),
            ("204 durable=false".into(), json!(expected))
        );
        assert_eq!((member.post("/resume", scope).status, paused()), (204, json!([false, false])));
    }
    assert_eq!(post("/limit", json!({ "concurrency_limit": 0 })), "400 invalid");
    assert_eq!(post("/limit", json!({ "concurrency_limit": 2 })), "204 durable=false");
    assert_eq!(
        pick(&member.get("/status")["limits"], "concurrency concurrency_limit"),
        json!([2, 2])
    );
    assert_eq!(member.metrics().succeeded, 3);
    member.stop();
}

#[test]
fn a_dry_run_works_on_a_paused_partition_and_on_an_empty_one() {
    let topic = Topic::new();
    topic.script.assign(queue(1));
    topic.send("a", "ok");
    let member = start(&topic, &[]);
    topic.await_commit(1);
    assert_eq!(member.post("/pause", json!({ "queue": "hooks/0" })).status, 204);
    for (queue, expected) in [("hooks/0", [1, 0, 1]), ("hooks/1", [0, 0, 0])] {
        until(queue, || {
            let seek = json!({ "queue": queue, "to": { "offset": 0 }, "dry_run": true });
            pick(&member.post("/seek", seek).json(), "from to replayed") == json!(expected)
        });
    }
    member.stop();
}

#[test]
fn host_origin_type_and_size_are_checked() {
    let member = start(&Topic::new(), &[]);
    let post = |headers: &[_]| request(member.address(), "/resume", headers, Some("{}")).status;
    let own = format!("http://{}", member.address());
    for (header, status) in [
        (("host", "localhost:1"), 204),
        (("host", "[::1]:1"), 204),
        (("origin", &own), 204),
        (("sec-fetch-site", "same-origin"), 204),
        (("host", "other.invalid"), 403),
        (("host", "localhost.other.invalid"), 403),
        (("host", "192.0.2.1"), 403),
        (("origin", "http://127.0.0.1:1"), 403),
        (("origin", "null"), 403),
        (("sec-fetch-site", "same-site"), 403),
        (("content-type", "text/plain"), 415),
    ] {
        assert_eq!(post(&[header]), status, "{header:?}");
    }
    assert_eq!(
        request(member.address(), "/status", &[("host", "other.invalid")], None).status,
        403
    );
    assert_eq!(request(member.address(), "/pause", &[], None).status, 405);
    assert_eq!(member.post("/pause", json!({ "qeueu": "hooks/0" })).summary(), "400 invalid");
    let large = format!("{}{{}}", " ".repeat((256 << 10) - 1));
    assert_eq!(request(member.address(), "/pause", &[], Some(&large)).status, 413);
    assert!(!member.metrics().paused);
    member.stop();
}

#[test]
fn a_token_guards_everything_but_the_static_page() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    std::fs::write(&file, "s3cret\n").unwrap();
    let member = start(&Topic::new(), &[("admin.token_file", file.to_str().unwrap())]);
    let get = |path, token| request(member.address(), path, &[("authorization", token)], None);
    for path in ["/status", "/blocked", "/rules", "/health", "/metrics"] {
        let tokens = ["", "Bearer s3cre", "Basic s3cret", "Bearer s3cret"];
        assert_eq!(tokens.map(|token| get(path, token).status), [401, 401, 401, 200], "{path}");
    }
    for path in ["/pause", "/resume", "/seek", "/unblock", "/limit", "/rules/add", "/rules/remove"]
    {
        assert_eq!(member.post(path, json!({})).summary(), "401 unauthorized", "{path}");
    }
    for path in ["/", "/page.js", "/page.css"] {
        let page = get(path, "");
        let policy = page.headers["content-security-policy"].to_str().unwrap();
        assert!(page.status == 200 && policy.starts_with("default-src 'none'"), "{path}");
    }
    member.stop();
}

#[test]
#[cfg(target_os = "linux")]
fn without_a_token_another_user_of_the_machine_is_refused() {
    use std::os::unix::fs::fchown;

    // Returns `None` unless the test runs as root, which can give a socket to another user.
    let status_for = |member: &Member, user| {
        let mut stream = TcpStream::connect(member.address()).unwrap();
        fchown(&stream, user, None).ok()?;
        let headers = "Host: localhost\r\nAuthorization: Bearer secret\r\nConnection: close";
        write!(stream, "GET /blocked HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        Some(std::io::read_to_string(stream).unwrap()["HTTP/1.1 ".len()..][..3].to_owned())
    };
    for (settings, expected) in [(&[][..], "403"), (&[("admin.token", "secret")], "200")] {
        let member = start(&Topic::new(), settings);
        assert_eq!(status_for(&member, None).unwrap(), "200");
        if let Some(status) = status_for(&member, Some(54_321)) {
            assert_eq!(status, expected);
        }
        member.stop();
    }
}

#[test]
fn a_client_that_stalls_is_disconnected() {
    let member = start(&Topic::new(), &[]);
    let head = "POST /pause HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n";
    let clients = [head.to_owned(), format!("{head}Content-Length: 2\r\n\r\n{{")].map(|part| {
        let mut stream = TcpStream::connect(member.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        stream.write_all(part.as_bytes()).unwrap();
        stream
    });
    let responses = clients.map(|mut stream| {
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response).unwrap()
    });
    assert!(responses[1].starts_with("HTTP/1.1 408"), "{responses:?}");
    member.stop();
}

#[test]
fn the_routers_serve_a_plain_consumer_in_the_programs_own_server() {
    let topic = Topic::new();
    topic.send("a", "ok");
    let builder = Consumer::builder(topic.script.source()).shards(1);
    let consumer = Arc::new(builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap());
    let admin = Admin::new(Arc::clone(&consumer));
    let router = Router::new().nest("/admin/", admin.router()).merge(admin.probes());
    let listener = RUNTIME.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    let server = RUNTIME.spawn(axum::serve(listener, service).into_future());
    assert_eq!(request(address, "/admin/resume", &[], Some("{}")).status, 204);
    let get = |path| request(address, path, &[], None);
    until("the status", || get("/admin/status").json()["counters"]["succeeded"] == 1);
    assert_eq!(get("/admin/status").json()["partitions"][0]["queue"], queue(0).to_string());
    assert_eq!((get("/admin/").status, get("/health").text), (200, "healthy\n".to_owned()));
    consumer.stop(Duration::from_secs(30)).unwrap();
    assert_eq!(get("/health/live").status, 503);
    server.abort();
}

#[test]
fn a_mounted_api_behind_a_proxy_accepts_changes_only_with_a_token() {
    let member = start(&Topic::new(), &[]);
    let pause = |admin: Admin| {
        let listener = RUNTIME.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let service = admin.router().into_make_service_with_connect_info::<SocketAddr>();
        let server = RUNTIME.spawn(axum::serve(listener, service).into_future());
        let headers = [("authorization", "Bearer t")];
        let read = request(address, "/status", &headers, None).status;
        let change = request(address, "/pause", &headers, Some("{}")).status;
        server.abort();
        [read, change]
    };
    let admin = member.0.admin();
    let by_origin = admin.clone().allow_origin("https://ops.example.com");
    for admin in [by_origin, admin.clone().allow_host("ops.example.com")] {
        assert_eq!(pause(admin.clone()), [200, 403]);
        assert_eq!(pause(admin.token("t")), [200, 204]);
    }
    member.stop();
}

#[test]
fn a_change_needs_a_token_or_the_clients_address() {
    let member = start(&Topic::new(), &[]);
    let pause = |admin: Admin| {
        let listener = RUNTIME.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let server = RUNTIME.spawn(axum::serve(listener, admin.router()).into_future());
        let response = request(address, "/pause", &[("authorization", "Bearer t")], Some("{}"));
        server.abort();
        response
    };
    let refused = pause(member.0.admin().clone());
    assert_eq!((refused.status, member.metrics().paused), (403, false));
    assert!(
        refused.text.contains("set admin.token") && refused.text.contains("clients' addresses")
    );
    assert_eq!(pause(member.0.admin().clone().token("t")).status, 204);
    member.stop();
}

#[test]
fn a_former_owner_resumes_a_partition_that_it_paused() {
    let topic = Topic::new();
    topic.send("a", "ok");
    let member = start(&topic, &[]);
    topic.await_commit(1);
    let post = |path| member.post(path, json!({ "queue": "hooks/0" })).status;
    assert_eq!(post("/pause"), 204);
    topic.script.begin_revoke(queue(0));
    topic.script.wait_for("the release", |state| state.is_released(queue(0)));
    until("the partition is gone", || member.metrics().queues.is_empty());
    assert_eq!([post("/resume"), post("/resume")], [204, 404]);
    topic.script.assign(queue(0));
    topic.send("a", "ok");
    topic.await_commit(2);
    member.stop();
}

#[test]
fn a_hot_key_has_its_exact_bytes_unless_it_may_be_cut() {
    let topic = Topic::new();
    ["a\n", &"b".repeat(300)].into_iter().for_each(|key| topic.send(key, ""));
    let member = Member::start(topic.service(&[]).run((), async |_, call| {
        call.cancelled().await;
        Outcome::Done
    }));
    let keys = || -> Vec<Value> {
        let status = member.get("/status");
        status["hot_keys"].as_array().unwrap().iter().map(|it| pick(it, "key key_hex")).collect()
    };
    until("both keys", || keys().len() == 2);
    for expected in [json!(["a\n", "610a"]), json!([format!("\"{}\"…", "b".repeat(256)), null])] {
        assert!(keys().contains(&expected), "{:?}", keys());
    }
    member.stop();
}

#[test]
fn a_rotated_token_file_replaces_the_token() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    std::fs::write(&file, "old\n").unwrap();
    logged();
    let member = start(&Topic::new(), &[("admin.token_file", file.to_str().unwrap())]);
    let get = |token| request(member.address(), "/rules", &[("authorization", token)], None).status;
    std::fs::write(&file, "").unwrap();
    until("the empty file", || {
        assert_eq!(["Bearer old", "Bearer "].map(get), [200, 401]);
        logged().contains(&format!("keeping the previous admin token: {}", file.display()))
    });
    std::fs::write(&file, "new\n").unwrap();
    until("the new token", || get("Bearer new") == 200);
    assert_eq!(get("Bearer old"), 401);
    member.stop();
}

#[test]
fn a_page_behind_a_reverse_proxy_needs_its_origin_in_the_settings() {
    // A plain `proxy_pass` sends the upstream's address as the host, and the browser's other
    // headers.
    let post = |member: &Member, origin, site| {
        request(
            member.address(),
            "/resume",
            &[("origin", origin), ("sec-fetch-site", site), ("authorization", "Bearer t")],
            Some("{}"),
        )
    };
    let member = start(&Topic::new(), &[]);
    let refused = post(&member, "https://ops.example.com", "same-origin");
    assert!(refused.status == 403 && refused.text.contains("admin.origins"), "{}", refused.text);
    member.stop();

    let origins = ("admin.origins", "https://Ops.example.com:443/");
    let all = [origins, ("admin.hosts", "hooks.internal"), ("admin.token", "t")];
    let member = start(&Topic::new(), &all);
    let by_name = [("host", "Hooks.Internal"), ("authorization", "Bearer t")];
    assert_eq!(request(member.address(), "/resume", &by_name, Some("{}")).status, 204);
    for (origin, site, status) in [
        ("https://ops.example.com", "same-origin", 204),
        ("https://ops.example.com", "cross-site", 403),
        ("http://ops.example.com", "same-origin", 403),
        ("https://ops.example.com.other.invalid", "same-origin", 403),
    ] {
        assert_eq!(post(&member, origin, site).status, status, "{origin} {site}");
    }
    member.stop();
}
