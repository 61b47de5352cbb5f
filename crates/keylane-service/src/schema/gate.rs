//! A source wrapper that holds back each queue until the schemas of its next message are cached.
//!
//! The engine routes messages on the source thread, and needs their schemas to do so. If a message
//! cannot be routed, later messages overtake it. So during a registry outage, this wrapper
//! withholds the queue's messages, and the engine merely sees an idle queue. A background thread
//! makes the requests, `lookups` paces them, and `queue` decides which messages to release.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use keylane::source::hold_back::translate_reset;
use keylane::source::wrapper::Wrapper;
use keylane::source::{FetchLimits, ResetCause, Source, SourceError, SourceEvent};
use keylane::{Position, QueueId, SeekTo};

use super::SchemaRegistry;
use super::frame::SchemaId;
use super::registry::{Compiled, Failure};
use lookups::{Lookups, Standing};
use queue::{Queue, ReleaseInputs};

mod lookups;
mod queue;

/// The interval at which held messages are checked if no event arrives.
const TICK: Duration = Duration::from_millis(50);

type Response = (SchemaId, Result<Compiled, Failure>);

pub(super) struct Gate {
    source: Box<dyn Source>,
    registry: SchemaRegistry,
    requests: Sender<SchemaId>,
    responses: Receiver<Response>,
    lookups: Lookups,
    queues: BTreeMap<QueueId, Gated>,
    /// For each topic, when a message with cached schemas was last released.
    known_at: HashMap<&'static str, Instant>,
    /// The queue whose schema was requested last. Queues are served round-robin.
    last_served: Option<QueueId>,
    /// When held messages or problems are examined next; `None` if there are none.
    due: Option<Instant>,
}

#[derive(Default)]
struct Gated {
    queue: Queue,
    is_paused_by_engine: bool,
    /// Whether held messages are being released. The queue stays paused meanwhile, because further
    /// fetches would keep every message on this slower path.
    is_draining: bool,
    /// Whether the queue is paused in the inner source. Unknown at first, because the source may
    /// have kept a pause from an earlier assignment.
    is_paused: Option<bool>,
    /// The problem that the gate has last reported. It takes precedence over `source_problem`.
    problem: Option<String>,
    source_problem: Option<SourceError>,
}

impl Gated {
    fn update_pause(&mut self, id: QueueId, source: &mut dyn Source) {
        let is_paused = self.is_paused_by_engine || self.is_draining || self.queue.is_full();
        match (self.is_paused.replace(is_paused), is_paused) {
            (None | Some(false), true) => source.pause(id),
            (None | Some(true), false) => source.resume(id),
            _ => {}
        }
    }

    fn shown_problem(&self) -> Option<SourceError> {
        self.problem.clone().map(SourceError::retryable).or_else(|| self.source_problem.clone())
    }
}

impl Gate {
    pub(super) fn new(source: Box<dyn Source>, registry: SchemaRegistry) -> std::io::Result<Self> {
        let (requests, requested) = mpsc::channel();
        let (respond, responses) = mpsc::channel();
        let shared = registry.clone();
        let waker = source.waker();
        // The thread exits when the gate is dropped, after finishing its current request.
        std::thread::Builder::new().name("keylane-schemas".to_owned()).spawn(move || {
            for id in requested {
                let fetch = std::panic::AssertUnwindSafe(|| shared.client().fetch(id));
                let panicked = |_| Err(Failure::Unusable("reading it has panicked".to_owned()));
                _ = respond.send((id, std::panic::catch_unwind(fetch).unwrap_or_else(panicked)));
                waker.wake();
            }
        })?;
        Ok(Self {
            source,
            registry,
            requests,
            responses,
            lookups: Lookups::new(Instant::now()),
            queues: BTreeMap::new(),
            known_at: HashMap::new(),
            last_served: None,
            due: None,
        })
    }

    fn receive(&mut self, now: Instant) {
        let Ok((id, result)) = self.responses.try_recv() else { return };
        self.due = Some(now);
        let compiled = match result {
            Ok(compiled) => compiled,
            Err(failure) => return self.lookups.finish(Some(failure), now),
        };
        self.lookups.finish(None, now);
        let missed = self.queues.iter().map(|(id, gated)| (*id, gated.queue.missed_below()));
        let missed = missed.filter(|(_, below)| *below > Position::ZERO).collect();
        let codec = self.registry.cache().insert(id, compiled, missed);
        for gated in self.queues.values_mut() {
            gated.queue.offer(id, &codec, &self.registry);
        }
    }

    /// Releases the held messages that are ready, reports problems, and requests the next schema.
    fn examine(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let now = Instant::now();
        self.receive(now);
        if self.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let mut has_released = false;
        for (id, gated) in &mut self.queues {
            let topic_known_at = self.known_at.get(id.topic()).copied();
            let (registry, lookups) = (&self.registry, &self.lookups);
            let evidence = ReleaseInputs { registry, lookups, topic_known_at, now };
            if !gated.is_paused_by_engine && gated.queue.first_held().is_some() {
                let released = gated.queue.release(*id, limits, &evidence);
                gated.is_draining = released.is_some() && gated.queue.first_held().is_some();
                if let Some((fetch, passed)) = released {
                    self.known_at.extend(passed.has_known.then_some((id.topic(), now)));
                    events.push(SourceEvent::Fetched(fetch));
                    has_released = true;
                }
            }
            gated.update_pause(*id, &mut *self.source);
            let problem = gated.queue.problem(&evidence);
            if problem != gated.problem {
                gated.problem = problem;
                events.push(SourceEvent::queue_status(*id, gated.shown_problem()));
            }
        }
        if self.queues.values().any(|gated| gated.queue.first_held().is_some()) {
            self.due = Some(if has_released { now } else { now + TICK });
            self.request(now);
        }
    }

