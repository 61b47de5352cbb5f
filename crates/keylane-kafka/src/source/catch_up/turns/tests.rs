//! Runs the plans against a model of brokers, both clients and an engine.

use super::*;
use crate::source::catch_up::weight;

const PREFETCH: u64 = 16 << 20;
const BUDGET: u64 = 2 * PREFETCH;
const STEP: Duration = Duration::from_millis(50);
const MESSAGE_BYTES: usize = 1_000;
const MESSAGE: u64 = 1_300;

#[derive(Debug, Clone, Copy)]
struct Workload {
    partitions: u32,
    /// Of each partition, in messages.
    backlog: u64,
    compression: u64,
    /// In messages.
    batch: u64,
    /// The messages that the engine takes in a step.
    rate: u64,
    /// How many partitions the engine never resumes.
    stuck: u32,
    /// How many have a leader that is down.
    offline: u32,
}

const SLOW: Workload = Workload {
    partitions: 32,
    backlog: 5_000,
    compression: 10,
    batch: 100,
    rate: 100,
    stuck: 0,
    offline: 0,
};

struct Partition {
    claim: Claim,
    is_stuck: bool,
    is_offline: bool,
    /// Messages at the broker.
    left: u64,
    served_at: Option<Duration>,
}

struct Model {
    load: Workload,
    turns: Turns,
    /// The last one has no backlog.
    partitions: Vec<Partition>,
    start: Instant,
    elapsed: Duration,
    backed_up_since: Option<Instant>,
    next: usize,
    discarded: u64,
    /// Distinct fetch sizes in a row, each of which needs a client.
    sizes: Vec<u64>,
}

impl Model {
    fn new(load: Workload) -> Self {
        let start = Instant::now();
        let partition = |index| {
            let left = if index < load.partitions { load.backlog } else { 0 };
            let is_offline = (load.stuck..load.stuck + load.offline).contains(&index);
            let claim = Claim {
                queue: QueueId::new("t", index),
                leader: Some(is_offline.into()),
                lag: Some(left),
                is_blocked: false,
                is_paused: false,
                held: 0,
                route: Route::Waiting { since: start },
            };
            Partition { claim, is_stuck: index < load.stuck, is_offline, left, served_at: None }
        };
        let (partitions, turns) =
            ((0..=load.partitions).map(partition).collect(), Turns::default());
        let (elapsed, sizes) = (Duration::ZERO, Vec::new());
        Self {
            load,
            turns,
            partitions,
            start,
            elapsed,
            backed_up_since: None,
            next: 0,
            discarded: 0,
            sizes,
        }
    }

    fn now(&self) -> Instant {
        self.start + self.elapsed
    }

    fn held(&self, is_shared: bool) -> u64 {
        let claims = self.partitions.iter().map(|it| it.claim);
        claims.filter(|it| (it.route == Route::Shared) == is_shared).map(|it| it.held).sum()
    }

    fn count(&self, is_counted: fn(Route) -> bool) -> usize {
        self.partitions.iter().filter(|it| is_counted(it.claim.route)).count()
    }

    fn plan(&mut self) {
        let mut claims: Vec<_> = self.partitions.iter().map(|it| it.claim).collect();
        let conditions = Conditions {
            prefetch: PREFETCH,
            fetch_size_max: 1 << 20,
            is_alone: false,
            backed_up_since: self.backed_up_since,
            now: self.now(),
        };
        self.turns.plan(&mut claims, conditions);
        self.sizes.extend(self.turns.fetch_size().filter(|size| self.sizes.last() != Some(size)));
        for claim in claims {
            let partition = &mut self.partitions[claim.queue.index() as usize];
            let dropped = partition.claim.held / MESSAGE - claim.held / MESSAGE;
            assert!(dropped == 0 || claim.is_paused, "{:?}", self.load);
            (partition.left, self.discarded) = (partition.left + dropped, self.discarded + dropped);
            partition.claim = Claim { held: claim.held / MESSAGE * MESSAGE, ..claim };
        }
    }

    /// A response has the whole batches that fit the fetch size, or else one.
    fn fetch(&mut self) {
        let (Workload { compression, batch, .. }, now) = (self.load, self.now());
        let mut shared = self.held(true);
        for Partition { claim, left, .. } in self.partitions.iter_mut().filter(|it| !it.is_offline)
        {
            let size = match claim.route {
                Route::Shared if shared < PREFETCH => 1 << 20,
                Route::Turn { .. } => self.turns.fetch_size().unwrap(),
                Route::Shared | Route::Waiting { .. } => continue,
            };
            let message = MESSAGE_BYTES as u64 / compression;
            let mut count = ((size / message / batch).max(1) * batch).min(*left);
            if claim.route == Route::Shared {
                // The rest stays in librdkafka's queue.
                count = count.min((PREFETCH - shared).div_ceil(MESSAGE));
                shared += count * MESSAGE;
            } else {
                let wire = Wire { bytes: count * message, is_compressed: compression > 1 };
                self.turns.on_response(claim.queue, count * MESSAGE, Some(wire), now);
                claim.route = Route::Waiting { since: now };
            }
            let messages = usize::try_from(count).unwrap();
            self.turns.sizes.on_read("t", messages, messages * MESSAGE_BYTES);
            (claim.held, *left) = (claim.held + count * MESSAGE, *left - count);
        }
        self.backed_up_since = (shared >= PREFETCH).then(|| self.backed_up_since.unwrap_or(now));
    }

