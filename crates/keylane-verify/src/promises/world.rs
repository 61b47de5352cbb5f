//! Plays a history: the topic, the service and simulated time. It also checks the liveness promise.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset};

use super::history::{Fault, Listener, Rebalance, Setup, Step};
use super::judge::{Checked, Content, Judge, Record};
use super::member::{GIVE_UP_AFTER, Member, OTHER_TOPIC, QUEUES, UNROUTABLE};
use crate::marked::Mark;
use crate::outcome::Outcome;
use crate::pipeline::shard::{Next, Reply};
use crate::sim::Summary;
use crate::sim::random::Random;
use crate::time::Clock;

const SECOND: Duration = Duration::from_secs(1);
const CALL: Duration = Duration::from_millis(10);
/// The time for which an orderly listener suspends a batch. It outlasts half a step, so that a
/// rebalance interrupts it.
const SUSPEND: Duration = Duration::from_secs(2);
const HALF_STEP: Duration = Duration::from_millis(1_500);
/// The time within which healthy messages run once the cause has ended. A malformed message needs
/// the longest: up to 10 s until its queue's next turn, and 10 s until its own next check.
const RECOVERY: Duration = Duration::from_secs(21);

/// The queues and keys of live traffic.
const LIVE: [(usize, &str); 3] = [(0, "a"), (1, "b"), (1, "c")];
const LAGGING: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Up,
    DownForOneKey,
    Down,
}

#[derive(Debug)]
enum Note {
    Step(Step),
    Recovery,
    Lift,
    Rebalance,
    Call(usize, usize, Option<Fault>),
    DeadLetter(usize, usize),
}

pub(super) struct World {
    setup: Setup,
    member: Member,
    judge: Judge,
    service: Service,
    /// Each queue's messages, by offset.
    records: [Vec<Record>; QUEUES],
    start: Instant,
    now: Duration,
    notes: Vec<(Duration, Note)>,
}

fn place(message: &Message) -> (usize, usize) {
    let offset = usize::try_from(message.offset().get()).expect("few messages");
    (message.queue().index() as usize, offset)
}

impl World {
    pub(super) fn new(setup: Setup) -> Self {
        let start = Clock.now();
        Clock.set_virtual(Some(start));
        let member = Member::new(setup.listener);
        Clock.set_virtual(None);
        Self {
            setup,
            member,
            judge: Judge::new(setup),
            service: Service::Up,
            records: Default::default(),
            start,
            now: Duration::ZERO,
            notes: Vec::new(),
        }
    }

    pub(super) fn play(&mut self, step: Step) -> Checked {
        self.notes.push((self.now, Note::Step(step)));
        self.assign(0..QUEUES);
        self.service = match step {
            Step::Works => Service::Up,
            Step::PartialOutage => Service::DownForOneKey,
            Step::Outage | Step::LongOutage | Step::TopicOutage => Service::Down,
            Step::Backlog | Step::Invalid | Step::Poison => self.service,
        };
        let live = |content| LIVE.map(|(queue, key)| (queue, key, content));
        let mut messages = match step {
            Step::Backlog => {
                ["x", "y"].repeat(3).iter().map(|key| (LAGGING, *key, Content::Healthy)).collect()
            }
            Step::Invalid => live(Content::Invalid).repeat(2),
            Step::Poison => vec![(1, "b", Content::Healthy), (1, "b", Content::Poison)],
            _ => Vec::new(),
        };
        if step != Step::Backlog {
            messages.extend(live(Content::Healthy));
        }
        self.produce(&messages);
        self.run_step(step, HALF_STEP)?;
        self.rebalance();
        let is_long = matches!(step, Step::LongOutage | Step::TopicOutage);
        self.run_step(step, if is_long { GIVE_UP_AFTER + 10 * SECOND } else { HALF_STEP })
    }

    fn run_step(&mut self, step: Step, time: Duration) -> Checked {
        if step != Step::TopicOutage {
            return self.run_for(time);
        }
        self.assign(OTHER_TOPIC..QUEUES);
        let end = self.now + time;
        while self.now < end {
            self.produce(&[(OTHER_TOPIC, "z", Content::Healthy)]);
            self.run_for(HALF_STEP / 3)?;
        }
        Ok(())
    }

