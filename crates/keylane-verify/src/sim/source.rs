//! The simulated broker client: implements [`Source`] and [`QueueLocks`] on the shared broker. It
//! obeys the contracts of these traits, and uses every freedom that they leave.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{
    EndOffset, Fetch, FetchLimits, LockReply, QueueId, ResetCause, SeekTo, SourceError, SourceEvent,
};
use keylane_testkit::guarantee::{Epoch, Event, Found, MemberId};

use super::broker::{SentCommit, position};
use super::world::{SharedWorld, World};

mod batches;
mod commits;
mod interface;
mod lease;
mod locks;
mod look_up;
mod news;
mod progress;
mod restarts;
mod scans;

use self::look_up::look_up;
pub(super) use self::news::News;
pub(crate) use self::scans::expect_scan;

/// The largest factor by which a fetch exceeds its limits.
pub(super) const HUGE: usize = 4;

/// The source of one simulated process.
pub(super) struct SimSource {
    world: SharedWorld,
    member: MemberId,
    woken: Arc<AtomicBool>,
    readings: BTreeMap<QueueId, Reading>,
    mailbox: Vec<Letter>,
    /// Whether a poll has reported the broker's current outage.
    knows_of_outage: bool,
    /// The queues whose epoch the engine is ending by itself. The value is the seek target, if an
    /// operator's seek is the cause.
    pub(super) restarts: BTreeMap<QueueId, Option<SeekTo>>,
}

/// The state of a queue that is assigned to this member.
struct Reading {
    generation: u64,
    fence: u64,
    incarnation: u64,
    found: Found,
    /// The broker's count of stored commits at the time of the last offset lookup.
    stores: u64,
    /// The offset of the last seek. No fetch returns earlier messages.
    from: u64,
    next: Option<u64>,
    run: Run,
    /// Whether the last seek has begun a [scan](scans).
    is_scanned: bool,
    paused: bool,
    /// Whether a fetch was in flight when the queue was paused, and may still arrive.
    under_way: bool,
    /// Whether the fetch in flight is held back until the result of an offset lookup arrives.
    held: bool,
    /// The earliest time of the next fetch.
    fetch_at: Instant,
    /// The end offset that was last reported while the queue was paused.
    told_end: Option<u64>,
    /// When the queue's lease is renewed next.
    renew_at: Option<Instant>,
    /// The end of the lease, if the last renewal proved continuous ownership.
    proven_until: Option<Instant>,
}

/// The state of the engine's epoch. It decides whether a seek starts a new epoch.
#[derive(Clone, Copy, PartialEq)]
enum Run {
    Ended,
    Empty,
    Fetched,
    /// Retention has deleted the records from this offset on. The engine's next seek skips them
    /// without starting a new epoch.
    Gap(u64),
}

/// A notification that a poll delivers at or after `at`.
struct Letter {
    at: Instant,
    what: News,
}

impl SimSource {
    pub(super) fn new(world: SharedWorld, member: MemberId) -> Self {
        let (readings, mailbox) = (BTreeMap::new(), Vec::new());
        let (woken, restarts) = Default::default();
        Self { world, member, woken, readings, mailbox, knows_of_outage: false, restarts }
    }

    /// Schedules a notification for `at`. Due notifications are delivered in scheduling order.
    pub(super) fn tell(&mut self, at: Instant, what: News) {
        self.mailbox.push(Letter { at, what });
    }

    /// Returns whether all notifications have been delivered.
    pub(super) fn has_heard_all(&self) -> bool {
        self.mailbox.is_empty()
    }

    pub(super) fn is_woken(&self) -> bool {
        self.woken.load(Ordering::SeqCst)
    }

    /// Returns when a poll will next have something to return, if no other actor intervenes.
    pub(super) fn next_due(&self, world: &World) -> Option<Instant> {
        if let Some(until) = world.away_until() {
            return Some(until);
        }
        let fetches = self.readings.iter().filter_map(|(queue, reading)| {
            let end = world.broker.queues[world.broker.slot(*queue)].end;
            let comes = !reading.paused || (reading.under_way && !reading.held);
            (reading.next? != end && comes).then_some(reading.fetch_at)
        });
        let renewals = self.readings.values().filter_map(|reading| reading.renew_at);
        fetches.chain(renewals).chain(self.mailbox.iter().map(|letter| letter.at)).min()
    }

