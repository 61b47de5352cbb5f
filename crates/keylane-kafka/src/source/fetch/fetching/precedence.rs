//! Prevents the starvation of partitions that full fetch responses leave out. A state machine
//! without clock or I/O.
//!
//! A broker fills a response in the order of the request, and exceeds a size limit only for the
//! first partition that has data. librdkafka rotates that order, but restarts the rotation whenever
//! its queue has been full, so the same partitions can be left out indefinitely.
//!
//! Once a partition has waited too long, a *catch-up round* starts for its leader. During the
//! round, no further partition of that broker starts to fetch, and each partition that receives
//! messages is left out of the following requests. The round ends when all starved partitions have
//! received messages.

use std::collections::HashMap;
use std::time::Duration;

use keylane_source::QueueId;

use super::slot::{Claim, Fetched, State};

/// How long a starved partition waits at least before a catch-up round starts. In such a round, the
/// leader's other partitions are held back so that the starved partition gets messages. The wait is
/// also at least twice `fetch.wait.max.ms`, because a round can end with an empty fetch that lasts
/// `fetch.wait.max.ms`.
const WAIT_BEFORE_ROUND_MIN: Duration = Duration::from_millis(200);
/// Each time that a catch-up round brings no messages for a starved partition, the partition waits
/// eight times longer for the next round. The wait grows at most this many times.
const FAILURES_MAX: u32 = 3;
/// The cap on the measured time between two responses. A longer time indicates an outage or a lack
/// of traffic, rather than a slow connection.
const GAP_MAX: Duration = Duration::from_secs(5);

/// How long a lagging partition has been in fetch requests without receiving messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wait {
    time: Duration,
    /// How much the leader has returned for other partitions during this wait, measured as memory
    /// inside librdkafka.
    passed: usize,
    failures: u32,
    is_looked_up: bool,
    role: Option<Role>,
}

impl Wait {
    pub(super) fn is_awaited(self) -> bool {
        self.role == Some(Role::Awaited)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Awaited,
    Served,
}

#[derive(Debug, Default)]
struct Leader {
    /// How much was read from this leader since the fetches were last planned, measured as memory
    /// inside librdkafka.
    read: usize,
    /// The time since the leader's last response with messages. `gap` is the time between the last
    /// two such responses.
    silence: Duration,
    gap: Duration,
    /// The time since the leader's catch-up round last made progress. Progress is a full response,
    /// or messages for a starved partition. `None` if no round is running.
    round: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Precedence {
    response: usize,
    wait_before_round: Duration,
    timeout: Duration,
    leaders: HashMap<Option<i32>, Leader>,
}

impl Precedence {
    pub(super) fn new(response: usize, fetch_wait: Duration, timeout: Duration) -> Self {
        let wait_before_round = WAIT_BEFORE_ROUND_MIN.max(2 * fetch_wait);
        Self { response, wait_before_round, timeout, leaders: HashMap::new() }
    }

    /// Records what was read since the last plan.
    pub(super) fn observe(&mut self, claims: &mut [Claim], elapsed: Duration) {
        self.leaders.values_mut().for_each(|leader| leader.read = 0);
        for claim in claims.iter() {
            self.leaders.entry(claim.leader).or_default().read += claim.slot.read.unwrap_or(0);
        }
        for leader in self.leaders.values_mut() {
            leader.round = leader.round.map(|time| time + elapsed);
            leader.silence += elapsed;
            if leader.read > 0 {
                leader.gap = std::mem::take(&mut leader.silence).min(GAP_MAX);
            }
            // A full response restarts the timeout of the catch-up round. The round cannot last
            // indefinitely, because each partition that fills a response is then left out of the
            // requests.
            if leader.read >= self.response / 2 {
                leader.round = leader.round.and(Some(Duration::ZERO));
            }
        }
        for Claim { leader, lag, slot, .. } in claims {
            let leader = self.leaders.entry(*leader).or_default();
            if slot.read.is_some() {
                if slot.wait.is_awaited() {
                    leader.round = leader.round.and(Some(Duration::ZERO));
                }
                slot.wait = Wait { role: leader.round.and(Some(Role::Served)), ..Wait::default() };
            } else if slot.is_open() && *lag > Some(0) {
                slot.wait.time += elapsed;
                slot.wait.passed = slot.wait.passed.saturating_add(leader.read);
            }
        }
    }

    /// Whether the partition has received nothing because other partitions filled the responses.
    pub(super) fn is_crowded_out(&self, wait: Wait) -> bool {
        wait.passed >= self.response && wait.failures == 0
    }

    pub(super) fn has_round(&self, leader: Option<i32>) -> bool {
        self.leaders.get(&leader).is_some_and(|leader| leader.round.is_some())
    }

    /// Returns the overdue partitions whose lag may be due to an open transaction. Only an end
    /// offset lookup can show whether a transaction is the cause.
    pub(super) fn take_lookups(&self, claims: &mut [Claim]) -> Vec<QueueId> {
        let mut queues = Vec::new();
        for claim in claims.iter_mut().filter(|it| it.slot.fetched == Fetched::End) {
            if self.is_overdue(claim) && !std::mem::replace(&mut claim.slot.wait.is_looked_up, true)
            {
                queues.push(claim.queue);
            }
        }
        queues
    }

    /// Starts and ends catch-up rounds, and stops each partition from fetching once it has received
    /// messages in the current round. One call never both ends a leader's round and starts its next
    /// round, so the stopped partitions can fetch between two rounds.
    pub(super) fn enforce(&mut self, claims: &mut [Claim]) {
        let is_readable = |it: &Claim| it.slot.is_open() && it.slot.fetched != Fetched::End;
        let mut needed = Vec::new();
        for claim in claims.iter().filter(|it| it.slot.wait.passed > 0 && is_readable(it)) {
            let needs_round = match claim.slot.wait.role {
                Some(role) => role == Role::Awaited,
                None => self.is_overdue(claim),
            };
            if needs_round && !needed.contains(&claim.leader) {
                needed.push(claim.leader);
            }
        }
        for (id, leader) in &mut self.leaders {
            leader.round = match leader.round {
                _ if !needed.contains(id) => None,
                Some(time) => (time < self.timeout + 2 * leader.gap).then_some(time),
                None => Some(Duration::ZERO),
            };
        }
        for claim in claims {
            let wait = claim.slot.wait;
            let is_left_out = (wait.passed > 0 && wait.failures == 0) || self.is_overdue(claim);
            match (wait.role, self.has_round(claim.leader)) {
                (None, true) if is_left_out && is_readable(claim) => {
                    claim.slot.wait.role = Some(Role::Awaited);
                }
                (Some(Role::Served), true) => claim.slot.state = State::Held,
                (Some(Role::Awaited), false) if claim.slot.is_open() => {
                    let failures = (wait.failures + 1).min(FAILURES_MAX);
                    claim.slot.wait = Wait { failures, ..Wait::default() };
                }
                (_, false) => claim.slot.wait.role = None,
                (_, true) => {}
            }
        }
    }

    fn is_overdue(&self, claim: &Claim) -> bool {
        let Wait { time, passed, failures, .. } = claim.slot.wait;
        passed >= self.response && time >= self.wait_before_round * 8_u32.pow(failures)
    }
}