    /// Ends the fault, and checks the liveness promise.
    pub(super) fn recover(&mut self) -> Checked {
        self.notes.push((self.now, Note::Recovery));
        self.service = Service::Up;
        self.assign(0..QUEUES);
        // An unroutable message is retried until `give_up_after`, and only then needs the budget.
        let has_retries = self.setup.fault == Fault::Unroutable;
        self.run(if has_retries { RECOVERY + GIVE_UP_AFTER } else { RECOVERY }, true)?;
        if self.first_of_a_key(Content::Invalid).is_some() {
            if !self.member.names_the_command() {
                return self.expect_none(Content::Invalid, "and health names no command");
            }
            self.notes.push((self.now, Note::Lift));
            self.judge.record_lift(self.now);
            self.member.lift_budget(self.start + self.now);
            // Behind an open breaker, poison messages take some of the probes.
            self.run(3 * RECOVERY, true)?;
            self.expect_none(Content::Invalid, "after the command")?;
        }
        self.expect_none(Content::Healthy, "after the fault has ended")?;
        // Poison needs other traffic, which shows that the service works. Rebalances continue, and
        // the service is down for a third of the time.
        for round in 0..60 {
            if self.is_idle() {
                return Ok(());
            }
            let has_outages =
                self.setup.fault == Fault::Error && self.setup.listener == Listener::Each;
            self.service = if has_outages && round % 3 == 2 { Service::Down } else { Service::Up };
            self.produce(&[(0, "d", Content::Healthy), (1, "e", Content::Healthy)]);
            for _ in 0..3 {
                self.run_for(HALF_STEP)?;
                self.rebalance();
                self.assign(0..QUEUES);
            }
        }
        let left = self.records.iter().flatten().find(|record| !record.is_finished);
        Err(format!("Liveness: {left:?} is never finished, although other messages succeed"))
    }

    /// Returns a message with this content that is the first unfinished one of its key. It does not
    /// count if it may share a batch with a poison message.
    fn first_of_a_key(&self, content: Content) -> Option<&Record> {
        let unfinished = || self.records.iter().flatten().filter(|record| !record.is_finished);
        let mut firsts =
            unfinished().filter_map(|it| unfinished().find(|first| first.key == it.key));
        let has_poison =
            |key| unfinished().any(|it| it.key == key && it.content == Content::Poison);
        let is_batched = self.setup.listener != Listener::Each;
        firsts.find(|first| first.content == content && !(is_batched && has_poison(first.key)))
    }

    fn expect_none(&self, content: Content, when: &str) -> Checked {
        match self.first_of_a_key(content) {
            Some(record) => Err(format!("Liveness: {record:?} blocks its key {when}")),
            None => Ok(()),
        }
    }

    fn is_idle(&self) -> bool {
        let mut owned = (0..QUEUES).filter(|queue| self.member.owns(*queue));
        owned.all(|queue| self.records[queue].iter().all(|record| record.is_finished))
    }

