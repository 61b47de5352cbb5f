//! Compares this member's subscriptions with those that the broker has for the group. A state
//! machine without clock or I/O.
//!
//! A broker keeps the filter with the highest version, even after its member has left. To replace
//! that filter, this member must raise its own version. It does so only once the other member is
//! gone, because Java members are served by the registered filter and would skip messages.
//!
//! The broker does not report whose filter it has. A generated client id therefore has a *mark* of
//! its member's subscriptions. Members with this member's mark cannot have caused a mismatch; all
//! others are *suspects*. One departure proves nothing, because an old member may leave in the
//! middle of a deploy.
//!
//! A topic is *outdated* while a live member has registered a filter that may select more than this
//! member's. It is then paused, or this member would commit past what a deploy has begun to consume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::xxh3_64;

use crate::Config;
use crate::filter::Filter;
use crate::wire::body::{Connection, Connections, SubscriptionData};

pub(crate) struct Subscriptions {
    own: BTreeMap<String, Arc<SubscriptionData>>,
    client_id: String,
    mark: String,
    /// The last comparison that found no mismatch, by broker address. Each broker has its own
    /// entry, because brokers learn of a new member at different times.
    agreements: BTreeMap<String, Agreement>,
    /// Members whose subscriptions have matched for this long are ruled out as the cause of a later
    /// mismatch.
    settled_after: Duration,
    outdated: Vec<String>,
}

/// The suspects at the last comparison without a mismatch.
struct Agreement {
    suspects: BTreeSet<Connection>,
    since: Instant,
    /// Whether these members are ruled out as the cause of a mismatch. They are ruled out if their
    /// subscriptions have matched for the `settled_after` duration, or if the mismatch began when
    /// another member joined.
    is_cleared: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Same,
    /// A departed member may have left its subscription behind. Send heartbeats and compare again.
    Stale,
    Different,
}

impl Subscriptions {
    pub(crate) fn new(config: &Config, client_id: String, version: i64) -> Self {
        let own = filters(config).into_iter().map(|(topic, filter)| {
            let data = Arc::new(filter.subscription(&topic, version));
            (topic, data)
        });
        let settled_after = config.rebalance_every * 2;
        Self {
            own: own.collect(),
            client_id,
            mark: subscription_mark(config),
            agreements: BTreeMap::new(),
            settled_after,
            outdated: Vec::new(),
        }
    }

