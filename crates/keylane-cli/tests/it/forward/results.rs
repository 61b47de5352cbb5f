//! What the forwarder takes from the body of a response, and where that body may appear.

use std::collections::HashSet;
use std::sync::Mutex;

use keylane_log::Record;
use serde_json::{Value, json};

use super::batches::offsets;
use super::endpoint::response;
use super::telemetry::start_with_probes;
use super::{Endpoint, status, wait_until};
use crate::Shell;

const QUICK: &str = "shards = 1\nlinger = '20ms'\nfailure.backoff.first = '1ms'\n";
const CARD: &str = "4111111111111111";

/// Returns the offset of each event that was sent, sorted and with its repetitions.
fn sent(endpoint: &Endpoint) -> Vec<usize> {
    let mut all: Vec<_> = endpoint.requests().iter().flat_map(offsets).collect();
    all.sort_unstable();
    all
}

#[test]
fn a_status_per_event_counts_under_any_successful_status() {
    for (code, failure) in [(200, json!({"status": 500})), (201, json!(500))] {
        let failed = Mutex::new(HashSet::new());
        let endpoint = Endpoint::start(move |request| {
            let mut failed = failed.lock().unwrap();
            let result = |offset| match offset % 10 == 3 && failed.insert(offset) {
                true => failure.clone(),
                false => json!(200),
            };
            let results = Value::from_iter(offsets(request).into_iter().map(result));
            response(code, "", &results.to_string())
        });
        let shell = Shell::new();
        shell.fill_numbers(200, 200);
        shell.forward(&endpoint.url, "--batch 20", QUICK);
        let mut expected = Vec::from_iter((0..200).chain((3..200).step_by(10)));
        expected.sort_unstable();
        assert_eq!(sent(&endpoint), expected, "{code}");
    }
}

#[test]
fn an_array_of_ids_or_of_stored_rows_is_no_list_of_statuses() {
    let entries: [fn(usize) -> Value; 2] =
        [|offset| json!(offset + 1), |offset| json!({"id": offset, "status": 1})];
    for (batch, entry) in [(2, entries[0]), (50, entries[0]), (50, entries[1])] {
        let endpoint = Endpoint::start(move |request| {
            let all = Value::from_iter(offsets(request).into_iter().map(entry));
            response(200, "", &all.to_string())
        });
        let shell = Shell::new();
        shell.fill_numbers(520, 520);
        shell.forward(&endpoint.url, &format!("--batch {batch} --concurrency 1"), QUICK);
        assert_eq!(sent(&endpoint), Vec::from_iter(0..520), "{batch}");
        assert_eq!(shell.reasons(), []);
    }
}

#[test]
fn results_that_are_cut_off_or_too_few_fail_the_batch() {
    let cut_off = "HTTP/1.0 200 X\r\ncontent-length: 13\r\n\r\n[200,200,".to_owned();
    for first in [cut_off, response(200, "", "[200,500]")] {
        let first = Mutex::new(Some(first));
        let endpoint =
            Endpoint::start(move |_| first.lock().unwrap().take().unwrap_or_else(|| status(200)));
        let shell = Shell::new();
        shell.fill_numbers(3, 3);
        shell.forward(&endpoint.url, "--batch 3", "shards = 1\nlinger = '200ms'");
        assert_eq!(sent(&endpoint), [0, 0, 1, 1, 2, 2]);
    }
}

#[test]
fn another_body_that_never_ends_does_not_fail_the_batch() {
    let endless = "HTTP/1.1 200 X\r\ncontent-length: 99\r\n\r\naccepted";
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| endless.to_owned()));
    shell.fill_numbers(3, 3);
    shell.forward(&endpoint.url, "--batch 3", QUICK);
    assert_eq!(sent(&endpoint), [0, 1, 2]);
}

/// Sends a card number for each status, and starts an endpoint that quotes it in an error.
fn quoting(shell: &Shell, statuses: &'static [u16]) -> Endpoint {
    let keys: Vec<_> = statuses.iter().map(u16::to_string).collect();
    let records = keys.iter().map(|key| Record::new().with_key(key).with_payload(CARD));
    shell.fill(1, &records.collect::<Vec<_>>());
    Endpoint::start(|request| {
        let index = request.header("keylane-offset").parse().unwrap_or(0);
        response(statuses[index], "", &format!("bad input {CARD}"))
    })
}

#[test]
fn a_response_body_is_stored_in_the_dead_letter_and_not_logged() {
    for (statuses, options) in [(&[422], ""), (&[500], ""), (&[422], "--batch 2")] {
        let shell = Shell::new();
        let endpoint = quoting(&shell, statuses);
        shell.forward(&endpoint.url, options, &format!("{QUICK}failure.attempts_max = 1"));
        let error = format!("HTTP {}", statuses[0]);
        let [(_, headers)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
        assert!(headers.contains(&format!("{error}: bad input {CARD}")), "{headers}");
        let log = shell.output();
        assert!(log.contains(&error) && !log.contains(CARD), "{log}");
    }
}

#[test]
fn a_response_body_is_not_in_the_reports_on_a_blocked_key() {
    let shell = Shell::new();
    let endpoint = quoting(&shell, &[422, 503]);
    let mut command = shell.command(&format!(
        "forward --log log --topic t --group g --admin 127.0.0.1:0 --probes false --to {}",
        endpoint.url
    ));
    let (_forwarder, get) = start_with_probes(&shell, &mut command);
    wait_until("both errors", || {
        let shown = [get("blocked"), get("status"), get("health"), shell.output()].concat();
        assert!(!shown.contains(CARD), "{shown}");
        shown.contains("HTTP 422") && shown.contains("HTTP 503")
    });
}
