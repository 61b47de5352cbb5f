//! Subscription filters.

use std::collections::BTreeSet;

use crate::Error;
use crate::wire::body::{SubscriptionData, java_hash};

const SQL: &str = "SQL92";
/// What a plain tag may contain besides letters and digits. Other characters suggest a list, a
/// pattern or SQL, which as a tag would match nothing, so the group would commit past every message.
const TAG_PUNCTUATION: &str = "-_.:/";

/// A filter as the user wrote it.
#[derive(Debug, Clone)]
pub(crate) enum Filter {
    /// `*`, or tags separated by `||`.
    Expression(String),
    Tags(Vec<String>),
    Sql(String),
}

impl Filter {
    pub(crate) fn validate(&self, topic: &str) -> Result<(), Error> {
        let is_one_tag = |tag: &String| tags(tag).eq([&tag[..]]);
        Err(Error::configuration(match self {
            Self::Expression(text) if text.is_empty() || text.trim() == "*" => return Ok(()),
            Self::Expression(text) if !is_plain_list(text) => format!(
                "subscribe: {text:?} for topic {topic:?} is neither \"*\" nor plain tags as in \
                 \"a || b\"; use subscribe_sql for SQL92, and subscribe_tags for a tag with other \
                 characters than letters, digits and {TAG_PUNCTUATION}"
            ),
            Self::Tags(list) if list.is_empty() || !list.iter().all(is_one_tag) => format!(
                "subscribe_tags: {list:?} for topic {topic:?}: at least one tag is required, and \
                 none may be empty or \"*\", contain \"||\", or start or end with a space"
            ),
            Self::Sql(text) if text.trim().is_empty() => {
                format!("subscribe_sql: the expression for topic {topic:?} is empty")
            }
            _ => return Ok(()),
        }))
    }

    /// Returns a canonical form of the filter, which ignores spacing and the order of tags.
    pub(crate) fn canonical(&self) -> String {
        let data = self.subscription("", 0);
        let text = match data.is_sql() {
            true => without_spacing(&data.sub_string).collect(),
            false => Vec::from_iter(BTreeSet::from_iter(tags(&data.sub_string))).join("||"),
        };
        format!("{} {text}", data.expression_type)
    }

    /// The subscription as brokers expect it.
    pub(crate) fn subscription(&self, topic: &str, version: i64) -> SubscriptionData {
        let (kind, text) = match self {
            Self::Expression(text) if text.is_empty() => ("TAG", "*".to_owned()),
            Self::Expression(text) => ("TAG", text.trim().to_owned()),
            Self::Tags(list) => ("TAG", list.join(" || ")),
            Self::Sql(text) => (SQL, text.trim().to_owned()),
        };
        let tags: Vec<String> = tags(&text).filter(|_| kind != SQL).map(Into::into).collect();
        SubscriptionData {
            topic: topic.to_owned(),
            sub_string: text,
            code_set: tags.iter().map(|tag| java_hash(tag)).collect(),
            tags_set: tags,
            sub_version: version,
            expression_type: kind.to_owned(),
            class_filter_mode: false,
        }
    }
}

impl SubscriptionData {
    pub(crate) fn is_sql(&self) -> bool {
        self.expression_type == SQL
    }

    /// Returns whether this filter is known to select every message that `other` selects.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        if self.is_sql() {
            return self.has_filter_of(other);
        }
        let own: BTreeSet<_> = tags(&self.sub_string).collect();
        let theirs: BTreeSet<_> = tags(&other.sub_string).collect();
        own.is_empty() || (!other.is_sql() && !theirs.is_empty() && theirs.is_subset(&own))
    }

    /// Compares filters, ignoring spacing and the order of tags.
    pub(crate) fn has_filter_of(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.sub_string, &other.sub_string);
        match (self.is_sql(), other.is_sql()) {
            (true, true) => without_spacing(own).eq(without_spacing(theirs)),
            (false, false) => tags(own).collect::<BTreeSet<_>>() == tags(theirs).collect(),
            _ => false,
        }
    }
}

/// The tags of an expression; none for `*`.
fn tags(expression: &str) -> impl Iterator<Item = &str> {
    expression.split("||").map(str::trim).filter(|tag| !tag.is_empty() && *tag != "*")
}

fn without_spacing(sql: &str) -> impl Iterator<Item = char> {
    let mut quoted = false;
    sql.chars().filter(move |c| {
        quoted ^= *c == '\'';
        quoted || !c.is_whitespace()
    })
}

fn is_plain_list(expression: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || TAG_PUNCTUATION.contains(c);
    tags(expression).next().is_some()
        && expression.split("||").all(|tag| tag.trim().chars().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_as_brokers_filter_by_it() {
        let subscription = |text: &str| Filter::Expression(text.into()).subscription("t", 7);
        let data = subscription("TagA || TagB ");
        assert_eq!((&data.sub_string[..], data.sub_version), ("TagA || TagB", 7));
        assert_eq!(data.tags_set, ["TagA", "TagB"]);
        assert_eq!(data.code_set, [2_598_919, 2_598_920]);
        assert_eq!(subscription("a || b||c ").tags_set, ["a", "b", "c"]);
        assert!(subscription("*").tags_set.is_empty());
    }

    #[test]
    fn spacing_in_sql_counts_only_inside_strings() {
        let sql = |text: &str| Filter::Sql(text.into()).subscription("t", 7);
        assert!(sql("a = 'x y'").has_filter_of(&sql("a='x y'")));
        assert!(!sql("a = 'x y'").has_filter_of(&sql("a = 'xy'")));
    }

    #[test]
    fn a_filter_covers_only_what_it_is_known_to_select() {
        let tags = |text: &str| Filter::Expression(text.into()).subscription("t", 7);
        let sql = |text: &str| Filter::Sql(text.into()).subscription("t", 7);
        let filters = [tags("*"), tags("a || b"), tags("a"), tags("c"), sql("a"), sql("n > 1")];
        let covered = |own: &SubscriptionData| {
            Vec::from_iter((0..filters.len()).filter(|index| own.covers(&filters[*index])))
        };
        let expected: [&[usize]; 6] = [&[0, 1, 2, 3, 4, 5], &[1, 2], &[2], &[3], &[4], &[5]];
        assert_eq!(filters.each_ref().map(covered), expected);
    }

    #[test]
    fn literal_tags_may_look_like_sql() {
        let tags = |list: &[&str]| Filter::Tags(list.iter().map(|&tag| tag.into()).collect());
        assert_eq!(tags(&["v=2", "b"]).validate("t"), Ok(()));
        assert_eq!(tags(&["v=2", "b"]).subscription("t", 7).tags_set, ["v=2", "b"]);
        for bad in [&[][..], &[""], &["*"], &["a||b"], &[" a"]] {
            assert!(tags(bad).validate("t").is_err(), "{bad:?}");
        }
    }
}
