//! [`Log`], the public handle to a log.

use std::path::Path;
use std::sync::Arc;

use keylane_source::{Position, QueueId, SeekTo};

use crate::error::Kind;
use crate::inspect::{Damage, GroupInfo, Health, PowerLoss, TopicInfo};
use crate::producer::Producer;
use crate::report::Report;
use crate::retention::{self, Trimmed};
use crate::shared::{Core, Shared};
use crate::source::{LogSource, LogTopicsSource};
use crate::topic::{Topic, check_name, check_queues};
use crate::{Error, Options, groups, inspect, open};

/// A handle to a log: the topics and committed offsets in one folder.
///
/// A handle is cheap to clone; producers and sources keep the log open as well. When the last of
/// them is dropped, all writes are synced and the folder is unlocked. See the [crate] for an
/// example.
#[derive(Debug, Clone)]
pub struct Log {
    pub(crate) shared: Arc<Shared>,
}

impl Log {
    /// Opens the log in `folder` with the default [`Options`]. Creates a log if the folder is
    /// missing or empty.
    ///
    /// # Errors
    ///
    /// Fails like [`Options::open`].
    pub fn open(folder: impl AsRef<Path>) -> Result<Self, Error> {
        Options::new().open(folder)
    }

    pub(crate) fn open_with(folder: &Path, options: &Options) -> Result<Self, Error> {
        Self::start(open::open(folder, options)?)
    }

    pub(crate) fn start(core: Core) -> Result<Self, Error> {
        let core = Arc::new(core);
        let thread = std::thread::Builder::new().name("keylane-log".into()).spawn({
            let core = Arc::clone(&core);
            move || core.background.run(&core)
        });
        let thread =
            thread.map_err(|error| Error::io("start a thread for", &core.folder, error))?;
        Ok(Self { shared: Arc::new(Shared { core, thread: Some(thread) }) })
    }

    pub(crate) fn core(&self) -> &Core {
        &self.shared.core
    }

    /// The folder that holds the log.
    pub fn folder(&self) -> &Path {
        &self.core().folder
    }

    /// Creates a topic with this many queues, 1 to 65,536, and syncs that to disk. The number is
    /// fixed, because changing it would move keys to other queues.
    ///
    /// # Errors
    ///
    /// Fails if the topic already exists, the name is not 1 to 249 bytes without control
    /// characters, the number of queues is out of range, or I/O fails.
    pub fn create_topic(&self, name: &str, queues: u32) -> Result<(), Error> {
        let doing = || format!("create topic {name:?}");
        check_name("topic", name)
            .and_then(|()| check_queues(queues))
            .map_err(|e| e.context(doing()))?;
        let core = self.core();
        let _one_at_a_time = core.creating.lock();
        if core.topics.read().contains_key(name) {
            return Err(Error::new(
                Kind::AlreadyExists,
                format!("there is a topic {name:?} already"),
            ));
        }
        let topic = core.create_topic(name, queues).map_err(|error| error.context(doing()))?;
        core.topics.write().insert(name.into(), Arc::new(topic));
        Ok(())
    }

