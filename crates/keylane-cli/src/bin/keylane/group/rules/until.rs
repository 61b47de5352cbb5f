//! Turns `--until` into the bound of a rule.
//!
//! Producers may set event times, so a timestamp does not show when a message was sent. A bound that
//! is not in the future therefore also has the partitions' end offsets.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use keylane_cli::{Failure, Result};
use keylane_service::operator::{self, split_queue};

use crate::group::cell::{text, time};
use crate::group::members::Group;
use crate::output::note;
use crate::value;

const WITHOUT_OFFSETS: &str = "use a future time such as --until +1s, which needs no offsets";

/// The end offsets by partition, as far as they are known.
type KnownEnds = BTreeMap<String, Option<u64>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    FutureMs(i64),
    PastMs(i64),
    End,
}

/// Parses `--until`. A future time needs a leading `+`, because `10m` means ten minutes ago, as it
/// does in the other options. Whether a time is in the future is decided here, because connecting
/// to the group can take seconds.
pub(super) fn parse(text: &str) -> std::result::Result<Until, &'static str> {
    let later = |duration| Timestamp::now().checked_add(value::handler_time(duration).ok()?).ok();
    let until = match text {
        "end" | "latest" => Some(Until::End),
        _ if text.starts_with('+') => {
            later(text).map(|time| Until::FutureMs(time.as_millisecond()))
        }
        _ => value::time_ms(text).ok().map(Until::at),
    };
    until.ok_or("expected now, end, +10m, +1d, an age (2h) or a time (2026-03-01T14:30Z)")
}

impl Until {
    fn at(time_ms: i64) -> Self {
        // `now` is one millisecond ahead of the clock.
        match time_ms - 1 > Timestamp::now().as_millisecond() {
            true => Self::FutureMs(time_ms),
            false => Self::PastMs(time_ms),
        }
    }

    pub(super) fn resolve(self, group: &Group) -> Result<operator::Until> {
        match self {
            Self::FutureMs(time_ms) => Ok(operator::Until::time(time_ms)),
            Self::PastMs(time_ms) => Ok(operator::Until::ends(some_ends(group)?, time_ms - 1)),
            Self::End => {
                let ends = all_ends(group)?;
                let as_of_ms = latest_time(group);
                note(&format!("it covers no message with a timestamp after {}", time(as_of_ms)));
                Ok(operator::Until::ends(ends, as_of_ms))
            }
        }
    }
}

/// Returns an upper bound on the timestamps of existing messages: the latest of the local clock,
/// the members' clocks, and the newest timestamps that they have seen.
fn latest_time(group: &Group) -> i64 {
    let of_members = group
        .members
        .iter()
        .map(|it| it.status.time_ms.max(it.status.newest_timestamp_ms.unwrap_or(0)));
    of_members.fold(Timestamp::now().as_millisecond(), i64::max)
}

/// Returns the ends that the members report. With `asks_broker`, it adds the broker's, which are
/// current and include the partitions without an owner.
fn known_ends(group: &Group, asks_broker: bool) -> KnownEnds {
    let reported = group.partitions().into_iter();
    let mut known: KnownEnds =
        reported.map(|(_, partition)| (partition.queue.clone(), partition.end)).collect();
    if asks_broker {
        for partition in group.look_up([]).into_iter().chain(group.unowned()) {
            let end = known.entry(partition.queue).or_default();
            *end = partition.end.max(*end);
        }
    }
    known
}

/// Returns the end offsets that are known, so that a rule can be added while part of the group is
/// down.
fn some_ends(group: &Group) -> Result<BTreeMap<String, u64>> {
    let advice = format!("try again, or {WITHOUT_OFFSETS}");
    let mut ends = BTreeMap::new();
    for (queue, end) in known_ends(group, true) {
        match end {
            Some(end) => _ = ends.insert(queue, end),
            None => note(&format!(
                "warning: the rule does not cover {}, whose end is not known; {advice}",
                text(queue)
            )),
        }
    }
    match ends.is_empty() {
        true => Err(Failure::Check(format!("no partition's end is known; {advice}"))),
        false => Ok(ends),
    }
}

