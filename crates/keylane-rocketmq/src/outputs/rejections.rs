//! The outputs that cannot be stored. The engine checks each new output here, so that only its own
//! message fails.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane_source::{Output, OutputCheck};
use parking_lot::RwLock;

use super::encode;
use crate::batch::NEEDS_KEYS;

/// How long a missing topic or queue postpones messages before they fail. It may be in creation.
pub(super) const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// Whether `topics` has an entry. Shards usually take no lock.
    has_any: AtomicBool,
    topics: RwLock<HashMap<String, Entry>>,
}

#[derive(Debug, Default)]
struct Entry {
    rejection: Rejection,
    /// Whether the engine has checked an output against it since the flag was last taken.
    is_consulted: AtomicBool,
}

/// What a topic is known not to accept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rejection {
    /// Its number of queues, if an output needs more. Zero if the topic does not exist.
    pub(super) queues: Option<usize>,
    /// Whether those queues have been missing for [`GRACE`].
    pub(super) is_confirmed: bool,
    /// The size of the smallest output that a broker has refused as too large.
    pub(super) refused_size: Option<usize>,
    /// The topic's message type, if a proxy has refused outputs because of it.
    pub(super) message_type: Option<String>,
    /// Whether a broker has refused an output because it has no key.
    pub(super) is_compacted: bool,
}

impl Rejection {
    fn lacks_queue(&self, output: &Output) -> bool {
        self.queues.is_some_and(|queues| output.partition().unwrap_or(0) as usize >= queues)
    }

    fn check(&self, output: &Output) -> Result<(), String> {
        let topic = output.topic();
        if self.queues == Some(0) {
            return Err(format!("output topic {topic:?} does not exist, or its brokers are down"));
        }
        if let (true, Some(partition)) = (self.lacks_queue(output), output.partition()) {
            return Err(format!("output topic {topic:?} has no writable queue {partition}"));
        }
        if let Some(kind) = &self.message_type {
            return Err(format!("output topic {topic:?} takes only messages of the type {kind}"));
        }
        if self.is_compacted && encode::is_keyless(output) {
            return Err(format!("output topic {topic:?} {NEEDS_KEYS}"));
        }
        let size = output.size();
        if self.refused_size.is_some_and(|refused| size >= refused) {
            return Err(format!(
                "an output for {topic} has {size} bytes, which exceeds the broker's maxMessageSize"
            ));
        }
        Ok(())
    }
}

impl Rejections {
    pub(super) fn set(&self, topic: &str, rejection: Rejection) {
        let mut topics = self.topics.write();
        if rejection == Rejection::default() {
            topics.remove(topic);
        } else {
            topics.entry(topic.to_owned()).or_default().rejection = rejection;
        }
        self.has_any.store(!topics.is_empty(), Ordering::Release);
    }

    pub(super) fn take_consulted(&self, topic: &str) -> bool {
        let topics = self.topics.read();
        topics.get(topic).is_some_and(|entry| entry.is_consulted.swap(false, Ordering::Relaxed))
    }

    fn read<T>(&self, output: &Output, read: impl FnOnce(&Rejection) -> T) -> Option<T> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        let topics = self.topics.read();
        let entry = topics.get(output.topic())?;
        entry.is_consulted.store(true, Ordering::Relaxed);
        Some(read(&entry.rejection))
    }
}

impl OutputCheck for Rejections {
    fn check(&self, output: &Output) -> Result<(), String> {
        encode::check(output)?;
        self.read(output, |rejection| rejection.check(output)).unwrap_or(Ok(()))
    }

    fn retry_after(&self, output: &Output) -> Option<Duration> {
        let is_in_doubt = |known: &Rejection| !known.is_confirmed && known.lacks_queue(output);
        self.read(output, is_in_doubt)?.then_some(GRACE / 2)
    }
}
