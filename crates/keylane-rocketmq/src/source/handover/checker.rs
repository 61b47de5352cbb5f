//! Checks the handover in a model of one queue, its broker, the state topic, an engine and other
//! clients.
//!
//! The model runs the real keeper and the real `ledger::inherit`. A seed chooses the order of all
//! steps, and the faults. A new owner may skip a message only if it was finished in this
//! incarnation of the queue, and has not been redelivered or reset since. Each deliberately planted
//! bug removes a safeguard, and must be caught.

use std::collections::{BTreeSet, VecDeque};

use keylane_source::{
    Commit, CommitTag, Committed, EndOffset, Fetch, Message, Offset, Position, QueueId, SeekTo,
    SourceError, SourceEvent, Watermark,
};

use super::keeper::{Action, Keeper};
use super::ledger::{QueueRecord, TakeoverQueries, Witness, inherit};
use super::stream::{Stream, Streams};
use super::token::Token;
use crate::Config;

mod cases;

const MESSAGES: u64 = 8;
/// The offset of the slow message, which holds up the watermark.
const SLOW: u64 = 1;
/// The message that the narrow filter leaves out.
const FILTERED: u64 = 4;
const MAX_AGE_MS: i64 = 600_000;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Planted {
    SlotIsNotWritten,
    SlotIsNotRead,
    PresentOutsiderIsMissed,
    PastOutsiderIsMissed,
    RecordsNeverExpire,
    WitnessIsNotChecked,
    OffsetIsNotCompared,
    ResetKeepsTheSlot,
    OffsetIsNotHeldBack,
    StreamIsNotCompared,
    /// The owner trusts the token's record, and ignores later records. That is wrong if the broker
    /// has lost the commit that invalidated the record's list of finished messages.
    LaterRecordsAreNotRead,
    /// A known limit of the protocol, which needs three events. A list of finished messages is
    /// invalidated at the broker, but not in the state topic. The broker then loses that write.
    /// Finally, the owner exits before its next commit.
    UnrecordedWithdrawalIsForgotten,
}

/// A model of the engine. It never redelivers a message while stored metadata may still list that
/// message as finished.
#[derive(Default)]
struct Engine {
    watermark: u64,
    /// The offsets that are finished, or are skipped because the inherited metadata lists them as
    /// finished.
    finished: BTreeSet<u64>,
    in_flight: Option<Commit>,
    /// `Some` after a seek, until a commit has invalidated the stored list of finished messages. No
    /// message is handled during that time. The value is `true` once that commit is sent.
    withdrawal: Option<bool>,
}

struct Owner {
    keeper: Keeper,
    engine: Option<Engine>,
    /// The pending actions of the worker, the writer and the source thread, each in FIFO order.
    lanes: [VecDeque<Action>; 3],
}

#[derive(Default)]
struct World {
    planted: Option<Planted>,
    random: u64,
    now_ms: i64,
    /// Counts the recreations of the topic.
    incarnation: u8,
    offset: u64,
    slot: u64,
    hint: u64,
    /// The broker's flushed state, which survives a crash: the committed offset, the token, and the
    /// record's location.
    flushed: (u64, u64, u64),
    /// The records in the state topic. The list is cleared whenever a member that does not use the
    /// state topic is seen.
    topic: Vec<QueueRecord>,
    topic_end: u64,
    /// Where the last engine began to read.
    started_at: u64,
    /// The offsets that the last owner skipped. The range starts at the broker's committed offset,
    /// and ends at the offset in the record that the owner trusted.
    passed: std::ops::Range<u64>,
    /// Records that may still be stored, although their writers have timed out or died.
    late: Vec<QueueRecord>,
    /// Whether the current deployment uses the narrow filter.
    is_narrow: bool,
    is_topic_down: bool,
    has_outsider: bool,
    owner: Option<Owner>,
    /// The ground truth: the messages that need not be delivered again.
    done: BTreeSet<u64>,
    /// Whether faults are injected.
    is_rough: bool,
    skipped: usize,
}

fn queue() -> QueueId {
    QueueId::on_broker("orders", "a", 0)
}

fn failure() -> SourceError {
    SourceError::retryable("no response")
}

