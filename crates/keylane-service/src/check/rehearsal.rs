//! Hooks through which the `keylane` command extends the check. This is not public API.

pub use super::sampler::Sampler;
pub use super::threads::await_clients;
use crate::Call;
pub use crate::finding::Finding;
pub use crate::keys::replay_advice;

/// What a handler would do with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// The message is sent to the endpoint.
    Delivered,
    /// The message is skipped, so its key does not matter.
    Filtered,
    /// The message is dead-lettered without a request, for the given reason.
    Rejected(String),
}

/// A dry run of a handler: its decisions, without side effects.
pub trait Rehearsal: Send + Sync {
    /// Predicts what the handler would do. Called for each sampled message that can be decoded.
    fn fate(&self, call: &Call<()>) -> Fate;

    /// Returns the topic that the handler writes to, if any.
    fn output_topic(&self) -> Option<&str>;

    /// Returns the size of the largest payload that the handler writes to its output topic.
    fn output_bytes_max(&self) -> Option<usize> {
        None
    }
}

/// Takes the setting `check`. Returns `None` if it is off, and otherwise whether JSON output is
/// wanted.
pub fn requested(settings: &mut crate::Settings) -> Result<Option<bool>, crate::Error> {
    Ok(super::requested(settings)?.map(|format| matches!(format, super::Format::Json)))
}

/// Counts the predicted outcomes of one topic's sampled messages.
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

    /// Summarizes the counts, or returns `None` if there was no message.
    pub(super) fn finding(self, topic: &str) -> Option<Finding> {
        let Self { delivered, filtered, rejected, first_reason } = self;
        let what = format!(
            "{topic}: {delivered} sampled messages would be delivered, {filtered} filtered and {rejected} rejected"
        );
        let fix = "correct the fields, the filter, the routes or the path";
        // Fail the check if most messages would be rejected. If none would be delivered, still
        // tolerate a few rejections, because the filter may pass only rare messages.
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
