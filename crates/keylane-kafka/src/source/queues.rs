//! Where each queue stands. A state machine: no I/O, no clock, no librdkafka.
//!
//! # Invariants
//!
//! 1. What was read and not yet given out waits in `backlog`, in order; nothing overtakes it.
//! 2. A message is given out once it was asked for with a seek, below `Revoking`, and never twice.
//! 3. A queue is in `ready` exactly once while it has something to give out and may.
//!
//! # Memory
//!
//! All partitions share one queue of librdkafka's, which stops fetching once that queue is full. So
//! what is fetched ahead is bounded for all of them together, as long as the reader leaves messages
//! there that nobody wants: it reads on only for a queue that is not paused
//! ([`may_read`](Queues::may_read)), and keeps what it meets of paused ones, up to a bound. Where
//! paused queues have used the bound up and others wait behind them, [`make_room`](Queues::make_room)
//! throws the later half away. Such a queue is *parked*: librdkafka fetches it again, from there on,
//! when its backlog is empty.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use keylane_source::{FetchLimits, Message, Position, QueueId, ResetCause, SeekTo, Watermark};

use super::leader_epochs::LeaderEpochs;
use super::seeks::{CatchUp, Turn};
use super::stalls::Progress;

/// Tells one assignment of a queue from the next, for answers that come late.
pub(crate) type Epoch = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Ours; the engine does not know yet, because the group's commit is being looked up.
    LookingUp,
    /// The engine has it.
    Open,
    /// The engine is finishing it.
    Revoking,
    /// The engine gave it up on its own; the group still counts it as ours.
    Released,
}

/// Why a partition accepts no more messages from librdkafka. A seek by the engine ends it.
#[derive(Debug, Clone)]
pub(crate) enum Halt {
    /// A fetch failed, and is retried at the next tick.
    Backoff,
    /// librdkafka rejected the position; the partition's range is being looked up.
    Checking(Suspected),
    /// Records were deleted. The backlog is delivered before this is reported.
    Draining(ResetCause),
    /// A reset was reported.
    Reported,
}

/// What to report if a rejected position turns out to be within the partition's range.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Suspected {
    /// The log has grown past it since.
    OutOfRange,
    Truncated(Position),
    /// The error was about another position, or about an unknown leader epoch.
    Nothing,
}

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) epoch: Epoch,
    pub(crate) phase: Phase,
    /// A seek that librdkafka has not carried out yet.
    pub(crate) seek: Option<SeekTo>,
    /// Whether librdkafka fetches it: since the first seek.
    pub(crate) started: bool,
    /// librdkafka has given up fetching (outside the range): a seek alone does not revive it.
    pub(crate) broken: bool,
    pub(crate) refused_seeks: u32,
    pub(crate) halt: Option<Halt>,
    pub(crate) leader_epochs: LeaderEpochs,
    /// The id of the topic that the engine's offsets belong to.
    pub(crate) topic_id: Option<String>,
    pub(crate) progress: Progress,
    /// What is reported unless its fetch is stalled, such as an overdue commit.
    pub(crate) problem: Option<String>,
    /// The last valid high watermark of a fetch. With `read_committed`, a lookup stops at an open
    /// transaction instead.
    pub(crate) high: Option<Position>,
    /// The end that a lookup reported last.
    pub(crate) end: Option<Position>,
    pub(crate) paused: bool,
    /// librdkafka fetches nothing until the backlog is empty and the queue is not paused.
    pub(crate) parked: bool,
    /// `None` unless it fetches or is about to.
    pub(crate) turn: Option<Turn>,
    /// Where the last seek went.
    pub(crate) moved_to: Position,
    /// Behind the last message read from librdkafka, or the end that it reported.
    pub(crate) read: Option<Position>,
    /// The position that was given out last.
    told: Option<Position>,
    /// What the group has stored for certain, of this epoch's commits.
    pub(crate) stored: Option<Watermark>,
    backlog: VecDeque<Message>,
    backlog_bytes: usize,
    /// A position is to be told, though there is no message.
    news: bool,
    in_ready: bool,
}

/// What one queue gives out at a time.
#[derive(Debug)]
pub(crate) struct Portion {
    pub(crate) messages: Vec<Message>,
    pub(crate) position: Position,
    /// The end that a lookup reported last.
    pub(crate) end: Option<Position>,
}

#[derive(Debug, Default)]
pub(crate) struct Queues {
    all: HashMap<QueueId, Queue>,
    ready: VecDeque<QueueId>,
    epochs: Epoch,
    /// The bytes that were read, less those that were given out.
    undelivered: u64,
    pub(super) catch_up: CatchUp,
}

