//! Outputs that cannot be stored, and the other queues' share of the byte budget.

use super::*;

const BUDGET: usize = 1 << 20;
const OUTPUT: usize = 32 << 10;

#[test]
fn one_queues_unstored_outputs_stop_no_other_queue_and_stay_bounded() {
    let topics = Topics::new(Script::new());
    topics.script.assign(q(1));
    topics.outputs.go_away(&down());
    let listener = listen::handler(|message: &Message| match message.queue() == q(0) {
        true => Outcome::DoneWith(vec![Output::to("out").with_payload(vec![0; OUTPUT])]),
        false => Outcome::Done,
    });
    let builder = topics.builder().in_flight_max(200).in_flight_bytes_max(BUDGET);
    let consumer = builder.commit_interval(MS).start(listener).unwrap();
    topics.produce(&["ann"; 1_000]);
    wait_until_finished(&consumer, 100);
    let batches = topics.outputs.batches();
    eventually("another failed batch", || topics.outputs.batches() > batches);
    for _ in 0..1_000 {
        topics.script.produce(q(1), "bob", "payload");
    }
    eventually("the other queue", || topics.script.committed(q(1)) == Some(1_000));
    // The stuck queue fills the budget, and then finishes only what it has admitted by then.
    let stuck = consumer.metrics().succeeded - 1_000;
    assert!(stuck <= (BUDGET / OUTPUT) as u64 + 200, "{stuck}");
    topics.outputs.come_back();
    eventually("the stuck queue", || topics.script.committed(q(0)) == Some(1_000));
    consumer.stop(PATIENCE).unwrap();
}
