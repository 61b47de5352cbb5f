//! What all handles, producers and sources of one folder share.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use keylane_source::{Commit, QueueId};
use parking_lot::{Mutex, RwLock};

use crate::background::Background;
use crate::error::Kind;
use crate::inspect::PowerLoss;
use crate::lock::Lock;
use crate::report::Report;
use crate::retention::remove_topic;
use crate::state::{self, Registered, Stored};
use crate::store::{Change, Store};
use crate::topic::{Queue, Topic};
use crate::{Error, Fsync};

/// The thread, and what it works on. Dropped with the last handle.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) core: Arc<Core>,
    pub(crate) thread: Option<JoinHandle<()>>,
}

/// Everything but the thread.
///
/// Lock order: `creating`, `topics`, a topic's `subscribers`; `live` alone. The store's locks come
/// after all of them.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) folder: PathBuf,
    pub(crate) store: Store,
    /// Topics are created and deleted one at a time.
    pub(crate) creating: Mutex<()>,
    pub(crate) topics: RwLock<BTreeMap<Box<str>, Arc<Topic>>>,
    /// The consumers that are alive: topic and group.
    pub(crate) live: Mutex<HashSet<(u32, Arc<str>)>>,
    pub(crate) background: Background,
    pub(crate) fsync: Fsync,
    pub(crate) power_loss: Option<PowerLoss>,
    pub(crate) recovery: Report,
    /// Dropped last: the folder is ours until the store is closed.
    pub(crate) _lock: Option<Lock>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.core.background.stop();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has been printed; there is nobody to tell here.
            drop(thread.join());
        }
    }
}

impl Core {
    pub(crate) fn topic(&self, name: &str) -> Result<Arc<Topic>, Error> {
        let topic = self.topics.read().get(name).cloned();
        topic.ok_or_else(|| Error::new(Kind::NotFound, format!("there is no topic {name:?}")))
    }

    /// Writes a change of the state, and forces it to the disk if every write is.
    pub(crate) fn change(&self, make: impl FnOnce() -> Result<Change, Error>) -> Result<(), Error> {
        let written = self.heed(self.store.change(make))?;
        self.acknowledge(written)
    }

    /// Has the log's thread look after what went wrong.
    pub(crate) fn heed<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|_| self.background.look())
    }

    /// Frees disk space. Even a success may find the disk full, which the log's thread must retry.
    pub(crate) fn clean(&self) -> Result<(), Error> {
        let cleaned = self.store.clean();
        if self.store.is_in_trouble() {
            self.background.look();
        }
        cleaned
    }

    /// Waits until what was written so far may be acknowledged.
    pub(crate) fn acknowledge(&self, written: u64) -> Result<(), Error> {
        if self.fsync == Fsync::EveryBatch {
            return self.heed(self.store.force(written));
        }
        self.background.written();
        Ok(())
    }

    /// Creates a topic, and forces that to the disk.
    pub(crate) fn create_topic(&self, name: &str, queues: u32) -> Result<Topic, Error> {
        let mut number = 1;
        let written = self.heed(self.store.change(|| {
            if let Some(next) = self.store.state(state::NEXT_TOPIC) {
                number = state::number_of(&next)?;
            }
            let entry = Registered { queues, name: name.into() };
            let next = (number + 1).to_be_bytes();
            let mut change = Change::default().put(state::NEXT_TOPIC, &next);
            // Of a creation that could not be forced to the disk.
            for (key, value) in self.store.states(state::TOPICS) {
                if Registered::decode(value)?.name == name {
                    change = remove_topic(change, state::number_of(&key)?);
                }
            }
            Ok(change.put(&state::topic_key(number), &entry.encode()))
        }))?;
        self.heed(self.store.force(written))?;
        self.store.checkpoint_topic(&state::topic_key(number));
        let queues = (0..queues).map(|index| Queue::new(QueueId::new(name, index), 0, 0));
        Ok(Topic::new(number, name, queues.collect()))
    }

    /// Writes commits, all of them or none. Those of topics that were deleted meanwhile are left out.
    pub(crate) fn write_commits<'a>(
        &self,
        commits: impl Iterator<Item = (&'a Topic, &'a str, &'a Commit)>,
    ) -> Result<(), Error> {
        self.change(|| {
            let known =
                commits.filter(|(topic, ..)| self.store.has(&state::topic_key(topic.number)));
            Ok(known.fold(Change::default(), |change, (topic, group, commit)| {
                let key = state::commit_key(topic.number, group, commit.queue.index());
                change.put(&key, &Stored::encode(commit.watermark, &commit.metadata))
            }))
        })
    }

    /// What a group has committed for a queue.
    pub(crate) fn committed(
        &self,
        topic: &Topic,
        group: &str,
        queue: u32,
    ) -> Result<Option<Stored>, Error> {
        let stored = self.store.state(&state::commit_key(topic.number, group, queue));
        stored.map(Stored::decode).transpose().map_err(|error| {
            let queue = topic.queues[queue as usize].id;
            error.context(format!("look up group {group:?}'s committed offset of {queue}"))
        })
    }

    /// Puts right what has failed, and publishes what was written and not acknowledged then: it is in
    /// the log.
    pub(crate) fn recover(&self) {
        self.store.recover();
        if self.store.trouble().is_some() {
            return;
        }
        let topics: Vec<_> = self.topics.read().values().cloned().collect();
        let ends: Vec<_> = topics.iter().map(|topic| self.store.ends(topic.number)).collect();
        // Others write meanwhile, and what is published must not be lost where every batch is forced.
        if self.store.force_all().is_ok() {
            topics.iter().zip(ends).for_each(|(topic, ends)| topic.publish((0..).zip(ends)));
        }
    }
}