    fn request(&mut self, now: Instant) {
        if !self.lookups.can_start(now) {
            return;
        }
        let after = self.last_served.map_or(Bound::Unbounded, Bound::Excluded);
        let mut in_turn = self.queues.range((after, Bound::Unbounded)).chain(&self.queues);
        let next = in_turn.find_map(|(queue, gated)| {
            // Prefer the first missing schema, which the queue is waiting for. Otherwise request a
            // schema of a later message that has not failed yet. If the registry has that schema,
            // the earlier messages with unknown ids are probably malformed.
            let wanted = || gated.queue.wanted(&self.registry);
            let is_due = |id: &SchemaId| self.lookups.is_due(*id, now);
            let is_open = |id| !matches!(self.lookups.standing(id, now), Standing::Unusable(..));
            let id = Some(wanted().next()?)
                .filter(is_due)
                .or_else(|| wanted().find(|id| !self.lookups.has_failed(*id)))
                .or_else(|| wanted().find(|id| is_open(*id) && is_due(id)))?;
            Some((*queue, id))
        });
        let Some((queue, id)) = next else { return };
        self.last_served = Some(queue);
        self.lookups.start(id);
        self.requests.send(id).expect("the thread lives as long as the gate");
    }

    /// Processes an event of the inner source, and returns whether to pass it on to the engine.
    fn intercept(&mut self, event: &mut SourceEvent) -> bool {
        let id = event.queue();
        match event {
            SourceEvent::Assigned { .. } => {
                self.forget(id);
                self.queues.insert(id, Gated::default());
            }
            SourceEvent::Lost { .. } => self.forget(id),
            _ => {}
        }
        let Some(gated) = self.queues.get_mut(&id) else { return true };
        match event {
            SourceEvent::Fetched(fetch) => {
                let now = Instant::now();
                let passed = gated.queue.admit(fetch, &self.registry);
                self.known_at.extend(passed.has_known.then_some((id.topic(), now)));
                if gated.queue.first_held().is_some() {
                    gated.update_pause(id, &mut *self.source);
                    self.due.get_or_insert(now);
                }
            }
            SourceEvent::End { end, .. } => gated.queue.set_end(*end),
            SourceEvent::CommitResult { commit, result: Ok(()), .. } => {
                gated.queue.committed(commit.watermark.into());
            }
            SourceEvent::QueueStatus { problem, .. } => {
                gated.source_problem = problem.take();
                *problem = gated.shown_problem();
            }
            SourceEvent::Reset { cause, .. } => return self.reset(id, cause),
            _ => {}
        }
        true
    }

    /// Handles an offset reset, and returns whether to pass it on. With held messages, the source
    /// is ahead of the engine, so the position in the event must be corrected.
    fn reset(&mut self, id: QueueId, cause: &mut ResetCause) -> bool {
        let Some(first) = self.queues.get(&id).and_then(|it| it.queue.first_held()) else {
            return true;
        };
        if !translate_reset(cause, first) {
            self.seek(id, SeekTo::Position(first));
            return false;
        }
        self.rewind(id, first);
        true
    }

    fn rewind(&mut self, id: QueueId, to: Position) {
        self.registry.cache().rewind(id, to);
        if let Some(gated) = self.queues.get_mut(&id) {
            gated.queue.rewind(to);
            gated.is_draining = false;
            // Check again now, since dropping the held messages may have cleared a problem.
            self.due = Some(Instant::now());
        }
    }

    fn update_pause(&mut self, id: QueueId) {
        if let Some(gated) = self.queues.get_mut(&id) {
            gated.update_pause(id, &mut *self.source);
        }
    }

    fn forget(&mut self, id: QueueId) {
        self.queues.remove(&id);
        self.registry.cache().rewind(id, Position::ZERO);
    }

    fn set_paused(&mut self, id: QueueId, is_paused: bool) {
        match self.queues.get_mut(&id) {
            Some(gated) => {
                gated.is_paused_by_engine = is_paused;
                gated.update_pause(id, &mut *self.source);
                if !is_paused && gated.queue.first_held().is_some() {
                    self.due = Some(Instant::now());
                }
            }
            None if is_paused => self.source.pause(id),
            None => self.source.resume(id),
        }
    }
}

impl Wrapper for Gate {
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
        let until_due = self.due.map(|due| due.saturating_duration_since(Instant::now()));
        let first = events.len();
        let polled = self.source.poll(limits, until_due.map_or(wait, |it| it.min(wait)), events);
        events.extract_if(first.., |event| !self.intercept(event)).for_each(drop);
        self.examine(limits, events);
        polled
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        self.rewind(queue, if let SeekTo::Position(to) = to { to } else { Position::ZERO });
        self.source.seek(queue, to);
        self.update_pause(queue);
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.set_paused(queue, true);
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.set_paused(queue, false);
    }

    fn wrap_release(&mut self, queue: QueueId) {
        self.forget(queue);
        self.source.release(queue);
    }
}
