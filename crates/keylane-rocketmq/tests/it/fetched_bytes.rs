//! Each message crosses the wire once, however slow the listener is.

use std::time::Duration;

use keylane::{Consumer, Outcome, listen};
use keylane_rocketmq::RocketMqSource;

use crate::broker::Put;
use crate::engine::{STOP, until};
use crate::member::{cluster, config, on_broker};

#[test]
fn paused_queues_fetch_no_message_twice() {
    const QUEUES: usize = 16;
    const EACH: usize = 8;
    let cluster = cluster(QUEUES);
    for number in 0..QUEUES * EACH {
        let message = Put::new(vec![b'x'; 10_000]).with("__SHARDINGKEY", &number.to_string());
        cluster.put("a", "t", number % QUEUES, message);
    }
    // Model the default check interval and 1 s calls, scaled to 6 % of the time.
    let (check_every, call) = (Duration::from_millis(54), Duration::from_millis(60));
    let source = RocketMqSource::new(config(&cluster).check_every(check_every).pull_messages(1));
    let listener = listen::each(move |_, _| {
        std::thread::sleep(call);
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(source.unwrap()).shards(8).in_flight_max(16);
    let consumer = builder.start(listener).unwrap();
    until("everything is handled", || match consumer.metrics().succeeded {
        handled if handled == (QUEUES * EACH) as u64 => Ok(()),
        handled => Err(handled.to_string()),
    });
    consumer.stop(STOP).unwrap();
    let (fetched, stored) = on_broker(&cluster, |a| {
        let one_queue =
            |log: &crate::broker::Log| log.read("t", 0, 0, (EACH, usize::MAX), &[]).0.len();
        (a.pulled_bytes, a.topics["t"].iter().map(one_queue).sum::<usize>())
    });
    assert_eq!(fetched, stored, "{:.2} bytes fetched per byte", fetched as f64 / stored as f64);
}
