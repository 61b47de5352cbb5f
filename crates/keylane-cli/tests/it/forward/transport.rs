//! Connections, TLS, credentials and invalid settings.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use hyper::Version;
use keylane_log::Record;

use super::endpoint::response;
use super::server::{CLOSE, Options, Server, certificate};
use super::{Endpoint, over_both_protocols, reserve, spawn, status, wait_until};
use crate::Shell;

#[test]
fn a_connection_that_closes_under_a_request_is_no_failure() {
    over_both_protocols(|is_http2, flag| {
        let (shell, used) = (Shell::new(), Arc::new(Mutex::new(HashSet::new())));
        let server = Server::start(Options { is_http2, ..Options::default() }, move |it| {
            std::future::ready(if used.lock().unwrap().insert(it.connection) { 200 } else { CLOSE })
        });
        // With HTTP/2, a close would also end the other key's request.
        shell.fill_numbers(40, if is_http2 { 1 } else { 2 });
        shell.forward(&server.url, flag, "");
        assert!(server.count() > 40, "no connection was reused");
        assert_eq!(server.offsets(200), Vec::from_iter(0..40));
        assert!(server.responses().iter().all(|(it, _)| it.headers["keylane-attempt"] == "1"));
    });
}

#[test]
fn a_refused_connection_is_an_outage() {
    over_both_protocols(|is_http2, flag| {
        let (shell, socket) = (Shell::new(), reserve());
        shell.fill_numbers(3, 1);
        let url = format!("http://{}/?key=hunter2", socket.local_addr().unwrap());
        let forwarder = shell.start(
            &url,
            flag,
            "circuit_breaker = false\nadaptive_concurrency = false\n[failure]\nattempts_max = 2",
        );
        wait_until("more failures than attempts", || {
            shell.output().matches("cannot connect").count() > 2
        });
        let port = socket.local_addr().unwrap().port();
        let server =
            Server::start(Options { port, is_http2, ..Options::default() }, |_| async { 200 });
        shell.finish(forwarder);
        assert_eq!(server.count(), 3);
        assert!(shell.output().contains("cannot connect") && !shell.output().contains("hunter2"));
    });
}

/// A server that accepts everything, and a folder with six messages and certificates.
fn start(options: Options) -> (Server, Shell) {
    let shell = Shell::with_certificates();
    shell.fill_numbers(6, 3);
    (Server::start(options, |_| async { 200 }), shell)
}

#[test]
fn both_http_versions_work_with_given_and_system_roots() {
    for (certificate, is_http2, options, version) in [
        (Some("broker"), false, "--ca-file ca.pem", Version::HTTP_11),
        (Some("broker"), true, "", Version::HTTP_2),
        (Some("broker"), true, "--ca-file ca.pem --http1", Version::HTTP_11),
        (None, true, "--http2", Version::HTTP_2),
    ] {
        let (server, shell) = start(Options { certificate, is_http2, ..Options::default() });
        let url = &server.url;
        let mut command =
            shell.forwarder(&format!("--log log --topic t --group g --to {url} {options}"));
        let system = if options.is_empty() { "ca.pem" } else { "stranger.pem" };
        shell.finish(spawn(command.env("SSL_CERT_FILE", system)));
        let versions: Vec<_> = server.responses().iter().map(|it| it.0.version).collect();
        assert_eq!(versions, [version; 6]);
    }
}

#[test]
fn a_wrong_certificate_gets_no_request() {
    over_both_protocols(|is_http2, flag| {
        for (name, roots) in [("broker", "stranger.pem"), ("elsewhere", "ca.pem")] {
            let (server, shell) =
                start(Options { certificate: Some(name), is_http2, ..Options::default() });
            let _forwarder = shell.start(&server.url, &format!("{flag} --ca-file {roots}"), "");
            wait_until("an error", || shell.output().contains("invalid peer certificate"));
            assert_eq!(server.count(), 0);
        }
    });
}

