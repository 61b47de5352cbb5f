//! A source wrapper that delays messages until they reach a given age.

use std::collections::BTreeMap;
use std::time::Duration;

use keylane_source::hold_back::{HoldBack, translate_reset};
use keylane_source::wrapper::Wrapper;
use keylane_source::{
    DeadLetter, Fetch, FetchLimits, Message, Position, QueueId, QueueInfo, SeekTo, Source,
    SourceError, SourceEvent,
};

use crate::time::Clock;
use schedule::Schedule;

mod schedule;

/// The limit on the total size of the waiting fetches of all queues. Each queue usually has one
/// fetch waiting in this wrapper, where the engine's budget does not count it.
const HELD_BYTES_MAX: usize = 16 << 20;

/// A source that delays each message until it reaches a given age, by this machine's clock.
///
/// Age counts from when the message was dead-lettered, or else from its timestamp. A message
/// without either is delivered at once. If that time is in the future, age counts from when the
/// queue's reported end offset first passed the message.
///
/// Use it for a retry topic, which gives up ordering:
///
/// ```
/// use std::time::Duration;
///
/// use keylane::{Consumer, Delayed, Outcome, listen};
/// # use keylane_testkit::script::Script;
/// # let retries = Script::new().source();
///
/// let source = Delayed::new(retries, Duration::from_secs(60));
/// let consumer = Consumer::builder(source).start(listen::each(|_message, _context| {
///     Ok(Outcome::Done) // A minute after the message was written.
/// }))?;
/// consumer.stop(Duration::from_secs(10))?;
/// # Ok::<(), keylane::Error>(())
/// ```
///
/// Messages of one queue keep their order, so a young message delays those behind it. While a
/// queue's next message is too young, one fetch of the queue waits in memory.
/// [`QueueMetrics::delayed`](crate::QueueMetrics::delayed) estimates how many are not due yet.
#[derive(Debug)]
#[doc(alias("retry_topic"))]
pub struct Delayed<S> {
    source: S,
    age: Duration,
    queues: BTreeMap<QueueId, DelayedQueue>,
}

#[derive(Debug, Default)]
struct DelayedQueue {
    /// The held-back messages and their due times. The source's queue is paused while there are
    /// any.
    messages: HoldBack<Duration>,
    /// Whether the engine has paused the queue.
    is_paused: bool,
    schedule: Schedule,
}

/// Returns the Unix time at which a message that was fetched at `now` reaches `age`.
///
/// A timestamp in the future is replaced by the schedule's estimate. Using the time of the fetch
/// instead would make every fetch wait for the whole delay, so a queue with wrong timestamps would
/// fall further and further behind.
fn due_time(message: &Message, age: Duration, schedule: &Schedule, now: Duration) -> Duration {
    let letters = message.headers().iter();
    let letters = letters.filter(|(name, _)| *name == DeadLetter::GIVEN_UP_AT.as_bytes());
    // A message that was dead-lettered several times has several of these headers. Use the last.
    let given_up = letters.last().and_then(|(_, at)| str::from_utf8(at?).ok()?.parse().ok());
    let written = || message.timestamp_ms().and_then(|at| u64::try_from(at).ok());
    let written = given_up.or_else(written);
    match written.map(Duration::from_millis) {
        None => Duration::ZERO,
        Some(at) if at <= now => at.saturating_add(age),
        Some(_) => schedule.due_by(message.offset(), now).unwrap_or(now.saturating_add(age)),
    }
}

impl<S: Source> Delayed<S> {
    /// Wraps `source`, delaying each message until it is this old.
    pub fn new(source: S, age: Duration) -> Self {
        Self { source, age, queues: BTreeMap::new() }
    }

    /// Returns the time until the next held message is due, or `None` if no unpaused queue holds
    /// one.
    fn next_wait(&self, now: Duration) -> Option<Duration> {
        let queues = self.queues.values().filter(|held| !held.is_paused);
        queues
            .filter_map(|held| held.messages.first())
            .map(|(due, _)| due.saturating_sub(now))
            .min()
    }

