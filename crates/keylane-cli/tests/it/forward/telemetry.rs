//! Metrics and the log.

use keylane_log::Record;
use serde_json::Value;

use super::{Endpoint, Process, spawn, status, wait_until};
use crate::Shell;

/// Starts a forwarder with probes. Also returns a function that requests a path from the probes'
/// listener.
pub(super) fn start_with_probes(
    shell: &Shell,
    command: &mut std::process::Command,
) -> (Process, impl Fn(&str) -> String + use<>) {
    let output = std::fs::File::create(shell.path("output")).unwrap();
    let forwarder = spawn(command.env_remove("RUST_LOG").stderr(output));
    let port = || {
        let output = shell.output();
        let (_, rest) = output.split_once("127.0.0.1:")?;
        Some(rest[..rest.find(|c: char| !c.is_ascii_digit())?].to_owned())
    };
    wait_until("the address of the probes", || port().is_some());
    let url = format!("http://127.0.0.1:{}", port().unwrap());
    let agent =
        ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build().new_agent();
    (forwarder, move |path| {
        agent.get(format!("{url}/{path}")).call().unwrap().body_mut().read_to_string().unwrap()
    })
}

#[test]
fn metrics_count_requests_by_route_and_status() {
    let endpoint = Endpoint::start(|it| status(if it.offset() == 0 { 422 } else { 204 }));
    let shell = Shell::new();
    let tenants = ["a", "a", "a", "b", "c"].map(|name| format!(r#"{{"t": "{name}"}}"#));
    shell.fill(1, &tenants.each_ref().map(|json| Record::new().with_payload(json)));
    let url = &endpoint.url;
    let settings = format!("to = '{url}'\n[routes.own]\ntenants = ['a']\nto = '{url}'");
    std::fs::write(shell.path("forward.toml"), settings).unwrap();
    let mut command = shell.command(
        "forward --log log --topic t --group g --dead-letter-topic dead --config forward.toml \
         --admin false --probes 127.0.0.1:0 --tenant-field t --filter field:t!=c \
         --connection-lifetime 1h",
    );
    let (_forwarder, get) = start_with_probes(&shell, &mut command);
    for line in [
        r#"keylane_forward_requests_total{route="own",status="422"} 1"#,
        r#"keylane_forward_requests_total{route="own",status="204"} 2"#,
        r#"keylane_forward_requests_total{route="default",status="204"} 1"#,
        r#"keylane_forward_request_duration_seconds_count{route="own"} 3"#,
        "keylane_forward_filtered_messages_total 1",
        r#"keylane_forward_handshakes_total{result="opened"} 1"#,
        "keylane_forward_connections 1",
    ] {
        wait_until(line, || get("metrics").lines().any(|it| it == line));
    }
}

#[test]
#[cfg(unix)]
fn a_backfill_logs_its_failure_without_the_key_and_fails_after_sigterm() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(500)));
    shell.fill(1, &[Record::new().with_key("ann@example.com").with_payload("1")]);
    let mut forwarder = shell.start(&endpoint.url, "", "stall_after = '200ms'");
    let is_logged = |line: &str| line.contains("ERROR") && line.contains("keep failing");
    wait_until("the error", || shell.output().lines().any(is_logged));
    keylane_harness::process::signal(forwarder.id(), "TERM").unwrap();
    assert_eq!(forwarder.wait().unwrap().code(), Some(3));
    let output = shell.output();
    assert!(output.contains("the backfill is incomplete") && !output.contains("ann@"), "{output}");
}

