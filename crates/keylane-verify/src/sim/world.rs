//! The state that all processes share: time, randomness, the broker, the guarantee checkers, and a
//! *desk* per process, which holds what its listeners, source and observer have recorded.
//!
//! The engine's callbacks use the world during a step, so its mutex is never held while the engine
//! is called.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use keylane_source::{Commit, Message, Offset, QueueId, ResetCause};
use keylane_testkit::guarantee::{
    CallId, CommitStep, Delivered, Epoch, Event, Lane, MemberId, Moment, Outcome, Settled,
};
use parking_lot::Mutex;

use super::broker::{Broker, position};
use super::flow::FlowNotes;
use super::orderly::{Kept, Then};
use super::outputs::Outputs;
use super::plan::{MS, Plan, SECOND};
use super::random::Random;
use super::watch::Watch;
use crate::ticket::Ticket;

/// The maximum number of trace lines to keep.
const KEPT_LINES: usize = 20_000;

/// The time after which the engine treats a commit without a response as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of queues.
pub(super) const MOST_QUEUES: usize = 8;

pub(super) type SharedWorld = Arc<Mutex<World>>;

/// The shared state of a run.
pub(super) struct World {
    pub(super) plan: Arc<Plan>,
    pub(super) random: Random,
    pub(super) start: Instant,
    pub(super) now: Instant,
    /// The faults have ended.
    pub(super) calm: bool,
    /// The call that has just started has a stuck key.
    pub(super) is_stuck: bool,
    /// The end of the broker's current outage.
    away_until: Instant,
    /// The start and length of each clock jump or delay during which a ready actor could not run.
    lost_time: Vec<(Instant, Duration)>,
    pub(super) broker: Broker,
    pub(super) watch: Watch,
    /// The records of each process, indexed by member id.
    pub(super) desks: Vec<Desk>,
    pub(super) tickets: Vec<OpenTicket>,
    /// Tickets that the engine has ended before their holders settled them.
    pub(super) ended_tickets: Vec<Ticket>,
    pub(super) outputs: Outputs,
    pub(super) crashes: super::crashes::CrashNotes,
    pub(super) deliveries: super::tenants::Deliveries,
    pub(super) given_up_out_of_order: BTreeSet<QueueId>,
    /// The wakers of sleeping futures, with their deadlines. `None` means the end of the faults.
    pub(super) sleepers: Vec<(Option<Instant>, Waker)>,
    pub(super) violation: Option<String>,
    pub(super) produced: u64,
    pub(super) delivered: u64,
    pub(super) trace: Trace,
}

/// The records of one process.
#[derive(Default)]
pub(super) struct Desk {
    /// Whether the process was killed. Its later events are ignored.
    pub(super) is_dead: bool,
    /// Whether the process was asked to stop.
    pub(super) is_stopping: bool,
    /// Whether the engine has reported a source outage, and no recovery yet.
    pub(super) is_in_trouble: bool,
    pub(super) starved: super::isolation::Starved,
    /// How many more messages an operator has asked to skip.
    pub(super) may_skip: u64,
    /// Dead letters that the sink has stored, and the engine has not reported yet.
    pub(super) stored_letters: Vec<Item>,
    /// The epoch of the dead letter that the sink acknowledged last.
    pub(super) acknowledged_epoch: Option<u64>,
    /// Maps the engine's epoch numbers to the group's view of those epochs.
    epochs: HashMap<u64, Assignment>,
    /// The engine's latest epoch of each queue.
    pub(super) current: HashMap<QueueId, u64>,
    /// The queues whose lease has expired, until their epoch resumes or is abandoned.
    pub(super) suspended: BTreeSet<QueueId>,
    /// How many epochs the engine has begun: each begins with one seek.
    begun: u64,
    /// The commits that await a response.
    asked: HashMap<QueueId, Asked>,
    /// The last delivery of each message that has failed.
    pub(super) failed: HashMap<(QueueId, Offset), Item>,
    /// The call that each thread is in.
    pub(super) calls: HashMap<usize, RunningCall>,
    /// The thread and the shard of the listener call that is starting.
    pub(super) at_work: (usize, usize),
    /// The epoch and attempt number of each message in the next call. They are stored here because
    /// an orderly listener's arguments do not include them.
    pub(super) announced: Vec<(u64, u32)>,
    pub(super) kept: Kept,
    pub(super) barriers: super::barrier::BarrierNotes,
    pub(super) flow: FlowNotes,
    pub(super) handover: super::handover::HandoverNotes,
    pub(super) tenants: super::tenants::TenantNotes,
    pub(super) service: super::service::ServiceNotes,
}

