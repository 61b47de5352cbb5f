//! A thread that makes the handover's requests to the brokers, and watches the group for outsiders.
//!
//! An *outsider* is a member that takes no part in the handover: a Java client, an older release,
//! or a member without this state topic. An outsider redelivers messages without invalidating the
//! record that lists those messages as finished. A *sighting* is a record that says that an
//! outsider was seen.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError};
use parking_lot::Mutex;

use super::keeper::{Lookup, PUBLISH_TIMEOUT};
use super::last_read::LastRead;
use super::ledger::{self, Inheritance, QueueRecord, TakeoverQueries, Witness};
use super::reader::{self, Search, Topic};
use super::record::Record;
use super::requests::Requests;
use super::stream::{Stream, Streams};
use super::token::{Token, hint_slot, token_slot};
use super::writer::{Outcome, Place};
use super::{Shared, member_mark, millis};
use crate::Config;
use crate::client::now_ms;
use crate::config::StateTopic;
use crate::source::fetch::witness::Witnesses;
use crate::source::locks::UnlockHolds;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// If a check for members without the state topic fails, the next check waits this long. The delay
/// is needed because a failed check may have blocked this thread's commits for a whole timeout.
const CHECK_AFTER_FAILURE: Duration = Duration::from_secs(10);

pub(super) enum Job {
    /// Determines what the queue's new owner may inherit. The member held the lock at the given
    /// time.
    Inspect(Lookup, Instant),
    /// Writes a record's location and its token to the broker. See
    /// [`Action::Seal`](super::keeper::Action::Seal).
    Seal(QueueId, Token, Option<u64>),
    /// Fingerprints the message at this offset, and publishes the record with that fingerprint.
    Witness(QueueId, QueueRecord, u64),
    CheckMembers,
}

impl Job {
    pub(super) fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Inspect(Lookup { queue, .. }, _)
            | Self::Seal(queue, ..)
            | Self::Witness(queue, ..) => Some(*queue),
            Self::CheckMembers => None,
        }
    }
}

/// The state that all workers share. A worker holds the mutexes during a request, so that one
/// request serves all workers.
pub(super) struct Context {
    shared: Arc<Shared>,
    holds: UnlockHolds,
    witnesses: Witnesses,
    requests: Arc<dyn Requests>,
    group: String,
    topic: StateTopic,
    max_age: Duration,
    streams: Streams,
    outsiders: Mutex<Outsiders>,
    /// The result of writing the latest marker record (a read barrier in the state topic), and when
    /// it was sent.
    marker: Mutex<Option<(Instant, Outcome)>>,
    /// The marker that was read last, and when the broker stored it.
    marker_time: Mutex<Option<(Place, i64)>>,
    search: Mutex<Option<Search>>,
}

#[derive(Default)]
struct Outsiders {
    is_present: bool,
    /// Whether a member without the state topic was seen, and still has to be recorded. The flag is
    /// cleared once a `Record::Outsider` is stored after that member has left.
    has_unrecorded_sighting: bool,
    /// When a `Record::Outsider` was last stored for a member without the state topic that had
    /// already left the group.
    recorded_at: Option<Instant>,
    /// When the latest successful check of the members began, by broker.
    checked_at: HashMap<Option<&'static str>, Instant>,
}

impl Context {
    pub(super) fn new(
        shared: Arc<Shared>,
        holds: UnlockHolds,
        witnesses: Witnesses,
        requests: Arc<dyn Requests>,
        config: &Config,
        topic: &StateTopic,
    ) -> Self {
        let (group, topic, max_age) =
            (config.group.clone(), topic.clone(), config.handover_max_age);
        Self {
            shared,
            holds,
            witnesses,
            requests,
            group,
            topic,
            max_age,
            streams: Streams::new(config),
            outsiders: Mutex::default(),
            marker: Mutex::default(),
            marker_time: Mutex::default(),
            search: Mutex::default(),
        }
    }

    fn advise(&self, error: &SourceError) -> SourceError {
        let fix = match self.topic.is_of_service {
            true => "set handover_max_age = false",
            false => "remove the setting state_topic",
        };
        SourceError::retryable(format!(
            "the handover's token: {error}; if the broker is up and refuses this, {fix}"
        ))
    }

    /// Frees the records that were read for a rebalance.
    fn drop_old_search(&self) {
        if let Some(mut search) = self.search.try_lock() {
            search.take_if(|it| it.has_expired());
        }
    }

    /// Returns the location of a marker record (a read barrier). The marker must have been sent
    /// after the time `locked_at`, and after the last `Record::Outsider`. If the latest marker is
    /// too old, a new marker is written.
    fn marker(&self, locked_at: Instant) -> Outcome {
        let since = self.outsiders.lock().recorded_at.max(Some(locked_at));
        let mut latest = self.marker.lock();
        latest.take_if(|(at, _)| Some(*at) < since);
        let store = || self.shared.writer.store(&Record::Marker {}, PUBLISH_TIMEOUT);
        latest.get_or_insert_with(|| (Instant::now(), store())).1.clone()
    }

