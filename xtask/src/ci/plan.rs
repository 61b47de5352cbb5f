//! Which stages run at the same time.
//!
//! Stages with timeouts or brokers run one at a time, and leave much of the CPU time unused. The short
//! run gives that time to the background stages. Some long forms measure time, so they run alone.

use std::cmp::Reverse;

use super::Depth;
use super::stages::{Group, Stage};

/// Each list runs in order, and `background` runs beside `foreground`.
#[derive(Default)]
pub(super) struct Plan<'a> {
    pub(super) first: Vec<&'a Stage>,
    pub(super) foreground: Vec<&'a Stage>,
    pub(super) background: Vec<&'a Stage>,
    pub(super) last: Vec<&'a Stage>,
}

impl<'a> Plan<'a> {
    /// A run that fails fast has its lints first.
    pub(super) fn new(stages: &[&'a Stage], depth: Depth, fails_fast: bool) -> Self {
        let mut plan = Self::default();
        for stage in stages {
            let list = match (stage.group, stage.is_background) {
                (Group::Quick, true) if !fails_fast => &mut plan.background,
                (Group::Quick, _) => &mut plan.first,
                (Group::Short, true) => &mut plan.background,
                (Group::Short, false) => &mut plan.foreground,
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

    fn planned(only: &str, depth: Depth, fails_fast: bool) -> [String; 4] {
        let stages = select(&CiFlags { only: Some(only.to_owned()), ..CiFlags::default() });
        let plan = Plan::new(&stages.unwrap(), depth, fails_fast);
        [plan.first, plan.foreground, plan.background, plan.last]
            .map(|list| list.iter().map(|stage| stage.name).collect::<Vec<_>>().join(","))
    }

    #[test]
    fn only_the_short_form_has_stages_beside_others() {
        let all = "clippy,test,pages,sim,loom";
        assert_eq!(planned(all, Depth::Short, false), ["test", "pages", "sim,clippy", "loom"]);
        assert_eq!(planned(all, Depth::Short, true), ["clippy,test", "pages", "sim", "loom"]);
        assert_eq!(planned(all, Depth::Deep, false), [all, "", "", ""]);
        assert_eq!(planned("clippy,test", Depth::Short, false), ["clippy,test", "", "", ""]);
    }
}