#[test]
fn the_log_can_be_json_lines() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(400)));
    shell.fill_numbers(1, 1);
    let options = format!(
        "forward --log log --topic t --group g --dead-letter-topic dead --admin false \
         --probes false --stop-at-end --log-format json --to {}",
        endpoint.url
    );
    for (more, status, level, text) in
        [("", 0, "ERROR", "HTTP 400"), ("--path x", 2, "ERROR", "--path")]
    {
        let [_, log] = shell.run(&format!("{options} {more}"), status);
        let lines: Vec<Value> = log.lines().map(|it| serde_json::from_str(it).expect(it)).collect();
        let line = lines.iter().find(|it| it["message"].as_str().unwrap().contains(text));
        let line = line.expect(&log);
        assert_eq!(line["level"], level);
        assert!(line["target"].as_str().unwrap().starts_with("keylane"));
        line["time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_selector_that_matches_nothing_is_a_problem_unless_it_is_rare() {
    const ONCE: &str = "--admin false --probes false --stop-at-end";

    let url = Endpoint::start(|_| status(200)).url;
    for (settings, text) in [
        ("filter = 'header:typ=paid'", "t: the filter has passed none of 100 messages"),
        ("filter = 'header:typ!=test'", "t: no message has the header"),
        ("barrier = {header = 'op', values = 't'}", "`keylane reset --topic t --to TIME`"),
        (&format!("routes.a = {{topics = 'u', to = '{url}'}}"), "no route selects any of 100"),
    ] {
        for is_rare in [false, true] {
            let shell = Shell::new();
            shell.fill_numbers(100, 1);
            if settings.contains("=paid") {
                // A group that has run before starts with a filter that passes nothing.
                shell.run(&format!("forward --log log --topic t --group g --to {url} {ONCE}"), 0);
                shell.fill_numbers(100, 1);
            }
            let rare = if is_rare { "rare_selectors = true" } else { "" };
            std::fs::write(shell.path("forward.toml"), format!("{settings}\n{rare}")).unwrap();
            let options = format!("--log log --topic t --group g --to {url} --config forward.toml");
            if is_rare {
                shell.run(&format!("forward --check {options}"), 0);
            }
            let mut command =
                shell.command(&format!("forward --admin false --probes 127.0.0.1:0 {options}"));
            let (_forwarder, get) = start_with_probes(&shell, &mut command);
            wait_until(text, || shell.output().contains(text));
            wait_until(settings, || {
                get("health")
                    == match (is_rare, settings.contains("!=")) {
                        (true, _) => "healthy\n",
                        (false, true) => "healthy: unused_filter\n",
                        (false, false) => "degraded: selector\n",
                    }
            });
        }
    }
}

#[test]
fn the_summary_counts_each_result() {
    let endpoint = Endpoint::start(|it| status(if it.offset() == 0 { 422 } else { 204 }));
    let shell = Shell::new();
    shell.fill_numbers(4, 1);
    shell.fill(1, &[Record::new().with_key("deleted"); 2]);
    let command = format!(
        "forward --log log --topic t --dead-letter-topic dead --admin false --probes false \
         --stop-at-end --skip-tombstones --to {}",
        endpoint.url
    );
    let [text, _] = shell.run(&format!("{command} --group a"), 0);
    assert!(text.ends_with("3 delivered, 2 filtered, 1 dead-lettered, 0 skipped\n"), "{text}");
    let expected =
        serde_json::json!({"delivered": 3, "filtered": 2, "dead_lettered": 1, "skipped": 0});
    crate::assert_fields(&shell.json(&format!("{command} --group b"))[0], expected);
}

#[test]
fn a_delay_holds_back_young_messages_and_counts_them() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(204)));
    let young = Record::new().with_key("k").with_payload("");
    shell.fill(1, &[young.with_timestamp_ms(1), young, young]);
    let options = format!("--log log --topic t --group g --delay 1h --to {}", endpoint.url);
    let mut command =
        shell.command(&format!("forward --admin false --probes 127.0.0.1:0 {options}"));
    let (_forwarder, get) = start_with_probes(&shell, &mut command);
    for (name, value) in [("keylane_succeeded_", " 1"), ("keylane_delayed_", " 2")] {
        let is_it = |line: &str| line.starts_with(name) && line.ends_with(value);
        wait_until(name, || get("metrics").lines().any(is_it));
    }
}