    /// The engine takes equal parts in turn, and pauses a partition of which it has enough.
    fn consume(&mut self) {
        let (mut room, count) = (self.load.rate, self.partitions.len());
        let part = (room / count as u64).max(10);
        for _ in 0..2 * count {
            let Partition { claim, is_stuck, .. } = &mut self.partitions[self.next];
            let taken = if *is_stuck { 0 } else { (claim.held / MESSAGE).min(part).min(room) };
            (claim.held, room) = (claim.held - taken * MESSAGE, room - taken);
            self.turns.on_delivered(taken * MESSAGE);
            self.next = (self.next + usize::from(room > 0 || taken > 0)) % count;
        }
        for Partition { claim, left, served_at, .. } in &mut self.partitions {
            (claim.is_paused, claim.lag) = (claim.held > 0, Some(*left));
            *served_at = served_at.or((*left < self.load.backlog).then_some(self.elapsed));
        }
    }

    fn step(&mut self) {
        self.plan();
        self.fetch();
        self.consume();
        self.elapsed += STEP;
        let (load, live) = (self.load, self.partitions.last().unwrap());
        assert_eq!(live.claim.route, Route::Shared, "{load:?}");
        let backed_up = self.backed_up_since.map(|since| self.now() - since);
        assert!(self.turns.pace.is_fast() || backed_up < Some(Duration::from_secs(1)), "{load:?}");
        // The four responses before the first measurement can be of any size.
        let first = (FETCH_SIZE_FIRST * load.compression / 1_000).max(load.batch) * MESSAGE;
        assert!(self.held(false) <= BUDGET + PREFETCH + 4 * first, "{load:?}");
    }

    /// Runs until the healthy partitions are finished, and checks what holds for any workload.
    fn run(load: Workload) -> Self {
        let mut model = Self::new(load);
        let is_healthy = |it: &&Partition| !it.is_stuck && !it.is_offline;
        let healthy = u64::from(load.partitions - load.stuck - load.offline) * load.backlog;
        let ideal = STEP * u32::try_from(healthy / load.rate).unwrap();
        while model.partitions.iter().filter(is_healthy).any(|it| it.left + it.claim.held > 0) {
            model.step();
            assert!(model.elapsed < ideal * 2 + Duration::from_secs(30), "{load:?}");
        }
        for partition in model.partitions.iter().filter(is_healthy) {
            assert!(partition.served_at.unwrap() < Duration::from_secs(15), "{load:?}");
        }
        assert!(model.sizes.len() <= 5, "{load:?}: {:?}", model.sizes);
        model
    }
}

#[test]
fn memory_latency_and_progress_hold_for_any_workload() {
    assert_eq!(weight(1, MESSAGE_BYTES), MESSAGE);
    let mut state = 1_u64;
    let mut pick = |choices: &[u32]| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        choices[(state >> 40) as usize % choices.len()]
    };
    for _ in 0..60 {
        let partitions = pick(&[2, 8, 32, 100]);
        Model::run(Workload {
            partitions,
            backlog: (pick(&[2_000, 30_000, 200_000]) / partitions).into(),
            compression: pick(&[1, 10, 100]).into(),
            batch: pick(&[1, 100, 1_000, 5_000]).into(),
            rate: pick(&[500, 3_000, 20_000]).into(),
            stuck: partitions * pick(&[0, 0, 1]) / 2,
            offline: partitions * pick(&[0, 0, 1]) / 3,
        });
    }
}

#[test]
fn nothing_is_discarded_if_each_partition_can_hold_a_batch() {
    let plain = Workload { compression: 1, ..SLOW };
    for load in [SLOW, plain, Workload { stuck: 8, ..SLOW }, Workload { partitions: 3, ..SLOW }] {
        assert_eq!(Model::run(load).discarded, 0, "{load:?}");
    }
}

#[test]
fn many_partitions_with_large_batches_are_served_by_discarding() {
    let load = Workload { partitions: 500, backlog: 300, batch: 300, rate: 300, ..SLOW };
    let discarded = Model::run(load).discarded;
    assert!((1..2 * 500 * 300).contains(&discarded), "{discarded}");
}

#[test]
fn a_small_backlog_needs_no_second_client() {
    assert!(Model::run(Workload { backlog: 300, ..SLOW }).sizes.is_empty());
}

#[test]
fn only_an_uncompressed_backlog_returns_to_the_shared_queue_and_only_for_a_fast_engine() {
    let shared = |model: &Model| model.count(|route| route == Route::Shared);
    let fast = Workload { backlog: 1_000_000, rate: 50_000, ..SLOW };
    let [compressed, mut plain] = [10, 1].map(|compression| {
        let mut model = Model::new(Workload { compression, ..fast });
        (0..40).for_each(|_| model.step());
        model
    });
    assert_eq!((shared(&compressed), shared(&plain)), (1, 33));
    plain.load.rate = 10;
    (0..20).for_each(|_| plain.step());
    assert_eq!(shared(&plain), 1);
    plain.load.rate = fast.rate;
    (0..40).for_each(|_| plain.step());
    assert_eq!(shared(&plain), 1, "each return would discard the shared queue again");
}

#[test]
fn a_leader_that_is_down_or_an_open_transaction_gets_few_turns() {
    let has_turn = |route| matches!(route, Route::Turn { .. });
    let mut model = Model::new(Workload { offline: 32, ..SLOW });
    (0..400).for_each(|_| model.step());
    assert_eq!(model.count(has_turn), 4);

    let mut model = Model::new(SLOW);
    model.turns.sizes.on_read("t", 1, MESSAGE_BYTES);
    model.partitions.iter_mut().for_each(|it| it.claim.is_blocked = true);
    model.plan();
    assert_eq!(model.count(has_turn), 0);
    assert_eq!(model.count(|route| route == Route::Shared), 3);
}
