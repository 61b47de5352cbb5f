//! Compares this member's subscriptions with those that the broker has for the group. A state
//! machine without clock or I/O.
//!
//! A broker keeps the filter with the highest version, even after its member has left. To replace
//! that filter, this member must raise its own version. It does so only once the other member is
//! gone, because Java members are served by the registered filter and would skip messages.
//!
//! A topic is *outdated* while a live member has registered a filter that may select more than this
//! member's. It is then paused, or this member would commit past what a deploy has begun to consume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Config;
use crate::filter::Filter;
use crate::wire::body::{Connection, Connections, SubscriptionData};

pub(crate) struct Subscriptions {
    own: BTreeMap<String, Arc<SubscriptionData>>,
    /// The last comparison that found no mismatch, by broker address. Each broker has its own
    /// entry, because brokers learn of a new member at different times.
    agreements: BTreeMap<String, Agreement>,
    /// Members whose subscriptions have matched for this long are ruled out as the cause of a later
    /// mismatch.
    settled_after: Duration,
    outdated: Vec<String>,
}

/// The members at the last comparison without a mismatch.
struct Agreement {
    members: BTreeSet<Connection>,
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
    pub(crate) fn new(config: &Config, version: i64) -> Self {
        let retry = config.retries.then(|| (config.retry_topic(), Filter::Expression("*".into())));
        let own = (config.subscriptions.iter().chain(&retry))
            .map(|(topic, filter)| (topic.clone(), Arc::new(filter.subscription(topic, version))));
        let settled_after = config.rebalance_every * 2;
        Self {
            own: own.collect(),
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

    fn update_agreement(&mut self, broker: &str, group: &Connections, now: Instant) -> Comparison {
        let agreed = self.agreements.remove(broker);
        let theirs = &group.subscriptions;
        if self.own.keys().eq(theirs.keys())
            && self.iter().zip(theirs.values()).all(|(own, theirs)| own.has_filter_of(theirs))
        {
            let members = group.members.clone();
            let since =
                agreed.filter(|old| members.is_subset(&old.members)).map_or(now, |old| old.since);
            let is_cleared = now >= since + self.settled_after;
            self.agreements.insert(broker.into(), Agreement { members, since, is_cleared });
            return Comparison::Same;
        }
        let mut is_stale = match agreed {
            Some(agreed) if !group.members.is_subset(&agreed.members) => {
                self.agreements.insert(broker.into(), Agreement { is_cleared: true, ..agreed });
                return Comparison::Different;
            }
            agreed => agreed.is_some_and(|agreed| agreed.is_cleared),
        };
        if is_stale || group.members.len() == 1 {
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

    /// Runs comparisons 20 s apart. This member has the filter `*` at version 1, and each step
    /// gives the group's members and the broker's filter, at version 9.
    fn run(steps: &[(&str, &str)]) -> (Vec<Comparison>, i64) {
        let config = Config::new(["h:1"], "g").subscribe("t", "*").retries(false);
        let (mut own, mut now) = (Subscriptions::new(&config, 1), Instant::now());
        let member = |id: char| Connection { client_id: id.into() };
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
}