    /// Creates the topic, unless it already exists with this many queues.
    ///
    /// # Errors
    ///
    /// Fails if the topic exists with another number of queues, and otherwise like
    /// [`create_topic`](Self::create_topic).
    pub fn ensure_topic(&self, name: &str, queues: u32) -> Result<(), Error> {
        match self.create_topic(name, queues) {
            Err(error) if error.is_already_exists() => {}
            result => return result,
        }
        let there = self.core().topic(name)?.queues.len();
        if u64::from(queues) == there as u64 {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "topic {name:?} has {there} queues, which cannot become {queues}"
        )))
    }

    /// Creates a producer for a topic.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist.
    pub fn producer(&self, topic: &str) -> Result<Producer, Error> {
        Ok(Producer::new(Arc::clone(&self.shared), self.core().topic(topic)?))
    }

    /// Creates the group's source for all queues of a topic. A group has one live consumer per
    /// topic.
    ///
    /// This registers the group: retention keeps its uncommitted records until
    /// [`forget_group`](Self::forget_group). The call may block while an earlier consumer's commits
    /// are written.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, the group's name is invalid, or I/O fails. Also fails if
    /// the group has a consumer of this topic that has not been closed or dropped.
    pub fn source(&self, topic: &str, group: &str) -> Result<LogSource, Error> {
        LogSource::open(&self.shared, topic, group)
    }

    /// Like [`source`](Self::source), for several topics that one consumer reads.
    ///
    /// # Errors
    ///
    /// Those of [`source`](Self::source), or the list is empty.
    pub fn topics_source(
        &self,
        topics: &[impl AsRef<str>],
        group: &str,
    ) -> Result<LogTopicsSource, Error> {
        LogTopicsSource::open(&self.shared, topics, group)
    }

    /// Syncs all acknowledged writes to disk, whatever the policy.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the log has stopped.
    pub fn sync(&self) -> Result<(), Error> {
        let core = self.core();
        core.wake_on_error(core.store.sync_all())
    }

    /// Removes the records that every group of the topic has committed. If the topic has no group,
    /// nothing is removed. If a group has no commit for a queue, all records of that queue are
    /// kept.
    ///
    /// A group that seeks to a removed offset gets
    /// [`OutOfRange`](keylane_source::ResetCause::OutOfRange). Space is freed at once, even on a
    /// full disk: segment files of about 64 MiB are deleted, or rewritten if few of their records
    /// are live.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, stored data is damaged, or I/O fails.
    pub fn trim(&self, topic: &str) -> Result<Vec<Trimmed>, Error> {
        let topic = self.core().topic(topic)?;
        retention::trim(self.core(), &topic)
    }

    /// Deletes a topic with its records and committed offsets. A topic that is recreated under the
    /// same name starts at offset 0, without commits.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, it has a live consumer, or I/O fails.
    pub fn delete_topic(&self, name: &str) -> Result<(), Error> {
        retention::delete_topic(self.core(), name)
    }

    /// Deletes a group's committed offsets for a topic, so that the group starts over, and
    /// retention no longer keeps records for the group.
    ///
    /// # Errors
    ///
    /// Fails if the topic or group does not exist, the group has a live consumer, or I/O fails.
    #[doc(alias("delete_group"))]
    pub fn forget_group(&self, topic: &str, group: &str) -> Result<(), Error> {
        groups::forget_group(self.core(), topic, group)
    }

    /// Resets a group's committed offset for a queue. A live consumer gets
    /// [`ResetCause::Moved`](keylane_source::ResetCause::Moved), and its commits are rejected until
    /// then, so that they cannot undo the reset.
    ///
    /// # Errors
    ///
    /// Fails if the topic, group or queue does not exist, the position is outside the queue, or I/O
    /// fails.
    #[doc(alias("reset_offset"))]
    pub fn move_offset(&self, group: &str, queue: QueueId, to: Position) -> Result<(), Error> {
        groups::move_offset(self.core(), group, queue, to)
    }

    /// The position of a queue's first message with this timestamp or a later one, or else its end.
    ///
    /// # Errors
    ///
    /// Fails if the topic or queue does not exist, stored data is damaged, or I/O fails.
    pub fn position_at(&self, queue: QueueId, timestamp_ms: i64) -> Result<Position, Error> {
        let topic = self.core().topic(queue.topic())?;
        topic.queue(queue.index())?;
        let start = SeekTo::TimestampMs(timestamp_ms);
        groups::find_start(self.core(), &topic, queue.index(), start).map(inspect::at)
    }

    /// Returns all topics, sorted by name.
    pub fn topics(&self) -> Vec<TopicInfo> {
        self.core().topics.read().values().map(|topic| inspect::topic(topic)).collect()
    }

    /// Returns a topic with the start and end offsets of its queues.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist.
    pub fn topic(&self, name: &str) -> Result<TopicInfo, Error> {
        Ok(inspect::topic(&*self.core().topic(name)?))
    }

    /// Returns a topic's groups, sorted by name, with their committed offsets and lag.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, stored data is damaged, or I/O fails.
    pub fn groups(&self, topic: &str) -> Result<Vec<GroupInfo>, Error> {
        inspect::groups(self.core(), &*self.core().topic(topic)?)
    }

    /// Reads every record of every topic. Returns how many there are.
    ///
    /// # Errors
    ///
    /// Fails on the first damaged record, naming its queue and offset, or on an I/O error.
    pub fn verify(&self) -> Result<u64, Error> {
        let mut records = 0;
        for topic in self.all_topics() {
            let (count, damages) = inspect::check(self.core(), &topic)?;
            if let Some(damage) = damages.into_iter().next() {
                return Err(damage.error);
            }
            records += count;
        }
        Ok(records)
    }

    /// Reads every record of every topic, and returns the unreadable ranges. At such a range a
    /// consumer gets an error for that queue, and its other queues continue.
    ///
    /// [`skip_damage`](Self::skip_damage) lets the consumer continue, and so do
    /// [`delete_topic`](Self::delete_topic) and [`move_offset`](Self::move_offset). The
    /// command-line equivalents are `keylane log check FOLDER` and `keylane log repair FOLDER`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn check(&self) -> Result<Vec<Damage>, Error> {
        let topics = self.all_topics();
        let checked = topics.iter().map(|topic| Ok(inspect::check(self.core(), topic)?.1));
        Ok(checked.collect::<Result<Vec<_>, Error>>()?.concat())
    }

    /// Turns a topic's unreadable records into offset gaps, which consumers skip, and returns them.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or I/O fails.
    pub fn skip_damage(&self, topic: &str) -> Result<Vec<Damage>, Error> {
        inspect::skip_damage(self.core(), &*self.core().topic(topic)?)
    }

    fn all_topics(&self) -> Vec<Arc<Topic>> {
        self.core().topics.read().values().cloned().collect()
    }

    /// Whether the log can write. Does no I/O.
    pub fn health(&self) -> Health {
        let Core { store, background, .. } = self.core();
        match store.current_error().or_else(|| background.retention_error()) {
            None => Health::Working,
            Some(error) if store.check_running().is_err() => Health::Stopped(error),
            Some(error) => Health::Trouble(error),
        }
    }

    /// Returns a report if opening the log has quarantined, repaired or upgraded anything, or has
    /// found lost data. The report is also logged as a warning.
    pub fn recovery(&self) -> Option<&Report> {
        Some(&self.core().recovery).filter(|report| !report.is_clean())
    }

    /// Reports whether the machine went down while the log was open with an
    /// [`Fsync`](crate::Fsync) policy other than the default. Acknowledged writes may then be
    /// missing. Their offsets are never reused: each queue continues after a gap of 2^32 offsets.
    ///
    /// A restart can be detected only on Linux and macOS. On other systems, a killed process is
    /// therefore reported in the same way.
    ///
    /// Under every policy, a power loss is also reported if the log was not closed and has a torn
    /// end, even if the machine did not restart. A copy of an open log is an example. Other damage
    /// can also cause a gap. [`recovery`](Self::recovery) reports every gap.
    pub fn power_loss(&self) -> Option<PowerLoss> {
        self.core().power_loss
    }
}