/// An epoch of a process, as the group sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Assignment {
    pub(super) queue: QueueId,
    pub(super) epoch: Epoch,
    /// The step in which the epoch began.
    pub(super) begun_at: u64,
    pub(super) generation: u64,
    pub(super) incarnation: u64,
    /// Whether the epoch began after the member had lost the queue, in which case the checkers do
    /// not track the epoch.
    pub(super) is_outsider: bool,
    /// Whether a call has outlasted the revocation timeout.
    pub(super) timed_out: bool,
}

/// A commit that awaits a response.
struct Asked {
    commit: Commit,
    at: Instant,
    /// The checkers' epoch of the commit, if they track it.
    epoch: Option<Epoch>,
}

/// A listener call that has not returned.
pub(super) struct RunningCall {
    pub(super) id: CallId,
    pub(super) items: Vec<Item>,
    /// The listener's outcome for each message, or `None` if a ticket defers it.
    pub(super) says: Vec<Option<Outcome>>,
    /// The call's effect on the uncommitted messages of its lane.
    pub(super) then: Then,
    /// When the call returns, or `None` if it hangs until the faults end.
    pub(super) until: Option<Instant>,
}

/// A message of a call.
#[derive(Debug, Clone)]
pub(super) struct Item {
    pub(super) queue: QueueId,
    pub(super) offset: Offset,
    pub(super) lane: Lane,
    /// The engine's epoch number.
    pub(super) epoch: u64,
}

/// A ticket that is not settled yet.
pub(super) struct OpenTicket {
    pub(super) ticket: Ticket,
    pub(super) member: MemberId,
    pub(super) call: CallId,
    pub(super) item: Item,
    /// When the ticket is settled, or `None` if not before the faults end.
    pub(super) due: Option<Instant>,
}

impl World {
    pub(super) fn new(plan: Arc<Plan>, random: Random, start: Instant, in_words: bool) -> Self {
        let options = &plan.options;
        // A loose bound: the budget, plus oversized fetches, including those that a closing queue
        // discards. The audits check the engine's own count exactly.
        let fetch = 4 * super::source::HUGE * options.fetch_max + 5;
        let limit = 2 * options.in_flight_max.get() + MOST_QUEUES * (fetch + 1) + plan.parked_max();
        let watch =
            Watch::new(plan.scope(), (limit * plan.processes) as u64, plan.newest_checker());
        let broker = Broker::new(plan.queues);
        Self {
            plan,
            random,
            start,
            now: start,
            calm: false,
            is_stuck: false,
            away_until: start,
            lost_time: Vec::new(),
            broker,
            watch,
            desks: Vec::new(),
            tickets: Vec::new(),
            ended_tickets: Vec::new(),
            outputs: Outputs::default(),
            crashes: super::crashes::CrashNotes::default(),
            deliveries: HashMap::new(),
            given_up_out_of_order: BTreeSet::new(),
            sleepers: Vec::new(),
            violation: None,
            produced: 0,
            delivered: 0,
            trace: Trace::new(in_words),
        }
    }

