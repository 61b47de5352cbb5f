//! Finds rules that are valid, but probably not what their author meant.

use std::collections::HashMap;

use crate::protocol::{Action, Rule, Until};

/// Describes the rules that contradict an earlier one or a limit, or probably have a wrong unit.
pub(super) fn warnings(rules: &[Rule], limits: super::Limits) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut limiting: HashMap<_, Vec<&Rule>> = HashMap::new();
    for rule in rules {
        let id = &rule.id;
        if rule.until.as_ref().is_some_and(Until::is_in_seconds) {
            warnings.push(format!("rule {id} covers nothing: its timestamp_ms is in seconds"));
        }
        if rule.action != Action::Limit {
            continue;
        }
        let earlier = limiting.entry(rule.subject()).or_default();
        for other in &*earlier {
            let conflict = |name| format!("rule {id} overrides the {name} of rule {}", other.id);
            warnings.extend(rule.conflicts(other).map(conflict));
        }
        earlier.push(rule);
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
