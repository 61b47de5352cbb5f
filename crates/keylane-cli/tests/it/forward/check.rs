//! `keylane forward --check`.

use keylane_log::{Log, Record};

use super::endpoint::response;
use super::proxies::Proxy;
use super::server::{Options, Server};
use super::{Endpoint, over_both_protocols, reserve, status};
use crate::Shell;

#[test]
fn a_check_posts_and_commits_nothing_and_fails_on_a_wrong_key() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    shell.fill_numbers(40, 4);
    let check = format!("forward --check --log log --topic t --group g --to {}", endpoint.url);
    assert_eq!(shell.json(&check)[0]["passed"], true);
    let [report, _] = shell.run(&format!("{check} --key-field id"), 1);
    assert!(
        report.contains("FAULT    t: 0 of 40 messages (0 %) have the key_field /id"),
        "{report}"
    );
    assert_eq!(endpoint.requests().len(), 0);
    assert_eq!(Log::open(shell.path("log")).unwrap().groups("t").unwrap().len(), 0);
}

#[test]
fn a_missing_log_or_an_empty_broker_variable_is_a_fault() {
    let (shell, check) =
        (Shell::new(), "forward --check --topic t --group g --to http://127.0.0.1:1");
    let [report, _] = shell.run(&format!("{check} --log nothing --json"), 1);
    assert!(report.contains(r#""passed":false"#), "{report}");
    let output = shell.command(check).env("KEYLANE_FORWARD_KAFKA__SERVERS", "").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(report.contains("KEYLANE_FORWARD_KAFKA__SERVERS is empty"), "{report}");
}

/// 120 orders of the tenant `acme`, 40 heartbeats without their fields, and a tombstone.
fn shop() -> Shell {
    let shell = Shell::with_certificates();
    let order = Record::new()
        .with_key("1")
        .with_headers(&[(b"type", Some(b"order")), (b"shop", Some(b"acme"))]);
    shell.fill(1, &[order.with_payload(r#"{"id": 1, "after": {"status": "paid"}}"#); 120]);
    shell.fill(1, &[Record::new().with_key("2").with_payload("{}"); 40]);
    shell.fill(1, &[order]);
    shell
}

/// Expects a line of this level with this text, and the exit status that the level implies.
#[track_caller]
fn expect(shell: &Shell, options: &str, settings: &str, level: &str, text: &str) {
    std::fs::write(shell.path("forward.toml"), settings).unwrap();
    let check = "forward --check --log log --topic t --group g --config forward.toml";
    let [report, log] = shell.run(&format!("{check} {options}"), i32::from(level == "FAULT"));
    assert!(!log.contains("to replay"), "{log}");
    let is_found = report.lines().any(|line| line.starts_with(level) && line.contains(text));
    assert!(is_found && !report.contains("hunter2"), "{options} {settings}: {report}");
}

#[test]
fn a_check_passes_its_sample_through_filters_and_routes() {
    let (shell, url) = (shop(), Endpoint::start(|_| status(200)).url);
    for (filter, level, text) in [
        ("header:typ=order", "FAULT", "no message has the header \"typ\" (nearest: type, shop)"),
        ("field:status=paid", "FAULT", "(nearest: /after/status, /id)"),
        ("field:$.after.status=paid", "FAULT", "(nearest: /after/status, /id)"),
        ("field:/after/status=placed,paid", "FAULT", "repeat the condition"),
        ("field:/after/status=\"paid\"", "FAULT", "omit quotes"),
        ("header:type=oder", "FAULT", "the filter passes none of 161 sampled messages"),
        ("header:type=refund", "warning", "the filter has passed none of 161 messages"),
        ("header:test!=true", "warning", "no message has the header \"test\""),
        ("field:/after/status=paid", "ok", "121 sampled messages would be delivered, 40 filtered"),
        ("header:type=order --key-field id", "ok", "have the key_field"),
    ] {
        expect(&shell, &format!("--to {url} --filter {filter}"), "", level, text);
    }
    let route = |tenant| format!("routes.{tenant} = {{ tenants = '{tenant}', to = '{url}' }}\n");
    let to = format!("to = '{url}'\n");
    for (settings, level, text) in [
        (route("acne"), "FAULT", "161 rejected, the first because no route selects"),
        (route("acne") + &to, "warning", "no route selects any of 161 messages (nearest: acme)"),
        (route("acme") + &route("b") + &to, "warning", "route b: it selects no sampled message"),
    ] {
        expect(&shell, "--tenant-header shop", &settings, level, text);
    }
}

#[test]
fn a_check_completes_each_handshake() {
    over_both_protocols(|is_http2, flag| {
        let start = |certificate, needs_client_certificate| {
            let options =
                Options { certificate, needs_client_certificate, is_http2, ..Options::default() };
            Server::start(options, |_| async { 200 })
        };
        let servers =
            [start(None, false), start(Some("broker"), false), start(Some("broker"), true)];
        let [plain, tls, mutual] = servers.each_ref().map(|server| server.address);
        let (shell, closed, proxy) = (shop(), reserve(), Proxy::start().address);
        for (options, level, text) in [
            (format!("http://{plain}/?hunter2"), "ok", "the endpoint"),
            (format!("https://{tls} --ca-file ca.pem"), "ok", "handshake"),
            (format!("http://{}", closed.local_addr().unwrap()), "warning", "is unavailable"),
            (format!("https://{plain} --ca-file ca.pem"), "FAULT", "may not use TLS"),
            (format!("http://{tls}"), "FAULT", "cannot be used"),
            (format!("https://{tls} --ca-file stranger.pem"), "FAULT", "invalid peer certificate"),
            (format!("https://{mutual} --ca-file ca.pem"), "FAULT", "CertificateRequired"),
            (format!("https://{tls} --ca-file ca.pem --proxy a:hunter2@{proxy}"), "FAULT", "407"),
        ] {
            expect(&shell, &format!("{flag} --to {options}"), "", level, text);
        }
        assert_eq!(servers.map(|server| server.count()), [0; 3]);
    });
}

#[test]
fn a_check_fetches_the_token_of_a_route() {
    let (shell, url) = (shop(), Endpoint::start(|_| status(200)).url);
    for (code, body, level, text) in [
        (200, r#"{"access_token": "hunter2"}"#, "ok", "route a: the token server issues a token"),
        (401, r#"{"error": "invalid_client"}"#, "FAULT", "HTTP 401: invalid_client"),
        (503, "", "warning", "HTTP 503"),
    ] {
        let server = Endpoint::start(move |_| response(code, "", body));
        let settings = format!(
            "[routes.a]\ntopics = 't'\nto = '{url}'
             oauth2 = {{ token_url = '{}', client_id = 'a', client_secret = 'hunter2' }}",
            server.url
        );
        expect(&shell, "", &settings, level, text);
        expect(&shell, &format!("--proxy {}", Proxy::start().address), &settings, "FAULT", "407");
        assert_eq!(server.requests().len(), 1);
    }
}

#[test]
fn a_run_without_a_check_warns_of_what_matches_nothing() {
    let url = Endpoint::start(|_| status(200)).url;
    let route = format!("routes.a = {{ tenants = 'acne', to = '{url}' }}");
    let rare = "rare_selectors = true";
    for (options, settings, expected) in [
        ("--filter header:typ=order", rare, "(nearest: type, shop); correct the filter"),
        ("--filter header:type=Order", rare, "run `keylane reset --topic t --to TIME`"),
        ("--tenant-header shop", &route, " messages; "),
        ("--tenant-header shop", &format!("log_keys = true\n{route}"), "messages (nearest: acme)"),
    ] {
        let shell = shop();
        shell.forward(&url, options, settings);
        assert!(shell.output().contains(expected), "{}", shell.output());
    }
}

#[test]
fn a_check_shows_the_request_that_a_run_sends() {
    let (shell, endpoint) = (shop(), Endpoint::start(|_| status(200)));
    std::fs::write(shell.path("token"), "hunter2").unwrap();
    let url = format!("{}/hunter2-in-the-path?key=hunter2", endpoint.url);
    let options = "--token-file token --tenant-header shop --path /{key}";
    shell.forward(&url, options, "headers.x-api-key = 'hunter2'");
    let check = "forward --check --show-request --log log --topic t --group other";
    let report = shell.json(&format!("{check} --config forward.toml --to {url} {options}"));
    let sent = endpoint.requests().into_iter().find(|request| request.offset() == 0).unwrap();
    let headers = sent.headers.iter().filter(|(name, _)| name != "host");
    let headers: String = headers
        .map(|(name, it)| format!("{name}: {}\n", if it.contains("hunter2") { "***" } else { it }))
        .collect();
    let body = String::from_utf8_lossy(&sent.body);
    assert_eq!(report[0]["request"], format!("POST {}/***/1?***\n{headers}\n{body}", endpoint.url));
}
