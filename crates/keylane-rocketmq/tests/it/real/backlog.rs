//! A proxy discards the responses that follow a large one on the same connection.

use std::time::{Duration, Instant};

use keylane_rocketmq::Outgoing;
use keylane_source::{Source, SourceEvent};

use super::real;
use crate::member::{Member, commit};

/// Long enough that only a discarded response times out.
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn no_pull_of_a_backlog_times_out() {
    let real = real(8);
    let batch: Vec<_> = (0..500).map(|_| Outgoing::new("x".repeat(1_000))).collect();
    for index in 0..24 {
        real.send(real.queue(index % 8), &batch);
    }
    let mut member = Member::reading(real.config().call_timeout(TIMEOUT), real.route.readable());
    member.read(12_000);
    // A first pull may also be refused and retried, if it overtakes the heartbeat to its broker.
    member.none("timeout", |event| match event {
        SourceEvent::QueueError { error, .. } => error.to_string().contains("no response within"),
        _ => false,
    });
}

/// A check for an offset reset must not return the paused queue's next message.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn no_commit_times_out_while_large_messages_are_paused() {
    let real = real(8);
    let batch: Vec<_> = (0..4).map(|_| Outgoing::new("x".repeat(500_000))).collect();
    for index in 0..16 {
        real.send(real.queue(index % 8), &batch);
    }
    let queues = real.route.readable();
    let mut member = Member::reading(real.config().call_timeout(TIMEOUT), queues);
    for _ in queues {
        let queue = member.fetch().queue;
        member.source.pause(queue);
    }
    let start = Instant::now();
    for tag in (1..).take_while(|_| start.elapsed() < Duration::from_secs(5)) {
        member.source.commit(commit(real.queue(0), 0, tag));
        member.commit_result().1.unwrap();
    }
}
