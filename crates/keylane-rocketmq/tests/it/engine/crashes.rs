//! A message aborts the process until it is isolated, with the evidence in a directory.

use keylane_rocketmq::{Config, Outgoing, RocketMqSource};

use self::processes::{Spec, Supervisor};
use crate::real::real;

#[path = "../../../../keylane/tests/it/crashes/processes.rs"]
mod processes;

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_fatal_message_is_dead_lettered_by_the_sixth_start() {
    let real = real(4);
    let spec = format!("server={};topic={};group={}", real.server, real.topic, real.group);
    let mut member = Supervisor::new("engine::crashes::a_member", &(spec + ";attempts=3"));
    for (index, &queue) in real.route.readable().iter().enumerate() {
        let message = |n| {
            let payload = if (index, n) == (1, 321) { "abort" } else { "fine" };
            Outgoing::new(payload).sharding_key(format!("{index}-{}", n % 50))
        };
        real.send(queue, &(0..500).map(message).collect::<Vec<_>>());
    }
    member.finish(1, 2_000);
    member.assert_found_within_five_crashes();
    assert!(member.starts <= 6 && member.folder().join("marks").is_dir(), "{}", member.describe());
}

/// The entry point of the member's child process, not a test.
#[test]
fn a_member() {
    let Some(spec) = Spec::of_this_process() else { return };
    // With a fixed client id, a restarted member need not wait for its old locks to expire.
    let config = Config::new([spec.get("server")], spec.get("group")).client_id("restarted");
    let config = config.subscribe(spec.get("topic"), "*").retries(false);
    spec.run(vec![RocketMqSource::new(config).unwrap()]);
}