    /// Holds back the first message of a fetch that is not due yet, and all messages after it.
    fn hold_young(&mut self, fetch: &mut Fetch, now: Duration) {
        let DelayedQueue { messages: held, schedule, .. } =
            self.queues.entry(fetch.queue).or_default();
        schedule.record_end(fetch.end, now, self.age);
        let due_at = |message: &Message| due_time(message, self.age, schedule, now);
        let due =
            fetch.messages.iter().take_while(|it| held.is_empty() && due_at(it) <= now).count();
        held.hold(fetch, due, due_at);
        if let Some(last) = fetch.messages.last() {
            let due = due_at(last);
            schedule.record_release(last.offset(), due);
        }
        if !held.is_empty() {
            self.source.pause(fetch.queue);
        }
    }

    /// Passes the held messages that have become due on to the engine.
    fn release_due(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let now = Clock.unix();
        for (queue, held) in self.queues.iter_mut().filter(|(_, held)| !held.is_paused) {
            let (mut messages, mut bytes) = (Vec::new(), 0);
            while let Some((due, next)) = held.messages.first()
                && *due <= now
                && messages.len() < limits.messages
                && (messages.is_empty() || bytes + next.size() <= limits.bytes)
            {
                bytes += next.size();
                held.schedule.record_release(next.offset(), *due);
                messages.extend(held.messages.pop());
            }
            let Some(fetch) = held.messages.fetch(*queue, messages) else { continue };
            if held.messages.is_empty() {
                self.source.resume(*queue);
            }
            events.push(SourceEvent::Fetched(fetch));
        }
    }

    /// Adapts one of the source's events, and returns whether the engine gets it.
    fn intercept(&mut self, event: &mut SourceEvent, now: Duration) -> bool {
        let queue = event.queue();
        match event {
            SourceEvent::Fetched(fetch) => self.hold_young(fetch, now),
            SourceEvent::Assigned { .. } => _ = self.queues.insert(queue, DelayedQueue::default()),
            SourceEvent::Lost { .. } => _ = self.queues.remove(&queue),
            SourceEvent::End { end, .. } => {
                let held = self.queues.entry(queue).or_default();
                held.messages.set_end(*end);
                held.schedule.record_end(*end, now, self.age);
            }
            SourceEvent::Reset { cause, .. } => {
                let first = self.queues.get(&queue).and_then(|it| it.messages.first_position());
                if let Some(first) = first
                    && !translate_reset(cause, first)
                {
                    self.seek(queue, SeekTo::Position(first));
                    return false;
                }
                self.drop_held(queue);
            }
            _ => {}
        }
        true
    }

    /// Discards a queue's held messages, and ends the pause that they caused.
    fn drop_held(&mut self, queue: QueueId) {
        let Some(held) = self.queues.get_mut(&queue) else { return };
        if !held.messages.is_empty() && !held.is_paused {
            self.source.resume(queue);
        }
        held.messages.clear();
        held.schedule = Schedule::default();
    }
}

impl<S: Source> Wrapper for Delayed<S> {
    type Inner = S;

    fn inner(&self) -> &Self::Inner {
        &self.source
    }

    fn inner_mut(&mut self) -> &mut Self::Inner {
        &mut self.source
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        self.release_due(limits, events);
        let is_over = events.len() > before;
        let wait = if is_over { Duration::ZERO } else { wait };
        let wait = self.next_wait(Clock.unix()).map_or(wait, |next| next.min(wait));
        let from = events.len();
        let bytes = limits.bytes.min(HELD_BYTES_MAX / self.queues.len().max(1));
        let polled = self.source.poll(FetchLimits::new(limits.messages, bytes), wait, events);
        let now = Clock.unix();
        events.extract_if(from.., |event| !self.intercept(event, now)).for_each(drop);
        if events.len() == before && polled.is_ok() {
            self.release_due(limits, events);
        }
        polled
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        self.source.seek(queue, to);
        self.drop_held(queue);
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.queues.entry(queue).or_default().is_paused = true;
        self.source.pause(queue);
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        let held = self.queues.entry(queue).or_default();
        held.is_paused = false;
        if held.messages.is_empty() {
            self.source.resume(queue);
        }
    }

    fn wrap_release(&mut self, queue: QueueId) {
        self.queues.remove(&queue);
        self.source.release(queue);
    }

    fn wrap_queue_info(&self, queue: QueueId) -> QueueInfo {
        let mut info = self.source.queue_info(queue);
        info.due = {
            let now = Clock.unix();
            let own = self.queues.get(&queue).and_then(|held| match held.messages.first() {
                Some((due, next)) if *due > now => Some(next.offset().into()),
                _ => Position::new(held.schedule.first_not_due(now)?),
            });
            own.into_iter().chain(info.due).min()
        };
        info
    }
}
