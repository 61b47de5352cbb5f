//! An open-loop source for latency measurements: messages arrive on a schedule, whether or not the
//! consumer keeps up.
//!
//! ```
//! use std::time::Duration;
//! use keylane_harness::arrivals::{Arrival, Arrivals};
//!
//! // A thousand a second, of ten keys, in two queues.
//! let arrival = |nth: u32| Arrival {
//!     at: Duration::from_millis(nth.into()),
//!     queue: nth % 2,
//!     key: format!("key-{}", nth % 10).into(),
//! };
//! let source = Arrivals::new(2, (0..500).map(arrival).collect());
//! let committed = source.committed(); // the source itself goes to a consumer
//! # drop(source);
//! # assert_eq!(committed.load(std::sync::atomic::Ordering::Relaxed), 0);
//! ```

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::wrapper::{EmptySource, Wrapper};
use keylane_source::{
    Commit, Committed, EndOffset, Fetch, FetchLimits, Message, Offset, Position, QueueId, SeekTo,
    SourceError, SourceEvent, SourceWaker,
};

/// A scheduled message. Its payload is its number, as eight little-endian bytes.
#[derive(Debug, Clone)]
pub struct Arrival {
    /// The message's arrival time, relative to the first poll.
    pub at: Duration,
    /// The index of the message's queue.
    pub queue: u32,
    /// The message's key.
    pub key: Bytes,
}

/// A source whose messages arrive on a schedule. A paused queue keeps its messages, as a broker
/// does.
#[derive(Debug)]
pub struct Arrivals {
    arrivals: Vec<Arrival>,
    next: usize,
    queues: Vec<Queue>,
    began: Arc<OnceLock<Instant>>,
    /// The simulated time, if it was [set](Self::set_time).
    time: Option<Duration>,
    is_assigned: bool,
    answers: Vec<SourceEvent>,
    committed: Arc<AtomicU64>,
    thread: Arc<OnceLock<Thread>>,
    empty: EmptySource,
}

#[derive(Debug, Default)]
struct Queue {
    end: u64,
    reported_end: u64,
    waiting: VecDeque<Message>,
    is_paused: bool,
    committed: u64,
}

impl Arrivals {
    /// Creates a source with the given number of queues. `arrivals` must be sorted by arrival time.
    pub fn new(queues: u32, arrivals: Vec<Arrival>) -> Self {
        Self {
            arrivals,
            next: 0,
            queues: (0..queues).map(|_| Queue::default()).collect(),
            began: Arc::default(),
            time: None,
            is_assigned: false,
            answers: Vec::new(),
            committed: Arc::default(),
            thread: Arc::default(),
            empty: EmptySource,
        }
    }

    /// The time of the first poll, from which all arrival times count.
    pub fn began(&self) -> Arc<OnceLock<Instant>> {
        Arc::clone(&self.began)
    }

    /// Returns a shared counter of the messages that have been committed.
    pub fn committed(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.committed)
    }

    /// Sets the time since the first poll, which replaces the system clock from now on.
    pub fn set_time(&mut self, time: Duration) {
        self.time = Some(time);
    }

    /// Returns the arrival time of the next message.
    pub fn next_at(&self) -> Option<Duration> {
        self.arrivals.get(self.next).map(|arrival| arrival.at)
    }

    fn time(&self) -> Duration {
        self.time.unwrap_or_else(|| self.began.get_or_init(Instant::now).elapsed())
    }

    /// Appends the messages whose arrival time has passed to their queues.
    fn produce(&mut self) {
        let now = self.time();
        while let Some(arrival) = self.arrivals.get(self.next).filter(|next| next.at <= now) {
            let queue = &mut self.queues[arrival.queue as usize];
            let offset = Offset::new(queue.end).expect("few messages");
            queue.end += 1;
            queue.waiting.push_back(
                Message::new(id(arrival.queue), offset)
                    .with_key(arrival.key.clone())
                    .with_payload((self.next as u64).to_le_bytes().to_vec()),
            );
            self.next += 1;
        }
    }

    fn fetch(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        self.produce();
        for (index, queue) in (0..).zip(&mut self.queues) {
            let end = EndOffset::At(Position::new(queue.end).expect("few messages"));
            let has_grown = std::mem::replace(&mut queue.reported_end, queue.end) != queue.end;
            if queue.is_paused || queue.waiting.is_empty() {
                events.extend(has_grown.then(|| SourceEvent::end(id(index), end)));
                continue;
            }
            let taken = limits.messages.min(queue.waiting.len());
            let messages: Vec<Message> = queue.waiting.drain(..taken).collect();
            let position = messages.last().map_or(Position::ZERO, |last| last.offset().next());
            events.push(SourceEvent::Fetched(Fetch::new(id(index), messages, position, end)));
        }
    }

    fn queue(&mut self, queue: QueueId) -> &mut Queue {
        &mut self.queues[queue.index() as usize]
    }
}

