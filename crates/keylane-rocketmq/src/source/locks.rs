//! The queue locks that this member holds at the brokers.
//!
//! | module | job |
//! | --- | --- |
//! | [`table`] | which locks are held, and when one may be released |
//! | [`names`] | the name under which locks are requested, so that another member with the same client id cannot share them |
//! | [`holds`] | defers a release while another thread writes to the queue's broker |
//! | [`probes`] | proves that this member's unlock is applied, before it locks that queue again |
//! | [`requests`] | the requests, and their safety across a failover |

use std::time::{Duration, Instant};

use keylane_source::{QueueId, QueueLocks};

pub(crate) use holds::UnlockHolds;
use names::LockNames;
use probes::RecentUnlocks;
use requests::LockRequest;
use table::{LockCalls, LockTable};

mod holds;
mod names;
mod probes;
pub(super) mod requests;
mod table;

/// The state of this member's locks.
pub(super) struct Locks {
    calls: LockCalls,
    table: LockTable,
    names: LockNames,
    holds: UnlockHolds,
    recent_unlocks: RecentUnlocks,
    /// Lock requests that are deferred, because this member has not yet decided which client name
    /// to use for locks at their broker.
    unnamed: Vec<LockRequest>,
}

impl Locks {
    pub(super) fn new(
        lease: Duration,
        configured_id: Option<String>,
        unique_id: String,
        holds: UnlockHolds,
    ) -> Self {
        Self {
            calls: LockCalls::new(lease),
            table: LockTable::default(),
            names: LockNames::new(configured_id, unique_id),
            holds,
            recent_unlocks: RecentUnlocks::default(),
            unnamed: Vec::new(),
        }
    }

    /// Returns the interface through which the engine acquires and releases locks.
    pub(super) fn calls(&mut self) -> &mut dyn QueueLocks {
        &mut self.calls
    }

    pub(super) fn holds(&self) -> UnlockHolds {
        self.holds.clone()
    }

    /// Returns whether the engine has ever requested a lock.
    pub(super) fn was_requested(&self) -> bool {
        self.calls.was_used()
    }

    pub(super) fn is_used(&self) -> bool {
        self.table.is_used()
    }

    pub(super) fn granted_at(&self, queue: QueueId) -> Option<Instant> {
        self.table.granted_at(queue)
    }

    pub(super) fn is_releasing(&self) -> bool {
        self.table.has_pending_release()
    }

    /// Returns when the latest unlock was sent, if all pending releases are in flight.
    pub(super) fn unlocks_sent_at(&self) -> Option<Instant> {
        self.table.unlocks_sent_at()
    }

    pub(super) fn handle_disconnect(&mut self, address: &str) {
        self.names.disconnected(address);
    }

    /// Records that the broker lists this member's client id exactly once.
    pub(super) fn handle_listed_alone(&mut self, address: &str) {
        self.names.listed_alone(address);
    }

    /// Records that the broker lists another member with the same client id.
    pub(super) fn handle_twin(&mut self, address: &str) {
        self.names.twin_found(address);
    }
}
