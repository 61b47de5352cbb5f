//! The finished messages form more ranges than a periodic commit can list.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

/// Every second one is stuck, under a key of its own.
const MESSAGES: u64 = 6_000;

#[test]
fn a_join_and_a_stop_repeat_none_of_thousands_of_finished_ranges() {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 1);
    let put = |key: &str| cluster.put("a", "t", 0, Put::new("m").with("__SHARDINGKEY", key));
    for number in 0..MESSAGES {
        put(&if number % 2 == 0 { format!("stuck-{number}") } else { "fine".to_owned() });
    }
    let finished = Arc::new(AtomicU64::new(0));
    let start = |id: &str| {
        let finished = Arc::clone(&finished);
        let listener = listen::each(move |message: &Message, _| {
            if message.key() != Some(b"fine") {
                return Ok(Outcome::RetryAfter(Duration::from_secs(3_600)));
            }
            finished.fetch_add(1, Ordering::Relaxed);
            Ok(Outcome::Done)
        });
        let config = member::config(&cluster).state_topic("state").client_id(id);
        builder(&config).shards(2).start(listener).unwrap()
    };
    // The healthy messages share one key, so any repeat precedes the new message.
    let catch_up = |member: &Consumer, expected: u64| {
        let end = put("fine").unsigned_abs() + 1;
        until_so("the new message is finished", || {
            let metrics = member.metrics();
            metrics.succeeded + metrics.finished_before == end - MESSAGES / 2
        });
        assert_eq!(finished.load(Ordering::Relaxed), MESSAGES / 2 + expected);
    };

    let first = start("m2");
    catch_up(&first, 1);
    // The queue moves to the member whose id sorts first.
    let second = start("m1");
    until_reading(&second);
    catch_up(&second, 2);
    first.stop_gracefully(STOP).unwrap();
    let report = second.stop_gracefully(STOP).unwrap();
    assert_eq!(report.redelivered, 0, "{report}");
    catch_up(&start("m3"), 3);
}
