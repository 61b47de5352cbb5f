//! The broker of a run, and the source through which one process reads it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::wrapper::{EmptySource, Wrapper};
use keylane_source::{
    Commit, Committed, EndOffset, Fetch, FetchLimits, Position, QueueId, SeekTo, SourceError,
    SourceEvent, SourceInfo,
};
use parking_lot::Mutex;

use super::scenario::{MS, SECOND, Scenario, What};
use super::world::{SharedWorld, World};
use crate::pipeline::pull::crashes::MarkStore;

const COMMIT_LATENCY: Duration = Duration::from_millis(8);
/// The minimum time between two fetches of a queue.
const FETCH_INTERVAL: Duration = MS;
const METADATA_MAX: usize = 4_096;
const LEASE: Duration = Duration::from_secs(45);
const HEARTBEAT: Duration = Duration::from_secs(10);

/// The state that survives a process: commits and crash marks.
#[derive(Debug, Default)]
pub(super) struct Storage {
    commits: Mutex<BTreeMap<QueueId, Commit>>,
    marks: Mutex<BTreeMap<QueueId, String>>,
}

impl MarkStore for Storage {
    fn load(&self, queue: QueueId) -> io::Result<String> {
        Ok(self.marks.lock().get(&queue).cloned().unwrap_or_default())
    }

    fn save(&self, queue: QueueId, mark: &str) -> io::Result<()> {
        self.marks.lock().insert(queue, mark.to_owned());
        Ok(())
    }
}

struct Cursor {
    queue: QueueId,
    /// The next offset to fetch. `None` before the first seek, and after the release.
    next: Option<usize>,
    is_paused: bool,
    is_assigned: bool,
    not_before: Duration,
}

pub(super) struct Connection {
    scenario: Arc<Scenario>,
    world: SharedWorld,
    storage: Arc<Storage>,
    cursors: Vec<Cursor>,
    events: Vec<SourceEvent>,
    /// The commits in flight, each with the time at which it reaches the broker.
    commits: VecDeque<(Duration, Commit)>,
    heartbeat_at: Duration,
    rebalance_at: Option<Duration>,
    empty: EmptySource,
}

impl Connection {
    pub(super) fn new(
        scenario: &Arc<Scenario>,
        world: &SharedWorld,
        storage: &Arc<Storage>,
        is_assigned: impl Fn(u32) -> bool,
    ) -> Self {
        let cursor = |index| Cursor {
            queue: QueueId::new(["incidents", "other"][scenario.topic_of(index)], index),
            next: None,
            is_paused: false,
            is_assigned: is_assigned(index),
            not_before: Duration::ZERO,
        };
        let mut connection = Self {
            scenario: Arc::clone(scenario),
            world: world.clone(),
            storage: Arc::clone(storage),
            cursors: (0..scenario.queues).map(cursor).collect(),
            events: Vec::new(),
            commits: VecDeque::new(),
            heartbeat_at: Duration::ZERO,
            rebalance_at: scenario.rebalance_every,
            empty: EmptySource,
        };
        let assigned = |queue| SourceEvent::assigned(queue, connection.committed(queue));
        connection.events = connection.queues().map(assigned).collect();
        connection
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.cursors.iter().filter(|cursor| cursor.is_assigned).map(|cursor| cursor.queue)
    }

    pub(super) fn revoke(&mut self) {
        let revoked: Vec<_> = self.queues().map(SourceEvent::revoking).collect();
        self.events.extend(revoked);
    }

    /// Stores the commits in flight, which reach the broker even though the process has ended.
    pub(super) fn disconnect(&mut self) {
        let world = self.world.clone();
        while let Some((_, commit)) = self.commits.pop_front() {
            self.store(&commit, &mut world.0.lock());
        }
    }

    /// Returns when a poll will next have something to return.
    pub(super) fn next_due(&self, world: &World) -> Option<Duration> {
        if !self.events.is_empty() {
            return Some(world.now);
        }
        let arrivals =
            self.cursors.iter().filter(|cursor| !cursor.is_paused).filter_map(|cursor| {
                let number = world.queues[cursor.queue.index() as usize].get(cursor.next?)?;
                Some(world.records[*number as usize].arrival.max(cursor.not_before))
            });
        let heartbeat = self.scenario.has_metadata.then_some(self.heartbeat_at);
        let commit = self.commits.front().map(|(at, _)| *at);
        arrivals.chain(commit).chain(heartbeat).chain(self.rebalance_at).min()
    }

    fn committed(&self, queue: QueueId) -> Committed {
        match self.storage.commits.lock().get(&queue).cloned() {
            Some(Commit { watermark, metadata, .. }) => Committed::At { watermark, metadata },
            None => Committed::None,
        }
    }

