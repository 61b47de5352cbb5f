//! The calls that the engine makes to the simulated source.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use keylane_source::{
    Commit, DefaultOrder, EndOffset, Fetch, FetchLimits, MessageTracer, OutputSink, QueueId,
    QueueInfo, QueueLocks, ResetCause, SeekTo, Source, SourceError, SourceEvent, SourceInfo,
    SourceStatus, SourceWaker, Traffic, Transactions,
};
use keylane_testkit::guarantee::{Epoch, Event};

use super::{Letter, News, Run, SimSource, shared_now};
use crate::sim::broker::position;
use crate::sim::world::Assignment;

impl Source for SimSource {
    fn prepare(&mut self, _: &keylane_source::Preparation) {}

    fn poll(
        &mut self,
        limits: FetchLimits,
        _wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.woken.store(false, Ordering::SeqCst);
        let shared = Arc::clone(&self.world);
        let mut world = shared.lock();
        let (world, now) = (&mut *world, shared_now());
        world.broker.know_of_locks(self.member);
        if world.away_until().is_some() {
            // Report the outage only once, as real sources do.
            return match std::mem::replace(&mut self.knows_of_outage, true) {
                true => Ok(()),
                false => Err(SourceError::retryable("the broker does not answer")),
            };
        }
        self.knows_of_outage = false;
        if world.fault(world.plan.faults.poll_fails) {
            return Err(SourceError::retryable("the broker is away"));
        }
        if world.fault(world.plan.faults.poll_fails_for_good) {
            return Err(SourceError::fatal("the group is gone"));
        }
        // A poll returns no events of a queue after reporting its loss. It also returns at most one
        // offset lookup per queue. The engine's seek names only the queue, so with two lookups it
        // would be unclear which lookup the seek follows.
        let (mut lost, mut looked_up) = (Vec::new(), Vec::new());
        let due = |letter: &Letter, lost: &[QueueId], looked_up: &[QueueId]| {
            let queue = letter.what.queue();
            let again = letter.what.is_look_up() && looked_up.contains(&queue);
            letter.at <= now && !lost.contains(&queue) && !again
        };
        while let Some(index) =
            self.mailbox.iter().position(|it| due(it, &lost, &looked_up) && !self.overtakes(it))
        {
            let news = self.mailbox.remove(index).what;
            if matches!(news, News::Lost { .. }) {
                lost.push(news.queue());
            }
            if news.is_look_up() {
                looked_up.push(news.queue());
            }
            events.extend(self.open(world, news));
        }
        self.renew_leases(world, events);
        let queues: Vec<_> = self.readings.keys().copied().collect();
        for queue in queues {
            let Some(reading) = self.readings.get_mut(&queue) else { continue };
            // A fetch in flight may arrive together with a lookup's result, before the seek.
            let together = reading.under_way && looked_up.contains(&queue);
            let paused = reading.paused && (!reading.under_way || (reading.held && !together));
            let is_due =
                reading.fetch_at <= now || (together && (reading.held || world.random.chance(0.5)));
            let end = world.broker.queue(queue).end;
            let told_end = std::mem::replace(&mut reading.told_end, reading.paused.then_some(end));
            if reading.paused && told_end != Some(end) {
                events.push(SourceEvent::end(queue, EndOffset::At(position(end))));
            }
            if reading.next == Some(end) {
                let end = EndOffset::At(position(end));
                let tells = world.random.chance(0.05);
                events.extend(tells.then_some(SourceEvent::end(queue, end)));
            } else if !paused && is_due {
                events.extend(self.fetch(world, queue, limits));
            }
        }
        Ok(())
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        let shared = Arc::clone(&self.world);
        let world = &mut *shared.lock();
        if self.begin_scan(world, queue, to) {
            return;
        }
        self.announce_restart(world, queue, to);
        let Some(reading) = self.readings.get_mut(&queue) else {
            // The queue is already lost, and the engine is about to learn that.
            let (epoch, generation, incarnation) = (Epoch(0), 0, 0);
            let (is_outsider, timed_out) = (true, false);
            let begun_at = world.trace.steps();
            let assignment = Assignment {
                queue,
                epoch,
                begun_at,
                generation,
                incarnation,
                is_outsider,
                timed_out,
            };
            return world.begins(self.member, queue, assignment);
        };
        if !matches!(to, SeekTo::Position(_) | SeekTo::Earliest) {
            world.wrong(format!("{queue} begins at {to:?}, which was not settled"));
        }
        let known = world.broker.queue(queue);
        let start = match to {
            SeekTo::Position(position) => Some(position),
            _ => None,
        };
        reading.next = Some(known.locate(to));
        reading.from = reading.next.unwrap_or_default();
        (reading.under_way, reading.held) = (false, false);
        if let (Run::Gap(asked), Some(begin)) = (reading.run, start) {
            reading.run = Run::Fetched;
            let (asked, end) = (position(asked), position(known.end));
            let cause = &ResetCause::out_of_range(asked, begin, end);
            world.watch.observe(&Event::Reset { queue, epoch: Epoch(0), cause });
            let (messages, end) = (Vec::new(), EndOffset::Unknown);
            return self.note_fetch(world, &Fetch::new(queue, messages, begin, end));
        }
        reading.run = Run::Empty;
        let (generation, incarnation) = (reading.generation, reading.incarnation);
        let is_owner = known.generation == generation;
        // A commit of the previous epoch may have been stored since the offset lookup. The checkers
        // must be told of that commit, unless an operator has moved the offset.
        let is_moved = matches!(known.untold, Some(ResetCause::Moved { .. }));
        let since = known.stored.filter(|_| known.stores > reading.stores && !is_moved);
        let epoch = if is_owner { world.watch.next_epoch(queue) } else { Epoch(0) };
        if is_owner {
            let (member, found) = (self.member, reading.found);
            let assigned = Event::Assigned { member, queue, epoch, found, start };
            world.watch.begin_epoch(&assigned, since);
        }
        let (is_outsider, timed_out) = (!is_owner, false);
        let begun_at = world.trace.steps();
        let assignment =
            Assignment { queue, epoch, begun_at, generation, incarnation, is_outsider, timed_out };
        world.begins(self.member, queue, assignment);
    }