    /// Returns the time of the state topic's broker at some moment after `locked_at`. A member's own
    /// clock can be wrong by more than a record may be old.
    fn broker_time_ms(&self, locked_at: Instant) -> Result<i64, SourceError> {
        let marker = self.marker(locked_at)?;
        let mut known = self.marker_time.lock();
        if let Some((place, time_ms)) = *known
            && place == marker
        {
            return Ok(time_ms);
        }
        let topic = Topic { requests: &*self.requests, group: &self.group, marker };
        let time_ms = topic.marker_time_ms()?;
        *known = Some((marker, time_ms));
        Ok(time_ms)
    }
}

pub(super) struct Worker {
    context: Arc<Context>,
}

impl Worker {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context }
    }

    pub(super) fn run(self, jobs: &Receiver<Job>, watched_topic: Option<String>) {
        let (mut check_at, mut has_failed) = (Instant::now(), false);
        loop {
            match jobs.recv_timeout(check_at.saturating_duration_since(Instant::now())) {
                Ok(Job::Inspect(lookup, locked_at)) => self.inspect(lookup, locked_at),
                Ok(Job::Seal(queue, token, hint)) => self.seal(queue, token, hint),
                Ok(Job::Witness(queue, record, offset)) => self.publish(queue, record, offset),
                // Skip the check if the previous check has failed. If the broker is hung, each
                // check would delay the commits of all other queues.
                Ok(Job::CheckMembers) if has_failed => {}
                Ok(Job::CheckMembers) => check_at = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() >= check_at {
                has_failed = watched_topic.as_ref().is_some_and(|it| self.watch(it).is_err());
                let pause = if has_failed { CHECK_AFTER_FAILURE } else { CHECK_EVERY };
                check_at = Instant::now() + pause;
                self.context.drop_old_search();
            }
        }
    }

    fn inspect(&self, lookup: Lookup, locked_at: Instant) {
        let mut inspection = Inspection { worker: self, queue: lookup.queue, locked_at };
        let result = ledger::inherit(lookup.committed.map(|it| it.get()), &mut inspection);
        let result = result.map_err(|error| self.context.advise(&error));
        if let Ok(inheritance) = &result {
            self.pass_on_last_read(lookup.queue, inheritance, locked_at);
        }
        self.context.shared.update(|keeper| keeper.inspected(lookup, result, now_ms()));
    }

    /// Has the queue's first pull check that the previous owner's last message is still there.
    fn pass_on_last_read(&self, queue: QueueId, inheritance: &Inheritance, locked_at: Instant) {
        let Some(stamp) = inheritance.last_read.and_then(LastRead::stamp) else { return };
        let checked = inheritance.record.as_ref().ok().and_then(|record| record.witness);
        let is_verified = checked.is_some_and(|witness| witness.offset >= stamp.offset.get());
        self.context.witnesses.inherit(queue, stamp, is_verified, locked_at);
    }

    fn seal(&self, queue: QueueId, token: Token, hint: Option<u64>) {
        let Context { shared, holds, requests, .. } = &*self.context;
        // Take the hold before checking that the seal is wanted. Either the check sees that the
        // queue was released, or the source thread sees the hold.
        let hold = holds.hold(queue);
        let write = |slot, value| {
            let is_wanted = shared.keeper.lock().wants_seal(queue, token);
            if is_wanted { requests.write_slot(slot, value) } else { Ok(()) }
        };
        let result = match hint {
            Some(hint) => write(hint_slot(queue), hint + 1).map(|()| token),
            None => Ok(token.voided()),
        };
        let result = result.and_then(|value| write(token_slot(queue), value.into()));
        let result = result.map_err(|error| self.context.advise(&error));
        drop(hold);
        shared.update(|keeper| keeper.sealed(queue, token, result));
    }

    /// Reads and fingerprints the message at `offset`. Returns `None` if the queue has no message
    /// there.
    fn read_witness(&self, queue: QueueId, offset: u64) -> Result<Option<Witness>, SourceError> {
        let requests = &self.context.requests;
        let page = requests.pull(queue, offset, "*", 1)?;
        // An empty response below the queue's end does not prove that the message is gone, because
        // a replica can have a message and still not serve it.
        if page.next == offset && !requests.end(queue).is_ok_and(|end| end <= offset) {
            return Err(SourceError::retryable(format!(
                "{queue}: offset {offset} is not readable"
            )));
        }
        Ok(page.messages.first().map(Witness::of).filter(|it| it.offset == offset))
    }

    fn publish(&self, queue: QueueId, mut record: QueueRecord, offset: u64) {
        let (shared, token) = (&self.context.shared, record.token);
        // After reading the new message, check that the previously fingerprinted message is
        // unchanged. That proves that the queue was not replaced before the new message was read.
        let earlier = record.witness.filter(|it| it.offset >= record.offset);
        let witness = self.read_witness(queue, offset).and_then(|witness| match earlier {
            Some(it) if self.read_witness(queue, it.offset)? != earlier => Ok(None),
            _ => Ok(witness),
        });
        let error = match witness {
            Ok(Some(witness)) => {
                record.witness = Some(witness);
                shared.keeper.lock().witnessed(queue, token, witness);
                return shared.publish(record);
            }
            Ok(None) => SourceError::fatal(format!("{queue} has lost messages that were read")),
            Err(error) => error,
        };
        shared.fail(record.queue, token, error);
    }

    fn watch(&self, topic: &str) -> Result<(), SourceError> {
        let queue = self.context.requests.first_queue(topic);
        queue.map_or(Ok(()), |queue| self.check_members(queue, Instant::now()).map(drop))
    }

    /// Returns whether all current members use the state topic. Any former member that did not use
    /// the topic must also have been recorded there. The result comes from a check that began after
    /// the time `since`.
    fn check_members(&self, queue: QueueId, since: Instant) -> Result<bool, SourceError> {
        let context = &self.context;
        let mut outsiders = context.outsiders.lock();
        if outsiders.checked_at.get(&queue.broker()).is_some_and(|at| *at >= since) {
            return Ok(!outsiders.has_unrecorded_sighting);
        }
        let started_at = Instant::now();
        let members = context.requests.members(queue)?;
        let mark = member_mark(&self.context.topic.name);
        let outsider = members.iter().find(|id| !id.ends_with(&mark));
        if let (Some(id), false) = (outsider, outsiders.is_present) {
            log::warn!(
                "the member {id:?} does not use this state topic; while it is in the group, a \
                 restart or rebalance resumes at the committed offset, and no crash is counted"
            );
        }
        outsiders.is_present =
            outsider.is_some() || context.shared.is_unlocked.load(Ordering::Relaxed);
        self.context.shared.keeper.lock().set_outsider(outsiders.is_present);
        if outsiders.is_present {
            outsiders.has_unrecorded_sighting = true;
            context.shared.writer.send(&Record::Outsider {}, drop);
        } else if outsiders.has_unrecorded_sighting {
            let stored = context.shared.writer.store(&Record::Outsider {}, CHECK_EVERY);
            outsiders.has_unrecorded_sighting = stored.is_err();
            outsiders.recorded_at = stored.ok().map(|_| Instant::now());
        }
        outsiders.checked_at.insert(queue.broker(), started_at);
        Ok(!outsiders.has_unrecorded_sighting)
    }
}

