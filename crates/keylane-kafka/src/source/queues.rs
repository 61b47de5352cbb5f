//! The state of each assigned partition. A state machine without clock, I/O or librdkafka.
//!
//! # Invariants
//!
//! 1. Messages that were read but not yet delivered wait in `backlog`, in order. Nothing overtakes
//!    them.
//! 2. Messages are delivered only after a seek and while the partition is `Open`, and at most once
//!    per seek.
//! 3. A partition is in `ready` exactly once while it has something to deliver and is allowed to.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use keylane_source::{FetchLimits, Message, Position, QueueId, ResetCause, SeekTo, Watermark};

use super::cluster::TopicId;
use super::fetch::{Buffer, Progress, Slot};
use super::offsets::{History, LeaderEpochs};

/// The minimum uncompressed size of a block. Smaller blocks compress badly.
const BLOCK_MIN: usize = 8 << 10;
const BLOCK_MAX: usize = 256 << 10;

/// Identifies one assignment of a partition, so that late responses for an earlier one are ignored.
pub(crate) type Epoch = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The partition is assigned, but is not reported to the engine until its committed offset has
    /// been looked up.
    LookingUp,
    /// The engine owns the partition.
    Open,
    /// The partition is being revoked, and the engine is finishing its work on it.
    Revoking,
    /// The engine has released the partition without a revoke, so the group still assigns it to
    /// this member.
    Released,
}

/// Why a partition accepts no more messages from librdkafka. A seek by the engine clears the halt.
#[derive(Debug, Clone)]
pub(crate) enum Halt {
    /// A fetch failed, and is retried at the next tick.
    Backoff,
    /// librdkafka rejected the position; the partition's range is being looked up.
    Checking(Suspected),
    /// Records were deleted. The backlog is delivered before the deletion is reported.
    Draining(ResetCause),
    /// A reset was reported to the engine.
    Reported,
}

/// What to report if a rejected position turns out to be within the partition's range.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Suspected {
    /// The position was out of range, but the log has since grown past it.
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
    /// Whether the first seek has been carried out, which starts the partition's fetching.
    pub(crate) started: bool,
    /// Whether librdkafka has stopped the partition's fetcher after an offset error. A seek alone
    /// does not restart it.
    pub(crate) broken: bool,
    pub(crate) refused_seeks: u32,
    pub(crate) halt: Option<Halt>,
    pub(crate) leader_epochs: LeaderEpochs,
    pub(crate) history: History,
    /// The id of the topic that the engine's offsets belong to.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) progress: Progress,
    /// A problem such as an overdue commit. It is reported unless the partition's fetch is stalled.
    pub(crate) problem: Option<String>,
    /// The last valid high watermark from a fetch. It includes open transactions, whereas a lookup
    /// with `read_committed` stops at the first open transaction.
    pub(crate) high: Option<Position>,
    /// The end offset from the latest lookup.
    pub(crate) end: Option<Position>,
    pub(crate) paused: bool,
    pub(crate) slot: Slot,
    /// The target of the last seek.
    pub(crate) moved_to: Position,
    /// The position after the last message read from librdkafka, or the partition's end if
    /// librdkafka has reported reaching it. `None` if nothing has arrived since the engine's last
    /// seek.
    pub(crate) read: Option<Position>,
    /// The position last reported to the engine.
    reported: Option<Position>,
    /// The watermark of the last acknowledged commit in this epoch.
    pub(crate) stored: Option<Watermark>,
    backlog: Buffer,
    /// Whether a new position must be reported even if there are no messages.
    has_new_position: bool,
    in_ready: bool,
}

/// The messages that one partition delivers in one `Fetched` event.
#[derive(Debug)]
pub(crate) struct Portion {
    pub(crate) messages: Vec<Message>,
    pub(crate) position: Position,
    /// The end offset from the latest lookup.
    pub(crate) end: Option<Position>,
}

#[derive(Debug, Default)]
pub(crate) struct Queues {
    all: HashMap<QueueId, Queue>,
    /// The read histories of partitions that are no longer assigned. A history is kept if the
    /// partition's commit may list finished messages.
    former: HashMap<QueueId, History>,
    ready: VecDeque<QueueId>,
    epochs: Epoch,
    /// The total bytes read from librdkafka. The next two fields count what was delivered to the
    /// engine.
    read_bytes: u64,
    delivered_bytes: u64,
    delivered_messages: u64,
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