    fn pause(&mut self, queue: QueueId) {
        let world = &mut *self.world.lock();
        let in_spite = world.plan.faults.fetch_in_spite_of_pause;
        let held = world.plan.faults.fetch_from_before_seek;
        // Delay a fetch in flight, so that it may arrive during a revocation or a restart.
        let at = world.now + world.latency() * 8;
        if let Some(reading) = self.readings.get_mut(&queue).filter(|reading| !reading.paused) {
            (reading.paused, reading.under_way) = (true, world.fault(in_spite));
            reading.held = reading.under_way && world.fault(held);
            reading.fetch_at = reading.fetch_at.max(at);
        }
    }

    fn resume(&mut self, queue: QueueId) {
        let member = self.member;
        self.world.lock().trace.line(|| format!("{member:?} resumes {queue}"));
        if let Some(reading) = self.readings.get_mut(&queue) {
            reading.paused = false;
        }
    }

    fn commit(&mut self, commit: Commit) {
        self.send(commit, Vec::new());
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        self.end_suspension(&mut self.world.lock(), queue);
        self.readings.entry(queue).and_modify(|reading| reading.run = Run::Ended);
        let at = {
            let mut world = self.world.lock();
            world.now + world.latency()
        };
        self.tell(at, News::LookedUp { queue });
    }

    fn status(&self) -> SourceStatus {
        match self.knows_of_outage {
            true => SourceStatus::Trouble(SourceError::retryable("the broker does not answer")),
            false => SourceStatus::Working,
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        let at = {
            let mut world = self.world.lock();
            world.now + world.latency()
        };
        self.tell(at, News::Settled { queue, start });
    }

    fn release(&mut self, queue: QueueId) {
        let Some(reading) = self.forget(queue) else { return };
        let shared = Arc::clone(&self.world);
        let world = &mut *shared.lock();
        world.trace.line(|| format!("{:?} releases {queue}", self.member));
        self.end_suspension(world, queue);
        self.ended(world, queue, |queue, epoch| Event::Revoked { queue, epoch });
        let at = world.now + world.latency();
        let known = world.broker.queue(queue);
        if known.owner == Some(self.member) && known.generation == reading.generation {
            (known.owner, known.give_back_until, known.assign_at) = (None, None, Some(at));
        }
    }

    fn waker(&self) -> SourceWaker {
        let woken = Arc::clone(&self.woken);
        SourceWaker::new(move || woken.store(true, Ordering::SeqCst))
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        let has_locks = self.world.lock().plan.locks.is_some();
        has_locks.then_some(self)
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        let has_transactions = self.world.lock().plan.has_transactions;
        has_transactions.then_some(self)
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        let has_output_sink = self.world.lock().plan.has_output_sink;
        has_output_sink.then_some(self)
    }

    fn close(
        &mut self,
        _timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let shared = Arc::clone(&self.world);
        let world = &mut *shared.lock();
        for letter in std::mem::take(&mut self.mailbox) {
            if matches!(letter.what, News::Answer { .. }) && letter.at <= world.now {
                events.extend(self.open(world, letter.what));
            }
        }
        self.readings.keys().for_each(|queue| self.end_suspension(world, *queue));
        world.watch.observe(&Event::Stopped { member: self.member });
        let pause = world.latency();
        self.leave(world, pause);
        Ok(())
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = self.world.lock().plan.metadata_max;
        info
    }

    fn queue_info(&self, _: QueueId) -> QueueInfo {
        QueueInfo::default()
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}
