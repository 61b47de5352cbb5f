//! Topics that have downstream services of their own, such as the routes of a service.
//!
//! Each is a tenant, with these differences from other tenants:
//!
//! - It has workers of its own, so no reserve is needed for the others.
//! - Only its own calls are evidence about its service. The consumer's breaker never opens, and its
//!   messages do not reach `give_up_after` because other topics succeed.
//! - Its keys are its own: a call does not hold the same key in another topic.
//! - It can have a timeout, a failure policy and a rate limit of its own.
//! - Its name is no secret, so logs and probes show it.

use std::time::Duration;

use keylane_source::QueueId;

use super::flow::time_within;
use super::tenants::BY_TOPIC;
use super::{Config, FailurePolicy, HOUR, Rate};
use crate::error::Error;

/// A topic with its own downstream service. For `keylane-service`; not a stable API.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq)]
pub struct IndependentTopic {
    pub name: String,
    /// The topic's concurrent calls. The listener needs the sum of all topics' workers.
    pub workers: usize,
    /// Whether `workers` must never be exceeded. Otherwise short calls may bypass fair queuing, and
    /// a topic whose calls start to hang can briefly exceed it.
    pub is_limit_exact: bool,
    pub calls: Calls,
    /// Whether the listener's futures wait for work that dropping them would not end. They are then
    /// cancelled as blocking calls are, and hold their keys until they complete.
    pub is_blocking: bool,
    pub call_timeout: Option<Duration>,
    pub failure: Option<FailurePolicy>,
    pub rate_limit: Option<Rate>,
}

/// Which of an independent topic's messages a batch listener gets in one call.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    /// One message.
    Each,
    /// Messages of any keys.
    Batches,
    /// The waiting messages of one key. Newer ones may interrupt this many calls in a row.
    PerKey { restarts_max: u8 },
}

impl IndependentTopic {
    /// Creates a topic that has the consumer's policies, and gets one message per call.
    pub fn new(name: &str, workers: usize) -> Self {
        Self {
            name: name.to_owned(),
            workers,
            is_limit_exact: false,
            calls: Calls::Each,
            is_blocking: false,
            call_timeout: None,
            failure: None,
            rate_limit: None,
        }
    }

    /// Returns whether no call may bypass the tenant table. Such calls mix topics, and share one
    /// deadline.
    pub(crate) fn needs_admission(&self) -> bool {
        self.is_limit_exact || self.call_timeout.is_some()
    }

    /// Checks the topic's own policies. An error names the option as the consumer's would be named.
    ///
    /// # Errors
    ///
    /// An option is out of its range, or the failure policy needs a sink.
    pub fn check(&self, has_sink: bool) -> Result<(), Error> {
        time_within("call_timeout", self.call_timeout, 24 * HOUR)?;
        self.rate_limit.map_or(Ok(()), Rate::check_for_consumer)?;
        self.failure.map_or(Ok(()), |policy| policy.check(has_sink))
    }
}

impl Config {
    /// Returns the consumer's failure policy, and those of its independent topics.
    pub(crate) fn failure_policies(&self) -> impl Iterator<Item = &FailurePolicy> {
        let own = self.independent_topics.iter().filter_map(|topic| topic.failure.as_ref());
        [&self.failure].into_iter().chain(own)
    }

    /// Returns the consumer's `call_timeout`, and those of its independent topics.
    pub(crate) fn call_timeouts(&self) -> impl Iterator<Item = Duration> {
        let own = self.independent_topics.iter().filter_map(|topic| topic.call_timeout);
        self.flow.call_timeout.into_iter().chain(own)
    }

    /// Returns the longest timeout of the queue's calls, if each has one. A RocketMQ retry queue can
    /// have the messages of any topic.
    pub(crate) fn call_timeout_of(&self, queue: QueueId) -> Option<Duration> {
        match self.independent_topics.iter().find(|topic| topic.name == queue.topic()) {
            Some(topic) => topic.call_timeout.or(self.flow.call_timeout),
            None => self.flow.call_timeout.and(self.call_timeouts().max()),
        }
    }

    /// Returns whether the listener or any independent topic takes calls per key.
    pub(crate) fn has_key_calls(&self) -> bool {
        let is_per_key = |topic: &IndependentTopic| matches!(topic.calls, Calls::PerKey { .. });
        self.is_per_key || self.independent_topics.iter().any(is_per_key)
    }

    /// Returns whether newer messages may interrupt any call.
    pub(crate) fn interrupts(&self) -> bool {
        let restarts =
            |topic: &IndependentTopic| matches!(topic.calls, Calls::PerKey { restarts_max: 1.. });
        self.restart_on_newer > 0 || self.independent_topics.iter().any(restarts)
    }

    pub(crate) fn has_independent_topics(&self) -> bool {
        !self.independent_topics.is_empty()
    }

    pub(super) fn check_independent_topics(&self, has_sink: bool) -> Result<(), Error> {
        if !self.has_independent_topics() {
            return Ok(());
        }
        let by_topic = self.tenants.as_ref().filter(|tenants| tenants.version == Some(BY_TOPIC));
        if by_topic.is_none_or(|tenants| tenants.mixes_batches) {
            let allowed = "one tenant per topic, without mixed batches";
            return Err(Error::config("tenants", "changed in a consumer with routes", allowed));
        }
        if self.flow.adaptive.is_some() {
            let allowed =
                "a concurrency per route, because a shared limit would fall for all routes";
            return Err(Error::config("adaptive_concurrency", "set with routes", allowed));
        }
        self.independent_topics.iter().try_for_each(|topic| topic.check(has_sink))
    }
}
