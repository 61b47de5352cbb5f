//! Finds the members that are *missing*: they fell silent without leaving the group, and no new
//! member has replaced them. A restarted process has a new id, so only the times can show that.

/// How long a member counts as missing. A group that was scaled down by killing a member never
/// replaces it, and must not stay degraded.
const MISSING_MS: i64 = 60 * 60_000;
/// A rolling deploy may start a successor this long before it ends the old member. Members that
/// start within this time of each other belong to one deploy, and do not replace each other so.
const SURGE_MS: i64 = 5 * 60_000;

/// The times of a member that has published a report.
pub(super) struct Lifetime<'a> {
    pub(super) id: &'a str,
    pub(super) started_ms: i64,
    /// The time of its last heartbeat, if it is silent and has not left the group.
    pub(super) lost_ms: Option<i64>,
}

/// Returns the ids of the missing members. Each start replaces one member that is missing at that
/// time, or is lost [shortly afterwards](SURGE_MS).
pub(super) fn among(mut all: Vec<Lifetime<'_>>, now_ms: i64) -> Vec<&str> {
    all.sort_by_key(|member| member.started_ms);
    let mut successors: Vec<_> = all.iter().collect();
    let mut lost: Vec<_> = all
        .iter()
        .filter_map(|member| Some((member.lost_ms?, member.id, member.started_ms)))
        .collect();
    lost.sort_unstable();
    let mut missing = Vec::new();
    for (lost_ms, id, started_ms) in lost {
        let surge_from = lost_ms.saturating_sub(SURGE_MS).max(started_ms.saturating_add(SURGE_MS));
        let from = lost_ms.min(surge_from);
        let starts = from..lost_ms.saturating_add(MISSING_MS);
        let replaces = |other: &&Lifetime<'_>| other.id != id && starts.contains(&other.started_ms);
        match successors.iter().position(replaces) {
            Some(index) => _ = successors.remove(index),
            None if now_ms.saturating_sub(lost_ms) < MISSING_MS => missing.push(id),
            None => {}
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(all: &[(&'static str, i64, Option<i64>)], now_ms: i64) -> Vec<&'static str> {
        let lifetime = |&(id, started_ms, lost_ms)| Lifetime { id, started_ms, lost_ms };
        among(all.iter().map(lifetime).collect(), now_ms)
    }

    #[test]
    fn each_start_replaces_one_member_that_was_lost_before() {
        let group = [("a", 0, None), ("b", 0, Some(10)), ("c", 0, Some(20)), ("d", 30, None)];
        assert_eq!(missing(&group[..3], 99), ["b", "c"]);
        assert_eq!(missing(&group, 99), ["c"]);
    }

    #[test]
    fn a_deploy_may_start_the_successor_before_it_kills_the_member() {
        let killed = 9 * SURGE_MS;
        let beside = |started| missing(&[("a", 0, Some(killed)), ("b", started, None)], killed + 1);
        assert_eq!(beside(killed - SURGE_MS), [""; 0]);
        assert_eq!(beside(killed - SURGE_MS - 1), ["a"]);
    }

    #[test]
    fn a_member_that_was_lost_long_ago_takes_no_successor() {
        let crash = 2 * MISSING_MS;
        let group = [("a", 0, Some(10)), ("b", 0, Some(crash)), ("c", crash + 10, None)];
        assert_eq!(missing(&group, crash + 99), [""; 0]);
    }

    #[test]
    fn a_crash_loop_is_one_missing_member_for_a_limited_time() {
        let group = [("a", 0, Some(10)), ("b", 20, Some(30)), ("c", 40, Some(50))];
        assert_eq!(missing(&group, 99), ["c"]);
        assert_eq!(missing(&group, 50 + MISSING_MS), [""; 0]);
    }
}
