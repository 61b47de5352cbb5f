//! Deployments of Keylane beside each broker's usual client: no duplicates and no overlapping calls.

use std::time::Duration;

use xtask::brokers::{Broker, Place};

use super::shell::{cargo, must_pass, must_pass_within};
use super::{Depth, Done};
use crate::integration::{variable, with_broker};
use crate::outcome::Ended;

const LIMIT: Duration = Duration::from_secs(15 * 60);

pub(super) fn run(_: Depth) -> Ended<Done> {
    // Calls sleep, so an unoptimized build is enough.
    let engine =
        |verb| cargo(&[verb, "--locked", "-p", "xtask-engine", "--features", "kafka,rocketmq"]);
    must_pass(engine("build"))?;
    let compare = |broker: Broker| {
        with_broker(&format!("handover-{}", broker.name()), Place::usual(broker), |running, _| {
            let mut peers = engine("run");
            peers.args(["--", "peers", broker.name(), "--what", "handover"]);
            peers.env(variable(running), &running.address);
            must_pass_within(peers, LIMIT)
        })
    };
    // Both run, so that one failure does not hide the other table.
    let (rocketmq, kafka) = (compare(Broker::Rocketmq), compare(Broker::Kafka));
    rocketmq.and(kafka)
}