impl TakeoverQueries for World {
    fn slot(&mut self) -> Result<Token, SourceError> {
        let latest = self.topic.last().map(|it| it.token);
        match latest {
            _ if self.fails() => Err(failure()),
            Some(token) if self.planted == Some(Planted::SlotIsNotRead) => Ok(token),
            _ => Ok(self.slot.into()),
        }
    }

    fn has_only_insiders(&mut self) -> Result<bool, SourceError> {
        self.respond(!self.has_outsider || self.planted == Some(Planted::PresentOutsiderIsMissed))
    }

    fn records(&mut self, slot: Token) -> Result<Vec<QueueRecord>, SourceError> {
        let mut records = self.read_topic(slot);
        let is_hinted = records.first().is_none_or(|it| self.hint <= it.place);
        assert!(is_hinted || self.is_rough, "the record needs a search");
        match (self.planted, records.last_mut()) {
            (Some(Planted::OffsetIsNotCompared), Some(latest)) => {
                (latest.offset, latest.held_back) = (self.offset, false);
            }
            (Some(Planted::LaterRecordsAreNotRead), _) => records.truncate(1),
            _ => {}
        }
        if self.is_topic_down { Err(failure()) } else { self.respond(records) }
    }

    fn reads(&self, stream: Stream) -> bool {
        self.streams().of(queue()) == stream || self.planted == Some(Planted::StreamIsNotCompared)
    }

    fn is_recent(&mut self, stored_ms: i64) -> Result<bool, SourceError> {
        Ok(self.now_ms - stored_ms <= MAX_AGE_MS
            || self.planted == Some(Planted::RecordsNeverExpire))
    }

    fn has(&mut self, witness: Witness) -> Result<bool, SourceError> {
        let has = Witness::of(&self.message(witness.offset)) == witness;
        self.respond(has || self.planted == Some(Planted::WitnessIsNotChecked))
    }
}

