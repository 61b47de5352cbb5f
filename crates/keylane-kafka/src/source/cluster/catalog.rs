//! Which topics a subscription covers, and which of them were created after the source started.
//! A state machine without clock or I/O.

use std::collections::HashSet;

use regex_lite::Regex;

use crate::config::Topics;

/// Topic names, each with its number of partitions.
pub(crate) type Listing = Vec<(String, u32)>;

/// The subscription, and the topics that the cluster had at the start.
#[derive(Debug)]
pub(crate) struct Catalog {
    names: Vec<String>,
    /// Each pattern with its compiled regex. The regex is `None` if only librdkafka or the broker
    /// understands the pattern's syntax.
    patterns: Vec<(String, Option<Regex>)>,
    /// The topics that are not read, although a pattern may match them. The pattern itself cannot
    /// exclude them: with KIP-848 the broker evaluates it, and its syntax has no negation.
    omitted: Vec<String>,
    initial: Initial,
}

#[derive(Debug)]
enum Initial {
    Unknown,
    Requested,
    Known(HashSet<String>),
}

impl Catalog {
    /// Creates the catalog. Set `matches_whole` for KIP-848, where the broker matches a pattern
    /// against the whole topic name. With the classic protocol, librdkafka matches a prefix.
    pub(super) fn new(topics: &Topics, matches_whole: bool) -> Self {
        let Topics::Subscribe(all) = topics else {
            return Self {
                names: Vec::new(),
                patterns: Vec::new(),
                omitted: Vec::new(),
                initial: Initial::Unknown,
            };
        };
        let (patterns, names): (Vec<_>, _) =
            all.iter().cloned().partition(|it| it.starts_with('^'));
        let end = if matches_whole { "$" } else { "" };
        let compile = |pattern: String| {
            let regex = Regex::new(&format!("(?:{pattern}){end}")).ok();
            (pattern, regex)
        };
        Self {
            names,
            patterns: patterns.into_iter().map(compile).collect(),
            omitted: Vec::new(),
            initial: Initial::Unknown,
        }
    }

    /// Removes these topics from the patterns. A topic that is subscribed by name is still read.
    pub(super) fn omit(&mut self, topics: &[String]) {
        if !self.patterns.is_empty() {
            self.omitted.extend(topics.iter().filter(|topic| !self.names.contains(topic)).cloned());
        }
    }

    pub(crate) fn is_omitted(&self, topic: &str) -> bool {
        self.omitted.iter().any(|omitted| omitted == topic)
    }

    /// Returns whether the subscription is known to include the topic.
    pub(crate) fn includes(&self, topic: &str) -> bool {
        let mut regexes = self.patterns.iter().filter_map(|(_, regex)| regex.as_ref());
        self.names.iter().any(|name| name == topic)
            || (!self.is_omitted(topic) && regexes.any(|regex| regex.is_match(topic)))
    }

    /// Returns the topic names to request in a listing, or `None` to list all topics.
    pub(crate) fn request(&self) -> Option<Vec<String>> {
        self.patterns.is_empty().then(|| self.names.clone())
    }

    /// Returns whether the first listing has to be requested now. Only a subscription with a
    /// pattern needs that listing.
    pub(super) fn take_first_request(&mut self) -> bool {
        let is_due = !self.patterns.is_empty() && matches!(self.initial, Initial::Unknown);
        if is_due {
            self.initial = Initial::Requested;
        }
        is_due
    }

    /// Records the first listing. `None` means that the request failed.
    pub(super) fn set_initial(&mut self, listing: Option<Listing>) {
        let names = |listing: Listing| listing.into_iter().map(|(name, _)| name).collect();
        self.initial = listing.map(names).map_or(Initial::Unknown, Initial::Known);
    }

    /// Returns whether the subscription has a pattern and `topic` was created after the source
    /// started. Returns `None` until the first listing has arrived.
    pub(crate) fn is_new(&self, topic: &str) -> Option<bool> {
        match &self.initial {
            _ if self.patterns.is_empty() => Some(false),
            Initial::Known(topics) => Some(!topics.contains(topic)),
            Initial::Unknown | Initial::Requested => None,
        }
    }

    /// Returns the subscribed topics of `listing`, or an error that names the missing topic or
    /// pattern.
    pub(crate) fn select(&self, mut listing: Listing) -> Result<Listing, String> {
        if let Some(name) = self.names.iter().find(|name| listing.iter().all(|it| it.0 != **name)) {
            return Err(format!("the topic {name:?} does not exist, or access to it is denied"));
        }
        let may_match_all = self.patterns.iter().any(|(_, regex)| regex.is_none());
        listing.retain(|(topic, _)| {
            self.includes(topic) || (may_match_all && !self.is_omitted(topic))
        });
        if listing.is_empty() {
            let patterns: Vec<_> = self.patterns.iter().map(|it| format!("{:?}", it.0)).collect();
            return Err(format!("no topic matches the pattern {}", patterns.join(" or ")));
        }
        Ok(listing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(subscribed: &[&str], matches_whole: bool) -> Result<Vec<String>, String> {
        let topics = Topics::Subscribe(subscribed.iter().map(|it| (*it).to_owned()).collect());
        let listing = ["orders", "orders-eu", "users"].map(|name| (name.to_owned(), 1));
        let selected = Catalog::new(&topics, matches_whole).select(listing.into())?;
        Ok(selected.into_iter().map(|(name, _)| name).collect())
    }

    #[test]
    fn patterns_match_as_the_protocol_does() {
        assert_eq!(select(&["^orders"], false).unwrap(), ["orders", "orders-eu"]);
        assert_eq!(select(&["^orders", "users"], true).unwrap(), ["orders", "users"]);
        assert_eq!(select(&["^x.*"], true).unwrap_err(), "no topic matches the pattern \"^x.*\"");
        assert!(select(&["orders", "x"], true).unwrap_err().starts_with("the topic \"x\""));
    }
}
