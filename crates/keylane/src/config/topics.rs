//! Topics that have downstream services of their own, such as the routes of a service.
//!
//! Each is a tenant, with these differences from other tenants:
//!
//! - It has workers of its own, so no reserve is needed for the others.
//! - Only its own calls are evidence about its service. The consumer's breaker never opens, and its
//!   messages do not reach `give_up_after` because other topics succeed.
//! - Its keys are its own: a call does not hold the same key in another topic.
//! - Its name is no secret, so logs and probes show it.

use super::Config;
use super::tenants::BY_TOPIC;
use crate::error::Error;

/// A topic with its own downstream service. For `keylane-service`; not a stable API.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndependentTopic {
    pub name: String,
    /// The topic's concurrent calls. The listener needs the sum of all topics' workers.
    pub workers: usize,
    /// Whether `workers` must never be exceeded. Otherwise short calls may bypass fair queuing, and
    /// a topic whose calls start to hang can briefly exceed it.
    pub is_limit_exact: bool,
    /// Whether a batch listener gets one message at a time.
    pub is_unbatched: bool,
    /// Whether the listener's futures wait for work that dropping them would not end. They are then
    /// cancelled as blocking calls are, and hold their keys until they complete.
    pub is_blocking: bool,
}

impl Config {
    pub(crate) fn has_independent_topics(&self) -> bool {
        !self.independent_topics.is_empty()
    }

    pub(super) fn check_independent_topics(&self) -> Result<(), Error> {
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
        Ok(())
    }
}