    pub(crate) fn get(&self, topic: &str) -> Option<Arc<SubscriptionData>> {
        self.own.get(topic).cloned()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SubscriptionData> {
        self.own.values().map(|own| &**own)
    }

    /// Returns the topics that the last comparison found outdated.
    pub(crate) fn outdated(&self) -> &[String] {
        &self.outdated
    }

    pub(crate) fn is_outdated(&self, topic: &str) -> bool {
        self.outdated.iter().any(|outdated| outdated == topic)
    }

    pub(crate) fn compare(
        &mut self,
        broker: &str,
        group: &Connections,
        now: Instant,
    ) -> Comparison {
        let comparison = self.update_agreement(broker, group, now);
        self.outdated.clear();
        if comparison == Comparison::Different {
            for (topic, own) in &self.own {
                if group.subscriptions.get(topic).is_some_and(|theirs| !own.covers(theirs)) {
                    self.outdated.push(topic.clone());
                }
            }
        }
        comparison
    }

    /// Returns the members that may have other subscriptions than this one.
    fn suspects(&self, group: &Connections) -> BTreeSet<Connection> {
        let is_suspect = |member: &&Connection| {
            member.client_id != self.client_id && !member.client_id.contains(&self.mark)
        };
        group.members.iter().filter(is_suspect).cloned().collect()
    }

    fn update_agreement(&mut self, broker: &str, group: &Connections, now: Instant) -> Comparison {
        let agreed = self.agreements.remove(broker);
        let suspects = self.suspects(group);
        let theirs = &group.subscriptions;
        if self.own.keys().eq(theirs.keys())
            && self.iter().zip(theirs.values()).all(|(own, theirs)| own.has_filter_of(theirs))
        {
            let since =
                agreed.filter(|old| suspects.is_subset(&old.suspects)).map_or(now, |old| old.since);
            let is_cleared = now >= since + self.settled_after;
            self.agreements.insert(broker.into(), Agreement { suspects, since, is_cleared });
            return Comparison::Same;
        }
        let mut is_stale = match agreed {
            Some(agreed) if !suspects.is_subset(&agreed.suspects) => {
                self.agreements.insert(broker.into(), Agreement { is_cleared: true, ..agreed });
                return Comparison::Different;
            }
            agreed => agreed.is_some_and(|agreed| agreed.is_cleared),
        };
        if is_stale || (suspects.is_empty() && !group.members.is_empty()) {
            for own in self.own.values_mut() {
                let other = theirs.get(&own.topic).filter(|other| !own.has_filter_of(other));
                let version = other.map_or(0, |other| other.sub_version.saturating_add(1));
                if version > own.sub_version {
                    Arc::make_mut(own).sub_version = version;
                    is_stale = true;
                }
            }
        }
        if is_stale { Comparison::Stale } else { Comparison::Different }
    }
}

/// Returns the filter of each topic, including the retry topic.
fn filters(config: &Config) -> BTreeMap<String, Filter> {
    let retry = config.retries.then(|| (config.retry_topic(), Filter::Expression("*".into())));
    config.subscriptions.iter().cloned().chain(retry).collect()
}

/// Returns the part of a generated client id that identifies the member's subscriptions.
pub(crate) fn subscription_mark(config: &Config) -> String {
    let line = |(topic, filter): (String, Filter)| format!("{topic} {}\0", filter.canonical());
    let text: String = filters(config).into_iter().map(line).collect();
    format!("-sub-{:016x}", xxh3_64(text.as_bytes()))
}

/// Lists subscriptions for an error message.
pub(crate) fn describe<'a>(list: impl Iterator<Item = &'a SubscriptionData>) -> String {
    let one = |data: &SubscriptionData| {
        let kind = if data.is_sql() { " SQL92" } else { "" };
        format!("{}{kind} {:?}", data.topic.escape_debug(), data.sub_string.trim())
    };
    list.map(one).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::Comparison::{Different, Same, Stale};
    use super::*;

    fn config(filter: &str) -> Config {
        Config::new(["h:1"], "g").subscribe("t", filter).retries(false)
    }

    /// A digit is a member with a generated id and the filter `*`, and `!` one with the filter `x`.
    /// A letter is a fixed id, which has a new connection if it is in upper case.
    fn member(name: char) -> Connection {
        let client_id = match name {
            '0'..='9' => format!("{name}{}@state-1", subscription_mark(&config("*"))),
            '!' => format!("{name}{}", subscription_mark(&config("x"))),
            _ => name.to_ascii_lowercase().into(),
        };
        Connection { client_id, client_addr: name.into() }
    }

    /// Runs comparisons 20 s apart. This member is `a`, with the filter `*` at version 1. Each step
    /// gives the group's members and the broker's filter, at version 9.
    fn run(steps: &[(&str, &str)]) -> (Vec<Comparison>, i64) {
        let config = config("*");
        let mut own = Subscriptions::new(&config, "a".into(), 1);
        let mut now = Instant::now();
        let compare = |&(members, filter): &(&str, &str)| {
            let data = Filter::Expression(filter.into()).subscription("t", 9);
            let members = members.chars().map(member).collect();
            now += config.rebalance_every;
            own.compare(
                "a:1",
                &Connections { subscriptions: [("t".into(), data)].into(), members },
                now,
            )
        };
        (steps.iter().map(compare).collect(), own.own["t"].sub_version)
    }

    #[test]
    fn the_filter_of_a_live_member_is_not_replaced() {
        let expected = (vec![Same, Different, Different], 1);
        assert_eq!(run(&[("a", "*"), ("ab", "x"), ("ab", "x")]), expected);
        assert_eq!(run(&[("ab", "*"), ("abc", "x"), ("ac", "x")]), expected);
        assert_eq!(run(&[("ab", "*"), ("ab", "x"), ("ab", "x")]), expected);
    }

    #[test]
    fn the_filter_of_a_departed_member_is_replaced_once() {
        assert_eq!(
            run(&[("ab", "*"), ("abc", "x"), ("ab", "x")]),
            (vec![Same, Different, Stale], 10)
        );
        assert_eq!(run(&[("a", "x"), ("a", "x")]), (vec![Stale, Different], 10));
        let unseen = run(&[("ab", "*"), ("ab", "*"), ("ab", "*"), ("ab", "x"), ("ab", "x")]);
        assert_eq!(unseen, (vec![Same, Same, Same, Stale, Different], 10));
    }

    #[test]
    fn the_filter_of_a_member_that_restarted_under_its_id_is_not_replaced() {
        let steps = [("ab", "*"), ("ab", "*"), ("ab", "*"), ("aB", "x"), ("aB", "x")];
        assert_eq!(run(&steps), (vec![Same, Same, Same, Different, Different], 1));
    }

    #[test]
    fn a_reconnection_of_this_member_or_a_marked_one_does_not_keep_a_departed_filter() {
        let steps = [("ab1", "*"), ("ab1!", "x"), ("Ab2", "x")];
        assert_eq!(run(&steps), (vec![Same, Different, Stale], 10));
    }

    #[test]
    fn a_filter_that_never_matched_is_replaced_once_only_marked_members_are_left() {
        let steps = [("ajk", "x"), ("ak1", "x"), ("a12", "x")];
        assert_eq!(run(&steps), (vec![Different, Different, Stale], 10));
    }

    #[test]
    fn the_departure_of_an_old_member_does_not_replace_a_live_filter() {
        assert_eq!(run(&[("a1!", "x"), ("a!", "x")]), (vec![Different, Different], 1));
        assert_eq!(run(&[("abc", "x"), ("ac", "x")]), (vec![Different, Different], 1));
        assert_eq!(run(&[("", "x")]), (vec![Different], 1));
    }

    #[test]
    fn the_mark_depends_on_topics_and_filters_but_not_on_their_spelling() {
        let mark = subscription_mark(&config("x || y"));
        assert_eq!(subscription_mark(&config("y||x")), mark);
        for other in [config("x"), config("x || y").subscribe("u", "*"), config("*")] {
            assert_ne!(subscription_mark(&other), mark);
        }
    }
}