    fn produce(&mut self, messages: &[(usize, &'static str, Content)]) {
        let ends = self.records.each_ref().map(Vec::len);
        let timestamp = i64::try_from(self.now.as_millis()).expect("a short history");
        for &(queue, key, content) in messages {
            let timestamp = if queue == LAGGING { -1 } else { timestamp };
            self.records[queue].push(Record::new(queue, key, content, timestamp));
        }
        for (queue, end) in ends.into_iter().enumerate() {
            self.fetch(queue, end);
        }
    }

    /// Fetches the unfinished messages from this offset on, as with commit metadata.
    fn fetch(&mut self, queue: usize, from: usize) {
        let records = self.records[queue].iter().zip(0..).skip(from);
        let message = |(record, offset): (&Record, u64)| {
            let is_unroutable =
                self.setup.fault == Fault::Unroutable && record.content == Content::Invalid;
            Message::new(self.member.id(queue), Offset::new(offset).expect("few messages"))
                .with_key(record.key)
                .with_payload(if is_unroutable { UNROUTABLE } else { "x" })
                .with_timestamp_ms(1_000 + record.timestamp)
        };
        let messages = records.filter(|(record, _)| !record.is_finished).map(message).collect();
        self.member.fetch(queue, messages, self.start + self.now);
    }

    fn assign(&mut self, queues: std::ops::Range<usize>) {
        for queue in queues {
            if !self.member.owns(queue) {
                self.member.assign(queue);
                self.fetch(queue, 0);
            }
        }
    }

    fn rebalance(&mut self) {
        let returning = match self.setup.rebalance {
            Rebalance::None => return,
            Rebalance::AllReturn => QUEUES,
            Rebalance::OneReturns => 1,
        };
        self.notes.push((self.now, Note::Rebalance));
        self.member.revoke_all(self.start + self.now);
        self.assign(0..returning);
    }

    fn run_for(&mut self, time: Duration) -> Checked {
        self.run(time, false)
    }

    /// Runs for this time. With `to_rest`, it then continues until no call can start.
    fn run(&mut self, time: Duration, to_rest: bool) -> Checked {
        let end = self.now + time;
        let mut is_busy = false;
        while self.now < end || (to_rest && is_busy) {
            let now = self.start + self.now;
            let is_idle = self.is_idle();
            self.member.tick(is_idle, now);
            if is_idle {
                self.now = self.now.max(end);
                break;
            }
            let next = self.member.next_call(now);
            if next == Next::Call {
                self.call()?;
            }
            let letters = self.member.store_letters(self.start + self.now);
            for (queue, offset) in letters.iter().map(place) {
                self.notes.push((self.now, Note::DeadLetter(queue, offset)));
                let record = &mut self.records[queue][offset];
                record.is_finished = true;
                self.judge.record_dead_letter(record, self.now)?;
            }
            is_busy = next == Next::Call || !letters.is_empty();
            if let (Next::Wait(until), true) = (next, letters.is_empty()) {
                let due = until.into_iter().chain(self.member.next_due()).min();
                let due = due.map_or(end, |due| due.saturating_duration_since(self.start));
                self.now = due.min(end).max(self.now + CALL / 10);
            }
        }
        Ok(())
    }

    /// Returns how a call of this message fails now.
    fn fault_of(&self, record: &Record) -> Option<Fault> {
        let is_down = match self.service {
            Service::Up => false,
            Service::DownForOneKey => record.key == "a",
            Service::Down => record.queue != OTHER_TOPIC,
        };
        match record.content {
            Content::Invalid if self.setup.fault == Fault::Reject => Some(Fault::Reject),
            Content::Invalid => Some(Fault::Permanent),
            Content::Poison => Some(Fault::Error),
            Content::Healthy => is_down.then_some(self.setup.fault),
        }
    }

    /// Runs and settles the call that the shard has started. A batch is one transaction.
    fn call(&mut self) -> Checked {
        let call = Arc::clone(&self.member.call);
        self.now += CALL;
        let places = || call.messages.iter().map(place);
        let failure = places().find_map(|(queue, offset)| {
            Some((queue, offset, self.fault_of(&self.records[queue][offset])?))
        });
        if let Some((queue, offset, fault)) = failure {
            self.notes.push((self.now, Note::Call(queue, offset, Some(fault))));
            let record = &mut self.records[queue][offset];
            self.judge.record_failure(record, fault, call.messages.len() == 1, self.now)?;
            let verdicts = &mut self.member.verdicts;
            let mut decide =
                |outcome| verdicts.reply(&call, 0, Reply::from_final_result(Ok(outcome)));
            match fault {
                Fault::Unroutable => decide(Outcome::Retry),
                Fault::Error if self.setup.listener == Listener::Each => decide(Outcome::Retry),
                Fault::Unavailable => decide(Outcome::unavailable("HTTP 503", None)),
                Fault::Reject => decide(Outcome::Reject("HTTP 400".to_owned())),
                Fault::Error => verdicts.suspend(&call, "an error", SUSPEND, false),
                Fault::Permanent => verdicts.marked_whole(&call, Mark::Permanent, "no such column"),
            }
        } else {
            for (queue, offset) in places() {
                self.notes.push((self.now, Note::Call(queue, offset, None)));
                let record = &mut self.records[queue][offset];
                record.is_finished = true;
                self.judge.record_success(record, self.now);
            }
        }
        drop(call);
        self.member.settle(self.start + self.now);
        Ok(())
    }

    pub(super) fn trace(&self) -> Vec<String> {
        let name = |queue: usize, offset: usize| {
            let Record { key, content, .. } = &self.records[queue][offset];
            format!("{queue}/{offset}, key {key}, {content:?}")
        };
        let line = |(time, note): &(Duration, Note)| match *note {
            Note::Step(step) => format!("{time:>8.2?} {step:?}"),
            Note::Call(queue, offset, None) => {
                format!("{time:>8.2?}   {}: done", name(queue, offset))
            }
            Note::Call(queue, offset, Some(fault)) => {
                format!("{time:>8.2?}   {}: {fault:?}", name(queue, offset))
            }
            Note::DeadLetter(queue, offset) => {
                format!("{time:>8.2?}   {}: dead letter", name(queue, offset))
            }
            _ => format!("{time:>8.2?} {note:?}"),
        };
        self.notes.iter().map(line).collect()
    }

    pub(super) fn summary(&self) -> Summary {
        let times =
            self.notes.iter().map(|(time, _)| time.as_secs() ^ u64::from(time.subsec_nanos()));
        let calls = self.notes.iter().filter(|(_, note)| matches!(note, Note::Call(..)));
        Summary {
            digest: times.fold(0, |digest, time| Random::new(digest ^ time).number()),
            delivered: calls.count() as u64,
            produced: self.records.iter().map(Vec::len).sum::<usize>() as u64,
            steps: self.notes.len() as u64,
            virtual_time: self.now,
            processes: 1,
        }
    }
}