struct Inspection<'a> {
    worker: &'a Worker,
    queue: QueueId,
    locked_at: Instant,
}

impl TakeoverQueries for Inspection<'_> {
    fn slot(&mut self) -> Result<Token, SourceError> {
        self.worker.context.requests.read_slot(token_slot(self.queue)).map(Token::from)
    }

    fn has_only_insiders(&mut self) -> Result<bool, SourceError> {
        self.worker.check_members(self.queue, self.locked_at)
    }

    fn records(&mut self, slot: Token) -> Result<Vec<QueueRecord>, SourceError> {
        let (context, queue) = (&self.worker.context, self.queue.to_string());
        let marker = context.marker(self.locked_at)?;
        let topic = Topic { requests: &*context.requests, group: &context.group, marker };
        if let Some(hint) = context.requests.read_slot(hint_slot(self.queue))?.checked_sub(1)
            && let Some(records) = reader::follow(&topic, &queue, slot, hint)?
        {
            return Ok(records);
        }
        let mut search = context.search.lock();
        search.take_if(|it| !it.covers(marker));
        search.get_or_insert_with(|| Search::new(marker)).find(&topic, &queue, slot)
    }

    fn reads(&self, stream: Stream) -> bool {
        self.worker.context.streams.of(self.queue) == stream
    }

    fn is_recent(&mut self, stored_ms: i64) -> Result<bool, SourceError> {
        let context = &self.worker.context;
        let age_ms = context.broker_time_ms(self.locked_at)?.abs_diff(stored_ms);
        Ok(age_ms <= millis(context.max_age).unsigned_abs())
    }

    fn has(&mut self, witness: Witness) -> Result<bool, SourceError> {
        Ok(self.worker.read_witness(self.queue, witness.offset)? == Some(witness))
    }
}

#[cfg(test)]
mod tests;