#[test]
fn a_client_certificate_is_presented_and_can_be_replaced() {
    for is_http2 in [false, true] {
        let options = Options { certificate: Some("broker"), is_http2, ..Options::default() };
        let (server, shell) = start(Options { needs_client_certificate: true, ..options });
        let install = |name: &str| {
            let read = |end| std::fs::read(certificate(&format!("{name}.{end}"))).unwrap();
            std::fs::write(shell.path("both.pem"), [read("pem"), read("key")].concat()).unwrap();
        };
        let without = shell.start(&server.url, "--ca-file ca.pem", "");
        wait_until("an outage", || {
            let is_outage = |line: &str| line.contains("cannot connect");
            shell.output().lines().any(|it| is_outage(it) && it.contains("CertificateRequired"))
        });
        drop(without);
        // This certificate is not valid for client authentication.
        install("elsewhere");
        std::fs::write(shell.path("output"), "").unwrap();
        let options = "--ca-file ca.pem --client-cert-file both.pem";
        let forwarder = shell.start(&server.url, options, "");
        wait_until("a refusal", || shell.output().contains("received fatal alert"));
        assert_eq!(server.count(), 0);
        install("client");
        shell.finish(forwarder);
        assert_eq!(server.offsets(200), [0, 1, 2, 3, 4, 5]);
        let is_attempt = |line: &str| line.contains("no response") && line.contains("fatal alert");
        assert!(!shell.output().lines().any(is_attempt), "{}", shell.output());
    }
}

#[test]
fn a_token_rotates_and_no_secret_is_logged_or_stored() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| {
        let echo = ["authorization", "x-api-key"].map(|name| request.header(name)).join(" ");
        let body = format!("{} {}", echo.replace("Bearer", "token"), request.line);
        match (request.header("authorization"), request.offset()) {
            ("Bearer hunter2-new", 0) => response(400, "", &body),
            ("Bearer hunter2-new", _) => status(200),
            _ => response(401, "", &body),
        }
    });
    shell.fill_numbers(2, 1);
    std::fs::write(shell.path("token"), "hunter2-old\n").unwrap();
    let url = format!("{}/hunter2-in-the-path?key=hunter2-query", endpoint.url);
    let forwarder = shell.start(&url, "--token-file token", "[headers]\nx-api-key = 'hunter2-key'");
    wait_until("a request", || !endpoint.requests().is_empty());
    std::fs::write(shell.path("token"), "hunter2 invalid").unwrap();
    wait_until("a warning", || shell.output().contains("keeping the previous value"));
    std::fs::write(shell.path("token"), "hunter2-new").unwrap();
    shell.finish(forwarder);
    let [(_, reason)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
    assert!(reason.contains("HTTP 400: token *** *** POST /hook/***?key=*** "), "{reason}");
    assert!(!shell.output().contains("hunter2"), "{}", shell.output());
}

#[test]
fn invalid_settings_are_named_without_their_values() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let (to, address) = (format!("--to {}", endpoint.url), &endpoint.url["http://".len()..]);
    std::fs::write(shell.path("secret"), "hunter2 x").unwrap();
    shell.fill_numbers(1, 1);
    for (options, settings, expected) in [
        (String::new(), "", "pass --to URL"),
        (format!("--to {address}?hunter2"), "", "--to: must be a URL"),
        (format!("--to http://me:hunter2@{address}"), "", "must not contain credentials"),
        ("--to http://127.0.0.1:99999/hunter2".to_owned(), "", "invalid host or port"),
        (format!("{to} --token-file hunter2"), "", "--token-file: the file cannot be read"),
        (format!("{to} --token-file secret"), "", "one token"),
        (format!("{to} --signing-secret-file secret"), "", "whsec_"),
        (format!("{to} --ca-file secret"), "", "needs an https:// URL"),
        (format!("--to https://{address} --ca-file secret"), "", "no certificate"),
        (format!("{to} --on 40=done"), "", "is not a status"),
        (format!("{to} --on 409=drop"), "", "dead-letter"),
        (format!("{to} --proxy socks5://me:hunter2@{address}"), "", "--proxy: expected env or"),
        (to.clone(), "headers.host = 'a/hunter2'", "must be a host"),
        (to.clone(), "headers = { Content-Length = '0' }", "is reserved"),
        (to.clone(), "headers = { a = \"hunter2\\r\\nb: c\" }", "is not valid in HTTP"),
        (to.clone(), "headers = { 'a: hunter2' = '' }", "invalid header name"),
        (format!("{to} --log log"), "tokenfile = 'hunter2'", "tokenfile"),
        (to.clone(), "", "select a source"),
        (format!("{to} --log typo"), "", "typo"),
        (format!("{to} --log log"), "topic = 'typo'", "typo"),
    ] {
        std::fs::write(shell.path("forward.toml"), settings).unwrap();
        let usual = "--admin false --probes false --stop-at-end --config forward.toml";
        let topic = if settings.starts_with("topic") { "" } else { "--topic t" };
        let [_, errors] = shell.run(&format!("forward {usual} {topic} --group g {options}"), 2);
        assert!(errors.contains(expected) && !errors.contains("hunter2"), "{options}: {errors}");
    }
}