fn id(index: u32) -> QueueId {
    QueueId::new("arrivals", index)
}

impl Wrapper for Arrivals {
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
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        // Remember the polling thread, so that the waker can unpark it.
        let _ = self.thread.set(thread::current());
        if !std::mem::replace(&mut self.is_assigned, true) {
            let queues = (0..).zip(&self.queues).map(|(index, _)| id(index));
            events.extend(queues.map(|queue| SourceEvent::assigned(queue, Committed::None)));
            return Ok(());
        }
        let before = events.len();
        events.append(&mut self.answers);
        self.fetch(limits, events);
        if events.len() == before && !wait.is_zero() {
            let next = self.next_at().map(|at| at.saturating_sub(self.time()));
            thread::park_timeout(next.map_or(wait, |next| next.min(wait)));
            self.fetch(limits, events);
        }
        Ok(())
    }

    fn wrap_seek(&mut self, queue: QueueId, _to: SeekTo) {
        self.queue(queue).is_paused = false;
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.queue(queue).is_paused = true;
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.queue(queue).is_paused = false;
    }

    fn wrap_commit(&mut self, commit: Commit) {
        let watermark = commit.watermark.get();
        let before = std::mem::replace(&mut self.queue(commit.queue).committed, watermark);
        self.committed.fetch_add(watermark - before, Ordering::AcqRel);
        self.answers.push(SourceEvent::commit_result(commit, Ok(())));
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        let committed = Committed::at(Position::ZERO.into());
        self.answers.push(SourceEvent::looked_up(queue, committed));
    }

    fn wrap_settle_start(&mut self, queue: QueueId, _start: SeekTo) {
        self.wrap_look_up_committed(queue);
    }

    fn wrap_waker(&self) -> SourceWaker {
        let thread = Arc::clone(&self.thread);
        SourceWaker::new(move || thread.get().into_iter().for_each(Thread::unpark))
    }

    fn wrap_close(
        &mut self,
        _: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        events.append(&mut self.answers);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::Source;

    use super::*;

    #[test]
    fn a_message_comes_at_its_time_and_waits_while_its_queue_is_paused() {
        let at = |millis: u64, queue| Arrival {
            at: Duration::from_millis(millis),
            queue,
            key: Bytes::from_static(b"key"),
        };
        let mut source = Arrivals::new(2, vec![at(1, 0), at(2, 1), at(3, 0)]);
        let numbers = |source: &mut Arrivals, millis| {
            source.set_time(Duration::from_millis(millis));
            let mut events = Vec::new();
            let limits = FetchLimits::new(10, 1_000);
            source.poll(limits, Duration::ZERO, &mut events).unwrap();
            let fetched = events.into_iter().filter_map(|event| match event {
                SourceEvent::Fetched(fetch) => Some(fetch.messages),
                _ => None,
            });
            let number = |message: Message| message.payload().unwrap()[0];
            fetched.flatten().map(number).collect::<Vec<_>>()
        };
        assert_eq!(numbers(&mut source, 0), [0; 0], "the queues are assigned");
        assert_eq!(
            (numbers(&mut source, 1), source.next_at()),
            (vec![0], Some(Duration::from_millis(2)))
        );
        source.pause(id(1));
        assert_eq!(numbers(&mut source, 3), [2]);
        source.resume(id(1));
        assert_eq!((numbers(&mut source, 3), source.next_at()), (vec![1], None));
    }

    #[test]
    fn a_paused_queue_reports_its_end() {
        let arrival = Arrival { at: Duration::ZERO, queue: 0, key: Bytes::new() };
        let (mut source, mut events) = (Arrivals::new(1, vec![arrival]), Vec::new());
        source.pause(id(0));
        for _ in 0..3 {
            source.poll(FetchLimits::new(1, 1), Duration::ZERO, &mut events).unwrap();
        }
        let one = EndOffset::At(Position::new(1).unwrap());
        assert!(matches!(events[1..], [SourceEvent::End { end, .. }] if end == one), "{events:?}");
    }
}
