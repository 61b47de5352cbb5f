//! Compares the member lists of a topic's brokers. A state machine without clock or I/O.
//!
//! Each broker lists the members that are connected to it, and each allocation uses one broker's
//! list. If a member cannot reach one broker, the allocations disagree, so queues keep moving and
//! some are left unread. Java's client does the same, and only an operator can repair it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Lists differ briefly whenever a member joins or leaves, so a difference counts only if it is
/// found again after this time.
const CONFIRM_AFTER: Duration = Duration::from_secs(5);

/// A member that one broker lists and another does not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    member: String,
    listed_at: &'static str,
    missing_at: &'static str,
}

#[derive(Debug)]
pub(crate) struct Rosters {
    every: Duration,
    due: Instant,
    /// The number of responses that the current round still waits for.
    awaited: usize,
    lists: BTreeMap<&'static str, Vec<String>>,
    suspected: BTreeSet<Difference>,
    problem: Option<String>,
}

impl Rosters {
    pub(crate) fn new(every: Duration, now: Instant) -> Self {
        Self {
            every,
            due: now + every,
            awaited: 0,
            lists: BTreeMap::new(),
            suspected: BTreeSet::new(),
            problem: None,
        }
    }

    /// Returns when the next round begins, or `None` during a round.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        (self.awaited == 0).then_some(self.due)
    }

    /// Begins a round in which the caller requests the lists of this many brokers.
    pub(crate) fn start_round(&mut self, brokers: usize, now: Instant) {
        debug_assert_eq!(self.awaited, 0);
        self.awaited = brokers;
        if brokers == 0 {
            self.end_round(now);
        }
    }

    /// Records a broker's list, or `None` if its request has failed.
    pub(crate) fn record(
        &mut self,
        broker: &'static str,
        members: Option<Vec<String>>,
        now: Instant,
    ) {
        self.lists.extend(members.map(|members| (broker, members)));
        self.awaited -= 1;
        if self.awaited == 0 {
            self.end_round(now);
        }
    }

    fn end_round(&mut self, now: Instant) {
        let lists = std::mem::take(&mut self.lists);
        let mut differences = BTreeSet::new();
        for (&listed_at, members) in &lists {
            for (&missing_at, others) in &lists {
                for member in members.iter().filter(|member| !others.contains(member)) {
                    differences.insert(Difference {
                        member: member.clone(),
                        listed_at,
                        missing_at,
                    });
                }
            }
        }
        self.problem = differences.intersection(&self.suspected).next().map(|difference| {
            let Difference { member, listed_at, missing_at } = difference;
            format!(
                "the member {member:?} is registered at broker {listed_at:?}, but not at broker \
                 {missing_at:?}, so queues keep moving and some are not consumed; check its \
                 connection to {missing_at:?}, or stop it"
            )
        });
        let pause = if differences.is_empty() { self.every } else { self.every.min(CONFIRM_AFTER) };
        self.due = now + pause;
        self.suspected = differences;
    }

    pub(crate) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_difference_that_lasts_is_a_problem() {
        let every = Duration::from_secs(20);
        let mut rosters = Rosters::new(every, Instant::now());
        let mut round = |a: &[&str], b: Option<&[&str]>| {
            let list = |members: &[&str]| members.iter().map(|id| (*id).to_owned()).collect();
            let now = rosters.next_due().unwrap();
            rosters.start_round(2, now);
            rosters.record("a", Some(list(a)), now);
            rosters.record("b", b.map(list), now);
            (rosters.problem().is_some(), rosters.next_due().unwrap() - now)
        };
        assert_eq!(round(&["m", "m"], Some(&["m"])), (false, every));
        assert_eq!(round(&["m", "joins"], Some(&["m"])), (false, CONFIRM_AFTER));
        assert_eq!(round(&["m"], Some(&["m", "cut"])), (false, CONFIRM_AFTER));
        assert_eq!(round(&["m"], Some(&["m", "cut"])), (true, CONFIRM_AFTER));
        assert_eq!(round(&["m"], Some(&["m", "cut"])), (true, CONFIRM_AFTER));
        assert_eq!(round(&["m"], None), (false, every));
    }
}
