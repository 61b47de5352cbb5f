//! Hands commit metadata over to a queue's next owner. RocketMQ brokers store only an offset. The
//! metadata holds the *list* of messages that are finished above that offset, and the evidence of
//! crashes.
//!
//! The metadata is written as a *record* to the state topic. A *token* at the queue's own broker
//! names the record that is valid. The token is stored in a *slot*: an entry of the group's offset
//! table under an unused queue id. A commit has three steps:
//!
//! 1. Write a [`QueueRecord`] with a new token to the topic.
//! 2. Commit the offset.
//! 3. *Seal* the commit: write the record's location (the *hint*), and then its token, which
//!    invalidates every earlier record. Only now is the commit confirmed.
//!
//! A commit without a list of finished messages *voids* the slot, so that it names no record. That
//! also works while the topic is unavailable. Further commits without a list store only their
//! offset. [`ledger::inherit`] decides whether the next owner trusts a record, and [`Keeper`]
//! orders the steps.
//!
//! Other clients do not update the token. To detect them, a commit with a list *holds back* its
//! offset: it stores one less than the watermark. Another client that reads the queue then finishes
//! at least that message and commits a different offset, which invalidates the list.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{
    Commit, FetchLimits, QueueId, SeekTo, SourceError, SourceEvent, SourceWaker, TopicClient,
    Watermark,
};
use parking_lot::Mutex;

use super::fetch::witness::Witnesses;
use super::locks::UnlockHolds;
use super::queue::Queue;
use super::{Member, random};
use crate::client::now_ms;
use crate::config::StateTopic;
use crate::{Client, Config};
use keeper::{Action, Keeper};
use key_rule::KeyRule;
use ledger::QueueRecord;
use locator::Locator;
use outage::Outage;
use pool::Pool;
use record::Record;
use requests::{Brokers, Requests};
use stream::Streams;
use token::{Token, token_slot};
use worker::{Context, Job};
use writer::Writer;

#[cfg(test)]
mod checker;
mod keeper;
mod key_rule;
mod last_read;
mod ledger;
mod locator;
mod outage;
mod pool;
mod reader;
mod record;
mod requests;
mod stream;
mod tenure;
#[cfg(test)]
mod tests;
mod token;
mod worker;
mod writer;

/// The maximum size of a commit's metadata in bytes, equal to Kafka's default.
pub(super) const METADATA_MAX: usize = 4_096;
/// The same for a queue's last commits. Its record stays within the 64 KiB that members read.
pub(super) const FINAL_METADATA_MAX: usize = 48 << 10;

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), SourceError> {
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    spawned.map(drop).map_err(|error| SourceError::fatal(format!("start {name}: {error}")))
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the client id suffix that identifies the members that use this state topic.
pub(super) fn member_mark(topic: &str) -> String {
    format!("@state-{:08x}", xxhash_rust::xxh3::xxh3_64(topic.as_bytes()) >> 32)
}

/// Invalidates a queue's list of finished messages, which is stored in the state topic.
///
/// # Errors
///
/// The broker is unavailable or denies access.
pub fn withdraw(
    client: &mut dyn TopicClient,
    group: &str,
    queue: QueueId,
) -> Result<(), SourceError> {
    let slot = token_slot(queue);
    let stored = client.committed(group, &[slot])?.pop().flatten();
    if let Some(token) = stored.map(|it| Token::from(it.get())).filter(|it| !it.is_void()) {
        let voided = Watermark::new(token.voided().into()).unwrap_or(Watermark::ZERO);
        client.commit(group, &[(slot, voided)])?;
    }
    Ok(())
}

/// The state that the source thread, the workers and the topic's writer share.
struct Shared {
    keeper: Mutex<Keeper>,
    /// Wakes the source thread, which carries out the keeper's actions.
    waker: SourceWaker,
    writer: Writer,
    /// Whether the engine runs without queue locks. Two members can then read a queue at once. So
    /// this member stores no lists of finished messages, as if it had no state topic.
    is_unlocked: AtomicBool,
    /// The queue, token and error of each record that could not be written. The next poll reports
    /// these failures, because only the source thread knows whether the engine can still retry.
    failed: Mutex<Vec<(String, Token, SourceError)>>,
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut Keeper)) {
        change(&mut self.keeper.lock());
        self.waker.wake();
    }

    fn fail(&self, queue: String, token: Token, error: SourceError) {
        self.failed.lock().push((queue, token, error));
        self.waker.wake();
    }

    fn publish(self: &Arc<Self>, record: QueueRecord) {
        // The writer keeps the callback, so a strong reference would keep its thread running.
        let (shared, queue, token) = (Arc::downgrade(self), record.queue.clone(), record.token);
        self.writer.send(&Record::Queue(record), move |outcome| {
            let Some(shared) = shared.upgrade() else { return };
            match outcome {
                Ok(at) => shared.update(|it| it.published(&queue, token, Ok(at.offset), now_ms())),
                Err(error) => shared.fail(queue, token, error),
            }
        });
    }
}

