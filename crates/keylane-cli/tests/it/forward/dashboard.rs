//! The dashboard and the alerts, against a real Prometheus that scrapes a forwarder: each query
//! finds something, and each alert can be evaluated.
//!
//! `KEYLANE_PROMETHEUS` names the folder with the programs `prometheus` and `promtool`;
//! `cargo xtask ci --only prometheus` fetches them and runs this.

use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Endpoint, Process, reserve, spawn, status, wait_until};
use crate::Shell;

/// Returns the folder with the Prometheus dashboard and alerts.
fn manual() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/prometheus")
}

struct Prometheus {
    _process: Process,
    address: String,
}

impl Prometheus {
    fn start(programs: &Path, folder: &Path, service: &str) -> Self {
        // Pick a free port here, because Prometheus does not report which port it has chosen.
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let alerts = manual().join("alerts.yml");
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
             rule_files: ['{}']\n\
             scrape_configs: [{{job_name: orders, static_configs: [{{targets: ['{service}']}}]}}]\n",
            alerts.display()
        );
        let file = folder.join("prometheus.yml");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new(programs.join("prometheus"));
        command
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("data").display()))
            .arg(format!("--web.listen-address={free}"))
            .stderr(Stdio::null());
        Self { _process: spawn(&mut command), address: free.to_string() }
    }

    fn ask(&self, what: &str, parameters: &[(&str, &str)]) -> Option<Value> {
        let request = ureq::get(format!("http://{}/api/v1/{what}", self.address));
        let mut answer = request.query_pairs(parameters.iter().copied()).call().ok()?;
        serde_json::from_str(&answer.body_mut().read_to_string().ok()?).ok()
    }

    /// Whether a query finds a series with a number.
    fn finds(&self, query: &str) -> bool {
        let Some(answer) = self.ask("query", &[("query", query)]) else { return false };
        let series = answer["data"]["result"].as_array().cloned().unwrap_or_default();
        let is_number = |series: &Value| series["value"][1].as_str().is_some_and(|it| it != "NaN");
        series.iter().any(is_number)
    }
}

/// Collects all queries of the dashboard, in the form in which Grafana sends them.
fn queries(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(query)) = fields.get("expr") {
                found.push(query.replace("$consumer", ".*").replace("$__rate_interval", "10s"));
            }
            fields.values().for_each(|value| queries(value, found));
        }
        Value::Array(values) => values.iter().for_each(|value| queries(value, found)),
        _ => {}
    }
}

/// Runs `promtool`, which must find nothing wrong.
fn check(programs: &Path, arguments: &[&str], input: &str) {
    let mut tool = Command::new(programs.join("promtool"));
    tool.args(arguments).current_dir(manual()).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut running = tool.stdout(Stdio::piped()).spawn().unwrap();
    running.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = running.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "promtool {arguments:?}: {said}");
}

#[test]
#[ignore = "needs KEYLANE_PROMETHEUS"]
fn each_query_of_the_dashboard_finds_something_and_each_alert_works() {
    let programs = PathBuf::from(keylane_harness::required("KEYLANE_PROMETHEUS"));
    let (shell, endpoint, port) = (Shell::new(), Endpoint::start(|_| status(204)), reserve());
    // The rate limit keeps messages flowing for longer than the test may take.
    shell.fill_numbers(20_000, 5);
    let probes = port.local_addr().unwrap().to_string();
    let mut command = shell.command(&format!(
        "forward --log log --topic t --group g --dead-letter-topic dead --admin false \
         --probes {probes} --to {}",
        endpoint.url
    ));
    let _forwarder =
        spawn(command.env("KEYLANE_FORWARD_RATE_LIMIT__PER_SECOND", "50").stderr(Stdio::null()));
    let prometheus = Prometheus::start(&programs, &shell.path(""), &probes);
    let text = std::fs::read_to_string(manual().join("dashboard.json")).unwrap();
    let mut all = Vec::new();
    queries(&serde_json::from_str(&text).unwrap(), &mut all);
    assert!(all.len() > 30, "{}", all.len());
    for query in &all {
        wait_until(query, || prometheus.finds(query));
    }
    let mut metrics = ureq::get(format!("http://{probes}/metrics")).call().unwrap();
    check(&programs, &["check", "metrics"], &metrics.body_mut().read_to_string().unwrap());
    check(&programs, &["test", "rules", "alerts.test.yml"], "");
    let healths = || {
        let groups = prometheus.ask("rules", &[])?["data"]["groups"].as_array()?.clone();
        let rules = groups.iter().flat_map(|group| group["rules"].as_array().cloned());
        Some(rules.flatten().map(|rule| rule["health"].clone()).collect::<Vec<_>>())
    };
    wait_until("all alerts were evaluated", || {
        healths().is_some_and(|all| all.len() > 5 && all.iter().all(|health| health == "ok"))
    });
}
