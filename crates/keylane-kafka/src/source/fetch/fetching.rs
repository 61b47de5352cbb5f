//! Limits prefetching. A periodic *plan* decides which partitions may fetch (see [turns]). This
//! module applies each plan to librdkafka, and compresses large buffers.

use std::time::{Duration, Instant};

use keylane_source::{Hazard, Position, ProblemChange, ProblemReporter, QueueId};

use crate::config::Options;
use crate::native::{Client, Routes, trim_heaps};
use crate::source::cluster::Leaders;
use crate::source::queues::{Queue, Queues};
use discards::Discards;
use slot::Claim;
pub(crate) use slot::Slot;
use turns::{FULL, PLAN_EVERY, Turns};

mod discards;
mod precedence;
mod slot;
mod turns;

/// Planning the fetches visits every partition, so the minimum interval between two plans grows by
/// this much per partition.
const PLAN_GAP_PER_PARTITION: Duration = Duration::from_micros(50);
/// The cap on the minimum interval between two fetch plans. This interval also applies while all
/// partitions have little lag and fetch continuously.
const PLAN_GAP_MAX: Duration = Duration::from_millis(50);
/// The engine counts as fast if it consumes as many bytes as the prefetch limit within this time. A
/// fast engine frees buffer memory sooner than compression would.
const FAST: Duration = Duration::from_millis(500);
const TRIM_GAP: Duration = Duration::from_millis(250);

/// What the source has to do after the fetches have been planned.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Partitions whose newest buffered messages were dropped. They must seek to fetch those again.
    pub(super) truncated: Vec<QueueId>,
    /// Partitions whose end offset must be looked up.
    pub(super) lookups: Vec<QueueId>,
}

/// Controls which partitions of one client fetch.
pub(super) struct Fetching {
    routes: Routes,
    turns: Turns,
    prefetch: usize,
    /// The time of the next fetch plan, and a threshold for the total number of bytes read.
    /// Reaching the threshold triggers the plan earlier.
    next_plan: Option<(Instant, u64)>,
    /// When to plan the fetches again even if no event arrives.
    due: Option<Instant>,
    /// Measures how fast the engine consumes. It holds a time, and the total memory delivered to
    /// the engine by that time. Both are updated whenever the total has grown by the prefetch
    /// limit.
    turnover: (Option<Instant>, u64),
    /// Whether the next response is fetched while the previous response is read. A partition that
    /// is allowed one fetch then receives two responses.
    is_pipelined: bool,
    trim_at: Option<Instant>,
    discards: Discards,
    problems: ProblemReporter,
    /// Whether the last round of `poll` read messages from librdkafka.
    has_read: bool,
}

impl Fetching {
    pub(super) fn new(client: &Client, options: &Options) -> Self {
        // Cap the partition fetch size at the response size. The warning about discarded messages
        // suggests a new partition fetch size. Without the cap, the suggested size could be so
        // large that it would raise the response size too.
        let part = options.prefetch.part.min(options.prefetch.response);
        Self {
            routes: client.routes(options.prefetch.queued_messages),
            turns: Turns::new(
                options.prefetch.bytes,
                options.prefetch.response,
                options.fetch_wait,
            ),
            prefetch: options.prefetch.bytes,
            next_plan: None,
            due: None,
            turnover: (None, 0),
            is_pipelined: true,
            trim_at: None,
            discards: Discards::new(options.prefetch.bytes, part),
            problems: options.problems.clone(),
            has_read: false,
        }
    }

    /// Stops a newly assigned or repositioned partition from fetching until `plan` allows it again.
    pub(super) fn hold(&mut self, queue: QueueId) {
        self.routes.hold(queue);
        self.plan_soon();
    }

    /// Disconnects the partition from the reader. Call this before the partition is unassigned.
    pub(super) fn detach(&self, queue: QueueId) {
        self.routes.detach(queue);
    }

    pub(super) fn plan_soon(&mut self) {
        self.next_plan = None;
    }

