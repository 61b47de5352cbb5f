//! An operator who unblocks keys, and pauses, resumes and seeks queues.

use keylane_source::{Offset, QueueId, SeekTo};

use super::Simulation;
use super::broker::position;
use super::process::Process;
use crate::Action;
use crate::status::HoldingState;

const ACTIONS: [Action; 5] =
    [Action::Retry, Action::Skip, Action::DeadLetter, Action::SkipAll, Action::DeadLetterAll];

impl Simulation {
    pub(super) fn operate(&mut self, process: usize, slot: usize) {
        let Process { member, source_loop, shared, .. } = &mut self.processes[process];
        let mut world = self.world.lock();
        let known = &world.broker.queues[slot];
        let (queue, begin, end, now) = (known.id, known.begin, known.end, world.now);
        let (choice, at) = (world.random.index(10), world.random.between(begin, end));
        let (action, index) = (world.random.pick(&ACTIONS), world.random.index(100));
        world
            .trace
            .line(|| format!("the operator of {member:?} draws {choice}: {queue} {at} {action:?}"));
        drop(world);
        let blocked = source_loop.blocked_keys(None, usize::MAX, now);
        let target = match choice {
            0 => return source_loop.pause_queue(queue, now).unwrap_or_default(),
            1 | 2 => return source_loop.resume_queue(queue).unwrap_or_default(),
            // A refused queue gets its seek when the faults have ended.
            3 if source_loop.queues().iter().any(|queue| queue.refusal().is_some()) => return,
            3 => {
                return source_loop
                    .seek(queue, SeekTo::Position(position(at)), now)
                    .unwrap_or_default();
            }
            _ => blocked.get(index % (blocked.len() + 1)).map(|key| (key.queue, key.offset)),
        };
        let target = target.unwrap_or((queue, Offset::new(at).expect("it is small")));
        let Ok(applied) = source_loop.unblock(target, action, now) else { return };
        let ended = self.world.lock().ended_tickets.len();
        applied.publish(shared);
        if self.world.lock().ended_tickets.len() > ended {
            return; // An overdue ticket is listed as running.
        }
        // The same message can be listed twice, if a call of an earlier epoch is still running. The
        // operator's action is wrong only if all entries of that message are running.
        let mut listed = blocked.iter().filter(|key| (key.queue, key.offset) == target);
        if listed.all(|key| key.state == HoldingState::Running) {
            self.world.lock().wrong(format!("{action:?} was applied to {target:?}"));
        }
    }

    pub(super) fn resume_queues(&mut self) {
        let queues: Vec<QueueId> = self.world.lock().broker.queues.iter().map(|it| it.id).collect();
        for process in &mut self.processes {
            queues.iter().for_each(|&queue| _ = process.source_loop.resume_queue(queue));
        }
    }
}
