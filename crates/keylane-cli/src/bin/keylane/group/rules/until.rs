//! Turns `--until` into the bound of a rule.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use keylane_cli::text::printable;
use keylane_cli::{Failure, Result};
use keylane_service::operator::{self, Ends, split_queue};

use crate::group::cell::{text, time};
use crate::group::members::Group;
use crate::output::note;
use crate::value;

const WITHOUT_OFFSETS: &str = "use a future time such as --until +1s, which needs no offsets";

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
            Self::PastMs(time_ms) => existing_until(group, time_ms - 1),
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

fn reported_ends(group: &Group) -> Ends {
    Ends::reported(group.partitions().into_iter().map(|(_, partition)| partition))
}

/// Returns the bound that covers the existing messages with a timestamp up to `as_of_ms`.
fn existing_until(group: &Group, as_of_ms: i64) -> Result<operator::Until> {
    let advice = format!("try again, or {WITHOUT_OFFSETS}");
    let mut ends = reported_ends(group);
    // Without a state topic, every status comes from its member, and is current.
    let has_old_reports = group.shared.is_some();
    ends.confirm(|excluded| group.look_up(excluded).or(has_old_reports.then(Vec::new)));
    let unknown = || Failure::Check(format!("no partition's end is known; {advice}"));
    let bound = ends.into_bound(as_of_ms).ok_or_else(unknown)?;
    for warning in bound.warnings {
        note(&format!("warning: {}; {advice}", printable(warning.as_bytes(), usize::MAX)));
    }
    Ok(bound.until)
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
    let mut ends = reported_ends(group);
    if group.shared.is_some() {
        ends.confirm(|excluded| group.look_up(excluded));
    }
    let known = ends.known;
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
