//! Finds the key or tenant that the author of a rule has probably meant.

use std::collections::BTreeSet;

use super::{Node, overview};
use crate::protocol::{Subject, from_hex};

/// A shorter name is one typing error away from too many others.
const TYPO_CHARS_MIN: usize = 4;

/// Returns a warning if the subject's name is not in use, but a similar name is.
pub(super) fn warning(node: &Node, subject: &Subject) -> Option<String> {
    let (kind, name, names) = match subject {
        Subject::Key(name) => ("key", name, keys(node)),
        Subject::Tenant(name) => ("tenant", name, tenants(node)),
    };
    let name = str::from_utf8(name).ok()?;
    let names = names.iter().filter_map(|name| str::from_utf8(name).ok()).collect();
    let meant = most_similar(name, &names)?;
    Some(format!("no unfinished message has the {kind} {name:?}; did you mean {meant:?}?"))
}

/// Returns the group's blocked and busiest keys, unless they are hidden.
fn keys(node: &Node) -> Vec<Vec<u8>> {
    let blocked = node.consumer.blocked_keys(None, usize::MAX).into_iter().map(|entry| entry.key);
    let hot = node.consumer.metrics().hot_keys.into_iter().map(|entry| entry.key);
    let mut names: Vec<_> =
        blocked.chain(hot).filter_map(|key| key.bytes().map(Vec::from)).collect();
    for member in overview::others(node) {
        let blocked = member.blocked.into_iter().flatten().map(|entry| entry.key_hex);
        let hot = member.hot_keys.into_iter().map(|entry| entry.key_hex);
        names.extend(blocked.chain(hot).filter_map(|hex| from_hex(&hex?).ok()));
    }
    names
}

/// Returns the group's tenants that have unfinished messages, unless they are hidden.
fn tenants(node: &Node) -> Vec<Vec<u8>> {
    let own = node.consumer.tenants(usize::MAX);
    let own = own.iter().filter_map(|status| status.tenant.bytes().map(Vec::from));
    let others = overview::others(node).into_iter().flat_map(|member| member.tenants);
    own.chain(others.filter_map(|status| from_hex(&status.tenant_hex?).ok())).collect()
}

/// Returns a name that differs only in case and surrounding spaces, or else in one typing error.
/// Names with different digits are not similar, because ids are often consecutive.
fn most_similar<'a>(name: &str, names: &BTreeSet<&'a str>) -> Option<&'a str> {
    if names.contains(name) {
        return None;
    }
    let fold = |name: &str| name.trim().to_lowercase();
    let digits = |name: &str| name.chars().filter(char::is_ascii_digit).collect::<String>();
    let wanted = fold(name);
    let wanted_digits = digits(name);
    let typos_max = usize::from(wanted.chars().count() >= TYPO_CHARS_MIN);
    let candidates = names.iter().filter(|other| digits(other) == wanted_digits);
    let distances = candidates.map(|other| (strsim::osa_distance(&wanted, &fold(other)), *other));
    let (distance, nearest) = distances.min()?;
    (distance <= typos_max).then_some(nearest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_similar_if_it_differs_in_case_spaces_or_one_letter() {
        let names = ["acme", "acne", "eu", "globex", "order-17"].into();
        for (name, expected) in [
            ("Acne", Some("acne")),
            (" EU", Some("eu")),
            ("golbex", Some("globex")),
            ("order_17", Some("order-17")),
            ("acme", None),
            ("es", None),
            ("order-18", None),
            ("initech", None),
        ] {
            assert_eq!(most_similar(name, &names), expected, "{name}");
        }
    }
}
