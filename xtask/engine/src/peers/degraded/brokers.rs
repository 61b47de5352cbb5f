//! The temporary cluster that the cases share.
//!
//! One broker is *troubled*: outages and cuts affect it. It is the one that the groups depend on
//! most, which is Kafka's coordinator, or the RocketMQ broker with the state topics.

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "rocketmq")]
mod rocketmq;

use keylane_source::QueueId;

use super::case::{Case, Route};
use super::traffic::Placement;
use crate::brokers::Broker;
use crate::outcome::Ended;

pub(super) trait Brokers: Sync {
    /// Every server that a client on this route connects to. A RocketMQ client starts with the
    /// first.
    fn servers(&self, route: Route) -> Vec<&str>;

    /// The address with which a client starts if there is no relay.
    fn address(&self) -> String;

    fn troubled_address(&self) -> &str;

    fn troubled_pid(&self) -> Ended<u32>;

    /// Starts the troubled broker after its process has ended, and waits until it serves.
    fn start_troubled(&self) -> Ended;

    /// Returns the new topic's queues, and whether each is on the troubled broker.
    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>>;

    /// Creates what an operator would create for the case's group.
    fn prepare_group(&self, group: &str, case: &Case) -> Ended;

    /// Limits the bytes that a group's members may fetch, on a broker that has such a quota.
    fn set_quota(&self, group: &str, megabits: u32) -> Ended;

    /// Appends one message per key to each queue, and waits for the acknowledgements.
    fn send(&self, batches: &[(QueueId, Vec<String>)], payload: &[u8]) -> Ended;
}

/// Starts a cluster with the servers that these cases need.
#[cfg_attr(not(feature = "rocketmq"), expect(unused_variables, reason = "Kafka has one layout"))]
pub(super) fn start(broker: Broker, cases: &[Case]) -> Ended<Box<dyn Brokers>> {
    match broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka => Ok(Box::new(kafka::Kafka::start()?)),
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => Ok(Box::new(rocketmq::RocketMq::start(cases)?)),
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => Err(crate::again::with(missing.name())),
    }
}
