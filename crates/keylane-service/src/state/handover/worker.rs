//! The thread that makes the handover's requests to the brokers, and watches the group for outsiders.
//!
//! An *outsider* is a member that takes no part in the handover: a Java client, an older release, or a
//! member without this state topic. It repeats messages without voiding their record.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use keylane::source::{SourceError, TopicClient};
use keylane::{Position, QueueId};

use super::keeper::Lookup;
use super::ledger::{self, Evidence, Records, Token, Witness};
use super::{Shared, member_mark, read_slot, write_slot};
use crate::state::link::Link;
use crate::state::record::Record;
use crate::state::{Clients, millis, now_ms};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same after a failure, which may have kept this thread from commits for a timeout.
const CHECK_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// How long a new owner waits for the topic before it repeats the queue's messages.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum Job {
    /// With the time at which the member had the lock.
    Inspect(Lookup, Instant),
    Seal(QueueId, Token),
    CheckMembers,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    link: Arc<Link>,
    client: Result<Box<dyn TopicClient>, SourceError>,
    /// A consumed topic, and the queue of it whose broker is asked for the members.
    watched: (String, Option<QueueId>),
    max_age: Duration,
    has_outsider: bool,
    /// An outsider was seen, and the topic has no record of that from after it has left.
    owes_sighting: bool,
    /// When the latest attempt to read the topic to its end began, and whether it succeeded.
    synced: Option<(Instant, bool)>,
}

impl Worker {
    pub(super) fn new(
        (shared, link): (Arc<Shared>, Arc<Link>),
        clients: Clients,
        topic: String,
        max_age: Duration,
    ) -> Self {
        Self {
            shared,
            link,
            client: clients().map_err(|error| SourceError::retryable(error.to_string())),
            watched: (topic, None),
            max_age,
            has_outsider: false,
            owes_sighting: false,
            synced: None,
        }
    }

    pub(super) fn run(mut self, jobs: &Receiver<Job>) {
        let (mut check_at, mut has_failed) = (Instant::now(), false);
        loop {
            match jobs.recv_timeout(check_at.saturating_duration_since(Instant::now())) {
                Ok(Job::Inspect(lookup, locked_at)) => self.inspect(lookup, locked_at),
                Ok(Job::Seal(queue, token)) => self.seal(queue, token),
                // Each check of a hung broker would delay the commits of all other queues.
                Ok(Job::CheckMembers) if has_failed => {}
                Ok(Job::CheckMembers) => check_at = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() >= check_at {
                has_failed = self.watch().is_err();
                let pause = if has_failed { CHECK_AFTER_FAILURE } else { CHECK_EVERY };
                check_at = Instant::now() + pause;
            }
        }
    }

    fn with_client<T>(
        &mut self,
        call: impl FnOnce(&mut dyn TopicClient, &str) -> Result<T, SourceError>,
    ) -> Result<T, SourceError> {
        let client = self.client.as_mut().map_err(|error| error.clone())?;
        call(&mut **client, &self.link.location().group)
    }

    fn inspect(&mut self, lookup: Lookup, locked_at: Instant) {
        let mut inspection = Inspection { worker: self, queue: lookup.queue, locked_at };
        let result = ledger::inherit(lookup.committed.map(|it| it.get()), &mut inspection);
        if let Ok(Err(Some(why))) = result.as_ref().map(|it| it.record.as_ref()) {
            log::info!("{}: repeating all messages from the committed offset: {why}", lookup.queue);
        }
        self.shared.update(|keeper| keeper.inspected(lookup, result.map_err(advise), now_ms()));
    }

    fn seal(&mut self, queue: QueueId, token: Token) {
        if self.shared.keeper.lock().wants_seal(queue, token) {
            let result = self.with_client(|client, group| write_slot(client, group, queue, token));
            self.shared.update(|keeper| keeper.sealed(queue, token, result.map_err(advise)));
        }
    }

    fn watch(&mut self) -> Result<(), SourceError> {
        let (topic, known) = (self.watched.0.clone(), self.watched.1.take());
        let first = |client: &mut dyn TopicClient, _: &str| {
            let queue = client.queue_ids(&topic)?.first().copied();
            queue.ok_or_else(|| SourceError::retryable("the topic has no queue"))
        };
        let queue = known.map_or_else(|| self.with_client(first), Ok)?;
        self.check_members(queue)?;
        self.watched.1 = Some(queue);
        Ok(())
    }

    fn check_members(&mut self, queue: QueueId) -> Result<(), SourceError> {
        let members = self.with_client(|client, group| client.members(group, queue))?;
        let mark = member_mark(&self.link.location().topic);
        let outsider = members.iter().find(|id| !id.ends_with(&mark));
        if let (Some(id), false) = (outsider, self.has_outsider) {
            log::warn!(
                "the member {id:?} does not use this state topic; while it is in the group, a \
                 restart or rebalance repeats all messages from the committed offset, and no \
                 crash is counted"
            );
        }
        self.has_outsider = outsider.is_some();
        self.shared.keeper.lock().set_outsider(self.has_outsider);
        if self.has_outsider {
            self.owes_sighting = true;
            self.link.send(&Record::Outsider {});
        } else if self.owes_sighting && self.link.problem().is_none() {
            self.owes_sighting = self.link.store(&Record::Outsider {}, CHECK_EVERY).is_err();
        }
        Ok(())
    }
}

fn advise(error: SourceError) -> SourceError {
    let advice = "if the broker is up and refuses this, set handover_max_age = false";
    SourceError::retryable(format!("the handover's token: {error}; {advice}"))
}

struct Inspection<'a> {
    worker: &'a mut Worker,
    queue: QueueId,
    locked_at: Instant,
}

impl Evidence for Inspection<'_> {
    fn slot(&mut self) -> Result<Token, SourceError> {
        let queue = self.queue;
        self.worker.with_client(|client, group| read_slot(client, group, queue))
    }

    fn has_only_insiders(&mut self) -> bool {
        self.worker.check_members(self.queue).is_ok() && !self.worker.owes_sighting
    }

    fn records(&mut self) -> (Option<Records>, bool) {
        let Worker { link, synced, .. } = &mut *self.worker;
        // One marker serves all queues that were locked before it was written.
        let (_, is_complete) = *synced.insert(match *synced {
            Some(earlier) if earlier.0 >= self.locked_at => earlier,
            _ => {
                let stored = || link.store(&Record::Marker {}, SYNC_TIMEOUT).is_ok();
                (Instant::now(), link.problem().is_none() && stored())
            }
        });
        (link.view().ledger.get(&self.queue.to_string()), is_complete)
    }

    fn is_recent(&mut self, time_ms: i64) -> bool {
        now_ms().abs_diff(time_ms) <= millis(self.worker.max_age).unsigned_abs()
    }

    fn has(&mut self, witness: Witness) -> bool {
        let (queue, Some(from)) = (self.queue, Position::new(witness.offset)) else { return false };
        let fetch = self.worker.with_client(|client, _| client.read(queue, from));
        let fetch = fetch.inspect_err(|error| log::warn!("check the record of {queue}: {error}"));
        fetch.is_ok_and(|fetch| fetch.messages.first().map(Witness::of) == Some(witness))
    }
}