/// Connects a [`Keeper`] to the source, the state topic and the worker threads.
pub(super) struct Handover {
    shared: Arc<Shared>,
    workers: Pool,
    polled: Vec<SourceEvent>,
    /// Actions that wait for the next poll, because they need the source or its event list.
    deferred: Vec<Action>,
    /// The queues whose committed offset the engine waits for.
    awaited: HashSet<QueueId>,
    /// Consecutive failures of the state topic as a whole.
    outage: Outage,
}

impl Handover {
    pub(super) fn start(
        client: &Client,
        config: &Config,
        topic: &StateTopic,
        waker: SourceWaker,
        holds: UnlockHolds,
        witnesses: Witnesses,
    ) -> Result<Self, SourceError> {
        let mut locator = Locator::new(client.clone(), config, topic);
        let requests: Arc<dyn Requests> =
            Arc::new(Brokers::new(client.clone(), config.group.clone()));
        let writer = Writer::start(config, Arc::clone(&requests), move || locator.locate())?;
        Self::with_writer(config, topic, waker, holds, witnesses, requests, writer)
    }

    fn with_writer(
        config: &Config,
        topic: &StateTopic,
        waker: SourceWaker,
        holds: UnlockHolds,
        witnesses: Witnesses,
        requests: Arc<dyn Requests>,
        writer: Writer,
    ) -> Result<Self, SourceError> {
        let key_rule = KeyRule::new(config.keys.clone(), topic.is_of_service);
        let keeper = Keeper::new(random()).with_key_rule(key_rule);
        let keeper = Mutex::new(keeper.with_streams(Streams::new(config)));
        let (is_unlocked, failed) = Default::default();
        let shared = Arc::new(Shared { keeper, waker, writer, is_unlocked, failed });
        let context = Context::new(Arc::clone(&shared), holds, witnesses, requests, config, topic);
        let workers = Pool::start(context, config.subscriptions[0].0.clone())?;
        let (polled, deferred, awaited, outage) = Default::default();
        Ok(Self { shared, workers, polled, deferred, awaited, outage })
    }

    /// Returns whether the metadata of a commit would be stored now.
    pub(super) fn is_storing(&self) -> bool {
        self.outage.lasting().is_none() && !self.shared.keeper.lock().has_outsider()
    }

    /// Returns the problem that currently prevents commits from storing their lists of finished
    /// messages, if there is one.
    pub(super) fn problem(&self) -> Option<String> {
        let keeper = self.shared.keeper.lock();
        let cause = self.outage.lasting().or(keeper.problem())?;
        Some(format!("a stop or rebalance can repeat messages, because {cause}"))
    }

    /// Tracks outages of the state topic. Time counts towards an outage only while some
    /// broker is reachable. Otherwise a network failure would use up the retries, and the first
    /// commit afterwards would discard its queue's list of finished messages.
    fn watch_outage(&mut self, source: &Member) {
        let has_recovered = match self.shared.writer.problem() {
            Some(error) => {
                if !source.group.reaches_any_broker() {
                    self.outage.postpone();
                }
                self.outage.failed(&error, now_ms());
                false
            }
            None => std::mem::take(&mut self.outage).lasting().is_some(),
        };
        self.shared.keeper.lock().forget_failures(|it| has_recovered || !source.group.reaches(it));
    }

    pub(super) fn poll(
        &mut self,
        source: &mut Member,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        self.act(source, events);
        let wait = if events.len() > before { Duration::ZERO } else { wait };
        let result = source.poll(limits, wait, &mut self.polled);
        self.watch_outage(source);
        let is_failing = self.outage.lasting().is_some() || self.shared.writer.problem().is_some();
        let mut keeper = self.shared.keeper.lock();
        // If a member without the state topic was listed, record that now instead of waiting for a
        // worker's next check. The engine needs to know whether metadata is stored as soon as a
        // queue is revoked, because that decides how it drains the queue.
        if std::mem::take(&mut source.has_listed_outsider) {
            keeper.set_outsider(true);
        }
        source.record_state_topic(is_failing, keeper.has_outsider());
        for event in self.polled.drain(..) {
            match event {
                // Drop a lookup result that the engine no longer waits for. Handling it would reset
                // the queue's handover state while the engine keeps reading.
                SourceEvent::LookedUp { queue, .. } if !self.awaited.contains(&queue) => {}
                event => keeper.observe(event),
            }
        }
        for (queue, token, error) in self.shared.failed.lock().drain(..) {
            keeper.published(&queue, token, Err(error), now_ms());
        }
        keeper.tick(now_ms());
        drop(keeper);
        self.act(source, events);
        result
    }

