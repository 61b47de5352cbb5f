//! The end of a run: the faults stop, and all messages must be handled and committed.

use std::time::Instant;

use super::broker::BrokerQueue;
use super::plan::SECOND;
use super::process::Process;
use super::worker::SimWorker;
use super::world::World;
use super::{Phase, Progress, Simulation};
use crate::config::OutOfRange;

impl Simulation {
    /// Ends the faults. Hung calls return, delayed responses arrive, and dead processes restart.
    pub(super) fn calm_down(&mut self, now: Instant) {
        let shared = std::sync::Arc::clone(&self.world);
        let mut guard = shared.lock();
        let world = &mut *guard;
        world.trace.line(|| "the faults end".to_owned());
        world.calm = true;
        self.phase = Phase::Calm(Progress::of(world));
        let soon = now + SECOND;
        for ticket in &mut world.tickets {
            ticket.due = Some(ticket.due.map_or(soon, |due| due.min(soon)));
        }
        for sent in &mut world.broker.commits {
            sent.at = sent.at.min(soon);
            sent.answer = sent.answer.map(|(stored, at)| (stored, at.min(soon)));
        }
        for at in &mut self.agenda.starts {
            *at = (*at).min(soon);
        }
        for slot in 0..world.broker.queues.len() {
            self.mend_queue(world, slot);
        }
        drop(guard);
        self.resume_queues();
        for process in &mut self.processes {
            process.sink.hurry(soon);
            process.shared.gate.pause(false);
            process.source_loop.shards().iter().for_each(|cell| cell.notify());
        }
    }

    /// Makes a queue consumable again. If the committed offset is out of range, moves it to the
    /// start of the log. If the owner may have marked the queue as failed, reassigns the queue.
    pub(super) fn mend_queue(&mut self, world: &mut World, slot: usize) {
        let now = world.now;
        let queue = &mut world.broker.queues[slot];
        let begin = queue.begin;
        let is_outside = queue.stored.is_some_and(|stored| stored.get() < begin);
        if is_outside {
            queue.move_offset(begin);
            self.tell_reset(world, slot);
        }
        let may_have_failed = world.plan.options.out_of_range == Some(OutOfRange::Fail)
            || world.plan.faults.queue_fails_for_good > 0.0
            || world.plan.faults.letter_refused > 0.0
            // An orderly listener with manual commits may never commit the messages that it has
            // handled, so force a redelivery.
            || world.plan.orderly.is_some_and(|manual| manual > 0.0);
        let queue = &mut world.broker.queues[slot];
        if queue.owner.is_none() {
            queue.assign_at = Some(now);
        } else if may_have_failed || world.random.chance(0.3) {
            self.ask_back(world, slot);
        }
    }

    /// Returns whether all messages are handled and committed.
    pub(super) fn is_drained(&mut self) -> bool {
        let world = self.world.lock();
        let nothing_comes = self.agenda.left_to_produce == 0
            && self.agenda.starts.is_empty()
            && world.tickets.is_empty()
            && world.broker.commits.is_empty()
            && world.broker.queues.iter().all(|queue| queue.untold.is_none());
        let all_wait = |process: &Process| {
            let left = process.shared.has_progress()
                || process.has_letters()
                // A future of an earlier epoch can still be running although everything is
                // committed, so check for running calls separately.
                || !world.desks[process.member.0 as usize].calls.is_empty()
                || process.source_loop.expired_leases().next().is_some()
                || !process.source_loop.restarts().is_empty();
            // A revoked queue may have left a lingering batch, which is dropped only when its timer
            // expires.
            let is_idle = |worker: &SimWorker| worker.is_waiting() && !worker.waits_for_time();
            let lingers = process.shared.timers.next_due().is_some();
            let waiting = process.workers.iter().all(is_idle) && !lingers;
            // Require a poll that really waits. A poll with a timeout of zero means that the router
            // still holds unsent messages.
            let polls = process.waits_until().is_some_and(|until| until > world.now);
            polls && process.source.has_heard_all() && waiting && !left
        };
        nothing_comes
            && self.processes.iter().all(all_wait)
            && world.broker.queues.iter().all(|queue| self.is_committed(queue))
    }

    fn is_committed(&self, queue: &BrokerQueue) -> bool {
        let owner = self.processes.iter().find(|process| Some(process.member) == queue.owner);
        let Some(owner) = owner else { return false };
        let last = queue.log.last().map_or(0, |record| record.offset + 1);
        let is_stored = queue.stored.is_some_and(|stored| stored.get() >= last);
        // A consumer that started at the end of the queue has read nothing, and so has nothing to
        // commit.
        let is_unread = last == 0 || owner.source_loop.has_read_nothing(queue.id);
        is_stored || (is_unread && owner.source.has_read(queue.id, queue.end))
    }

    /// Produces a few more messages after the faults, to show that every queue still works. The
    /// checkers also need these messages to learn the position of a consumer that started at the
    /// end of a queue. Returns whether any message was produced.
    pub(super) fn top_up(&mut self) -> bool {
        let first = !std::mem::replace(&mut self.topped_up, true);
        let shared = std::sync::Arc::clone(&self.world);
        let world = &mut *shared.lock();
        let mut any = false;
        for slot in 0..world.broker.queues.len() {
            let id = world.broker.queues[slot].id;
            let unread = |process: &Process| process.source_loop.has_read_nothing(id);
            if first || self.processes.iter().any(unread) {
                let count = world.random.between(1, 3);
                world.produce(slot, count);
                any = true;
            }
        }
        any
    }

    /// Describes what keeps the run from finishing.
    pub(super) fn holding(&mut self) -> String {
        let now = self.world.lock().now;
        let mut words: Vec<String> = Vec::new();
        for process in &mut self.processes {
            let all = process.source_loop.holding(now);
            words.extend(all.iter().map(|one| format!("{:?}: {one}", process.member)));
        }
        let world = self.world.lock();
        for queue in world.broker.queues.iter().filter(|queue| !self.is_committed(queue)) {
            let BrokerQueue { id, stored, end, owner, .. } = queue;
            words.push(format!("{id} is committed at {stored:?} of {end}, owner {owner:?}"));
        }
        let untold = world.broker.queues.iter().filter(|queue| queue.untold.is_some());
        words.extend(untold.map(|queue| format!("{} has an untold reset", queue.id)));
        words.push(format!(
            "{} tickets, {} commits, {} starts, {} to produce",
            world.tickets.len(),
            world.broker.commits.len(),
            self.agenda.starts.len(),
            self.agenda.left_to_produce
        ));
        words.join("; ")
    }

    /// Checks that no process has leftover state, then stops all processes.
    pub(super) fn stop_all(&mut self) {
        let mut wrong = None;
        for process in &mut self.processes {
            if let Err(left) = process.source_loop.audit_end() {
                wrong.get_or_insert(format!("{:?}: {left}", process.member));
            }
        }
        if let Some(wrong) = wrong {
            self.world.lock().wrong(wrong);
        }
        self.phase = Phase::Stopping;
        self.processes.iter_mut().for_each(|process| process.stop(30 * SECOND));
    }
}
