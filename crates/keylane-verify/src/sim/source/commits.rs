//! Sends a member's commits to the broker, with or without transactional outputs.

use std::sync::Arc;

use keylane_source::{Commit, Output, Transactions};

use super::SimSource;
use crate::sim::broker::SentCommit;
use crate::sim::outputs::OUTPUT_MAX;
use crate::sim::plan::SECOND;
use crate::sim::world::World;

impl SimSource {
    /// Sends a commit. A commit with outputs always gets a response, which is always accurate.
    pub(super) fn send(&mut self, commit: Commit, outputs: Vec<Output>) {
        let shared = Arc::clone(&self.world);
        let world = &mut *shared.lock();
        let epoch = world.asks(self.member, &commit);
        let Some(reading) = self.readings.get(&commit.queue) else {
            return world.wrong(format!("a commit of {}, which is not the member's", commit.queue));
        };
        let faults = &Arc::clone(&world.plan).faults;
        let slow = world.fault(faults.commit_slow);
        let latency = |world: &mut World| {
            if slow { world.random.time(SECOND, 60 * SECOND) } else { world.latency() }
        };
        // Commits of one queue arrive in the order in which they were sent.
        let before = world.broker.commits.iter().filter(|sent| sent.commit.queue == commit.queue);
        let before = before.map(|sent| sent.at).max().unwrap_or(world.now);
        let before = world.away_until().map_or(before, |until| before.max(until));
        let at = before.max(world.now + latency(world));
        let fails = world.fault(faults.commit_fails);
        let is_plain = outputs.is_empty();
        let is_stored = !fails || (is_plain && world.fault(faults.commit_fails_stored));
        let answer_at = at + latency(world);
        let answer =
            (!is_plain || !world.fault(faults.commit_unanswered)).then_some((!fails, answer_at));
        let (member, generation, fence) = (self.member, reading.generation, reading.fence);
        let engine_epoch = world.desk(member).current.get(&commit.queue).copied();
        let sent = SentCommit {
            member,
            commit,
            outputs,
            engine_epoch,
            generation,
            fence,
            epoch,
            at,
            is_stored,
            answer,
        };
        if world.plan.has_output_sink {
            world.check_covered_outputs(&sent);
        }
        world.broker.commits.push(sent);
    }
}

impl Transactions for SimSource {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn commit_bytes_max(&mut self) -> usize {
        if self.member.0.is_multiple_of(2) { usize::MAX } else { 4 * OUTPUT_MAX }
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        self.send(commit, outputs);
    }
}
