//! Runs groups of members in steps of 50 ms, with a state topic that delivers each pulse late.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const LIMIT: u32 = 30;
const STEPS_PER_ROUND: u64 = 20;

struct Member {
    slots: Slots,
    /// The step within each round in which the member sends its pulse.
    phase: u64,
    /// A message arrives every so many steps.
    interval: u64,
    waiting: u64,
    /// The step in which each running call ends.
    running: Vec<u64>,
    peak: usize,
    has_waited: bool,
    read_ms: i64,
    calls: u64,
}

struct Group {
    members: Vec<Member>,
    stored: Vec<Claim>,
    /// Each pulse's step, sender and claim.
    sent: VecDeque<(u64, usize, Claim)>,
    /// The steps that a pulse takes.
    delay: u64,
    step: u64,
}

impl Group {
    /// Each member is given by its phase and its interval.
    fn new(limit: u32, members: &[(u64, u64)]) -> Self {
        let member = |&(phase, interval): &(u64, u64)| Member {
            slots: Slots::new(limit),
            phase,
            interval,
            waiting: 0,
            running: Vec::new(),
            peak: 0,
            has_waited: false,
            read_ms: -1,
            calls: 0,
        };
        let stored = vec![Claim::default(); members.len()];
        Self {
            members: members.iter().map(member).collect(),
            stored,
            sent: VecDeque::new(),
            delay: 1,
            step: 0,
        }
    }

    /// Runs one step with calls of 2 to 20 s, and returns the running calls.
    fn step(&mut self) -> usize {
        self.step += 1;
        while let Some((step, index, claim)) =
            self.sent.pop_front_if(|sent| sent.0 + self.delay <= self.step)
        {
            self.stored[index] = claim;
            self.members[index].read_ms = step.cast_signed();
        }
        for (rank, member) in self.members.iter_mut().enumerate() {
            let mut peers = self.stored.clone();
            peers.remove(rank);
            member.running.retain(|end| *end > self.step);
            member.waiting += u64::from(self.step.is_multiple_of(member.interval));
            if self.step % STEPS_PER_ROUND == member.phase {
                let usage = CallUsage { peak: member.peak, has_waited: member.has_waited };
                let round = Round {
                    time_ms: self.step.cast_signed(),
                    part: 1.0,
                    peers: Some(&peers),
                    rank,
                    has_partitions: true,
                };
                let mut claim = member.slots.finish_round(usage, round);
                claim.slots = claim.slots.max(small(member.running.len()));
                self.sent.push_back((self.step, rank, claim));
                member.peak = 0;
                member.has_waited = false;
            }
            member.slots.confirm(member.read_ms, &peers);
            while member.waiting > 0 && small(member.running.len()) < member.slots.granted() {
                member.waiting -= 1;
                member.calls += 1;
                member.running.push(self.step + 40 + member.calls * 97 % 360);
            }
            member.peak = member.peak.max(member.running.len());
            member.has_waited |= member.waiting > 0;
        }
        self.members.iter().map(|member| member.running.len()).sum()
    }

    /// Returns the mean of the running calls during ten minutes, after the start.
    fn mean_running(&mut self) -> f64 {
        let running: Vec<_> = (0..12_200).map(|_| self.step()).collect();
        running[200..].iter().sum::<usize>() as f64 / 12_000.0
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_group_never_runs_more_calls_than_its_limit(
        limit in 1..60_u32,
        delay in 1..50_u64,
        members in prop::collection::vec((0..3_u64, 1..200_u64), 1..6),
    ) {
        let mut group = Group { delay, ..Group::new(limit, &members) };
        for _ in 0..2_000 {
            prop_assert!(small(group.step()) <= limit);
        }
    }
}

#[test]
fn an_overloaded_group_uses_nine_tenths_of_its_limit() {
    let idle = u64::MAX;
    for members in [
        &[(0, 1)][..],
        &[(0, 1), (0, 1)],
        &[(0, 1), (7, 50)],
        &[(0, 1), (7, idle), (13, idle)],
        &[(0, 1), (7, 30), (13, 100)],
    ] {
        let mean = Group::new(LIMIT, members).mean_running();
        assert!(mean >= 0.9 * f64::from(LIMIT), "{members:?}: {mean}");
    }
}

#[test]
fn a_state_topic_that_is_slower_than_a_round_stalls_no_member() {
    let mut group = Group { delay: 2 * STEPS_PER_ROUND, ..Group::new(LIMIT, &[(0, 1), (7, 1)]) };
    assert!(group.mean_running() >= 0.9 * f64::from(LIMIT));
}

#[test]
fn a_light_member_keeps_up_beside_a_backlog() {
    let mut group = Group::new(LIMIT, &[(0, 1), (7, 30)]);
    group.mean_running();
    assert!(group.members[1].waiting <= 3, "{} wait", group.members[1].waiting);
}

#[test]
fn a_member_without_the_state_topic_keeps_the_part_of_its_partitions() {
    let granted = |part, has_partitions| {
        let mut slots = Slots::new(LIMIT);
        slots.finish_round(
            CallUsage::default(),
            Round { time_ms: 0, part, peers: None, rank: 0, has_partitions },
        );
        slots.granted()
    };
    assert_eq!([granted(0.25, true), granted(0.001, true), granted(0.0, false)], [7, 1, 0]);
}
