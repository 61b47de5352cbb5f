//! Finds out whether a topic would drop the messages of a batch that lack `KEYS`.

use std::collections::HashSet;

use keylane_source::QueueId;
use parking_lot::Mutex;

use super::Client;
use crate::Error;
use crate::wire::code::response;
use crate::wire::{reply, request};

/// The topics, each with its broker, that need no further lookup. A topic's cleanup policy cannot
/// be changed.
#[derive(Default)]
pub(super) struct KeylessTopics(Mutex<HashSet<(&'static str, Option<&'static str>)>>);

impl KeylessTopics {
    /// Forgets the queue's topic, which may be created again with another policy.
    pub(super) fn forget(&self, queue: QueueId) {
        self.0.lock().remove(&(queue.topic(), queue.broker()));
    }
}

impl Client {
    /// Returns whether the queue's broker reports a compaction topic. A proxy, a broker before
    /// version 5 and a login without the permission GET get no such report.
    pub(crate) fn is_compacted(&self, queue: QueueId) -> Result<bool, Error> {
        let known = &self.0.keyless_topics.0;
        let topic = (queue.topic(), queue.broker());
        if known.lock().contains(&topic) {
            return Ok(false);
        }
        let request = request::topic_config(queue.topic());
        let error = match self.invoke(&self.master_of(queue)?, request, reply::is_compacted) {
            Ok(true) => return Ok(true),
            Ok(false) => None,
            Err(error) => Some(error).filter(|error| !error.is_denied()),
        };
        match error {
            // The send creates the topic, or reports that it is missing.
            Some(error) if error.code() == Some(response::TOPIC_NOT_EXIST) => Ok(false),
            Some(error) if error.code() != Some(response::REQUEST_CODE_NOT_SUPPORTED) => {
                self.0.routes.lock().mark_stale(queue.topic());
                Err(error.context(format_args!("look up the cleanup policy of {queue}")))
            }
            _ => {
                known.lock().insert(topic);
                Ok(false)
            }
        }
    }
}