    /// Returns the partition's state if it is open and still in `epoch`.
    pub(crate) fn current(&mut self, queue: QueueId, epoch: Epoch) -> Option<&mut Queue> {
        self.get_mut(queue).filter(|state| state.epoch == epoch && state.is_open())
    }

    /// Adds a newly assigned partition, and returns its epoch. If the partition was assigned
    /// before, all its old state is dropped except its read history.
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
            history: self.former.remove(&queue).unwrap_or_default(),
            topic_id: None,
            progress: Progress::default(),
            problem: None,
            high: None,
            end: None,
            paused: false,
            slot: Slot::default(),
            moved_to: Position::ZERO,
            read: None,
            reported: None,
            stored: None,
            backlog: Buffer::default(),
            has_new_position: false,
            in_ready: false,
        };
        self.all.insert(queue, state);
        self.epochs
    }

    pub(crate) fn remove(&mut self, queue: QueueId) -> Option<Queue> {
        self.ready.retain(|ready| *ready != queue);
        let mut state = self.all.remove(&queue)?;
        if state.history.may_have_list() {
            self.former.insert(queue, std::mem::take(&mut state.history));
        }
        Some(state)
    }

    /// Appends fetched messages to the partition's backlog, or discards them if the partition is
    /// not fetching.
    pub(crate) fn read(&mut self, queue: QueueId, messages: Vec<Message>, end: Option<i64>) {
        let Some(state) = self.all.get_mut(&queue).filter(|state| state.is_fetching()) else {
            self.read_bytes += messages.iter().map(Message::size).sum::<usize>() as u64;
            return;
        };
        let (count, before) = (messages.len(), state.backlog.bytes());
        let bytes = state.push(messages) + state.backlog.bytes() - before;
        state.slot.on_read(count, bytes, end.is_some());
        self.read_bytes += bytes as u64;
        if let Some(end) = end.and_then(Position::from_i64) {
            state.read = state.read.max(Some(end));
            state.has_new_position = state.read != state.reported;
        }
        self.mark_ready(queue);
    }

    /// Adds the partition to `ready` if it has something to deliver and may deliver now.
    pub(crate) fn mark_ready(&mut self, queue: QueueId) {
        let Some(state) = self.all.get_mut(&queue) else { return };
        if state.may_deliver() && !state.in_ready {
            state.in_ready = true;
            self.ready.push_back(queue);
        }
    }

    /// Returns the bytes that were read, but are neither delivered nor in a backlog.
    pub(crate) fn discarded_bytes(&self) -> u64 {
        let buffered: usize = self.all.values().map(|state| state.backlog.bytes()).sum();
        self.read_bytes - self.delivered_bytes - buffered as u64
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Returns the total memory of all messages delivered to the engine.
    pub(crate) fn delivered_memory(&self) -> u64 {
        self.delivered_bytes + self.delivered_messages * size_of::<Message>() as u64
    }

    /// Returns the memory that all backlogs use.
    pub(crate) fn memory(&self) -> usize {
        self.all.values().map(|state| state.backlog.memory()).sum()
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn has_unpaused(&self) -> bool {
        self.all.values().any(|state| !state.paused)
    }

    /// Compresses the largest backlogs until the total is at most `memory_max`, or nothing is left
    /// to compress.
    pub(crate) fn compress_to(&mut self, memory_max: usize) {
        let mut memory = self.memory();
        if memory <= memory_max {
            return;
        }
        // Choose the block size so that the uncompressed parts stay well below `memory_max`. Each
        // backlog keeps one block uncompressed, and that block can use twice its nominal size in
        // memory.
        let block = (memory_max / 8 / self.all.len()).clamp(BLOCK_MIN, BLOCK_MAX);
        let backlogs = self.all.values_mut().map(|state| &mut state.backlog);
        let mut large = Vec::from_iter(backlogs.filter(|it| it.compressible_memory() > 2 * block));
        large.sort_unstable_by_key(|backlog| backlog.compressible_memory());
        while memory > memory_max
            && let Some(backlog) = large.pop()
        {
            memory -= backlog.memory();
            backlog.compress(block);
            memory += backlog.memory();
        }
    }

    /// Delivers one portion of each ready partition to `to`. Partitions with more messages stay
    /// ready.
    pub(crate) fn deliver(&mut self, limits: FetchLimits, mut to: impl FnMut(QueueId, Portion)) {
        for _ in 0..self.ready.len() {
            let Some(queue) = self.ready.pop_front() else { return };
            let Entry::Occupied(mut entry) = self.all.entry(queue) else { continue };
            let state = entry.get_mut();
            state.in_ready = false;
            if !state.may_deliver() {
                continue;
            }
            let before = state.backlog.bytes();
            if let Some(portion) = state.take(limits) {
                self.delivered_bytes += (before - state.backlog.bytes()) as u64;
                self.delivered_messages += portion.messages.len() as u64;
                state.slot.on_taken();
                to(queue, portion);
            }
            self.mark_ready(queue);
        }
    }
}

impl Queue {
    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    /// Whether the partition accepts messages from librdkafka: it is open and started, and neither
    /// seeking nor halted.
    pub(crate) fn is_fetching(&self) -> bool {
        self.is_open() && self.started && self.seek.is_none() && self.halt.is_none()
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

    fn may_deliver(&self) -> bool {
        let something = self.has_new_position || !self.backlog.is_empty();
        something && !self.paused && self.phase == Phase::Open && !self.history.awaits_lookup()
    }

    pub(super) fn backlog(&self) -> &Buffer {
        &self.backlog
    }

    /// Drops the newest messages until the backlog uses at most `memory_max`, but keeps the next
    /// message that the engine waits for. Returns whether any were dropped; the partition must then
    /// seek before it is read again.
    pub(crate) fn truncate_backlog(&mut self, memory_max: usize) -> bool {
        // The dropped messages must be fetched again, which works only for a fetching partition. A
        // pending seek would skip the messages. If the partition is halted by a gap in the log, the
        // broker no longer has them.
        assert!(self.is_fetching(), "only a fetching partition is truncated");
        let dropped = self.backlog.truncate(memory_max, !self.paused);
        self.read = dropped.map(Position::from).or(self.read);
        dropped.is_some()
    }

    /// Returns the position at which librdkafka must continue after a restart of its fetcher.
    pub(crate) fn resume_at(&self) -> Position {
        self.read.unwrap_or(self.moved_to)
    }

    /// Returns the target of the engine's last seek, if the target is below `end` and nothing has
    /// arrived since the seek. The target is returned only once per seek.
    pub(crate) fn take_start_below(&mut self, end: Position) -> Option<Position> {
        let start =
            self.position().filter(|it| *it < end && self.read.or(self.reported).is_none())?;
        self.reported = Some(start);
        self.reported
    }

    /// Returns the position of the next fetch. `None` while the partition is halted, or its seek is
    /// not resolved to an offset yet.
    pub(crate) fn position(&self) -> Option<Position> {
        match self.seek {
            Some(SeekTo::Position(to)) if self.is_open() => Some(to),
            None if self.is_fetching() => Some(self.resume_at()),
            _ => None,
        }
    }

    /// Drops the undelivered messages and the read position, before a seek or when the partition is
    /// released.
    pub(crate) fn drop_backlog(&mut self) {
        self.backlog = Buffer::default();
        self.has_new_position = false;
        (self.read, self.reported) = (None, None);
    }

    /// Appends messages to the backlog, skipping duplicates, and returns the bytes skipped.
    /// librdkafka repeats a batch if it pauses the partition for a rebalance while that batch is
    /// being read.
    fn push(&mut self, mut messages: Vec<Message>) -> usize {
        let is_repeated = |message: &&Message| Some(message.offset().next()) <= self.read;
        let repeated = messages.iter().take_while(is_repeated).count();
        let bytes = messages.drain(..repeated).map(|message| message.size()).sum();
        self.read = messages.last().map(|last| last.offset().next()).or(self.read);
        self.backlog.push(messages);
        bytes
    }

    fn take(&mut self, limits: FetchLimits) -> Option<Portion> {
        let messages = self.backlog.take(limits);
        let position = if self.backlog.is_empty() {
            self.has_new_position = false;
            self.read
        } else {
            messages.last().map(|last| last.offset().next())
        };
        self.reported = position;
        Some(Portion { messages, position: position?, end: self.end })
    }
}

#[cfg(test)]
mod tests;