    /// Advances virtual time to `to`, and wakes the futures that are due.
    pub(super) fn advance(&mut self, to: Instant) {
        self.now = self.now.max(to);
        self.trace.now = self.now - self.start;
        crate::time::Clock.set_virtual(Some(self.now));
        let (now, calm) = (self.now, self.calm);
        let is_due = |until: Option<Instant>| until.map_or(calm, |until| until <= now);
        let due = self.sleepers.extract_if(.., |(until, _)| is_due(*until));
        due.for_each(|(_, waker)| waker.wake());
    }

    /// Advances the time although an actor is ready, and records the delay so that the checks can
    /// extend their deadlines by it.
    pub(super) fn lose_time(&mut self, time: Duration) {
        self.lost_time.push((self.now, time));
        self.advance(self.now + time);
    }

    pub(super) fn lost_time_since(&self, since: Instant) -> Duration {
        self.lost_time.iter().filter(|(at, _)| *at >= since).map(|(_, time)| *time).sum()
    }

    pub(super) fn desk(&mut self, member: MemberId) -> &mut Desk {
        &mut self.desks[member.0 as usize]
    }

    /// Records a violation, unless there already is one.
    pub(super) fn wrong(&mut self, what: impl Into<String>) {
        if self.violation.is_none() {
            self.violation = Some(what.into());
        }
    }

    /// Returns true with this probability, and always false after the faults have ended.
    pub(super) fn fault(&mut self, probability: f64) -> bool {
        probability > 0.0 && !self.calm && self.random.chance(probability)
    }

    /// Starts a broker outage of random length.
    pub(super) fn go_away(&mut self) {
        let time = self.random.time(MS, 60 * SECOND);
        self.trace.line(|| format!("the broker is away for {time:?}"));
        self.away_until = self.now + time;
    }

    /// Returns the end of the broker's outage, if there is one.
    pub(super) fn away_until(&self) -> Option<Instant> {
        (self.now < self.away_until && !self.calm).then_some(self.away_until)
    }

    pub(super) fn latency(&mut self) -> Duration {
        let (shortest, longest) = self.plan.latency;
        self.random.time(shortest, longest)
    }

    /// Appends messages to a queue, and reports them to the checkers.
    pub(super) fn produce(&mut self, slot: usize, count: u64) {
        let plan = Arc::clone(&self.plan);
        let queue = &mut self.broker.queues[slot];
        let from = queue.produce(count, &plan, &mut self.random);
        self.produced += count;
        self.trace.line(|| format!("produce {} up to {}", queue.id, queue.end));
        if !matches!(queue.untold, Some(ResetCause::Recreated { .. })) {
            self.announce_produced(slot, from);
        }
    }

    fn announce_produced(&mut self, slot: usize, from: usize) {
        let queue = &self.broker.queues[slot];
        for (first, end) in queue.runs(from) {
            let (first, end) = (Offset::new(first).expect("small"), position(end));
            self.watch.observe(&Event::Produced { queue: queue.id, first, end });
        }
    }

    /// Reports a pending reset to the checkers, when the queue's owner learns of it.
    pub(super) fn announce_reset(&mut self, slot: usize) {
        let queue = &mut self.broker.queues[slot];
        let Some(cause) = queue.untold.take() else { return };
        let (queue, epoch) = (queue.id, self.watch.epoch(queue.id));
        self.watch.observe(&Event::Reset { queue, epoch, cause: &cause });
        if matches!(cause, ResetCause::Recreated { .. }) {
            self.announce_produced(slot, 0);
        }
    }

    /// Records the engine's next epoch, and the group's view of it.
    pub(super) fn begins(&mut self, member: MemberId, queue: QueueId, assignment: Assignment) {
        let desk = self.desk(member);
        desk.begun += 1;
        desk.suspended.remove(&queue);
        desk.epochs.insert(desk.begun, assignment);
        desk.current.insert(queue, desk.begun);
    }

