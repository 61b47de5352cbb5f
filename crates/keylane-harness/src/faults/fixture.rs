//! The traits that an adaptor's tests implement to run the fault matrix.

use std::collections::BTreeMap;
use std::time::Duration;

use keylane_source::{Message, QueueId, SeekTo};

use super::{Diagnosis, Fault, HealthSample, Ledger, Proxy, Target};

/// A broker cluster with an empty topic and a new group, for one case. The group's members connect
/// through the proxy, and the fixture's own clients bypass it.
pub trait Fixture {
    /// The consumer under test.
    type Member: Member;

    /// The proxy between members and brokers.
    fn proxy(&self) -> &Proxy;

    /// The topic's queues: at least three, and one of them on the proxy's last server.
    fn queues(&self) -> Vec<QueueId>;

    /// Stores the messages, with key, payload and timestamp. Offsets count from 0 without gaps.
    fn produce(&self, messages: &[Message]);

    /// The group's committed offsets, read from the brokers. Omits queues that have none.
    fn committed(&self) -> BTreeMap<QueueId, u64>;

    /// Starts a consumer whose listener calls [`Ledger::handled`] with the number `member`.
    fn start(&self, member: u32, from: SeekTo, ledger: &Ledger) -> Self::Member;

    /// Returns the phrases that a health problem must contain while this fault stalls a queue.
    fn diagnosis(&self, target: &Target, fault: Fault) -> Diagnosis;

    /// Whether members share the queues. `false` for a fixed assignment.
    fn rebalances(&self) -> bool {
        true
    }

    /// Whether brokers find offsets by timestamp. If not, only a timestamp after the last message
    /// is tested.
    fn indexes_timestamps(&self) -> bool {
        true
    }

    /// Moves queues to other brokers, if the cluster can.
    fn move_leaders(&self) {}

    /// Checks the members' writes, such as outputs or dead letters, after all messages are
    /// committed.
    ///
    /// # Errors
    ///
    /// Describes what is missing, duplicated or out of order.
    fn check_writes(&self, _ledger: &Ledger) -> Result<(), String> {
        Ok(())
    }
}

/// A callback for [`Member::on_next_revoke`].
pub type Hook = Box<dyn FnOnce() + Send>;

/// A running consumer.
pub trait Member {
    /// Returns the consumer's current health.
    fn health(&self) -> HealthSample;

    /// Calls `hook` when the next revocation starts, before its last commit.
    fn on_next_revoke(&self, hook: Hook);

    /// Stops the consumer. Its final commit is allowed to fail.
    fn stop(self, timeout: Duration);
}