    /// Returns when the last commit response will have arrived, or `None` if that is not known yet.
    pub(super) fn answered_at(&self, world: &World) -> Option<Instant> {
        let sent = |sent: &SentCommit| sent.member == self.member && sent.answer.is_some();
        if world.broker.commits.iter().any(sent) {
            return None;
        }
        let answer = |letter: &&Letter| matches!(letter.what, News::Answer { .. });
        let last = self.mailbox.iter().filter(answer).map(|letter| letter.at).max();
        Some(last.unwrap_or(world.now))
    }

    /// Returns whether this notification ends an assignment that has not been delivered yet. Such a
    /// revocation or loss must be delivered after the assignment, or the engine would ignore it.
    fn overtakes(&self, letter: &Letter) -> bool {
        self.mailbox.iter().any(|other| letter.what.ends(&other.what))
    }

    /// Converts a notification into an event, unless it is obsolete.
    fn open(&mut self, world: &mut World, news: News) -> Option<SourceEvent> {
        let queue = news.queue();
        if let News::Answer { commit, stored } = news {
            world.answers(self.member, &commit);
            let result = if stored { Ok(()) } else { Err(SourceError::retryable("not stored")) };
            return Some(SourceEvent::commit_result(commit, result));
        }
        if let News::Batch(batch) = news {
            return Some(self.store_batch(world, batch));
        }
        if let News::Assigned { generation, .. } = news {
            return Some(self.assigned(world, queue, generation));
        }
        let reading = self.readings.get_mut(&queue)?;
        match news {
            News::Revoking { generation, .. } => {
                (generation == reading.generation).then_some(SourceEvent::revoking(queue))
            }
            News::Lost { generation, .. } if generation == reading.generation => {
                self.forget(queue);
                self.ended(world, queue, |queue, epoch| Event::Lost { queue, epoch });
                Some(SourceEvent::lost(queue))
            }
            News::Lost { .. } => None,
            News::Reset { .. } => {
                let known = world.broker.queue(queue);
                // If the queue has been reassigned since, any pending reset is for the new owner.
                let is_owner = known.generation == reading.generation;
                let cause = known.untold.clone().filter(|_| is_owner)?;
                (reading.fence, reading.incarnation) = (known.fence, known.incarnation);
                (reading.next, reading.stores, reading.run) = (None, known.stores, Run::Ended);
                reading.found = match &cause {
                    ResetCause::Moved { to, .. } => Found::At((*to).into()),
                    _ => Found::Nothing,
                };
                let slot = world.broker.slot(queue);
                world.announce_reset(slot);
                Some(SourceEvent::reset(queue, cause))
            }
            News::LookedUp { .. } | News::Settled { .. } => {
                if let News::Settled { start, .. } = news {
                    world.broker.settle_start(queue, start);
                }
                let committed = look_up(world, queue, reading);
                Some(SourceEvent::looked_up(queue, committed))
            }
            News::Lock { tag, reply, .. } => {
                let member = self.member;
                world.trace.line(|| format!("{member:?} hears of the lock of {queue}: {reply:?}"));
                if matches!(reply, LockReply::Refused | LockReply::Lost) {
                    world.broker.queue(queue).lock_told.push(member);
                }
                Some(SourceEvent::lock(queue, tag, reply))
            }
            News::Trouble { is_fatal: false, .. } => {
                let error = SourceError::retryable("the queue has trouble");
                Some(SourceEvent::queue_error(queue, error))
            }
            News::Trouble { .. } => {
                reading.next = None;
                self.ended(world, queue, |queue, epoch| Event::Lost { queue, epoch });
                let error = SourceError::fatal("the queue is broken");
                Some(SourceEvent::queue_error(queue, error))
            }
            News::Assigned { .. } | News::Answer { .. } | News::Batch(_) => None,
        }
    }

    fn assigned(&mut self, world: &mut World, queue: QueueId, generation: u64) -> SourceEvent {
        let mut reading = Reading {
            generation,
            fence: 0,
            incarnation: 0,
            found: Found::Unknown,
            stores: 0,
            from: 0,
            next: None,
            run: Run::Ended,
            is_scanned: false,
            paused: false,
            under_way: false,
            held: false,
            fetch_at: world.now,
            told_end: None,
            renew_at: world.plan.lease.map(|_| world.now),
            proven_until: None,
        };
        let committed = look_up(world, queue, &mut reading);
        self.readings.insert(queue, reading);
        SourceEvent::assigned(queue, committed)
    }

