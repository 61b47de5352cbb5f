//! The page of a member with a state topic. Two members are real, and 48 exist only as their
//! records.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use keylane_service::Service;
use keylane_service::keylane::log::{Log, Record};
use serde_json::Value;

use super::*;

const SETTINGS: [(&str, &str); 3] =
    [TENANTS, ("state_topic", "state"), ("group_rate_limit", "5000")];

/// Returns the pulse and the report of a healthy member that owns 20 partitions, starting at
/// `first`.
fn records(first: u32) -> [Value; 2] {
    let (id, time_ms) =
        (format!("{first:016x}"), SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis());
    let partition = |index| json!({"queue": format!("hooks/{index}"), "committed": 900, "end": 903, "unfinished": 3, "in_flight": 3});
    let status = json!({
        "member": {"id": id, "host": format!("hooks-{}", first / 20), "version": "0.1.0", "started_ms": time_ms - 7_200_000},
        "time_ms": time_ms,
        "health": {"live": true, "ready": true, "source": "working"},
        "breaker": {"state": "closed"},
        "gauges": {"unfinished": 60, "lag": 60, "running": 4, "keys_waiting": 0},
        "partitions": (first..first + 20).map(partition).collect::<Value>(),
        "blocked_is_complete": true,
    });
    let pulse = json!({"member": id, "time_ms": time_ms, "span_ms": 1_000, "partitions": 20, "succeeded": 9});
    [("report", json!({"member": id, "status": status})), ("pulse", pulse)].map(|(kind, body)| {
        json!({"keylane": 1, "group": "webhook-dispatcher", "id": "x", "kind": kind, "body": body})
    })
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn one_member_shows_and_resolves_an_incident_of_another_among_fifty() {
    let browser = &mut Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.ensure_topic("state", 1).unwrap();
    log.ensure_topic("hooks", 1_000).unwrap();
    let (producer, (_running, ended)) = (log.producer("state").unwrap(), mpsc::channel::<()>());
    std::thread::spawn(move || {
        while ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            let mut batch = producer.batch();
            for record in (0..48).flat_map(|member| records(37 + member * 20)) {
                batch.push(&Record::new().with_payload(&record.to_string())).unwrap();
            }
            _ = producer.append(&mut batch);
        }
    });
    let in_group = |service: Service| {
        let log = log.clone();
        service.state_client(move || Ok(log.clone()))
    };
    let viewer = Dispatcher::start_with(("hooks", 37), &SETTINGS, in_group);
    let other = Dispatcher::start_with(("refunds", 4), &SETTINGS, in_group);
    other.start_traffic();
    other.start_incident();
    let long = format!("unknown/{}/orders/4711", "w".repeat(400));
    other.send([long].into_iter());
    sign_in(browser, &viewer.url());
    browser.until("text('#members .count') == '50' && text('#partitions .count') == '1,004'");
    browser.until_text("#problems", "partitions without an owner: 3");
    browser.until_text("#member", "mixed versions: 0.1.0, ");
    browser.until_text("#members", "0.1.0");
    browser.until("text('#partitions td.bad') == 'No owner'");
    for text in ["globex/shop-2", "503 Service Unavailable", "/orders/4711"] {
        browser.until_text("#blocked", text);
    }
    browser.until("$('#throughput path.accent').getAttribute('d').includes('L')");
    assert!(browser.eval("$$('*').length").as_u64().unwrap() < 1_200);

    browser.fill("#blocked input", "rs/47");
    browser.until("$$('#blocked td.key').length == 1");
    browser.activate("#blocked td button");
    choose(browser, "Dead-letter the");
    confirm(browser, "Dead-letter");
    browser.until("text('#letters').includes('unknown')");
    assert_eq!(other.consumer().metrics().dead_lettered, 1);

    open_actions(browser, "globex/shop-2");
    choose(browser, "Pause all");
    browser.fill("#reason", "<b>ticket 4711</b>");
    browser.screenshot("group-dialog");
    confirm(browser, "state topic");
    browser.until_text("#rules", "<b>ticket 4711</b>");
    browser.fill("#blocked input", "shop");
    browser.until_text("#blocked", "globex/shop-7");
    screenshots(browser, "group");
}
