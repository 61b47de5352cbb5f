//! Acquires and releases the broker's queue locks for a member.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::{LockReply, LockTag, QueueId, QueueLocks, SourceError};

use super::{News, SimSource};

impl QueueLocks for SimSource {
    fn lease(&self) -> Duration {
        self.world.lock().plan.locks.map_or(Duration::ZERO, |locks| locks.lease)
    }

    fn acquire(&mut self, queues: &[QueueId], tag: LockTag) {
        let shared = Arc::clone(&self.world);
        let world = &mut *shared.lock();
        let Some(locks) = world.plan.locks else { return };
        for &queue in queues {
            let now = world.now;
            let refuses = world.fault(world.plan.faults.lock_refused);
            let fails = world.fault(world.plan.faults.lock_fails);
            let at = now + world.latency();
            let known = world.broker.queue(queue);
            let is_free = known.holder(now).is_none_or(|holder| holder == self.member);
            let granted = is_free && !refuses;
            if granted {
                known.lock_taken_from.retain(|from| *from != self.member);
                // Forget the earlier report that the member lost the lock. That report does not
                // apply to the new lock.
                known.lock_told.retain(|told| *told != self.member);
                known.lock = Some((self.member, now + locks.expiry));
            }
            let reply = match granted {
                _ if fails => LockReply::Failed(SourceError::retryable("no answer")),
                true => LockReply::Held,
                false => LockReply::Refused,
            };
            let member = self.member;
            world.trace.line(|| format!("{member:?} asks for the lock of {queue}: {reply:?}"));
            self.tell(at, News::Lock { queue, tag: Some(tag), reply });
        }
    }

    fn release(&mut self, queues: &[QueueId]) {
        let mut world = self.world.lock();
        for &queue in queues {
            if let Some(runs) = world.runs(self.member, queue) {
                world.wrong(format!("the lock of {queue} is released while {runs}"));
            }
            if self.is_sending(queue) {
                world.wrong(format!("the lock of {queue} is released while outputs are in flight"));
            }
            let known = world.broker.queue(queue);
            known.lock = known.lock.filter(|(holder, _)| *holder != self.member);
        }
    }
}