    /// Reports to the checkers that this process's epoch of the queue has ended.
    fn ended(
        &self,
        world: &mut World,
        queue: QueueId,
        event: impl FnOnce(QueueId, Epoch) -> Event<'static>,
    ) {
        let assignment = world.current(self.member, queue);
        if let Some(assignment) =
            assignment.filter(|assignment| !world.is_outsider(queue, *assignment))
        {
            world.watch.observe(&event(queue, assignment.epoch));
        }
    }

    /// Simulates one fetch of a queue.
    fn fetch(
        &mut self,
        world: &mut World,
        queue: QueueId,
        limits: FetchLimits,
    ) -> Option<SourceEvent> {
        let latency = world.latency();
        let now = world.now;
        let reading = self.readings.get_mut(&queue)?;
        let next = reading.next?;
        reading.fetch_at = now + latency;
        reading.under_way = false;
        let plan = Arc::clone(&world.plan);
        let faults = &plan.faults;
        let is_empty = world.fault(faults.fetch_empty);
        let factor = if world.fault(faults.fetch_huge) { HUGE } else { 1 };
        let overlap =
            if world.fault(faults.fetch_overlaps) { world.random.between(1, 5) } else { 0 };
        let names_hole = world.random.chance(0.5);
        let known = world.broker.queue(queue);
        if next < known.begin || next > known.end {
            reading.next = None;
            let cause = ResetCause::out_of_range(
                position(next),
                position(known.begin),
                position(known.end),
            );
            if next < known.begin && reading.run == Run::Fetched {
                // With `OutOfRange::Fail`, the engine does not seek past the gap. Its epoch
                // continues until the messages already fetched are finished.
                if plan.options.out_of_range != Some(crate::config::OutOfRange::Fail) {
                    reading.run = Run::Gap(next);
                }
                return Some(SourceEvent::reset(queue, cause));
            }
            let epoch = world.current(self.member, queue).filter(|_| !reading.is_scanned);
            if let Some(assignment) =
                epoch.filter(|assignment| !world.is_outsider(queue, *assignment))
            {
                world.watch.observe(&Event::Reset {
                    queue,
                    epoch: assignment.epoch,
                    cause: &cause,
                });
            }
            return Some(SourceEvent::reset(queue, cause));
        }
        let end = EndOffset::At(position(known.end));
        let from = known.seek(next.saturating_sub(overlap).max(known.begin).max(reading.from));
        let (mut messages, mut bytes, mut at) = (Vec::new(), 0, next);
        for record in &known.log[from..] {
            let full = messages.len() >= limits.messages * factor || bytes >= limits.bytes * factor;
            if is_empty || (full && at > next) {
                break;
            }
            let message = known.message(*record, &plan);
            bytes += message.size();
            messages.push(message);
            at = at.max(record.offset + 1);
        }
        if names_hole && !is_empty {
            // Skip the gap after the last message, as a source does for transaction markers.
            let behind = known.log.get(known.seek(at)).map_or(known.end, |record| record.offset);
            at = at.max(behind);
        }
        reading.next = Some(at);
        if reading.run == Run::Empty && !messages.is_empty() {
            reading.run = Run::Fetched;
        }
        let fetch = Fetch::new(queue, messages, position(at), end);
        if !reading.is_scanned {
            self.note_fetch(world, &fetch);
        }
        Some(SourceEvent::Fetched(fetch))
    }

    /// Removes the member from the group. Its queues are reassigned after `pause`.
    pub(super) fn leave(&mut self, world: &mut World, pause: Duration) {
        let at = world.now + pause;
        for queue in &mut world.broker.queues {
            if queue.owner == Some(self.member) {
                (queue.owner, queue.give_back_until, queue.assign_at) = (None, None, Some(at));
            }
        }
    }

    /// Removes a queue from the member, and discards the pending notifications of that assignment.
    fn forget(&mut self, queue: QueueId) -> Option<Reading> {
        let reading = self.readings.remove(&queue)?;
        self.mailbox.retain(|letter| {
            letter.what.queue() != queue || !letter.what.ends_with(reading.generation)
        });
        Some(reading)
    }
}

fn shared_now() -> Instant {
    crate::time::Clock.now()
}