/// Returns the end offset of every partition. Fails if one is unknown, because the rule would
/// silently omit that partition.
fn all_ends(group: &Group) -> Result<BTreeMap<String, u64>> {
    let advice = format!("nothing was changed; try again, or {WITHOUT_OFFSETS}");
    group.require_all(&advice)?;
    let unknown = |what| Failure::Check(format!("the end of {what} is not known; {advice}"));
    if let Some(member) = group.members.iter().find(|it| !it.status.health.ready) {
        return Err(unknown(format!("the partitions of {}", member.address)));
    }
    let known = known_ends(group, group.shared.is_some());
    let owned: BTreeSet<_> = known.keys().filter_map(|queue| split_queue(queue)).collect();
    if let Some(what) = uncovered(&owned) {
        let advice = format!("nothing was changed; name every member, or {WITHOUT_OFFSETS}");
        return Err(Failure::Check(format!("none of these members owns {what}; {advice}")));
    }
    let ends =
        known.iter().map(|(it, end)| Ok((it.clone(), end.ok_or_else(|| unknown(text(it)))?)));
    let ends = ends.collect::<Result<BTreeMap<_, _>>>()?;
    let list: Vec<_> =
        ends.iter().map(|(queue, end)| format!("{} below {end}", text(queue))).collect();
    note(&format!("the rule covers only {}", list.join(", ")));
    if group.shared.is_some() {
        return Ok(ends);
    }
    let next = owned.iter().map(|(topic, it)| (*topic, it + 1)).filter(|it| !owned.contains(it));
    let next: Vec<_> = next.map(|(topic, it)| format!("{}/{it}", text(topic))).collect();
    note(&format!(
        "any other partition, such as {}, is not covered; if one exists, repeat this with every \
         member's address",
        next.join(" or ")
    ));
    Ok(ends)
}

/// Describes a partition that is evidently missing from `owned`, such as a gap in the indexes.
/// Members do not report a topic's partition count, so missing partitions at the end cannot be
/// detected.
fn uncovered(owned: &BTreeSet<(&str, u32)>) -> Option<String> {
    if owned.is_empty() {
        return Some("a partition".to_owned());
    }
    let mut previous = owned.iter().filter_map(|(topic, it)| Some((*topic, it.checked_sub(1)?)));
    let (topic, index) = previous.find(|it| !owned.contains(it))?;
    Some(format!("partition {}/{index}", text(topic)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_need_a_partition_and_no_gap() {
        assert_eq!(uncovered(&[].into()).unwrap(), "a partition");
        assert_eq!(uncovered(&[("a", 0), ("a", 2)].into()).unwrap(), "partition a/1");
        assert_eq!(uncovered(&[("a", 0), ("b", 1)].into()).unwrap(), "partition b/0");
        assert_eq!(uncovered(&[("a", 0), ("a", 1), ("b", 0)].into()), None);
    }

    #[test]
    fn a_time_is_future_or_past_as_of_its_parsing() {
        for future in ["+1ms", "+1s", "9000-01-01"] {
            assert!(matches!(parse(future), Ok(Until::FutureMs(_))), "{future}");
        }
        assert!(matches!(parse("now"), Ok(Until::PastMs(_))));
    }

    #[test]
    fn the_end_of_a_rule_is_unambiguous() {
        assert_eq!(parse("1970-01-02"), Ok(Until::PastMs(86_400_000)));
        let Ok(Until::FutureMs(later)) = parse("+1d") else { panic!("not a time") };
        assert_eq!((later - Timestamp::now().as_millisecond() + 1_800_000) / 3_600_000, 24);
        assert!(
            matches!(parse("2h"), Ok(Until::PastMs(time_ms)) if time_ms < Timestamp::now().as_millisecond())
        );
        for ambiguous in ["150000", "+", "2026-03-01T14:30", ""] {
            assert!(parse(ambiguous).is_err(), "{ambiguous}");
        }
    }
}