    /// Checks that the engine's reports of outages and recoveries alternate.
    pub(super) fn outage(&mut self, member: MemberId, begins: bool) {
        if std::mem::replace(&mut self.desk(member).is_in_trouble, begins) == begins {
            let what = if begins { "begins again" } else { "ends that was none" };
            self.wrong(format!("{member:?} reports an outage that {what}"));
        }
    }

    /// Called when the engine reports that an epoch has started. Checks that the epoch began with a
    /// seek of this queue.
    pub(super) fn started(&mut self, member: MemberId, queue: QueueId, epoch: u64) {
        if self.assignment(member, epoch).is_none_or(|assignment| assignment.queue != queue) {
            self.wrong(format!("{queue}: epoch {epoch} was reported, and never began"));
        }
    }

    pub(super) fn assignment(&self, member: MemberId, epoch: u64) -> Option<Assignment> {
        self.desks[member.0 as usize].epochs.get(&epoch).copied()
    }

    /// Returns the latest assignment of a queue in this process.
    pub(super) fn current(&self, member: MemberId, queue: QueueId) -> Option<Assignment> {
        let epoch = *self.desks[member.0 as usize].current.get(&queue)?;
        self.assignment(member, epoch)
    }

    /// Returns whether the queue has been reassigned or recreated since this assignment.
    pub(super) fn is_outsider(&mut self, queue: QueueId, assignment: Assignment) -> bool {
        let generation = self.broker.queue(queue).generation;
        assignment.is_outsider
            || generation != assignment.generation
            || self.is_gone(queue, assignment)
    }

    /// Returns whether the topic has been recreated since this assignment, and the checkers know
    /// it.
    fn is_gone(&mut self, queue: QueueId, assignment: Assignment) -> bool {
        let queue = self.broker.queue(queue);
        queue.incarnation != assignment.incarnation
            && !matches!(queue.untold, Some(ResetCause::Recreated { .. }))
    }

    /// Records and checks the delivery of a message to the listener. Returns the message's record.
    pub(super) fn deliver(
        &mut self,
        member: MemberId,
        call: CallId,
        (message, epoch): (&Message, u64),
        attempt: u32,
    ) -> Item {
        let (_, shard) = self.desk(member).at_work;
        let (queue, offset) = (message.queue(), message.offset());
        let item = Item { queue, offset, lane: self.watch.lane(message), epoch };
        self.forget_output(member, &item);
        self.trace.add(offset.get() ^ epoch << 40 ^ u64::from(queue.index()) << 56);
        let Some(assignment) = self.assignment(member, epoch) else {
            self.wrong(format!(
                "{queue} {offset} is delivered in epoch {epoch}, which never began"
            ));
            return item;
        };
        self.check_barriers(member, &item);
        self.check_ceiling(member, &item);
        self.note_key(message);
        self.note_call(&item);
        self.check_tenant(member, call, message);
        self.delivered += 1;
        self.check_rates(member, call, message);
        let delivered = Event::Delivered(Delivered {
            member,
            call,
            queue,
            epoch: assignment.epoch,
            offset,
            lane: &item.lane,
            shard,
            attempt,
        });
        if self.is_outsider(queue, assignment) || assignment.timed_out {
            self.watch.observe_outsider(&delivered);
        } else {
            self.check_stored_routing(member, queue);
            self.note_delivery(member, &item);
            self.watch.observe(&delivered);
        }
        item
    }