    pub(super) fn commit(&mut self, source: &Member, commit: Commit) {
        // Fail the commit without sending it. A hung broker would store the offset once it resumes,
        // and that offset would no longer match the stored list of finished messages.
        if self.outage.lasting().is_some()
            && !source.group.reaches(commit.queue)
            && self.shared.keeper.lock().has_list(commit.queue)
        {
            let result = Err(SourceError::retryable("its broker does not respond"));
            return self.deferred.push(Action::Emit(SourceEvent::commit_result(commit, result)));
        }
        let last_read = source.fetcher.witnesses.newest(commit.queue).map(Into::into);
        // The member forgets its witness as soon as the queue is allocated to another member.
        if last_read.is_some() || !source.queues.get(&commit.queue).is_some_and(Queue::is_revoking)
        {
            self.shared.keeper.lock().set_last_read(commit.queue, last_read);
        }
        self.shared.keeper.lock().commit(commit, now_ms());
        self.dispatch();
    }

    pub(super) fn seek(&mut self, queue: QueueId, to: SeekTo) {
        self.shared.keeper.lock().seek(queue, to);
    }

    pub(super) fn expect_lookup(&mut self, queue: QueueId, uses_locks: bool) {
        if !uses_locks && !self.shared.is_unlocked.swap(true, Ordering::Relaxed) {
            log::warn!("the state topic stores no commit metadata, because queue_locks is off");
            self.shared.keeper.lock().set_outsider(true);
        }
        self.awaited.insert(queue);
    }

    pub(super) fn release(&mut self, queue: QueueId) {
        self.shared.keeper.lock().end_tenure(queue);
        self.deferred.retain(|action| !action.starts(queue));
    }

    /// Closes the source. The final commits get half of the timeout to write their record, offset
    /// and token. After that, the remaining commits store only their offsets.
    pub(super) fn close(
        &mut self,
        source: &mut Member,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let start = Instant::now();
        self.shared.keeper.lock().start_closing();
        while self.shared.keeper.lock().has_commits() && start.elapsed() < timeout / 2 {
            let limits = FetchLimits::new(1, 1);
            if self.poll(source, limits, Duration::from_millis(10), events).is_err() {
                break;
            }
        }
        self.shared.keeper.lock().close();
        self.act(source, events);
        let result = source.close(timeout.saturating_sub(start.elapsed()), &mut self.polled);
        for event in self.polled.drain(..) {
            self.shared.keeper.lock().observe(event);
        }
        self.act(source, events);
        result
    }

    /// Passes the keeper's actions to the writer and the workers. Actions that need the source are
    /// deferred until the next poll.
    fn dispatch(&mut self) {
        loop {
            let Some(action) = self.shared.keeper.lock().next_action() else { return };
            let job = match action {
                Action::Publish(record) => {
                    self.shared.publish(record);
                    continue;
                }
                Action::PublishWithWitness(queue, record, offset) => {
                    Job::Witness(queue, record, offset)
                }
                Action::Commit(_) | Action::Reassign(_) | Action::Emit(_) => {
                    self.deferred.push(action);
                    continue;
                }
                Action::Inspect(lookup) => Job::Inspect(lookup, Instant::now()),
                Action::Seal(queue, token, hint) => Job::Seal(queue, token, hint),
                Action::CheckMembers => Job::CheckMembers,
            };
            self.workers.send(job);
        }
    }

    fn act(&mut self, source: &mut Member, events: &mut Vec<SourceEvent>) {
        self.dispatch();
        for action in self.deferred.drain(..) {
            match action {
                Action::Commit(commit) => source.commit(commit),
                Action::Reassign(queue) => source.reassign(queue),
                Action::Emit(event) => {
                    if let SourceEvent::LookedUp { queue, .. } = &event {
                        self.awaited.remove(queue);
                    }
                    events.push(event);
                }
                _ => unreachable!("no other action is deferred"),
            }
        }
    }
}
