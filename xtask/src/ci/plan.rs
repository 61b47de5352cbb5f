//! Decides which stages run concurrently.
//!
//! Tests and broker stages leave the CPU mostly idle, so CPU-bound stages run in the background.
//! Timing-sensitive stages run alone. Outside the release check, the long form of every stage also
//! runs alone.
//!
//! ```text
//! first ─┬─ tests ─┬─ foreground ─┬─ last
//!        │         └─ second ─────┤
//!        └─ background ───────────┘
//! ```

use std::cmp::Reverse;

use super::Depth;
use super::stages::{Group, Lane, Stage};

/// The stages grouped as in the module's diagram. The stages within each list run sequentially.
#[derive(Default)]
pub(super) struct Plan<'a> {
    pub(super) first: Vec<&'a Stage>,
    pub(super) tests: Vec<&'a Stage>,
    pub(super) foreground: Vec<&'a Stage>,
    pub(super) second: Vec<&'a Stage>,
    pub(super) background: Vec<&'a Stage>,
    pub(super) last: Vec<&'a Stage>,
}

impl<'a> Plan<'a> {
    /// Plans a run. With `fails_fast`, the quick stages run before all others.
    pub(super) fn new(stages: &[&'a Stage], depth: Depth, fails_fast: bool) -> Self {
        let mut plan = Self::default();
        for stage in stages {
            let list = match (stage.group, stage.lane) {
                (Group::Release, Lane::Background) => &mut plan.background,
                (Group::Release, Lane::Foreground) => &mut plan.foreground,
                _ if depth >= Depth::Deep => &mut plan.last,
                (Group::Quick, _) if fails_fast => &mut plan.first,
                (Group::Quick | Group::Short, Lane::Background) => &mut plan.background,
                (Group::Quick | Group::Short, Lane::Second) => &mut plan.second,
                (Group::Quick, _) => &mut plan.tests,
                (Group::Short, Lane::Foreground) => &mut plan.foreground,
                _ => &mut plan.last,
            };
            list.push(stage);
        }
        if depth == Depth::Full || plan.foreground.is_empty() {
            return Self { first: stages.to_vec(), ..Self::default() };
        }
        // Run the lints last, because they lock the debug build folder. The first foreground stages
        // need that folder.
        plan.background.sort_by_key(|stage| Reverse(stage.group));
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::stages::select;
    use crate::flags::CiFlags;

    fn planned(only: &str, depth: Depth, fails_fast: bool) -> String {
        let stages = select(&CiFlags { only: Some(only.to_owned()), ..CiFlags::default() });
        let plan = Plan::new(&stages.unwrap(), depth, fails_fast);
        [plan.first, plan.tests, plan.foreground, plan.second, plan.background, plan.last]
            .map(|list| list.iter().map(|stage| stage.name).collect::<Vec<_>>().join(","))
            .join("|")
    }

    #[test]
    fn the_short_runs_stages_overlap_only_in_their_short_form() {
        let all = "clippy,test,rocketmq-5.3-shared,pages,sim,oldest";
        let short = |fails_fast| planned(all, Depth::Short, fails_fast);
        assert_eq!(short(false), "|test|pages|rocketmq-5.3-shared|sim,clippy|oldest");
        assert_eq!(short(true), "clippy,test||pages|rocketmq-5.3-shared|sim|oldest");
        assert_eq!(planned(all, Depth::Deep, false), format!("{all}|||||"));
        assert_eq!(planned("clippy,test", Depth::Short, false), "clippy,test|||||");
    }

    #[test]
    fn the_release_check_computes_beside_stages_that_do_not_judge_time() {
        let all = "loom,kafka-restarts,handover";
        assert_eq!(planned(all, Depth::Deep, false), "||kafka-restarts||loom|handover");
        assert_eq!(planned(all, Depth::Full, false), format!("{all}|||||"));
    }
}
