//! The part of the control plane that runs on the source thread, with or without a state topic.
//!
//! The source is not polled, and so does not join its group, until the stored state is in force. A
//! paused partition is paused before its first fetch.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use keylane::source::wrapper::Wrapper;
use keylane::source::{
    FetchLimits, Preparation, Source, SourceError, SourceEvent, SourceInfo, SourceStatus,
    SourceWaker,
};
use keylane::{Consumer, QueueId, SeekTo};
use parking_lot::Mutex;

use super::expiry::OffsetCheck;

/// While the gate is closed, a poll sleeps for at most this long, because the sleep cannot be
/// interrupted by the waker.
const CLOSED_POLL: Duration = Duration::from_millis(20);

pub(crate) struct Gate {
    is_open: AtomicBool,
    /// The error that keeps the gate closed, if any. A fatal error stops the consumer.
    blocking_error: Mutex<Option<SourceError>>,
    /// A new set of partitions to pause, which the source thread has not picked up yet.
    pauses: Mutex<Option<(BTreeSet<String>, Weak<Consumer>)>>,
    waker: SourceWaker,
}

impl Gate {
    pub(crate) fn new(waker: SourceWaker) -> Self {
        let (blocking_error, pauses) = (Mutex::default(), Mutex::default());
        Self { is_open: AtomicBool::new(false), blocking_error, pauses, waker }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    pub(crate) fn open(&self) {
        self.is_open.store(true, Ordering::Release);
    }

    pub(crate) fn set_blocking_error(&self, error: SourceError) {
        *self.blocking_error.lock() = Some(error);
    }

    /// Pauses exactly these partitions, now or whenever they are assigned.
    pub(crate) fn set_paused(&self, queues: BTreeSet<String>, consumer: &Arc<Consumer>) {
        *self.pauses.lock() = Some((queues, Arc::downgrade(consumer)));
        self.waker.wake();
    }
}

/// Keeps the engine's paused partitions in sync with the requested ones.
#[derive(Default)]
struct Pauses {
    wanted: BTreeSet<String>,
    consumer: Weak<Consumer>,
    assigned: HashSet<QueueId>,
    /// The partitions that are paused in the engine. The engine keeps a pause after revocation, so
    /// these need not be assigned.
    applied: HashSet<QueueId>,
    is_outdated: bool,
}

impl Pauses {
    /// Pauses and resumes partitions to match `wanted`. Returns whether it may have paused one.
    ///
    /// Calling the consumer from here is safe: the engine holds no lock while it polls, and it has
    /// already processed every earlier `Assigned` event.
    fn enforce(&mut self) -> bool {
        if !std::mem::take(&mut self.is_outdated) {
            return false;
        }
        let Some(consumer) = self.consumer.upgrade() else { return false };
        let is_wanted = |queue: &QueueId| self.wanted.contains(&queue.to_string());
        for queue in self.applied.extract_if(|queue| !is_wanted(queue)) {
            // This fails only if the queue was already resumed, or the consumer is stopping.
            _ = consumer.resume_queue(queue);
        }
        for queue in self.assigned.iter().filter(|queue| is_wanted(queue)) {
            if consumer.pause_queue(*queue).is_ok() {
                self.applied.insert(*queue);
            }
        }
        !self.applied.is_empty()
    }

    fn observe(&mut self, event: &SourceEvent) {
        match event {
            SourceEvent::Assigned { queue, .. } => {
                self.assigned.insert(*queue);
                self.is_outdated = true;
            }
            SourceEvent::Lost { queue, .. } => _ = self.assigned.remove(queue),
            _ => {}
        }
    }
}

pub(crate) struct Gated {
    source: Box<dyn Source>,
    gate: Arc<Gate>,
    pauses: Pauses,
    /// The service's setting for storing commit metadata, which log messages name in place of the
    /// source's own option. With `None`, they name the source's option.
    metadata_setting: Option<&'static str>,
    /// The topics that the service writes to.
    own_topics: Vec<String>,
    offset_check: Option<Arc<OffsetCheck>>,
}

impl Gated {
    pub(crate) fn new(
        source: Box<dyn Source>,
        gate: Arc<Gate>,
        metadata_setting: Option<&'static str>,
        own_topics: Vec<String>,
    ) -> Self {
        let pauses = Pauses::default();
        Self { source, gate, pauses, metadata_setting, own_topics, offset_check: None }
    }

    pub(crate) fn with_offset_check(self, check: Arc<OffsetCheck>) -> Self {
        Self { offset_check: Some(check), ..self }
    }
}

impl Wrapper for Gated {
    type Inner = dyn Source;

    fn inner(&self) -> &Self::Inner {
        &*self.source
    }

    fn inner_mut(&mut self) -> &mut Self::Inner {
        &mut *self.source
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        if !self.gate.is_open() {
            std::thread::sleep(wait.min(CLOSED_POLL));
            return match &*self.gate.blocking_error.lock() {
                Some(error) if error.is_fatal() => Err(error.clone()),
                _ => Ok(()),
            };
        }
        let next = self.gate.pauses.lock().take();
        if let Some((wanted, consumer)) = next {
            (self.pauses.wanted, self.pauses.consumer) = (wanted, consumer);
            self.pauses.is_outdated = true;
        }
        // Return without polling, so that the engine applies a new pause before it receives a fetch
        // of that partition.
        if self.pauses.enforce() {
            return Ok(());
        }
        let before = events.len();
        let polled = self.source.poll(limits, wait, events);
        events[before..].iter().for_each(|event| self.pauses.observe(event));
        polled
    }

    fn wrap_prepare(&mut self, preparation: &Preparation) {
        let mut preparation = preparation.clone();
        preparation.own_topics.extend_from_slice(&self.own_topics);
        let start = preparation.start.unwrap_or_else(|| self.source.info().default_start);
        // The source may store the latest offsets now, which would hide that the group's offsets
        // have expired.
        if let (SeekTo::Latest, Some(check)) = (start, &self.offset_check) {
            let deadline = Instant::now() + preparation.timeout;
            preparation.timeout = match check.wait_until(deadline) {
                Some(Ok(())) => deadline.saturating_duration_since(Instant::now()),
                _ => Duration::ZERO,
            };
        }
        self.source.prepare(&preparation);
    }

    fn wrap_release(&mut self, queue: QueueId) {
        self.pauses.assigned.remove(&queue);
        self.source.release(queue);
    }

    fn wrap_confirm_end(&mut self) -> Result<bool, SourceError> {
        if self.gate.is_open() { self.source.confirm_end() } else { Ok(false) }
    }

    fn wrap_status(&self) -> SourceStatus {
        if self.gate.is_open() {
            return self.source.status();
        }
        self.gate.blocking_error.lock().clone().map_or(SourceStatus::Joining, SourceStatus::Trouble)
    }

    fn wrap_info(&self) -> SourceInfo {
        let mut info = self.source.info();
        info.metadata_option =
            info.metadata_option.map(|option| self.metadata_setting.unwrap_or(option));
        info
    }
}
