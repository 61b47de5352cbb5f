//! Resolves "up to now" into the bound of a rule. Used by both members and the `keylane` command.
//!
//! Producers may set event times, so a timestamp does not show when a message was sent. A bound that
//! is not in the future therefore also has the partitions' end offsets.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::{Partition, Unowned, Until, split_queue};

/// The maximum number of partitions that a warning names.
const NAMED_MAX: usize = 5;

/// The end offsets of a group's partitions, as far as they are known.
#[derive(Debug)]
pub struct Ends {
    pub known: BTreeMap<String, Option<u64>>,
    /// The partitions whose last lookup failed, so that their ends may be old.
    unconfirmed: BTreeSet<String>,
}

/// The response of `GET /rules/until-now`.
#[derive(Debug, Serialize)]
pub struct Bound {
    pub until: Until,
    /// Which existing messages the bound may leave out.
    pub warnings: Vec<String>,
}

impl Ends {
    /// Collects the ends that the members report, which can be seconds old.
    pub fn reported<'a>(partitions: impl IntoIterator<Item = &'a Partition>) -> Self {
        let mut ends = Self { known: BTreeMap::new(), unconfirmed: BTreeSet::new() };
        for partition in partitions {
            ends.raise(partition.queue.clone(), partition.end);
        }
        ends
    }

    /// Adds the broker's ends, which are current and include the partitions without an owner.
    ///
    /// `look_up` works like [`Command::Unowned`](super::Command::Unowned): it describes the group's
    /// partitions except the given ones, and describes none if the broker does not respond. It
    /// returns `None` if there is no broker to ask, and the reported ends are current.
    pub fn confirm(&mut self, mut look_up: impl FnMut(HashSet<String>) -> Option<Vec<Unowned>>) {
        // A lookup takes the topics of a pattern from the given names. These names supply the
        // topics without excluding a partition.
        let topics = self.known.keys().filter_map(|queue| split_queue(queue));
        let names = topics.map(|(topic, _)| format!("{topic}/*")).collect();
        let Some(mut found) = look_up(names) else { return };
        self.unconfirmed = self.known.keys().cloned().collect();
        // A lookup has limited time. Give the partitions without any end a lookup of their own.
        let has_end = |queue: &String| self.known.get(queue).is_some_and(Option::is_some);
        let is_unknown = |row: &Unowned| row.end.is_none() && !has_end(&row.queue);
        if found.iter().any(is_unknown) {
            let others = found.iter().filter(|row| !is_unknown(row));
            let excluded = others.map(|row| row.queue.clone()).collect();
            found.extend(look_up(excluded).unwrap_or_default());
        }
        for Unowned { queue, end, .. } in found {
            if end.is_some() {
                self.unconfirmed.remove(&queue);
            }
            self.raise(queue, end);
        }
    }

    fn raise(&mut self, queue: String, end: Option<u64>) {
        let known = self.known.entry(queue).or_default();
        *known = end.max(*known);
    }

    /// Returns the bound that covers the existing messages with a timestamp up to `as_of_ms`. It
    /// leaves out partitions without a known end, so that a rule can be added while part of the
    /// group is down. Returns `None` if no end is known.
    pub fn into_bound(mut self, as_of_ms: i64) -> Option<Bound> {
        let mut offsets = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for (queue, end) in self.known {
            match end {
                Some(end) => _ = offsets.insert(queue, end),
                None => _ = unknown.insert(queue),
            }
        }
        self.unconfirmed.retain(|queue| !unknown.contains(queue));
        let mut warnings = Vec::new();
        if let Some(names) = list(&unknown) {
            warnings.push(format!("the rule does not cover {names}, whose end is not known"));
        }
        if let Some(names) = list(&self.unconfirmed) {
            warnings.push(format!(
                "the rule may miss the newest messages of {names}, whose end the broker has not \
                 confirmed"
            ));
        }
        (!offsets.is_empty()).then(|| Bound { until: Until::ends(offsets, as_of_ms), warnings })
    }
}

fn list(queues: &BTreeSet<String>) -> Option<String> {
    let names: Vec<_> = queues.iter().take(NAMED_MAX).map(String::as_str).collect();
    match queues.len() {
        0 => None,
        1..=NAMED_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names.join(", "), count - NAMED_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::state::survey::topics_of;

    fn reported(ends: &[(&str, Option<u64>)]) -> Ends {
        let partition = |&(queue, end): &(&str, _)| Partition {
            queue: queue.to_owned(),
            end,
            ..Partition::default()
        };
        Ends::reported(&Vec::from_iter(ends.iter().map(partition)))
    }

    fn row(queue: &str, end: Option<u64>) -> Unowned {
        Unowned { queue: queue.to_owned(), end, ..Unowned::default() }
    }

    #[test]
    fn the_brokers_ends_replace_the_reported_ones_also_for_a_pattern() {
        let mut ends = reported(&[("a/0", Some(6))]);
        ends.confirm(|excluded| {
            assert!(topics_of(["^a"], &excluded).contains("a") && !excluded.contains("a/0"));
            Some(vec![row("a/0", Some(8)), row("a/1", Some(3))])
        });
        let offsets = json!({"a/0": 8, "a/1": 3, "(as_of_ms)/0": 77});
        assert_eq!(
            json!(ends.into_bound(77)),
            json!({"until": { "offsets": offsets }, "warnings": []})
        );
    }

    #[test]
    fn ends_that_are_old_or_unknown_after_a_second_lookup_are_named() {
        let mut ends = reported(&[("a/0", Some(6)), ("a/1", None)]);
        let mut replies = vec![
            vec![row("a/1", None), row("a/2", Some(4))],
            vec![row("a/0", None), row("a/1", None), row("a/2", None)],
        ];
        ends.confirm(|_| replies.pop());
        let Bound { until, warnings } = ends.into_bound(77).unwrap();
        assert_eq!(json!(until)["offsets"], json!({"a/0": 6, "a/2": 4, "(as_of_ms)/0": 77}));
        let expected = [
            "the rule does not cover a/1, whose end is not known",
            "the rule may miss the newest messages of a/0, whose end the broker has not confirmed",
        ];
        assert_eq!(warnings, expected);
        assert!(reported(&[("a/0", None)]).into_bound(77).is_none());
    }
}