#[test]
fn invalid_routes_filters_and_connection_settings_are_named() {
    let (shell, endpoint) = (Shell::with_certificates(), Endpoint::start(|_| status(200)));
    std::fs::copy(certificate("broker.key"), shell.path("other.key")).unwrap();
    shell.fill_numbers(1, 1);
    let oauth = "[oauth2]\ntoken_url = 'URL'\nclient_id = 'a'\n";
    let route = "[routes.a]\nto = 'URL/hunter2'\n";
    for (options, settings, expected) in [
        ("--to URL --path /{id}", "", "--path: can contain only"),
        ("--to URL/{id}", "", "only in the setting path"),
        ("--to URL?id={key}", "", "only in the setting path"),
        ("--to URL/{key}", "", "only in the setting path"),
        ("--to URL --path /{key} --batch 2", "", "{key} conflicts with batch"),
        ("--to URL --path /{tenant}", "", "setting tenant_field"),
        ("--to URL --batch-bytes-max 1kB", "", "needs batch"),
        ("--to URL --mix-batches", "", "--mix-batches: needs batch"),
        ("--to URL --mix-batches --batch 2 --path /{topic}", "", "routes and paths by tenant"),
        ("--to URL --filter type=a", "", "--filter: expected header:NAME=VALUE"),
        ("--to URL --drop-headers a*b", "", "only at its end"),
        ("--to URL --http1", "http2 = true", "conflicts with http2"),
        ("--to URL --connect-timeout 0s", "", "--connect-timeout: must be a positive duration"),
        ("--to URL --log-format xml", "", "--log-format"),
        ("--to URL --client-key-file client.key", "", "needs client_cert_file"),
        ("--to URL --client-cert-file client.pem", "", "no unencrypted PEM key"),
        ("--to URL --client-cert-file client.pem --client-key-file other.key", "", "not match"),
        ("--to URL --client-cert-file client.pem --client-key-file client.key", "", "https://"),
        ("--to URL", oauth, "set either this or client_secret"),
        ("--to URL", &format!("{oauth}secret = 'hunter2'"), "unknown field `secret`"),
        ("--to URL --token-file a", &format!("{oauth}client_secret = 'hunter2'"), "conflicts"),
        ("", route, "routes.a, from forward.toml line 1: needs either topics or tenants"),
        ("", &format!("{route}topics = ['other']"), "the topic \"t\" has no route"),
        ("", &format!("{route}tenants = ['a']"), "setting tenant_field"),
        ("--tenant-header h", &format!("{route}topics = ['t']"), "make each topic a tenant"),
        ("", &format!("{route}topics = 't'\n[routes.b]\nto = 'URL'\ntopics = 't'"), "already has"),
        (
            "--to URL",
            "headers.a = 'hunter2'\nroutes.a = { topics = 't', to = 'http://127.0.0.1:1' }",
            "its own",
        ),
        ("", "routes.a = { topics = 't', to = 'URL/{key}' }", "only in the setting path"),
    ] {
        std::fs::write(shell.path("forward.toml"), settings.replace("URL", &endpoint.url)).unwrap();
        let usual = "--admin false --probes false --stop-at-end --config forward.toml";
        let options = options.replace("URL", &endpoint.url);
        let [_, errors] =
            shell.run(&format!("forward {usual} --log log --topic t --group g {options}"), 2);
        assert!(errors.contains(expected) && !errors.contains("hunter2"), "{options}: {errors}");
    }
}

