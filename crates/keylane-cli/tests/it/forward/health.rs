//! `/health`, polled throughout a run.

use std::collections::{BTreeSet, HashSet};
use std::sync::Mutex;

use keylane_log::Record;

use super::telemetry::start_with_probes;
use super::{Endpoint, Process, status, wait_until};
use crate::Shell;

pub(super) fn start(
    shell: &Shell,
    url: &str,
    settings: &str,
) -> (Process, impl Fn(&str) -> String + use<>) {
    std::fs::write(shell.path("forward.toml"), settings).unwrap();
    let mut command = shell.command(&format!(
        "forward --log log --topic t --group g --dead-letter-topic dead --config forward.toml \
         --admin false --probes 127.0.0.1:0 --to {url}"
    ));
    start_with_probes(shell, &mut command)
}

#[test]
fn calls_that_fail_once_during_a_backlog_never_degrade_health() {
    let (shell, failed) = (Shell::new(), Mutex::new(HashSet::new()));
    let endpoint = Endpoint::start(move |it| {
        let fails = it.offset() % 100 == 50 && failed.lock().unwrap().insert(it.offset());
        status(if fails { 500 } else { 200 })
    });
    shell.fill_numbers(600, 100);
    let (_forwarder, get) =
        start(&shell, &endpoint.url, "rate_limit = 300\nfailure.backoff.first = '1s'");
    let mut seen = BTreeSet::new();
    wait_until("all messages", || {
        seen.insert(get("health"));
        endpoint.requests().len() >= 606
    });
    assert!(!seen.iter().any(|it| it.starts_with("degraded")), "{seen:?}");
    assert!(seen.iter().any(|it| it.starts_with("healthy") && it.contains("retry")), "{seen:?}");
}

#[test]
fn windowed_keys_whose_id_is_taken_for_a_schema_id_are_a_problem() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let window = 1_700_000_040_000_u64.to_be_bytes();
    let keys = Vec::from_iter((0..200_u32).map(|id| [&id.to_be_bytes()[..], &window].concat()));
    shell.fill(
        4,
        &Vec::from_iter(keys.iter().map(|key| Record::new().with_key(key).with_payload("{}"))),
    );
    let (_forwarder, get) = start(&shell, &endpoint.url, "");
    wait_until("all messages", || endpoint.requests().len() == 200);
    assert!(get("health").contains("keys_merged"), "{}", get("health"));
    assert!(shell.output().contains("set exact_keys to true"), "{}", shell.output());
}

#[test]
fn a_filter_that_matches_again_within_a_backlog_logs_what_it_has_skipped() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let record = |payload| Record::new().with_key("k").with_payload(payload);
    let mut records = vec![record(r#"{"type": "paid"}"#); 102];
    records[1..=100].fill(record(r#"{"kind": "paid"}"#));
    shell.fill(1, &records);
    let command = format!(
        "forward --log log --topic t --group g --admin false --probes false --stop-at-end \
         --filter field:type=paid --to {}",
        endpoint.url
    );
    let [_, log] = shell.run(&command, 0);
    let line = "t: the filter matches again, after it has skipped about 100 messages that lack";
    assert_eq!(log.matches(line).count(), 1, "{log}");
}