    /// Reports a message's outcome to the checkers. `call` is the call that ends with this outcome,
    /// if any.
    pub(super) fn settle(
        &mut self,
        member: MemberId,
        call: Option<CallId>,
        item: &Item,
        outcome: Outcome,
    ) {
        if self.desk(member).is_dead {
            return;
        }
        self.trace.add(item.offset.get() ^ (outcome as u64) << 50);
        let Item { queue, offset, ref lane, epoch } = *item;
        if matches!(outcome, Outcome::Failed | Outcome::Ignored) {
            self.desk(member).failed.insert((queue, offset), item.clone());
        }
        if outcome == Outcome::Done {
            self.desk(member).handover.note_finished(item);
        } else if call.is_none() {
            self.note_given_up(member, item);
        }
        let Some(assignment) = self.assignment(member, epoch) else { return };
        let epoch = assignment.epoch;
        let settled = Settled { member, call, queue, epoch, offset, lane, outcome };
        // Two kinds of outcome are hidden from most checkers. A message of a deleted topic is
        // irrelevant to the recreated topic. And a dead letter may result from a former owner's
        // call, and those checkers have not seen that call.
        let is_late = call.is_none() && self.is_outsider(queue, assignment);
        if self.is_gone(queue, assignment) {
            self.watch.observe_outsider(&Event::Settled(settled));
        } else if is_late {
            self.watch.observe_late(&Event::Settled(settled));
        } else {
            self.watch.observe(&Event::Settled(settled));
        }
    }

    /// Records that the engine has skipped a message in the queue's current epoch.
    pub(super) fn given_up(&mut self, member: MemberId, queue: QueueId, offset: Offset) {
        let desk = self.desk(member);
        let Some(&epoch) = desk.current.get(&queue) else { return };
        let failed = desk.failed.remove(&(queue, offset)).filter(|item| item.epoch == epoch);
        // An unroutable message was never delivered, and blocks no lane.
        let item = failed.unwrap_or(Item { queue, offset, lane: Lane::Free, epoch });
        self.settle(member, None, &item, Outcome::GivenUp);
    }

    /// Records a commit request. Returns the checkers' epoch, or `None` if the member no longer
    /// owns the queue, in which case the commit is not checked.
    pub(super) fn asks(&mut self, member: MemberId, commit: &Commit) -> Option<Epoch> {
        let (queue, watermark) = (commit.queue, commit.watermark);
        self.trace.line(|| format!("{member:?} commits {queue} at {watermark}"));
        self.trace.add(watermark.get());
        // Use the member's clock reading, which may lag behind the world's time.
        let now = crate::time::Clock.now();
        if let Some(before) = self.desk(member).asked.remove(&queue) {
            // A queue has at most one commit in flight. A second commit is allowed only if the
            // first has timed out, or if the second is the final commit of a stop.
            let is_old = now.saturating_duration_since(before.at) >= ANSWER_TIMEOUT;
            if !is_old && !self.desk(member).is_stopping {
                self.wrong(format!("{queue}: a commit at {watermark} before the last is answered"));
            }
            self.stores(&before.commit, before.epoch, false);
        }
        let assignment = self.current(member, queue);
        let heard = assignment.filter(|assignment| !self.is_outsider(queue, *assignment));
        let epoch = heard.map(|assignment| assignment.epoch);
        let asked = Asked { commit: commit.clone(), epoch, at: now };
        self.desk(member).asked.insert(queue, asked);
        if let Some(epoch) = epoch {
            let step = CommitStep::Asked;
            self.watch.observe(&Event::Committed { queue, epoch, watermark, step });
        }
        epoch
    }

    /// Reports to the checkers whether the broker has stored a commit, before the member learns it.
    pub(super) fn stores(&mut self, commit: &Commit, epoch: Option<Epoch>, is_stored: bool) {
        let (queue, watermark) = (commit.queue, commit.watermark);
        // A commit that was sent after the member lost the queue has no epoch in the checkers. The
        // broker can still store that commit as a transaction, if the member has regained the
        // queue.
        let Some(epoch) = epoch.or(is_stored.then_some(Epoch(0))) else { return };
        let step = if is_stored { CommitStep::Stored } else { CommitStep::Failed };
        self.watch.observe(&Event::Committed { queue, epoch, watermark, step });
    }

