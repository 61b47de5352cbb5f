//! Which stages run at the same time.
//!
//! Tests and broker stages leave much of the CPU time unused, which the short run gives to others. Some
//! long forms measure time, so they run alone.
//!
//! ```text
//! first ─┬─ tests ─┬─ foreground ─┬─ last
//!        │         └─ second ─────┤
//!        └─ background ───────────┘
//! ```

use std::cmp::Reverse;

use super::Depth;
use super::stages::{Group, Lane, Stage};

/// Each list runs in order.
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
    /// A run that fails fast has its lints first.
    pub(super) fn new(stages: &[&'a Stage], depth: Depth, fails_fast: bool) -> Self {
        let mut plan = Self::default();
        for stage in stages {
            let list = match (stage.group, stage.lane) {
                (Group::Quick, _) if fails_fast => &mut plan.first,
                (Group::Quick | Group::Short, Lane::Background) => &mut plan.background,
                (Group::Quick, _) => &mut plan.tests,
                (Group::Short, Lane::Foreground) => &mut plan.foreground,
                (Group::Short, Lane::Second) => &mut plan.second,
                _ => &mut plan.last,
            };
            list.push(stage);
        }
        if depth >= Depth::Deep || plan.foreground.is_empty() {
            return Self { first: stages.to_vec(), ..Self::default() };
        }
        // Lints last: they lock the debug build's folder, in which the first foreground stages build.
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
    fn only_the_short_form_has_stages_beside_others() {
        let all = "clippy,test,rocketmq-5.3-shared,pages,sim,loom";
        let short = |fails_fast| planned(all, Depth::Short, fails_fast);
        assert_eq!(short(false), "|test|pages|rocketmq-5.3-shared|sim,clippy|loom");
        assert_eq!(short(true), "clippy,test||pages|rocketmq-5.3-shared|sim|loom");
        assert_eq!(planned(all, Depth::Deep, false), format!("{all}|||||"));
        assert_eq!(planned("clippy,test", Depth::Short, false), "clippy,test|||||");
    }
}
