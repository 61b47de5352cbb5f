//! A RocketMQ-style orderly listener. It returns every status, with and without auto-commit, and
//! tracks the effect on the uncommitted messages of earlier calls.

use std::collections::HashMap;
use std::time::Duration;

use keylane_source::{Message, Offset, QueueId};
use keylane_testkit::guarantee::{Event, Lane, MemberId, Outcome as Said};

use super::listener::{SimListener, panic_quietly, panic_sometimes, returns_at};
use super::plan::SECOND;
use super::world::{Item, RunningCall, World};
use crate::listener::{OrderlyContext, OrderlyListener, OrderlyStatus};

/// The effect of a call on its lane's uncommitted messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    Nothing,
    /// The call's messages stay uncommitted until a later call commits them or rolls them back.
    Keeps,
    /// The uncommitted messages of earlier calls are finished.
    Commits,
    /// The uncommitted messages are redelivered, followed by the call's own messages.
    GivesBack,
}

/// Messages that listeners have handled but not committed, by epoch and lane.
pub(super) type Kept = HashMap<(u64, Lane), Vec<Item>>;

/// The orderly listener's randomly chosen result for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Status(OrderlyStatus),
    Panic,
}

impl Answer {
    fn draw(world: &mut World) -> Self {
        let plan = std::sync::Arc::clone(&world.plan);
        let faults = &plan.faults;
        match () {
            () if world.is_service_down() || world.fault(faults.fail) => {
                Self::Status(OrderlyStatus::SuspendCurrentQueueAMoment)
            }
            () if world.fault(faults.panic) => Self::Panic,
            () if world.fault(faults.rollback) => Self::Status(OrderlyStatus::Rollback),
            () if world.random.chance(0.3) => Self::Status(OrderlyStatus::Commit),
            () => Self::Status(OrderlyStatus::Success),
        }
    }

    /// Returns the outcome to report to the checkers, and the effect on uncommitted messages.
    fn says(self, auto_commit: bool) -> (Said, Then) {
        match self {
            Self::Status(OrderlyStatus::Success) if !auto_commit => (Said::Held, Then::Keeps),
            Self::Status(OrderlyStatus::Success | OrderlyStatus::Commit) => {
                (Said::Done, Then::Commits)
            }
            Self::Status(OrderlyStatus::Rollback) => (Said::Failed, Then::GivesBack),
            Self::Status(OrderlyStatus::SuspendCurrentQueueAMoment) | Self::Panic => {
                (Said::Failed, Then::Nothing)
            }
        }
    }
}

impl OrderlyListener for SimListener {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        let mut world = self.world.lock();
        let id = world.watch.next_call();
        let announced = std::mem::take(&mut world.desk(self.member).announced);
        if announced.len() != messages.len() || announced[0].1 != context.attempt() {
            world.wrong(format!("{announced:?} was announced, {} messages came", messages.len()));
        }
        let mut items = Vec::with_capacity(messages.len());
        for (message, (epoch, attempt)) in messages.iter().zip(announced) {
            items.push(world.deliver(self.member, id, (message, epoch), attempt));
        }
        let other = |item: &Item| (item.epoch, &item.lane) != (items[0].epoch, &items[0].lane);
        let alone = items[0].lane == Lane::Free && items.len() > 1;
        if alone || items.iter().any(other) {
            world.wrong(format!("a call of several lanes: {items:?}"));
        }
        self.cache.add(messages);
        let manual = world.plan.orderly.unwrap_or_default();
        let auto_commit = !world.fault(manual);
        let answer = Answer::draw(&mut world);
        context.set_auto_commit(auto_commit);
        if world.random.chance(0.5) {
            let suspend = world.random.time(Duration::from_micros(1), SECOND);
            context.set_suspend_current_queue_time(suspend);
        }
        let (said, then) = answer.says(auto_commit);
        let until = returns_at(&mut world);
        let (thread, shard) = self.at_work(&mut world);
        world.trace.line(|| {
            let offsets: Vec<_> = items.iter().map(|item| item.offset.get()).collect();
            let Item { queue, lane, .. } = &items[0];
            let (member, id) = (self.member, id.0);
            let call = format!("{member:?} shard {shard} call {id} {queue} {lane:?} {offsets:?}");
            format!("{call}: {answer:?}, auto-commit {auto_commit}")
        });
        let says = vec![Some(said); items.len()];
        let call = RunningCall { id, items, says, then, until };
        world.desk(self.member).calls.insert(thread, call);
        drop(world);
        match answer {
            Answer::Status(status) => status,
            Answer::Panic => panic_quietly(),
        }
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.cache.flush(queue);
        panic_sometimes(&self.world);
    }

    fn on_stop(&mut self) {
        panic_sometimes(&self.world);
    }
}

impl World {
    /// Applies the result of a settled call to the uncommitted messages of its lane.
    pub(super) fn follow_up(&mut self, member: MemberId, call: &RunningCall) {
        let Some(first) = call.items.first() else { return };
        let key = (first.epoch, first.lane.clone());
        let kept = &mut self.desk(member).kept;
        match call.then {
            Then::Nothing => {}
            // An unordered message has a lane of its own, so no later call can commit it.
            Then::Keeps if first.lane == Lane::Free => {}
            Then::Keeps => kept.entry(key).or_default().extend(call.items.iter().cloned()),
            Then::Commits => {
                for item in kept.remove(&key).unwrap_or_default() {
                    self.settle(member, None, &item, Said::Done);
                }
            }
            Then::GivesBack => {
                let kept = kept.remove(&key).unwrap_or_default();
                let offsets = kept.iter().chain(&call.items).map(|item| item.offset).collect();
                self.give_back(member, first, offsets);
                // Record the rolled-back messages as failed, because an operator may skip them
                // before they are redelivered.
                let failed = &mut self.desk(member).failed;
                failed.extend(kept.into_iter().map(|item| ((item.queue, item.offset), item)));
            }
        }
    }

    /// Records whether a message that is given up follows an uncommitted one.
    pub(super) fn note_given_up(&mut self, member: MemberId, item: &Item) {
        let mut kept = self.desk(member).kept.values().flatten();
        if kept.any(|kept| kept.epoch == item.epoch && kept.offset < item.offset) {
            self.given_up_out_of_order.insert(item.queue);
        }
    }

    /// Reports a rollback to the checkers. Does nothing if the epoch has ended, because all
    /// uncommitted messages are then redelivered anyway.
    fn give_back(&mut self, member: MemberId, first: &Item, offsets: Vec<Offset>) {
        let Some(assignment) = self.assignment(member, first.epoch) else { return };
        let (queue, lane) = (first.queue, &first.lane);
        let is_over =
            self.watch.epoch(queue) != assignment.epoch || self.is_outsider(queue, assignment);
        if self.desk(member).is_dead || is_over {
            return;
        }
        self.watch.observe(&Event::Rewound { queue, lane, offsets: &offsets });
    }
}