    /// Records that the engine has received a commit's response.
    pub(super) fn answers(&mut self, member: MemberId, commit: &Commit) {
        self.trace.line(|| {
            format!("{member:?} hears of its commit of {} at {}", commit.queue, commit.watermark)
        });
        let asked = &mut self.desk(member).asked;
        if asked.get(&commit.queue).is_some_and(|asked| asked.commit.tag == commit.tag) {
            asked.remove(&commit.queue);
        }
    }

    /// Records that the engine has ended the queue's epoch because its lock or lease is lost.
    pub(super) fn lock_lost(&mut self, member: MemberId, queue: QueueId) {
        let Some(assignment) = self.current(member, queue) else { return };
        // Ignore an epoch that began in this step: it is the successor of the epoch that has lost
        // its lock.
        if assignment.begun_at < self.trace.steps() && !self.is_outsider(queue, assignment) {
            if self.plan.lease.is_some() {
                self.desk(member).suspended.insert(queue);
                return;
            }
            let epoch = assignment.epoch;
            self.watch.observe(&Event::Lost { queue, epoch });
        }
    }

    /// Records that a call of this queue has outlasted the revocation timeout.
    pub(super) fn timed_out(&mut self, member: MemberId, queue: QueueId) {
        let (step, desk) = (self.trace.steps(), self.desk(member));
        let epoch = desk.current.get(&queue).copied();
        // After a pause or a seek, the next epoch may have begun in the same step.
        let ended = epoch.and_then(|epoch| desk.epochs.get_mut(&epoch));
        if let Some(assignment) = ended.filter(|assignment| assignment.begun_at < step) {
            assignment.timed_out = true;
        }
    }

    /// Describes a call or ticket of this queue that is still open in the process, if any.
    pub(super) fn runs(&self, member: MemberId, queue: QueueId) -> Option<String> {
        let of_queue = |item: &&Item| item.queue == queue;
        let calls = &self.desks[member.0 as usize].calls;
        let call =
            calls.values().flat_map(|call| &call.items).filter(of_queue).min_by_key(|i| i.offset);
        if let Some(item) = call {
            return Some(format!("a call with {} runs", item.offset));
        }
        let tickets = self.tickets.iter().filter(|ticket| ticket.member == member);
        let ticket = tickets.map(|ticket| &ticket.item).find(of_queue)?;
        Some(format!("a ticket of {} is open", ticket.offset))
    }

    /// Verifies all checkers, and records the first violation.
    pub(super) fn verify(&mut self, moment: Moment) {
        if let Some(broken) = self.watch.all_broken(moment) {
            self.wrong(broken);
        }
    }
}

/// The history of a run: a digest that distinguishes runs, and optionally a readable log.
#[derive(Debug)]
pub(super) struct Trace {
    digest: u64,
    steps: u64,
    /// The virtual time since the start of the run.
    now: Duration,
    lines: Option<VecDeque<String>>,
}

impl Trace {
    pub(super) fn new(in_words: bool) -> Self {
        Self {
            digest: 0xCBF2_9CE4_8422_2325,
            steps: 0,
            now: Duration::ZERO,
            lines: in_words.then(VecDeque::new),
        }
    }

    pub(super) fn add(&mut self, number: u64) {
        self.digest = (self.digest ^ number).wrapping_mul(0x100_0000_01B3).rotate_left(17);
    }

    pub(super) fn add_text(&mut self, text: &str) {
        self.add(xxhash_rust::xxh3::xxh3_64(text.as_bytes()));
    }

    pub(super) fn step(&mut self) {
        self.steps += 1;
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn line(&mut self, line: impl FnOnce() -> String) {
        let Some(lines) = &mut self.lines else { return };
        if lines.len() == KEPT_LINES {
            lines.pop_front();
        }
        let time = self.now.as_secs_f64();
        lines.push_back(format!("{:>7} {time:>12.6} {}", self.steps, line()));
    }

    pub(super) fn into_lines(self) -> Vec<String> {
        self.lines.map(Vec::from).unwrap_or_default()
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("World")
    }
}
