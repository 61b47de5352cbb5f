//! The messages that a rule with `--until` covers.

use std::sync::Mutex;

use keylane_service::{Outcome, Service, Settings};
use keylane_source::QueueId;
use keylane_testkit::script::Script;

use super::member::until;
use crate::Shell;

/// Pauses a key with five old messages, skips it `--until` this value, and then sends five more
/// with the same old timestamp. Returns the offsets that reach the handler.
fn delivered_after_skipping(value: &str) -> Vec<u64> {
    let script = Script::new();
    let queue = QueueId::new("t", 0);
    script.assign(queue);
    let send_five = || {
        for _ in 0..5 {
            script.produce_with(queue, |message| {
                message.with_key("k").with_payload("").with_timestamp_ms(1_000)
            });
        }
    };
    let settings =
        [("admin.address", "127.0.0.1:0"), ("probes", "false"), ("commit_interval", "5ms")];
    let settings = settings
        .iter()
        .fold(Settings::new(), |all, (name, value)| all.set(name, value, "the test"));
    let delivered = std::sync::Arc::new(Mutex::new(Vec::new()));
    let service = Service::new(settings).source(script.source());
    let launch = service.run(std::sync::Arc::clone(&delivered), async |_, call| {
        call.lock().unwrap().push(call.message().offset().get());
        Outcome::Done
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let running = runtime.block_on(async { launch.start() }).unwrap();
    let shell = Shell::new();
    let run = |command: &str| {
        shell.json(&format!("{command} --admin {}", running.admin_address().unwrap()))
    };

    run("rules add pause --key k --id pause");
    send_five();
    until("the end", || (run("status")[0]["partitions"][0]["end"] == 5).then_some(()));
    run(&format!("rules add skip --key k --until {value}"));
    run("rules remove pause");
    until("the backlog", || (script.committed(queue) == Some(5)).then_some(()));
    send_five();
    until("the later messages", || (script.committed(queue) == Some(10)).then_some(()));
    delivered.lock().unwrap().clone()
}

#[test]
fn a_rule_until_now_or_earlier_spares_later_messages_with_old_timestamps() {
    assert_eq!(delivered_after_skipping("now"), [5, 6, 7, 8, 9]);
    assert_eq!(delivered_after_skipping("2h"), [5, 6, 7, 8, 9]);
}

#[test]
fn a_rule_still_follows_timestamps_and_a_future_one_covers_later_messages() {
    assert_eq!(delivered_after_skipping("1970-01-01T00:00:01Z"), Vec::from_iter(0..10));
    assert_eq!(delivered_after_skipping("+10m"), [0; 0]);
}
