//! Finds rules that are valid, but probably not what their author meant.

use std::collections::HashMap;

use crate::protocol::{Action, Rule, Until};

/// Describes the rules that contradict an earlier one or a limit, or probably have a wrong unit.
pub(super) fn warnings(rules: &[Rule], limits: super::Limits) -> Vec<String> {
    let mut warnings = Vec::new();
    // The latest rule that sets each limit of each subject.
    let mut in_force: HashMap<_, &Rule> = HashMap::new();
    for rule in rules {
        let id = &rule.id;
        if rule.until.as_ref().is_some_and(Until::is_in_seconds) {
            warnings.push(format!("rule {id} covers nothing: its timestamp_ms is in seconds"));
        }
        if rule.action != Action::Limit {
            continue;
        }
        for (name, is_set) in [
            ("rate", rule.rate.is_some()),
            ("concurrency", rule.concurrency.is_some()),
            ("weight", rule.weight.is_some()),
        ] {
            if is_set
                && let Some(earlier) = in_force.insert((rule.subject(), name), rule)
                && rule.conflicts(earlier).any(|conflict| conflict == name)
            {
                warnings.push(format!("rule {id} overrides the {name} of rule {}", earlier.id));
            }
        }
        if let (Some(own), Some(total)) = (rule.rate, limits.rate())
            && own.per_second > total.per_second
        {
            let total = total.per_second;
            warnings.push(format!("rule {id} allows more than the member's rate_limit of {total}"));
        }
        if let (Some(own), Some(total)) = (rule.concurrency, limits.concurrency())
            && own > total
        {
            warnings.push(format!(
                "rule {id} allows more than the member's concurrency_limit of {total}"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_limit_overrides_only_the_latest_one_of_its_kind() {
        let all =
            [("a", "weight", 1), ("b", "weight", 2), ("c", "concurrency", 3), ("d", "weight", 4)];
        let rules = all.map(|(id, limit, value)| {
            let rule = json!({ "id": id, "tenant": "t", "action": "limit", limit: value });
            serde_json::from_value(rule).unwrap()
        });
        let expected =
            ["rule b overrides the weight of rule a", "rule d overrides the weight of rule b"];
        assert_eq!(warnings(&rules, Default::default()), expected);
    }
}
