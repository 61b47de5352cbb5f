//! Lets the `keylane` command take part in the check; not API.

use std::sync::Arc;

pub use super::report::Finding;
pub use super::threads::await_clients;
pub use crate::keys::replay_advice;
use crate::{Call, Check, Launch};

/// What a handler would do with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// It is sent.
    Delivered,
    /// It is skipped, so its key does not matter.
    Filtered,
    /// It is dead-lettered without a request, for this reason.
    Rejected(String),
}

/// The part of a handler that has no effects.
pub trait Rehearsal: Send + Sync {
    /// Gets each sampled message that can be decoded.
    fn fate(&self, call: &Call<()>) -> Fate;

    /// A topic that the handler writes to.
    fn output_topic(&self) -> Option<&str>;

    /// The size of the largest payload that it writes there.
    fn output_bytes_max(&self) -> Option<usize> {
        None
    }
}

/// Like [`Launch::check`]. `more` is called after the sample was read.
pub fn check(
    launch: Launch,
    rehearsal: Arc<dyn Rehearsal>,
    more: impl FnOnce() -> Vec<Finding>,
) -> Check {
    let Launch { parts, concurrency, verify, .. } = launch;
    super::run_with(parts, concurrency, verify, Some(rehearsal)).and(more())
}

/// Takes the setting `check`. Returns whether the result is wanted as JSON, if it is on.
pub fn requested(settings: &mut crate::Settings) -> Result<Option<bool>, crate::Error> {
    Ok(super::requested(settings)?.map(|format| matches!(format, super::Format::Json)))
}

/// The fates of one topic's sample.
#[derive(Default)]
pub(super) struct Fates {
    delivered: usize,
    filtered: usize,
    rejected: usize,
    first_reason: Option<String>,
}

impl Fates {
    pub(super) fn add(&mut self, fate: Fate) {
        match fate {
            Fate::Delivered => self.delivered += 1,
            Fate::Filtered => self.filtered += 1,
            Fate::Rejected(reason) => {
                self.rejected += 1;
                self.first_reason.get_or_insert(reason);
            }
        }
    }

    /// `None` if there was no message.
    pub(super) fn finding(self, topic: &str) -> Option<Finding> {
        let Self { delivered, filtered, rejected, first_reason } = self;
        let what = format!(
            "{topic}: {delivered} sampled messages would be delivered, {filtered} filtered and {rejected} rejected"
        );
        let fix = "correct the fields, the filter, the routes or the path";
        // A few stray messages must not fail a filter for rare ones.
        let is_fault =
            rejected > delivered + filtered || (delivered == 0 && rejected * 20 > filtered);
        let finding = match first_reason.map(|reason| format!("{what}, the first because {reason}"))
        {
            None if delivered + filtered == 0 => return None,
            None => Finding::passed("delivery", what),
            Some(what) if is_fault => Finding::fault("delivery", what, fix),
            Some(what) => Finding::warning("delivery", what, fix),
        };
        Some(finding.with_facts(serde_json::json!({
            "topic": topic, "delivered": delivered, "filtered": filtered, "rejected": rejected,
        })))
    }
}
