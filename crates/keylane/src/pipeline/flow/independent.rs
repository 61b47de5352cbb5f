//! Looks up a consumer's [independent topics](IndependentTopic).

use std::sync::Arc;

use keylane_source::Message;

use crate::config::{Config, IndependentTopic};

/// The independent topics of a consumer; usually none.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndependentTopics(Arc<[IndependentTopic]>);

impl IndependentTopics {
    pub(super) fn new(config: &Config) -> Self {
        Self(config.independent_topics.as_slice().into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &IndependentTopic> {
        self.0.iter()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&IndependentTopic> {
        self.iter().find(|topic| topic.name.as_bytes() == name)
    }

    #[inline]
    pub(crate) fn of(&self, message: &Message) -> Option<&IndependentTopic> {
        if self.is_empty() { None } else { self.find(message) }
    }

    #[inline(never)] // Keeps the callers small enough to be inlined.
    fn find(&self, message: &Message) -> Option<&IndependentTopic> {
        self.get(message.topic().as_bytes())
    }

    /// Returns the sum of the topics' workers.
    pub(super) fn workers(&self) -> usize {
        self.iter().map(|topic| topic.workers).fold(0, usize::saturating_add)
    }

    /// Returns how many workers calls may use without admission by the tenant table. All of those
    /// calls could belong to one topic, so it is the smallest share of a topic that may bypass it.
    pub(super) fn direct_workers(&self) -> usize {
        let inexact = self.iter().filter(|topic| !topic.needs_admission());
        inexact.map(|topic| topic.workers).min().unwrap_or(usize::MAX)
    }
}