impl World {
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(1);
        xxhash_rust::xxh3::xxh3_64(&self.random.to_le_bytes()) % below
    }

    fn read_topic(&self, slot: Token) -> Vec<QueueRecord> {
        self.topic.iter().skip_while(|it| it.token != slot).cloned().collect()
    }

    fn append(&mut self, record: QueueRecord) -> u64 {
        self.topic_end += 1;
        self.topic.push(QueueRecord {
            place: self.topic_end - 1,
            stored_ms: self.now_ms,
            ..record
        });
        self.topic_end - 1
    }

    fn flush(&mut self) {
        self.flushed = (self.offset, self.slot, self.hint);
    }

    fn respond<T>(&mut self, response: T) -> Result<T, SourceError> {
        if self.fails() { Err(failure()) } else { Ok(response) }
    }

    /// Applies a write that may fail. A failed write may still take effect.
    fn write(&mut self, change: impl FnOnce(&mut Self)) -> Result<(), SourceError> {
        let result = self.respond(());
        if result.is_ok() || self.draw(2) == 0 {
            change(self);
        }
        result
    }

    fn seal(&mut self, token: Token, hint: Option<u64>) -> Result<(), SourceError> {
        if let Some(hint) = hint {
            self.write(|world| world.hint = hint)?;
        }
        self.write(|world| {
            if world.planted != Some(Planted::SlotIsNotWritten) || Token::from(world.slot).is_void()
            {
                world.slot = hint.map_or(token.voided(), |_| token).into();
            }
            if world.planted != Some(Planted::UnrecordedWithdrawalIsForgotten)
                && world.topic.iter().all(|it| it.token != token)
            {
                world.flush();
            }
        })
    }

    fn streams(&self) -> Streams {
        let tags = if self.is_narrow { "paid" } else { "*" };
        Streams::new(&Config::new(["127.0.0.1:1"], "g").subscribe("orders", tags))
    }

    fn arrives(&self, offset: u64) -> bool {
        !self.is_narrow || offset != FILTERED
    }

    fn is_due(&self, offset: u64) -> bool {
        self.arrives(offset) && !self.done.contains(&offset)
    }

    fn fails(&mut self) -> bool {
        self.is_rough && self.draw(10) == 0
    }

    fn message(&self, offset: u64) -> Message {
        Message::new(queue(), Offset::new(offset).unwrap()).with_payload(vec![self.incarnation])
    }

    fn look_up(&self, keeper: &mut Keeper) {
        let committed = Committed::at(Watermark::new(self.offset).unwrap());
        keeper.observe(SourceEvent::looked_up(queue(), committed));
    }

    fn start_owner(&mut self) {
        let mut keeper = Keeper::new(self.draw(u64::MAX)).with_streams(self.streams());
        keeper.set_outsider(self.has_outsider);
        self.look_up(&mut keeper);
        self.owner = Some(Owner { keeper, engine: None, lanes: Default::default() });
    }

    /// Kills the owner. The records that it was writing may still be stored.
    fn kill_owner(&mut self) {
        for action in self.owner.take().into_iter().flat_map(|owner| owner.lanes).flatten() {
            if let Action::Publish(record) = action {
                self.late.push(record);
            }
        }
    }

    /// Carries out the next job of one of the owner's threads.
    fn work(&mut self, owner: &mut Owner, lane: usize) {
        let keeper = &mut owner.keeper;
        match owner.lanes[lane].pop_front() {
            Some(Action::Inspect(lookup)) => {
                let result = inherit(lookup.committed.map(|it| it.get()), self);
                let start = result.iter().flat_map(|it| &it.record).map(|it| it.offset).next();
                self.passed = lookup.committed.map_or(0, Watermark::get)..start.unwrap_or(0);
                keeper.inspected(lookup, result, self.now_ms);
            }
            Some(Action::Publish(record)) => {
                let fails = self.is_topic_down || self.fails();
                let place = if fails { Err(failure()) } else { Ok(self.append(record.clone())) };
                keeper.published(&record.queue, record.token, place, self.now_ms);
                if fails && self.draw(2) == 0 {
                    self.late.push(record);
                }
            }
            Some(Action::Commit(commit)) => {
                let result = self.write(|world| world.offset = commit.watermark.get());
                keeper.observe(SourceEvent::commit_result(commit, result));
            }
            Some(Action::Seal(queue, token, hint)) if keeper.wants_seal(queue, token) => {
                keeper.sealed(queue, token, self.seal(token, hint));
            }
            _ => {}
        }
    }

    fn deliver(&mut self, owner: &mut Owner) -> Result<(), String> {
        while let Some(action) = owner.keeper.next_action() {
            match action {
                Action::Publish(_) => owner.lanes[1].push_back(action),
                Action::Commit(_) => owner.lanes[2].push_back(action),
                Action::Emit(SourceEvent::LookedUp { committed, .. }) => match committed {
                    Committed::At { watermark, metadata } => {
                        self.start_engine(owner, watermark, &metadata)?
                    }
                    _ => self.look_up(&mut owner.keeper),
                },
                Action::Emit(SourceEvent::CommitResult { result, .. }) => {
                    let engine = owner.engine.as_mut().unwrap();
                    engine.in_flight = None;
                    if engine.withdrawal == Some(true) && result.is_ok() {
                        engine.withdrawal = None;
                        // The operator's seek makes these messages due again.
                        self.done.retain(|offset| *offset < engine.watermark);
                    }
                }
                Action::Emit(_) => {}
                _ => owner.lanes[0].push_back(action),
            }
        }
        Ok(())
    }

    fn start_engine(&mut self, owner: &mut Owner, at: Watermark, list: &str) -> Result<(), String> {
        let finished: BTreeSet<u64> =
            list.split_whitespace().map(|it| it.parse().unwrap()).collect();
        if finished.iter().any(|it| self.is_due(*it)) {
            return Err(format!("it skips {finished:?}, but only {:?} are done", self.done));
        }
        if let Some(passed) = self.passed.clone().find(|it| self.is_due(*it)) {
            return Err(format!("it starts after {passed}, which is not done"));
        }
        self.started_at = at.get();
        self.skipped += finished.len();
        owner.engine = Some(Engine { watermark: at.get(), finished, ..Engine::default() });
        self.fetch(&mut owner.keeper, at.get());
        Ok(())
    }

    fn fetch(&self, keeper: &mut Keeper, from: u64) {
        let messages = (from..MESSAGES).map(|it| self.message(it)).collect();
        let position = Position::new(MESSAGES).unwrap();
        let fetch = Fetch::new(queue(), messages, position, EndOffset::Unknown);
        keeper.observe(SourceEvent::Fetched(fetch));
    }

    /// Marks a message as done. Delivering a message makes the later messages of its key due again.
    /// Each message up to the offset `SLOW` has its own key, and all later messages share one key.
    fn handle(&mut self, offset: u64) {
        if offset > SLOW {
            self.done.retain(|other| *other < offset);
        }
        self.done.insert(offset);
    }

    fn run_engine(&mut self, owner: &mut Owner) {
        let Some(engine) = &mut owner.engine else { return };
        match self.draw(12) {
            0..=5 if engine.withdrawal.is_none() => {
                let is_open = |offset: &u64| !engine.finished.contains(offset);
                let next = (engine.watermark..MESSAGES).filter(|it| *it != SLOW).find(is_open);
                let stuck = Some(SLOW).filter(|it| engine.watermark == SLOW && is_open(it));
                if let Some(offset) = stuck.filter(|_| self.draw(12) == 0).or(next) {
                    if self.arrives(offset) {
                        self.handle(offset);
                    }
                    engine.finished.insert(offset);
                }
                while engine.finished.remove(&engine.watermark) {
                    engine.watermark += 1;
                }
            }
            6..=10 => {
                if self.planted == Some(Planted::OffsetIsNotHeldBack) {
                    // After a seek, the keeper knows of no message that it has read.
                    owner.keeper.seek(queue(), SeekTo::Earliest);
                }
                Self::commit(owner, self.now_ms);
            }
            11 if engine.in_flight.is_none() && self.is_rough => {
                *engine = Engine { withdrawal: Some(false), ..Engine::default() };
                owner.keeper.seek(queue(), SeekTo::Earliest);
                self.fetch(&mut owner.keeper, 0);
            }
            _ => {}
        }
    }

    fn commit(owner: &mut Owner, now_ms: i64) {
        let Some(engine) = owner.engine.as_mut().filter(|it| it.in_flight.is_none()) else {
            return;
        };
        let metadata = engine.finished.iter().map(|offset| format!("{offset} ")).collect();
        let (watermark, tag) =
            (Watermark::new(engine.watermark).unwrap(), CommitTag(now_ms.unsigned_abs()));
        let commit = Commit::new(queue(), watermark, metadata, tag);
        engine.withdrawal = engine.withdrawal.map(|_| true);
        owner.keeper.commit(engine.in_flight.insert(commit).clone(), now_ms);
    }

    /// Applies a random external event, while no member with the state topic owns the queue.
    fn disturb(&mut self) {
        match self.draw(9) {
            // A Java member or an older release redelivers some messages, but commits nothing.
            kind @ 0..=2 => {
                self.handle(self.offset.clamp(SLOW + 1, MESSAGES - 1));
                match kind {
                    0 => self.has_outsider = true,
                    // A member noticed the other client, which has since left. The sighting is
                    // written to the state topic, after the earlier records.
                    1 if self.planted != Some(Planted::PastOutsiderIsMissed) => {
                        self.record_outsider()
                    }
                    1 => {}
                    // No member noticed the other client, because the whole group ran an older
                    // release for a while. The records expire meanwhile.
                    _ => self.now_ms += MAX_AGE_MS + 1,
                }
            }
            // An operator runs `keylane reset`, possibly to the offset that is already committed.
            3 => {
                (self.offset, self.done) = (0, BTreeSet::new());
                if self.planted != Some(Planted::ResetKeepsTheSlot) {
                    // Releases up to 0.1.8 write zero to the token's slot, instead of marking the
                    // token as void.
                    self.slot = u64::from(Token::from(self.slot).voided()) * self.draw(2);
                }
            }
            // Another tool resets the group's offset, to a value that no commit in flight has.
            4 if self.offset > 1 && self.late.is_empty() && self.is_settled() => {
                (self.offset, self.done) = (0, BTreeSet::new());
                self.now_ms += 1;
            }
            5 if self.offset == 0 && self.late.is_empty() && self.is_settled() => {
                (self.offset, self.done) = (1, BTreeSet::new());
            }
            // The topic is recreated, and the broker keeps the group's offsets.
            6 => (self.incarnation, self.done) = (self.incarnation + 1, BTreeSet::new()),
            // The group briefly runs another client, which no member notices. That client commits
            // up to the slow message.
            7 if self.started_at < SLOW
                && self.late.is_empty()
                && self.is_settled()
                && self.offset <= SLOW =>
            {
                self.handle(0);
                self.handle(SLOW + 1);
                self.offset = SLOW;
            }
            8 => return self.is_narrow = !self.is_narrow,
            _ => return,
        }
        // Flush, because a reset that the broker loses is lost with or without a state topic.
        self.flush();
    }

    /// Returns whether the broker has the latest record's token, and the committed offset matches
    /// that record.
    fn is_settled(&self) -> bool {
        matches!(&self.read_topic(self.slot.into())[..], [it] if it.stored_offset() == self.offset)
    }

    fn record_outsider(&mut self) {
        self.late.clear();
        self.topic.clear();
    }

    fn step(&mut self) -> Result<(), String> {
        // With this step, some simulated outages last longer than the retry timeout and others do
        // not.
        self.now_ms += 400;
        match self.draw(120) {
            0..=2 => self.flush(),
            3 if self.is_rough => {
                (self.offset, self.slot, self.hint) = self.flushed;
                if self.draw(2) == 0 {
                    self.kill_owner();
                }
            }
            _ => {}
        }
        if self.draw(40) == 0 {
            self.is_topic_down = self.is_rough && !self.is_topic_down;
        }
        if self.has_outsider && self.draw(20) == 0 {
            self.has_outsider = false;
            self.owner.iter_mut().for_each(|owner| owner.keeper.set_outsider(false));
            self.record_outsider();
        }
        if !self.late.is_empty() && !self.is_topic_down && self.draw(6) == 0 {
            let record = self.late.swap_remove(0);
            self.append(record);
        }
        let Some(mut owner) = self.owner.take() else {
            if self.is_rough && self.draw(3) == 0 {
                self.disturb();
            }
            self.start_owner();
            return Ok(());
        };
        match usize::try_from(self.draw(5)).unwrap() {
            lane @ 0..=2 => self.work(&mut owner, lane),
            _ => self.run_engine(&mut owner),
        }
        self.deliver(&mut owner)?;
        self.owner = Some(owner);
        if self.is_rough && self.draw(50) == 0 {
            self.kill_owner();
        }
        Ok(())
    }

    /// Completes all pending actions.
    fn settle(&mut self, owner: &mut Owner) {
        for step in 0..30 {
            self.deliver(owner).unwrap();
            self.work(owner, step % 3);
        }
    }
}