    fn store(&self, commit: &Commit, world: &mut World) {
        let mut commits = self.storage.commits.lock();
        let from = commits.get(&commit.queue).map_or(0, |stored| stored.watermark.get());
        let numbers = &world.queues[commit.queue.index() as usize];
        let passed =
            &numbers[index(from.min(commit.watermark.get()))..index(commit.watermark.get())];
        let lost = passed.iter().find(|it| world.records[**it as usize].finished_at().is_none());
        if let Some(number) = lost {
            world.wrong(format!("G3: a commit passes {:?}", world.records[*number as usize]));
        }
        commits.insert(commit.queue, commit.clone());
    }

    fn heartbeat(&mut self, world: &mut World, events: &mut Vec<SourceEvent>) {
        if !self.scenario.has_metadata || world.now < self.heartbeat_at {
            return;
        }
        let is_cut_off =
            self.scenario.has(|it| it.what == What::CutOff && it.time.contains(&world.now));
        let is_rebalancing = self.end_of_rebalance(world.now).is_some();
        if (is_cut_off || is_rebalancing) && world.lease.is_some() {
            self.heartbeat_at = world.now + SECOND;
            return;
        }
        self.heartbeat_at = world.now + HEARTBEAT;
        world.lease = Some(world.now + LEASE);
        let until = world.start + world.now + LEASE;
        let lease = match self.scenario.has(|it| it.what == What::CutOff) {
            true => SourceEvent::lease,
            false => SourceEvent::continuous_lease,
        };
        events.extend(self.queues().map(|queue| lease(queue, until)));
    }

    fn end_of_rebalance(&self, now: Duration) -> Option<Duration> {
        let long = self.scenario.incidents.iter().filter(|it| it.what == What::LongRebalance);
        long.map(|it| &it.time).find(|time| time.contains(&now)).map(|time| time.end)
    }

    fn cursor(&mut self, queue: QueueId) -> &mut Cursor {
        &mut self.cursors[queue.index() as usize]
    }
}

impl Cursor {
    fn fetch(&mut self, most: usize, world: &World) -> Option<Fetch> {
        let next = self.next.filter(|_| !self.is_paused && world.now >= self.not_before)?;
        let numbers = &world.queues[self.queue.index() as usize];
        let record = |number: &u32| &world.records[*number as usize];
        let end =
            next + numbers[next..].partition_point(|number| record(number).arrival <= world.now);
        let fetched = numbers[next..end].iter().take(most);
        let messages: Vec<_> = fetched.map(|number| record(number).message(self.queue)).collect();
        if messages.is_empty() {
            return None;
        }
        self.next = Some(next + messages.len());
        self.not_before = world.now + FETCH_INTERVAL;
        let position = |offset: usize| Position::new(offset as u64).expect("few messages");
        let end = EndOffset::At(position(end));
        let position = position(next + messages.len());
        Some(Fetch::new(self.queue, messages, position, end))
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("few messages")
}

impl Wrapper for Connection {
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
        let world = self.world.clone();
        let world = &mut *world.0.lock();
        if self.rebalance_at.is_some_and(|at| at <= world.now) {
            self.rebalance_at = self.scenario.rebalance_every.map(|every| world.now + every);
            world.rebalances.push(world.now);
            self.revoke();
        }
        events.append(&mut self.events);
        self.heartbeat(world, events);
        while let Some((_, commit)) = self.commits.pop_front_if(|(at, _)| *at <= world.now) {
            self.store(&commit, world);
            events.push(SourceEvent::commit_result(commit, Ok(())));
        }
        let fetches =
            self.cursors.iter_mut().filter_map(|cursor| cursor.fetch(limits.messages, world));
        events.extend(fetches.map(SourceEvent::Fetched));
        Ok(())
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        self.cursor(queue).next = Some(match to {
            SeekTo::Position(position) => index(position.get()),
            _ => 0,
        });
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.cursor(queue).is_paused = true;
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.cursor(queue).is_paused = false;
    }

    fn wrap_commit(&mut self, commit: Commit) {
        let now = self.world.0.lock().now;
        self.commits
            .push_back((self.end_of_rebalance(now).unwrap_or(now) + COMMIT_LATENCY, commit));
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        self.events.push(SourceEvent::looked_up(queue, self.committed(queue)));
    }

    fn wrap_release(&mut self, queue: QueueId) {
        let returns = self.rebalance_at.is_some();
        if returns {
            self.events.push(SourceEvent::assigned(queue, self.committed(queue)));
        }
        let cursor = self.cursor(queue);
        cursor.is_assigned = returns;
        cursor.next = None;
    }

    fn wrap_info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = if self.scenario.has_metadata { METADATA_MAX } else { 0 };
        info
    }

    fn wrap_settle_start(&mut self, queue: QueueId, _: SeekTo) {
        self.wrap_look_up_committed(queue);
    }
}
