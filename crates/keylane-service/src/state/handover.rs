//! Commit metadata for RocketMQ, whose brokers store none: it lists the messages that are finished above
//! the committed offset, and holds the evidence of crashes.
//!
//! The metadata goes to the state topic. Whether it still counts is decided at the queue's own broker,
//! by a *token* in an unused slot of the group's offset table. A commit has three steps:
//!
//! 1. Write a [`QueueRecord`] with a new token to the topic. A failure only causes repeats.
//! 2. Commit the offset.
//! 3. Write the token to the slot, which voids every earlier record. Only now is the commit confirmed.
//!
//! So a list can be withdrawn while the topic is unavailable. [`ledger::inherit`] has the conditions
//! under which the next owner trusts a record, and [`Keeper`] the order of the steps.

use std::collections::HashSet;
use std::sync::Arc;

use std::time::{Duration, Instant};

use keylane::source::{
    Commit, FetchLimits, Source, SourceError, SourceEvent, SourceWaker, TopicClient,
};
use keylane::{QueueId, Watermark};
use parking_lot::Mutex;

use super::link::Link;
use super::record::Record;
use super::{Clients, now_ms, random};
use keeper::{Action, Keeper, PUBLISH_TIMEOUT};
pub(crate) use ledger::{Ledger, QueueRecord, Token};
use pool::Pool;
use worker::{Context, Job};

#[cfg(test)]
mod checker;
mod keeper;
mod ledger;
mod pool;
#[cfg(test)]
mod tests;
mod worker;

/// As much as Kafka stores by default.
pub(crate) const METADATA_MAX: usize = 4_096;
/// Added to a queue's index, it names the queue's slot. No topic has that many queues.
const SLOTS: u32 = 1 << 20;

/// Members with another state topic have another mark.
pub(crate) fn member_mark(topic: &str) -> String {
    format!("@state-{:08x}", xxhash_rust::xxh3::xxh3_64(topic.as_bytes()) >> 32)
}

fn slot(queue: QueueId) -> QueueId {
    QueueId::on_broker(queue.topic(), queue.broker().unwrap_or_default(), SLOTS + queue.index())
}

pub(crate) fn read_slot(
    client: &mut dyn TopicClient,
    group: &str,
    queue: QueueId,
) -> Result<Token, SourceError> {
    let stored = client.committed(group, &[slot(queue)])?.pop().flatten();
    Ok(stored.map_or(Token::NONE, |it| Token::from(it.get())))
}

pub(crate) fn write_slot(
    client: &mut dyn TopicClient,
    group: &str,
    queue: QueueId,
    token: Token,
) -> Result<(), SourceError> {
    let token = Watermark::new(token.into()).expect("a token has fewer than 63 bits");
    client.commit(group, &[(slot(queue), token)])
}

/// What the source thread, the worker and the topic's writer share.
struct Shared {
    keeper: Mutex<Keeper>,
    /// The keeper's actions are carried out by the source thread.
    waker: SourceWaker,
    link: Arc<Link>,
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut Keeper)) {
        change(&mut self.keeper.lock());
        self.waker.wake();
    }

    fn publish(self: &Arc<Self>, record: QueueRecord) {
        // The link keeps the callback, so a strong reference would keep the link open.
        let (shared, queue, token) = (Arc::downgrade(self), record.queue.clone(), record.token);
        let done = move || {
            shared
                .upgrade()
                .iter()
                .for_each(|it| it.update(|keeper| keeper.published(&queue, token)))
        };
        // An outage of the topic must not delay commits.
        match self.link.problem() {
            Some(_) => done(),
            None => self.link.send_then(&Record::Queue(record), PUBLISH_TIMEOUT, move |_| done()),
        }
    }
}

/// Connects a [`Keeper`] to the source, the topic and the worker.
pub(crate) struct Handover {
    shared: Arc<Shared>,
    workers: Pool,
    polled: Vec<SourceEvent>,
    /// Actions that wait for the next poll, because they need the source or its events.
    deferred: Vec<Action>,
    /// The queues whose committed offset the engine waits for.
    awaited: HashSet<QueueId>,
}

impl Handover {
    pub(crate) fn start(
        link: Arc<Link>,
        clients: Clients,
        topics: &[String],
        max_age: Duration,
        waker: SourceWaker,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared { keeper: Mutex::new(Keeper::new(random())), waker, link });
        let topic = topics.first().cloned().unwrap_or_default();
        let workers = Pool::start(Context::new(Arc::clone(&shared), clients, max_age), topic)?;
        let (polled, deferred, awaited) = Default::default();
        Ok(Self { shared, workers, polled, deferred, awaited })
    }

    pub(crate) fn poll(
        &mut self,
        source: &mut dyn Source,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        self.act(source, events);
        let wait = if events.len() > before { Duration::ZERO } else { wait };
        let result = source.poll(limits, wait, &mut self.polled);
        let mut keeper = self.shared.keeper.lock();
        for event in self.polled.drain(..) {
            match event {
                // The engine would ignore a late response, and read on without a tenure.
                SourceEvent::LookedUp { queue, .. } if !self.awaited.contains(&queue) => {}
                event => keeper.observe(event),
            }
        }
        keeper.tick(now_ms());
        drop(keeper);
        self.act(source, events);
        result
    }

    pub(crate) fn commit(&mut self, commit: Commit) {
        self.shared.keeper.lock().commit(commit, now_ms());
        self.dispatch();
    }

    pub(crate) fn expect_lookup(&mut self, queue: QueueId) {
        self.awaited.insert(queue);
    }

    pub(crate) fn release(&mut self, queue: QueueId) {
        self.shared.keeper.lock().end_tenure(queue);
        self.deferred.retain(|action| !action.starts(queue));
    }

    /// Gives the last commits half of the time for their three steps, and then stores only offsets.
    pub(crate) fn close(
        &mut self,
        source: &mut dyn Source,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let start = Instant::now();
        while self.shared.keeper.lock().has_commits() && start.elapsed() < timeout / 2 {
            let limits = FetchLimits { messages: 1, bytes: 1 };
            if self.poll(source, limits, Duration::from_millis(10), events).is_err() {
                break;
            }
        }
        self.shared.keeper.lock().close();
        self.act(source, events);
        source.close(timeout.saturating_sub(start.elapsed()), events)
    }

    /// Starts the actions of other threads, and defers the rest.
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
                Action::Commit(_) | Action::Emit(_) => {
                    self.deferred.push(action);
                    continue;
                }
                Action::Inspect(lookup) => Job::Inspect(lookup, Instant::now()),
                Action::Seal(queue, token) => Job::Seal(queue, token),
                Action::CheckMembers => Job::CheckMembers,
            };
            self.workers.send(job);
        }
    }

    fn act(&mut self, source: &mut dyn Source, events: &mut Vec<SourceEvent>) {
        self.dispatch();
        for action in self.deferred.drain(..) {
            match action {
                Action::Commit(commit) => source.commit(commit),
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
