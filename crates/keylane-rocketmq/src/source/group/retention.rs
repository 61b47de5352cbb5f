//! Decides whether this member keeps its working queues while the state topic's broker is away. A
//! state machine without clock or I/O.
//!
//! When a broker leaves a topic's route, the allocation of the other brokers' queues changes too.
//! If that broker has the state topic, no list of finished messages can be stored just then, so
//! each move would repeat messages. The queue's lock keeps its would-be owner out meanwhile.
//!
//! Only the route starts such a period, because it changes before a write fails. Other failures of
//! the state topic may never end, and do not count.

use std::collections::{HashMap, HashSet};

#[derive(Debug, Default)]
pub(super) struct Retention {
    /// For each topic, the members that have been listed since the state topic last worked.
    members: HashMap<String, HashSet<String>>,
    /// Whether the broker has been absent, and the state topic has not worked since.
    awaits_recovery: bool,
    /// Whether a member does not use the state topic, so that no lists are stored anyway.
    has_outsider: bool,
}

impl Retention {
    /// `is_absent` is whether the state topic's broker is missing from a subscribed topic's route.
    pub(super) fn is_active(&self, is_absent: bool) -> bool {
        !self.has_outsider && (is_absent || self.awaits_recovery)
    }

    /// Records a topic's member list, and returns whether to keep the topic's working queues. A new
    /// member must get its share. A shorter list does not count, because a restarted broker lists
    /// the members one by one.
    pub(super) fn keeps(&mut self, topic: &str, members: Vec<String>, is_absent: bool) -> bool {
        let is_active = self.is_active(is_absent);
        let known = self.members.entry(topic.to_owned()).or_default();
        let keeps = is_active && members.iter().all(|id| known.contains(id));
        if !is_active {
            known.clear();
        }
        known.extend(members);
        keeps
    }

    /// Records the state topic's condition. Returns whether it has just recovered, so that the
    /// queues must be allocated again.
    pub(super) fn update(&mut self, is_failing: bool, has_outsider: bool, is_absent: bool) -> bool {
        self.has_outsider = has_outsider;
        let awaits_recovery = is_failing && self.is_active(is_absent);
        std::mem::replace(&mut self.awaits_recovery, awaits_recovery) && !awaits_recovery
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps(retention: &mut Retention, members: &[&str], is_absent: bool) -> bool {
        retention.keeps("t", members.iter().map(|id| (*id).to_owned()).collect(), is_absent)
    }

    fn of_two_members() -> Retention {
        let mut retention = Retention::default();
        assert!(!keeps(&mut retention, &["a", "b"], false));
        retention
    }

    #[test]
    fn queues_are_kept_from_the_route_change_until_the_state_topic_works() {
        let mut retention = of_two_members();
        assert!(keeps(&mut retention, &["a", "b"], true), "no write has failed yet");
        assert!(!retention.update(true, false, true));
        assert!(!retention.update(true, false, false));
        assert!(keeps(&mut retention, &["a"], false), "the restarted broker knows one member");
        assert!(keeps(&mut retention, &["a", "b"], false));
        assert!(retention.update(false, false, false));
        assert!(!keeps(&mut retention, &["a", "b"], false));
    }

    #[test]
    fn a_new_member_gets_its_share_once() {
        let mut retention = of_two_members();
        assert!(!keeps(&mut retention, &["a", "b", "c"], true));
        assert!(keeps(&mut retention, &["a", "b", "c"], true));
    }

    #[test]
    fn other_failures_and_outsiders_keep_nothing() {
        let mut retention = of_two_members();
        assert!(!retention.update(true, false, false));
        assert!(!keeps(&mut retention, &["a", "b"], false));
        retention.update(true, true, true);
        assert!(!keeps(&mut retention, &["a", "b"], true));
    }
}
