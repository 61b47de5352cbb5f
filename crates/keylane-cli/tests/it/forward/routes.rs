//! Which URL a message goes to, and which messages are not sent at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keylane_log::Record;

use super::batches::offsets;
use super::endpoint::{Request, response};
use super::{Endpoint, status, wait_until};
use crate::Shell;

/// Fills the log with these keys and payloads.
fn fill(shell: &Shell, messages: &[(String, String)]) {
    let records = messages.iter().map(|(key, json)| Record::new().with_key(key).with_payload(json));
    shell.fill(1, &records.collect::<Vec<_>>());
}

/// Fills the log with messages of distinct keys. Tenants are assigned round robin in the field `t`.
fn fill_tenants(shell: &Shell, messages: usize, tenants: &[&str]) {
    let message = |n| (format!("k{n}"), format!(r#"{{"t": "{}"}}"#, tenants[n % tenants.len()]));
    fill(shell, &(0..messages).map(message).collect::<Vec<_>>());
}

/// Returns the sorted request lines, each with the value of `header`.
fn lines(endpoint: &Endpoint, header: &str) -> Vec<String> {
    let requests = endpoint.requests();
    let lines = requests.iter().map(|it| it.line.replace("HTTP/1.1", it.header(header)));
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines
}

#[test]
fn a_tenant_gets_the_url_and_the_credentials_of_its_route() {
    let [default, own] = [(); 2].map(|()| Endpoint::start(|_| status(200)));
    let shell = Shell::new();
    fill_tenants(&shell, 4, &["a", "b", "c", "d"]);
    let settings = format!(
        "headers.authorization = 'top'
        routes.own = {{ tenants = ['a', 'b'], to = '{}', path = '/{{tenant}}', headers = {{}} }}
        routes.shared = {{ tenants = ['c'], to = '{}/c' }}",
        own.url, default.url
    );
    shell.forward(&default.url, "--tenant-field t", &settings);
    assert_eq!(lines(&own, "authorization"), ["POST /hook/a ", "POST /hook/b "]);
    assert_eq!(lines(&default, "authorization"), ["POST /hook top", "POST /hook/c top"]);
    assert_eq!(lines(&default, "keylane-tenant"), ["POST /hook d", "POST /hook/c c"]);
}

#[test]
fn batches_follow_routes_and_a_tombstone_does_not_take_the_default_one() {
    let [default, own] = [(); 2].map(|()| Endpoint::start(|_| status(200)));
    let (shell, record) =
        (Shell::new(), |key, json| Record::new().with_key(key).with_payload(json));
    let [first, second] = [r#"{"t": "a"}"#, r#"{"old": "b"}"#];
    let tombstone = Record::new().with_key("0");
    shell.fill(1, &[record("0", first), record("1", second), record("2", first), tombstone]);
    let settings = format!(
        "tenant_field = ['/t', '/old']\nroutes.a = {{ tenants = 'a', to = '{}' }}",
        own.url
    );
    shell.forward(&default.url, "--batch 10", &settings);
    let sent = |endpoint: &Endpoint| {
        let mut all: Vec<_> = endpoint.requests().iter().flat_map(offsets).collect();
        all.sort_unstable();
        all
    };
    assert_eq!((sent(&own), sent(&default)), (vec![0, 2], vec![1]));
    let [(_, reason)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
    assert!(reason.contains("a tombstone has no tenant field"), "{reason}");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_route_with_many_tenants_that_is_down_does_not_stop_another() {
    let [down, healthy] = [503, 200].map(|code| Endpoint::start(move |_| status(code)));
    let names: Vec<_> =
        (0..200).map(|n| if n % 10 == 9 { "a".into() } else { n.to_string() }).collect();
    let shell = Shell::new();
    fill_tenants(&shell, 1_000, &names.iter().map(String::as_str).collect::<Vec<_>>());
    let settings = format!("[routes.a]\ntenants = ['a']\nto = '{}'", healthy.url);
    let _forwarder = shell.start(&down.url, "--tenant-field t", &settings);
    wait_until("the healthy route", || healthy.requests().len() == 100);
}

#[test]
fn a_topic_with_a_route_is_a_tenant() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    shell.fill_numbers(1, 1);
    let settings = format!("[routes.a]\ntopics = ['t']\nto = '{}'", endpoint.url);
    shell.forward("", "", &settings);
    assert_eq!(lines(&endpoint, "keylane-tenant"), ["POST /hook t"]);
}

#[test]
fn a_message_without_a_route_is_rejected() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    fill_tenants(&shell, 2, &["a", "b"]);
    let settings = format!("[routes.a]\ntenants = ['a']\nto = '{}'", endpoint.url);
    shell.forward("", "--tenant-field t", &settings);
    let [(payload, reason)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
    assert!(payload.contains('b') && reason.contains("no route selects"), "{reason}");
    assert_eq!(endpoint.requests().len(), 1);
}

#[test]
fn a_key_is_encoded_and_cannot_leave_the_path() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let keys = ["a b/é?#", "@127.0.0.1:1", "..", "../admin", ""];
    fill(&shell, &keys.map(|key| (key.to_owned(), key.to_owned())));
    shell.forward(&format!("{}/?v=1", endpoint.url), "--path /{topic}/{key}", "");
    let host = endpoint.url.split('/').nth(2).unwrap();
    let expected = ["%40127.0.0.1%3A1", "a%20b%2F%C3%A9%3F%23"];
    assert_eq!(
        lines(&endpoint, "host"),
        expected.map(|it| format!("POST /hook/t/{it}?v=1 {host}"))
    );
    let letters = shell.reasons();
    assert_eq!(letters.iter().map(|it| &it.0).collect::<Vec<_>>(), ["", "..", "../admin"]);
    assert!(letters[1].1.contains("the message's key would leave the URL's path"), "{letters:?}");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn one_routes_outage_does_not_affect_another() {
    for failure in [status(404), status(503), response(503, "retry-after: 3600\r\n", "")] {
        let is_held = failure.contains("retry-after");
        let is_down = Arc::new(AtomicBool::new(true));
        let is_still_down = Arc::clone(&is_down);
        let down = Endpoint::start(move |_| match is_still_down.load(Ordering::Relaxed) {
            true => failure.clone(),
            false => status(200),
        });
        // The healthy endpoint delays its first responses, so that most of its messages arrive
        // during the other's outage.
        let watched = down.clone();
        let healthy = Endpoint::start(move |_| {
            wait_until("the outage", || !watched.requests().is_empty());
            status(200)
        });
        let shell = Shell::new();
        fill_tenants(&shell, 400, &["a", "b"]);
        let settings = format!("[routes.down]\ntenants = ['a']\nto = '{}'", down.url);
        let forwarder = shell.start(&healthy.url, "--tenant-field t", &settings);
        wait_until("the healthy route", || healthy.requests().len() == 200);
        if !is_held {
            wait_until("an error", || shell.output().contains("route down: HTTP"));
            is_down.store(false, Ordering::Relaxed);
            shell.finish(forwarder);
            assert_eq!(shell.reasons(), []);
        }
    }
}

#[test]
fn filtered_messages_and_tombstones_are_skipped() {
    let order = Record::new().with_headers(&[(b"type", Some(b"order"))]);
    let records = [
        order.with_key("0").with_payload("\u{feff}{\"shop\": \"a,b\"}"),
        order.with_key("1").with_payload(r#"{"shop": "test"}"#),
        Record::new().with_key("2").with_payload("no type"),
        order.with_key("3"),
        order.with_key("4").with_payload("not JSON"),
    ];
    for (options, expected) in [("", &[0, 3][..]), ("--skip-tombstones --batch 10", &[0])] {
        let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
        shell.fill(1, &records);
        let filters = "--filter header:type=order --filter field:shop=a,b";
        shell.forward(&endpoint.url, &format!("{filters} {options}"), "shards = 1");
        let sent = |it| if options.is_empty() { vec![Request::offset(it)] } else { offsets(it) };
        let requests = endpoint.requests();
        let mut sent: Vec<_> = requests.iter().flat_map(sent).collect();
        sent.sort_unstable();
        assert_eq!(sent, expected);
        let [(payload, _)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
        assert_eq!(payload, "not JSON");
        // The word "skipped" appears only in the summary, because filtered messages are not logged.
        assert_eq!(shell.output().matches("skipped").count(), 1, "{}", shell.output());
    }
}

#[test]
fn filtered_messages_do_not_refill_the_dead_letter_budget() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(400)));
    fill_tenants(&shell, 40, &["other", "other", "other", "wanted"]);
    let settings = "circuit_breaker = false\nadaptive_concurrency = false
        dead_letter_budget = { burst = 2, share = 1, interval = '1h' }";
    let forwarder = shell.start(&endpoint.url, "--filter field:t=wanted --concurrency 1", settings);
    wait_until("retries of the ten messages", || endpoint.requests().len() >= 30);
    drop(forwarder);
    assert!(shell.letters().len() <= 2, "{:?}", shell.reasons());
}

#[test]
fn only_a_message_that_is_sent_supersedes_another() {
    for batch in ["", "--batch 4"] {
        let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(204)));
        for (key, last) in [("a", Some(r#"{"test": true}"#)), ("b", Some("{")), ("c", None)] {
            let record = Record::new().with_key(key);
            let state = record.with_payload("{}");
            shell.fill(1, &[state, state, last.map_or(record, |it| record.with_payload(it))]);
        }
        let command = format!(
            "forward --log log --topic t --dead-letter-topic dead --admin false --probes false \
             --stop-at-end --newest-per-key --skip-tombstones --filter field:test!=true \
             --to {} {batch} --group g",
            endpoint.url
        );
        let mut sent: Vec<_> = if batch.is_empty() {
            let [text, _] = shell.run(&command, 0);
            let counts = "3 delivered, 2 filtered, 1 dead-lettered, 0 skipped, 3 superseded\n";
            assert!(text.ends_with(counts), "{text}");
            endpoint.requests().iter().map(|it| it.offset()).collect()
        } else {
            assert_eq!(shell.json(&command)[0]["superseded"], 3);
            endpoint.requests().iter().flat_map(offsets).collect()
        };
        sent.sort_unstable();
        assert_eq!(sent, [1, 4, 7]);
    }
}

#[test]
fn newest_per_key_is_set_per_route_if_routes_select_topics() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(204)));
    std::fs::write(shell.path("input"), "{\"k\": 1}\n".repeat(100)).unwrap();
    for topic in ["states", "events"] {
        shell.run(&format!("log append log --topic {topic} --key-field k --input input"), 0);
    }
    let command = |route: &str, options: &str| {
        let url = &endpoint.url;
        let settings =
            format!("to = '{url}/events'\nroutes.a = {{ to = '{url}/states', {route} }}");
        std::fs::write(shell.path("forward.toml"), settings).unwrap();
        format!(
            "forward --log log --topic states,events --group g --admin false \
             --probes false --stop-at-end --config forward.toml {options}"
        )
    };
    shell.fails(&command("topics = ['states']", "--newest-per-key"), 2, "routes.a.newest_per_key");
    let by_tenant = command("tenants = ['1'], newest_per_key = true", "--tenant-field k");
    shell.fails(&by_tenant, 2, "only for routes that select topics");

    shell.run(&command("topics = ['states'], newest_per_key = true", ""), 0);
    let requests = endpoint.requests();
    let count = |path| requests.iter().filter(|request| request.line.contains(path)).count();
    assert!(count("/states") < 100 && count("/events") == 100, "{}", requests.len());
}

#[test]
fn a_key_field_is_refused_if_the_producers_partition_by_another_field() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(204)));
    let line = |n: u32| format!(r#"{{"id": {n}, "order": {}, "type": "a"}}"#, n % 21);
    std::fs::write(shell.path("input"), Vec::from_iter((0..105).map(line)).join("\n")).unwrap();
    shell.run("log append log --topic spread --key-field id --input input", 0);
    shell.run("log append log --topic keyless --input input", 0);
    let command = |options: &str| {
        format!(
            "forward --log log --group g --admin false --probes false --stop-at-end \
             --key-field order --to {} --topic {options}",
            endpoint.url
        )
    };
    shell.fails(&command("spread"), 2, "have the producers partition by the key_field /order");
    assert_eq!(shell.json(&command("spread --filter field:type!=a"))[0]["filtered"], 105);
    assert_eq!(shell.json(&command("keyless"))[0]["delivered"], 105);
}
