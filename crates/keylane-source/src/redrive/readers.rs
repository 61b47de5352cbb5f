//! Refuses a redrive that would also reach a group whose messages have not failed.
//!
//! A dead letter does not record its group. So a destination's only group counts as the intended
//! one, unless the name of RocketMQ's dead-letter topic shows that the messages failed in another.

use std::collections::{BTreeMap, BTreeSet};

use super::Redrive;
use crate::{SourceError, TopicClient};

const WAYS_OUT: &str = "Use --to with a topic that only your group reads, or --all-groups to \
                        proceed (in a program, Redrive::plan_for_all_groups)";

/// What the dead letters for one destination say about their failure.
#[derive(Default)]
struct Failures<'a> {
    /// Whether any of the messages has failed on the destination itself.
    is_origin: bool,
    /// The group in which those messages have failed, if it is known.
    group: Option<&'a str>,
}

pub(super) fn check(plan: &Redrive, client: &mut dyn TopicClient) -> Result<(), SourceError> {
    let mut destinations = BTreeMap::<_, Failures<'_>>::new();
    for letter in plan.letters() {
        let Some(topic) = plan.destination(letter) else { continue };
        let failures = destinations.entry(topic).or_default();
        if letter.origin_topic() == Some(topic) {
            failures.is_origin = true;
            failures.group = letter.message().queue().topic().strip_prefix("%DLQ%");
        }
    }
    for (topic, failures) in destinations {
        match client.reading_groups(topic) {
            Ok(groups) => check_groups(topic, groups.into_iter().collect(), failures.group)?,
            // The caller has chosen a separate topic, which is what a refusal would advise.
            Err(error) if error.is_fatal() && !failures.is_origin => {}
            Err(error) => {
                let text = format!(
                    "redrive to {topic:?}: cannot tell whether another group reads that topic: \
                     {error}. {WAYS_OUT}"
                );
                let kind =
                    if error.is_fatal() { SourceError::fatal } else { SourceError::retryable };
                return Err(kind(text));
            }
        }
    }
    Ok(())
}

fn check_groups(
    topic: &str,
    mut groups: BTreeSet<String>,
    own: Option<&str>,
) -> Result<(), SourceError> {
    let (allowed, readers) = match own {
        Some(own) => {
            groups.remove(own);
            (0, "other groups read that topic too")
        }
        None => (1, "several groups read that topic"),
    };
    if groups.len() <= allowed {
        return Ok(());
    }
    let names: Vec<_> = groups.iter().map(|group| format!("{group:?}")).collect();
    Err(SourceError::fatal(format!(
        "redrive to {topic:?}: {readers} ({}), and each would receive the messages after newer \
         ones of their keys. {WAYS_OUT}",
        names.join(", ")
    )))
}