impl Queues {
    pub(crate) fn get(&self, queue: QueueId) -> Option<&Queue> {
        self.all.get(&queue)
    }

    pub(crate) fn get_mut(&mut self, queue: QueueId) -> Option<&mut Queue> {
        self.all.get_mut(&queue)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (QueueId, &Queue)> {
        self.all.iter().map(|(queue, state)| (*queue, state))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (QueueId, &mut Queue)> {
        self.all.iter_mut().map(|(queue, state)| (*queue, state))
    }

    /// The queue, if it is open and still in this assignment.
    pub(crate) fn current(&mut self, queue: QueueId, epoch: Epoch) -> Option<&mut Queue> {
        self.get_mut(queue).filter(|state| state.epoch == epoch && state.is_open())
    }

    /// A new assignment; whatever was left of an old one is forgotten.
    pub(crate) fn insert(&mut self, queue: QueueId) -> Epoch {
        self.remove(queue);
        self.epochs += 1;
        let state = Queue {
            epoch: self.epochs,
            phase: Phase::LookingUp,
            seek: None,
            started: false,
            broken: false,
            refused_seeks: 0,
            halt: None,
            leader_epochs: LeaderEpochs::default(),
            topic_id: None,
            progress: Progress::default(),
            problem: None,
            high: None,
            end: None,
            paused: false,
            parked: false,
            turn: None,
            moved_to: Position::ZERO,
            read: None,
            told: None,
            stored: None,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            news: false,
            in_ready: false,
        };
        self.all.insert(queue, state);
        self.epochs
    }

    pub(crate) fn remove(&mut self, queue: QueueId) -> Option<Queue> {
        self.ready.retain(|ready| *ready != queue);
        self.all.remove(&queue)
    }

    /// Notes what was read. Dropped where the queue is not (or not any more) being read.
    pub(crate) fn read(&mut self, queue: QueueId, messages: Vec<Message>, end: Option<i64>) {
        let Some(state) = self.all.get_mut(&queue).filter(|state| state.is_fetching()) else {
            self.undelivered += messages.iter().map(Message::size).sum::<usize>() as u64;
            return;
        };
        let (count, before) = (messages.len(), state.backlog_bytes);
        state.push(messages);
        self.catch_up.on_read(queue, count, state.backlog_bytes - before);
        self.undelivered += (state.backlog_bytes - before) as u64;
        if let Some(end) = end.and_then(Position::from_i64) {
            state.read = state.read.max(Some(end));
            state.news = state.read != state.told;
        }
        self.note_ready(queue);
    }

    /// Puts the queue in line if it has something to give out and may.
    pub(crate) fn note_ready(&mut self, queue: QueueId) {
        let Some(state) = self.all.get_mut(&queue) else { return };
        if state.may_give() && !state.in_ready {
            state.in_ready = true;
            self.ready.push_back(queue);
        }
    }

    /// The bytes that were read, and are neither given out nor in a backlog.
    pub(crate) fn discarded_bytes(&self) -> u64 {
        self.undelivered - self.all.values().map(|state| state.backlog_bytes as u64).sum::<u64>()
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether to read on: for a queue that takes messages, and while there is room for those of
    /// the others.
    pub(crate) fn may_read(&self, kept_max: usize) -> Room {
        let (mut wanted, mut kept) = (false, 0);
        for state in self.all.values() {
            wanted |= !state.paused;
            kept += state.weight();
        }
        match wanted {
            false => Room::NotWanted,
            true if kept >= kept_max => Room::Full,
            true => Room::Free,
        }
    }

    /// Halves what paused queues keep, and parks them. Says which.
    pub(crate) fn make_room(&mut self) -> Vec<QueueId> {
        let mut parked = Vec::new();
        for (queue, state) in &mut self.all {
            // Messages before a gap cannot be fetched again.
            let is_last_copy = matches!(state.halt, Some(Halt::Checking(_) | Halt::Draining(_)));
            if state.paused && state.has_backlog() && !is_last_copy {
                state.keep_half();
                (state.parked, state.turn) = (true, None);
                // A pending seek would skip what was just dropped.
                state.seek = None;
                parked.push(*queue);
            }
        }
        parked
    }

    /// One portion of each queue that is in line; those with more stay in line.
    pub(crate) fn give(&mut self, limits: FetchLimits, mut to: impl FnMut(QueueId, Portion)) {
        for _ in 0..self.ready.len() {
            let Some(queue) = self.ready.pop_front() else { return };
            let Entry::Occupied(mut entry) = self.all.entry(queue) else { continue };
            let state = entry.get_mut();
            state.in_ready = false;
            if !state.may_give() {
                continue;
            }
            let before = state.backlog_bytes;
            if let Some(portion) = state.take(limits) {
                self.undelivered -= (before - state.backlog_bytes) as u64;
                to(queue, portion);
            }
            self.note_ready(queue);
        }
    }
}

/// Whether more messages may be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Free,
    /// Paused queues keep too much already.
    Full,
    /// Every queue is paused.
    NotWanted,
}

impl Queue {
    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    /// Whether what librdkafka delivers continues what was read.
    pub(crate) fn is_fetching(&self) -> bool {
        self.is_open() && self.started && !self.parked && self.seek.is_none() && self.halt.is_none()
    }

    /// Whether the engine waits for messages that have to come from the broker.
    pub(crate) fn wants_messages(&self) -> bool {
        let has_position =
            (self.started || self.seek.is_some()) && !matches!(self.halt, Some(Halt::Reported));
        self.is_open() && has_position && !self.paused && !self.has_backlog()
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    fn may_give(&self) -> bool {
        let something = self.news || !self.backlog.is_empty();
        something && !self.paused && self.phase == Phase::Open
    }

    /// The memory that the backlog takes.
    fn weight(&self) -> usize {
        self.backlog_bytes + self.backlog.len() * size_of::<Message>()
    }

    /// Whether a parked queue has to be fetched again.
    pub(crate) fn is_hungry(&self) -> bool {
        self.parked && !self.paused && self.backlog.is_empty()
    }

    /// Drops the later half of the backlog; what stays pins no shared block.
    fn keep_half(&mut self) {
        let half = self.backlog.len().div_ceil(2);
        self.backlog = self.backlog.iter().take(half).map(Message::detach).collect();
        self.backlog_bytes = self.backlog.iter().map(Message::size).sum();
        self.read = self.backlog.back().map(|last| last.offset().next());
    }

    /// Where librdkafka has to go on, were it to start anew.
    pub(crate) fn resume_at(&self) -> Position {
        self.read.unwrap_or(self.moved_to)
    }

    /// Returns where the engine's last seek has led, once, if nothing has arrived since then.
    pub(crate) fn take_start_below(&mut self, end: Position) -> Option<Position> {
        let start = self.position().filter(|it| *it < end && self.read.or(self.told).is_none())?;
        self.told = Some(start);
        self.told
    }

    /// Where it fetches next. `None` while it is halted, or a seek has no offset yet.
    pub(crate) fn position(&self) -> Option<Position> {
        match self.seek {
            Some(SeekTo::Position(to)) if self.is_open() => Some(to),
            None if self.is_fetching() => Some(self.resume_at()),
            _ => None,
        }
    }

    /// Forgets what was read and not given out: before a seek, and when it is not ours any more.
    pub(crate) fn drop_backlog(&mut self) {
        self.backlog = VecDeque::new();
        self.backlog_bytes = 0;
        self.news = false;
        (self.read, self.told) = (None, None);
    }

    fn push(&mut self, messages: Vec<Message>) {
        let Some(last) = messages.last() else { return };
        self.read = Some(last.offset().next());
        self.backlog_bytes += messages.iter().map(Message::size).sum::<usize>();
        if self.backlog.is_empty() {
            // The usual case: the vector that was read is the vector that is given out.
            self.backlog = VecDeque::from(messages);
        } else {
            self.backlog.extend(messages);
        }
    }

    fn take(&mut self, limits: FetchLimits) -> Option<Portion> {
        let all = self.backlog.len() <= limits.messages && self.backlog_bytes <= limits.bytes;
        let messages: Vec<Message> = if all {
            self.backlog_bytes = 0;
            Vec::from(std::mem::take(&mut self.backlog))
        } else {
            let count = self.fitting(limits);
            self.backlog.drain(..count).collect()
        };
        if !all {
            self.backlog_bytes -= messages.iter().map(Message::size).sum::<usize>();
        }
        let position = if self.backlog.is_empty() {
            self.news = false;
            self.read
        } else {
            messages.last().map(|last| last.offset().next())
        };
        self.told = position;
        Some(Portion { messages, position: position?, end: self.end })
    }

    /// How many messages fit: at least one, whatever its size.
    fn fitting(&self, limits: FetchLimits) -> usize {
        let mut bytes = 0;
        let fits = |message: &&Message| {
            bytes += message.size();
            bytes <= limits.bytes
        };
        self.backlog.iter().take(limits.messages).take_while(fits).count().max(1)
    }
}

#[cfg(test)]
mod tests;
