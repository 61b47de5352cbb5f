//! Filters that do not fit the messages, from the start or after a producer has changed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keylane_log::{Log, Record};

use super::{Endpoint, health, status, wait_until};
use crate::Shell;

const PAID: &str = r#"{"type": "paid"}"#;
const PLACED: &str = r#"{"type": "placed"}"#;
const HEARTBEAT: &str = r#"{"alive": true}"#;

/// Appends `count` messages, which take the payloads in turn.
fn append(shell: &Shell, count: usize, payloads: &[&str]) {
    let keys: Vec<_> = (0..10).map(|key| key.to_string()).collect();
    let record = |n: usize| {
        Record::new().with_key(&keys[n % keys.len()]).with_payload(payloads[n % payloads.len()])
    };
    shell.fill(1, &(0..count).map(record).collect::<Vec<_>>());
}

fn command(endpoint: &Endpoint, filter: &str) -> String {
    format!(
        "forward --log log --topic t --group g --admin false --probes false --stop-at-end \
         --to {} --filter {filter}",
        endpoint.url
    )
}

#[test]
fn a_new_group_refuses_a_near_miss_unless_it_is_rare() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    append(&shell, 2_000, &[PAID, PLACED, r#"{"type": "order.sent"}"#]);
    for filter in [
        "field:typ=paid",
        "field:type=payed",
        "header:type=paid",
        "field:kind=paid",
        "field:type=sent",
        "field:type=order.snet",
    ] {
        shell.fails(&command(&endpoint, filter), 2, "rare_selectors");
        let [report, _] = shell.run(&format!("{} --check", command(&endpoint, filter)), 1);
        assert!(report.contains("rare_selectors"), "{report}");
    }
    assert_eq!(Log::open(shell.path("log")).unwrap().groups("t").unwrap().len(), 0);
    shell.forward(&endpoint.url, "--filter field:type=payed", "rare_selectors = true");
    assert!(shell.output().contains("0 delivered, 2000 filtered"), "{}", shell.output());
}

#[test]
fn a_new_group_refuses_a_filter_for_only_the_last_word_of_an_event_type() {
    let endpoint = Endpoint::start(|_| status(200));
    for produced in ["ORDER_PLACED", "OrderPlaced", "order:placed"] {
        let shell = Shell::new();
        append(&shell, 100, &[&format!(r#"{{"type": "{produced}"}}"#)]);
        shell.fails(&command(&endpoint, "field:type=placed"), 2, "rare_selectors");
    }
}

#[test]
fn a_new_group_starts_with_a_filter_for_an_event_type_that_is_not_produced_yet() {
    let endpoint = Endpoint::start(|_| status(200));
    for (produced, filter) in [
        ("paid", "field:type=refunded"),
        ("order.paid", "field:type=order.unpaid"),
        ("OrderPaid", "field:type=OrderUnpaid"),
        ("order.paid", "field:type=invoice.paid"),
    ] {
        let shell = Shell::new();
        append(&shell, 100, &[&format!(r#"{{"type": "{produced}"}}"#), HEARTBEAT]);
        let command = command(&endpoint, filter);
        shell.run(&format!("{command} --check"), 0);
        let [summary, _] = shell.run(&command, 0);
        assert!(summary.contains("0 delivered, 100 filtered"), "{filter}: {summary}");
    }
    let shell = Shell::new();
    append(&shell, 100, &[PAID, HEARTBEAT]);
    shell.run(&command(&endpoint, "field:refunded=true"), 0);
}

#[test]
fn a_running_group_refuses_a_misspelled_filter_but_restarts_with_a_quiet_one() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    append(&shell, 2, &[PAID, PLACED]);
    shell.run(&command(&endpoint, "field:type=paid"), 0);
    append(&shell, 200, &[PAID, PLACED, r#"{"type": "region-1"}"#]);
    for filter in ["field:typ=paid", "field:type=payed", "field:type=PAID", "field:type=paid,a"] {
        shell.fails(&command(&endpoint, filter), 2, "rare_selectors");
    }
    for filter in ["field:type=refunded", "field:type=region-2", "header:alert=true"] {
        shell.run(&command(&endpoint, filter), 0);
    }
}

#[test]
fn a_filter_starts_on_an_empty_topic_and_if_only_an_old_message_passes() {
    let endpoint = Endpoint::start(|_| status(200));
    for (paid, placed) in [(0, 0), (0, 3), (1, 10_500)] {
        let shell = Shell::new();
        append(&shell, paid, &[PAID]);
        append(&shell, placed, &[PLACED]);
        let [summary, _] = shell.run(&command(&endpoint, "field:type=paid"), 0);
        assert!(summary.contains(&format!("{paid} delivered, {placed} filtered")), "{summary}");
    }
}

/// Filters 300 messages with the payloads `before`, and 1,500 with the payload `after`. Returns the
/// text of `/health` and the log.
fn health_after(before: &[&str], after: &str) -> [String; 2] {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    append(&shell, 300, before);
    append(&shell, 1_500, &[after]);
    let (_forwarder, get) = health::start(&shell, &endpoint.url, "filter = 'field:type=paid'");
    let passing = 300 / before.len();
    let filtered = format!("keylane_forward_filtered_messages_total {}\n", 1_800 - passing);
    wait_until("all messages", || {
        endpoint.requests().len() == passing && get("metrics").contains(&filtered)
    });
    [get("health"), shell.output()]
}

#[test]
fn a_field_or_value_that_the_producer_renames_is_a_problem_that_names_the_replay() {
    for (before, after) in [
        (&[PAID, PLACED][..], r#"{"kind": "paid"}"#),
        (&[PAID, HEARTBEAT], r#"{"kind": "paid"}"#),
        (&[PAID, PLACED], r#"{"type": "order.paid"}"#),
    ] {
        let [health, log] = health_after(before, after);
        assert_eq!(health, "degraded: selector\n", "{after}");
        assert!(log.contains("keylane reset --topic t"), "{log}");
    }
}

#[test]
fn a_long_run_of_the_usual_filtered_messages_is_no_problem() {
    for usual in [PLACED, HEARTBEAT] {
        let [health, log] = health_after(&[PAID, usual], usual);
        assert!(!health.contains("selector") && !log.contains("keylane reset"), "{health}{log}");
    }
}

#[test]
fn a_filtered_message_without_the_key_field_does_not_wait_for_a_stuck_key() {
    let is_stuck = Arc::new(AtomicBool::new(true));
    let stuck = Arc::clone(&is_stuck);
    let endpoint = Endpoint::start(move |request| {
        status(if request.offset() == 0 && stuck.load(Ordering::Relaxed) { 429 } else { 200 })
    });
    let shell = Shell::new();
    let paid = [1, 2].map(|id| format!(r#"{{"id": {id}, "type": "paid"}}"#));
    append(&shell, 3, &[&paid[0], HEARTBEAT, &paid[1]]);
    let forwarder = shell.start(&endpoint.url, "--key-field id --filter field:type=paid", "");
    wait_until("the other key", || endpoint.requests().iter().any(|sent| sent.offset() == 2));
    is_stuck.store(false, Ordering::Relaxed);
    shell.finish(forwarder);
    assert!(!shell.output().contains("without key_field"), "{}", shell.output());
}

/// Each of the 30,000 pointers of this message starts with the same name of 256 KiB.
#[cfg(target_os = "linux")]
#[test]
fn a_wide_message_without_the_filters_field_needs_little_memory() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let members: Vec<_> = (0..30_000).map(|n| format!(r#""{n}":1"#)).collect();
    let wide = format!(r#"{{"{}":{{{}}}}}"#, "n".repeat(256 << 10), members.join(","));
    append(&shell, 1, &[&wide]);
    let mut limited = std::process::Command::new("sh");
    limited.args(["-c", r#"ulimit -d 2097152 && exec "$@""#, "sh", env!("CARGO_BIN_EXE_keylane")]);
    limited.args(command(&endpoint, "field:type=paid").split_whitespace());
    let output = limited.current_dir(shell.path("")).output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("0 delivered, 1 filtered"),
        "{output:?}"
    );
}