    /// Returns when to call [`plan`](Self::plan) next.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due.filter(|_| !self.has_unread())
    }

    pub(super) fn has_unread(&self) -> bool {
        self.routes.has_unread()
    }

    /// Returns whether this round of `poll` should read from librdkafka; call it once per round.
    /// While buffered messages are being delivered, which can take seconds, only every second round
    /// reads. That lets the buffers shrink, without making partitions with little lag wait until
    /// the buffers are empty.
    pub(super) fn is_time_to_read(&mut self, queues: &Queues) -> bool {
        self.has_read =
            !(self.has_read && queues.has_ready()) && self.has_unread() && queues.has_unpaused();
        self.has_read
    }

    /// Passes newly fetched messages to the reader.
    pub(super) fn collect(&mut self) {
        self.routes.collect(self.is_pipelined);
    }

    /// Decides which partitions fetch, if a plan is due.
    pub(super) fn plan(
        &mut self,
        queues: &mut Queues,
        client: &Client,
        leaders: &Leaders,
        now: Instant,
    ) -> Plan {
        if let Some((at, bytes)) = self.next_plan
            && now < at
            && queues.read_bytes() < bytes
            && !self.routes.is_stopped()
        {
            self.due = Some(at);
            return Plan::default();
        }
        self.compress(queues, now);
        // Stop halted and seeking partitions from fetching. Their messages would be discarded,
        // because each of these partitions seeks before it is read again.
        for (queue, state) in
            queues.iter_mut().filter(|(_, it)| !it.is_fetching() && it.slot.is_open())
        {
            state.slot.on_held();
            self.routes.hold(queue);
        }
        let claim = |(queue, state)| claim(queue, state, client, leaders);
        let mut claims: Vec<_> = queues.iter_mut().filter_map(claim).collect();
        let lookups = self.turns.plan(&mut claims, now);
        let memory = queues.memory();
        let truncated = self.apply(&claims, queues);
        if !truncated.is_empty() {
            let lagging = claims.iter().filter(|it| it.memory > 0 || it.lag > Some(0)).count();
            let discarded = memory.saturating_sub(queues.memory());
            if let Some(warning) = self.discards.record(discarded, lagging) {
                let change = ProblemChange::Occurred(warning);
                self.problems.report(Hazard::Throughput, "discards", change);
            }
        }
        self.is_pipelined = queues.memory() < self.prefetch && !self.turns.is_heavy(&claims);

        let has_turns = claims.iter().any(|claim| claim.slot.has_turn());
        let is_busy = has_turns || claims.iter().any(|claim| !claim.slot.is_open());
        let gap = match u32::try_from(claims.len()) {
            Ok(count) if is_busy => (PLAN_GAP_PER_PARTITION * count).min(PLAN_GAP_MAX),
            _ => PLAN_GAP_MAX,
        };
        self.next_plan = Some((now + gap, queues.read_bytes() + self.prefetch as u64 / 32));
        self.due = Some(now + PLAN_EVERY);
        if has_turns && !self.is_pipelined {
            self.trim_if_due(now);
        }
        Plan { truncated, lookups }
    }

    /// Cancels the planning timer until the next call of `plan`.
    pub(super) fn suspend(&mut self) {
        (self.due, self.next_plan) = (None, None);
    }

    fn apply(&mut self, claims: &[Claim], queues: &mut Queues) -> Vec<QueueId> {
        let mut truncated = Vec::new();
        for claim in claims {
            let state = queues.get_mut(claim.queue).expect("the claim was made from it");
            match (std::mem::replace(&mut state.slot, claim.slot).is_open(), claim.slot.is_open()) {
                (false, true) => self.routes.open(claim.queue),
                (true, false) => self.routes.hold(claim.queue),
                _ => {}
            }
            if state.truncate_backlog(claim.memory) {
                truncated.push(claim.queue);
            }
        }
        truncated
    }

    /// Compresses the buffers before they reach `FULL` times the prefetch limit. If the engine
    /// consumes quickly, compression starts later, at `FULL + 1` times the limit.
    pub(super) fn compress(&mut self, queues: &mut Queues, now: Instant) {
        if queues.delivered_memory() >= self.turnover.1 + self.prefetch as u64 {
            self.turnover = (Some(now), queues.delivered_memory());
        }
        let is_fast = self.turnover.0.is_some_and(|at| now < at + FAST);
        queues.compress_to(self.prefetch * if is_fast { FULL + 1 } else { FULL - 1 });
    }

    /// Periodically returns free memory to the operating system. Each broker thread has its own
    /// heap, which retains the memory of past responses.
    fn trim_if_due(&mut self, now: Instant) {
        if self.trim_at.is_none_or(|at| now >= at) {
            let start = Instant::now();
            trim_heaps();
            // Trimming also walks the application's heap, which may be large, so limit it to 1 % of
            // the time.
            self.trim_at = Some(now + TRIM_GAP.max(start.elapsed() * 100));
        }
    }
}

fn claim(queue: QueueId, state: &mut Queue, client: &Client, leaders: &Leaders) -> Option<Claim> {
    if !state.is_fetching() {
        return None;
    }
    // Each fetch response carries the high watermark, which includes open transactions.
    if state.slot.is_open() && state.read.is_some() {
        state.high = client.end_of(queue).and_then(Position::from_i64).or(state.high);
    }
    let lag = |end: Position| end.get().saturating_sub(state.resume_at().get());
    let memory = state.backlog().memory();
    Some(Claim {
        queue,
        leader: leaders.of(queue),
        lag: state.high.max(state.end).map(|end| lag(end).try_into().unwrap_or(usize::MAX)),
        is_paused: state.paused,
        buffered: state.backlog().bytes().max(memory),
        memory,
        slot: state.slot,
    })
}
