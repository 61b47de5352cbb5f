//! A source with scheduled messages that stores commit metadata, and can hand its queues over.

use std::time::{Duration, Instant};

use keylane_source::wrapper::{EmptySource, Wrapper};
use keylane_source::{
    Commit, Committed, EndOffset, Fetch, FetchLimits, Message, Offset, Position, QueueId, SeekTo,
    SourceError, SourceEvent, SourceInfo,
};

use crate::time::Clock;

/// A scheduled message.
#[derive(Clone, Copy)]
pub(super) struct Record {
    pub(super) key: u64,
    /// The arrival time, which is zero for the backlog.
    pub(super) at: Duration,
    /// The message's queue is this number modulo the number of queues.
    pub(super) queue: u64,
}

impl Record {
    /// Returns a record whose key selects its queue.
    pub(super) fn new(key: u64, at: Duration) -> Self {
        Self { key, at, queue: key }
    }

    pub(super) fn of(message: &Message) -> Self {
        let number = |bytes: Option<&[u8]>| {
            u64::from_le_bytes(bytes.and_then(|it| it.try_into().ok()).expect("eight bytes"))
        };
        let at = Duration::from_micros(number(message.payload()));
        Self { key: number(message.key()), at, queue: message.queue().index().into() }
    }
}

struct Queue {
    id: QueueId,
    records: Vec<Record>,
    /// The index of the next record to fetch, or `None` while the queue is not being read.
    next: Option<usize>,
    is_paused: bool,
    committed: Committed,
}

pub(super) struct Topic {
    start: Instant,
    queues: Vec<Queue>,
    metadata_max: usize,
    events: Vec<SourceEvent>,
    /// The number of queues that are revoked and not yet released.
    revoking: usize,
    empty: EmptySource,
}

impl Topic {
    /// Creates a topic whose queues are all assigned. `records` must be sorted by arrival time.
    pub(super) fn new(queues: u32, records: &[Record], metadata_max: usize) -> Self {
        let queue = |index: u32| {
            let is_own = |it: &Record| it.queue % u64::from(queues) == u64::from(index);
            let records = records.iter().copied().filter(is_own).collect();
            let (id, committed) = (QueueId::new("t", index), Committed::None);
            Queue { id, records, next: None, is_paused: false, committed }
        };
        let (start, queues) = (Clock.now(), (0..queues).map(queue).collect());
        let mut topic = Self {
            start,
            queues,
            metadata_max,
            events: Vec::new(),
            revoking: 0,
            empty: EmptySource,
        };
        topic.assign();
        topic
    }

    pub(super) fn assign(&mut self) {
        for Queue { id, committed, .. } in &self.queues {
            self.events.push(SourceEvent::assigned(*id, committed.clone()));
        }
    }

    pub(super) fn revoke(&mut self) {
        self.revoking = self.queues.len();
        for queue in &mut self.queues {
            queue.next = None;
            self.events.push(SourceEvent::revoking(queue.id));
        }
    }

    pub(super) fn is_released(&self) -> bool {
        self.revoking == 0
    }

    /// Returns when the next message arrives in a queue that is being read.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let read = self.queues.iter().filter(|queue| !queue.is_paused);
        read.filter_map(|queue| Some(queue.records.get(queue.next?)?.at)).min()
    }

    fn queue(&mut self, id: QueueId) -> &mut Queue {
        &mut self.queues[id.index() as usize]
    }
}

impl Queue {
    fn fetch(&mut self, most: usize, now: Duration) -> Option<Fetch> {
        let from = self.next.filter(|_| !self.is_paused)?;
        let end = self.records.partition_point(|record| record.at <= now);
        let to = Some(end.min(from + most)).filter(|to| *to > from)?;
        self.next = Some(to);
        let message = |index: usize| {
            let Record { key, at, .. } = self.records[index];
            Message::new(self.id, Offset::new(index as u64).expect("few messages"))
                .with_key(key.to_le_bytes().to_vec())
                .with_payload(at.as_micros().to_le_bytes()[..8].to_vec())
        };
        let (position, end) =
            (Position::new(to as u64)?, EndOffset::At(Position::new(end as u64)?));
        Some(Fetch::new(self.id, (from..to).map(message).collect(), position, end))
    }
}

impl Wrapper for Topic {
    type Inner = EmptySource;

    fn inner(&self) -> &EmptySource {
        &self.empty
    }

    fn inner_mut(&mut self) -> &mut EmptySource {
        &mut self.empty
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        _: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        events.append(&mut self.events);
        let now = Clock.now() - self.start;
        let fetches = self.queues.iter_mut().filter_map(|it| it.fetch(limits.messages, now));
        events.extend(fetches.map(SourceEvent::Fetched));
        Ok(())
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        let next = if let SeekTo::Position(position) = to { position.get() } else { 0 };
        self.queue(queue).next = usize::try_from(next).ok();
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.queue(queue).is_paused = true;
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.queue(queue).is_paused = false;
    }

    fn wrap_commit(&mut self, commit: Commit) {
        let (watermark, metadata) = (commit.watermark, commit.metadata.clone());
        self.queue(commit.queue).committed = Committed::At { watermark, metadata };
        self.events.push(SourceEvent::commit_result(commit, Ok(())));
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        let committed = self.queue(queue).committed.clone();
        self.events.push(SourceEvent::looked_up(queue, committed));
    }

    fn wrap_settle_start(&mut self, _: QueueId, _: SeekTo) {
        unreachable!("the group starts at the first message");
    }

    fn wrap_release(&mut self, _: QueueId) {
        self.revoking -= 1;
    }

    fn wrap_info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = self.metadata_max;
        info
    }
}