/// Returns how many messages new owners have skipped, or the first violation.
fn check(planted: Option<Planted>, seeds: u64) -> Result<usize, String> {
    let mut skipped = 0;
    for seed in 0..seeds {
        let mut world = World { planted, random: seed << 32, is_rough: true, ..World::default() };
        (0..600).try_for_each(|_| world.step()).map_err(|why| format!("seed {seed}: {why}"))?;
        skipped += world.skipped;
    }
    Ok(skipped)
}

#[test]
fn a_new_owner_skips_only_what_is_done() {
    let seeds = if std::env::var_os("KEYLANE_DEEP").is_some() { 30_000 } else { 1_000 };
    let skipped = check(None, seeds).unwrap();
    assert!(skipped > 1_000, "only {skipped} messages were skipped, so little was checked");
}

#[test]
fn each_planted_fault_is_caught() {
    let all = [
        Planted::SlotIsNotWritten,
        Planted::SlotIsNotRead,
        Planted::PresentOutsiderIsMissed,
        Planted::PastOutsiderIsMissed,
        Planted::RecordsNeverExpire,
        Planted::WitnessIsNotChecked,
        Planted::OffsetIsNotCompared,
        Planted::ResetKeepsTheSlot,
        Planted::OffsetIsNotHeldBack,
        Planted::StreamIsNotCompared,
        Planted::LaterRecordsAreNotRead,
        Planted::UnrecordedWithdrawalIsForgotten,
    ];
    let missed: Vec<_> = all.into_iter().filter(|it| check(Some(*it), 2_000).is_ok()).collect();
    assert_eq!(missed, []);
}