#[test]
fn a_configured_host_is_the_only_authority() {
    over_both_protocols(|is_http2, flag| {
        let (server, shell) = start(Options { is_http2, ..Options::default() });
        shell.forward(&format!("{}a?b", server.url), flag, "headers.host = 'billing.example'");
        let (request, _) = &server.responses()[0];
        let host = request.headers.get("host").map(|host| host.to_str().unwrap());
        let expected = if is_http2 {
            ("http://billing.example/a?b", None)
        } else {
            ("/a?b", Some("billing.example"))
        };
        assert_eq!((&*request.uri.to_string(), host), expected);
    });
}

#[test]
fn every_client_reloads_its_roots() {
    let oauth = "client_id = 'a', client_secret = 'b'";
    for settings in [
        "routes.a = { topics = 't', to = 'URL' }\nca_file = 'stranger.pem'",
        &format!("oauth2 = {{ token_url = 'URL', ca_file = 'stranger.pem', {oauth} }}"),
        "schema_registry = { url = 'URL', ca_file = 'stranger.pem' }",
    ] {
        over_both_protocols(|is_http2, _| {
            let options = Options { certificate: Some("broker"), is_http2, ..Options::default() };
            let (shell, server) =
                (Shell::with_certificates(), Server::start(options, |_| async { 200 }));
            shell.fill(1, &[Record::new().with_key("k").with_payload(&[0_u8, 0, 0, 0, 1, 14])]);
            let plain = Endpoint::start(|_| status(200));
            let _forwarder = shell.start(&plain.url, "", &settings.replace("URL", &server.url));
            wait_until("an error", || shell.output().contains("invalid peer certificate"));
            // A bundle as large as a system's, with the new root last.
            let [old, new] =
                ["stranger.pem", "ca.pem"].map(|it| std::fs::read(certificate(it)).unwrap());
            std::fs::write(shell.path("stranger.pem"), [old.repeat(200), new].concat()).unwrap();
            wait_until(settings, || server.count() > 0);
        });
    }
}

#[test]
fn replies_refuse_loops_and_unsupported_settings() {
    let (shell, closed) = (Shell::new(), reserve());
    let address = closed.local_addr().unwrap();
    for (options, settings, expected) in [
        ("KAFKA --topic t,out", "", "in a loop"),
        ("KAFKA", "kafka.assign = ['out/1']", "in a loop"),
        ("KAFKA --topic t --dead-letter-topic out", "", "must differ"),
        ("KAFKA --topic t --state-topic out", "", "must differ"),
        ("KAFKA --topic t --batch 2", "", "conflicts with batch"),
        ("KAFKA --topic t", "mode = 'concurrent'", "order per key"),
        ("--rocketmq ADDRESS --topic t --batch 2", "", "conflicts with batch"),
    ] {
        std::fs::write(shell.path("forward.toml"), settings).unwrap();
        let options = options.replace("KAFKA", "--kafka ADDRESS");
        let usual = "--check --config forward.toml --group g --to http://ADDRESS --reply-topic out";
        let command = format!("forward {usual} {options}").replace("ADDRESS", &address.to_string());
        shell.fails(&command, 2, expected);
    }
    std::fs::write(shell.path("forward.toml"), "kafka.enable_outputs = true").unwrap();
    let usual = "--config forward.toml --group g --topic t --admin false --probes false";
    let command = format!("forward {usual} --kafka {address} --to http://{address}");
    shell.fails(&command, 2, "is now kafka.exactly_once");
}
