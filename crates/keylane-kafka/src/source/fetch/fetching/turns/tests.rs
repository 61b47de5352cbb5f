//! Runs the turns against a model of three brokers and an engine.

use super::super::slot::Slot;
use super::*;

const PREFETCH: usize = 16 << 20;
const RESPONSE: usize = 1 << 20;
const MESSAGE: usize = 1 << 10;
/// How much the engine takes from a partition before it pauses the partition.
const PORTION: usize = 64 * MESSAGE;
const STEP: Duration = Duration::from_millis(50);
const STEPS: usize = 400;
/// The number of responses from each broker per step.
const ROUND_TRIPS: u32 = 5;
/// How long full responses may starve the live partition: the wait before a round, plus the round.
/// It cannot be zero, because one lagging partition fills a response, and librdkafka orders the
/// request.
const LEFT_OUT_MAX: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy)]
struct Scenario {
    /// The number of partitions with a backlog. One more partition gets a message in each step.
    partitions: u32,
    /// The number of messages per partition in a response. `compression` is a buffer's compression
    /// ratio.
    response: usize,
    compression: usize,
    /// How much the engine handles per step.
    speed: usize,
    /// The number of partitions, from the first, of which the engine never finishes a message.
    stuck: u32,
    /// The third leader returns nothing before this step.
    silent_until: usize,
    /// Whether the third leader is silent because of an open transaction, rather than an outage.
    is_transaction: bool,
}

const SLOW: Scenario = Scenario {
    partitions: 32,
    response: 1_024,
    compression: 1,
    speed: 64 * MESSAGE,
    stuck: 0,
    silent_until: 0,
    is_transaction: false,
};

struct Model {
    scenario: Scenario,
    step: usize,
    turns: Turns,
    claims: Vec<Claim>,
    /// How much the engine holds of each partition. `waited` is how long it has lacked readable
    /// messages.
    admitted: Vec<usize>,
    waited: Vec<Duration>,
    /// The partition that the engine served last.
    cursor: usize,
    handled: usize,
    discarded: usize,
}

impl Model {
    fn run(scenario: Scenario) -> Self {
        let claim = |index: u32| Claim {
            queue: QueueId::new("t", index),
            leader: Some((scenario.partitions - index).cast_signed() % 3),
            lag: Some(if index < scenario.partitions { 1 << 20 } else { 0 }),
            is_paused: false,
            buffered: 0,
            memory: 0,
            slot: Slot::default(),
        };
        let mut claims = Vec::from_iter((0..=scenario.partitions).map(claim));
        for claim in claims.iter_mut().filter(|it| scenario.is_transaction && it.leader == Some(2))
        {
            claim.slot.on_read(0, 0, true);
        }
        let (admitted, waited) = (vec![0; claims.len()], vec![Duration::ZERO; claims.len()]);
        let (turns, mut now) = (Turns::new(PREFETCH, RESPONSE, Duration::ZERO), Instant::now());
        let [step, cursor, handled, discarded] = [0; 4];
        let mut model =
            Self { scenario, step, turns, claims, admitted, waited, cursor, handled, discarded };
        while model.step < STEPS {
            *model.claims.last_mut().unwrap().lag.as_mut().unwrap() += 1;
            let mut had_room = false;
            for trip in 0..ROUND_TRIPS {
                model.plan(now + STEP / ROUND_TRIPS * trip);
                had_room |= model.fetch();
            }
            model.consume(if had_room { Duration::ZERO } else { LEFT_OUT_MAX });
            (model.step, now) = (model.step + 1, now + STEP);
        }
        model
    }

    fn silent_leader(&self) -> Option<i32> {
        (self.step < self.scenario.silent_until).then_some(2)
    }

    fn plan(&mut self, now: Instant) {
        let scenario = self.scenario;
        self.claims.iter_mut().for_each(|it| it.memory = it.buffered / scenario.compression);
        let before = memory(&self.claims);
        assert!(before <= OVERFLOW * PREFETCH, "{before} buffered: {scenario:?}");
        for queue in self.turns.plan(&mut self.claims, now) {
            self.claims[queue.index() as usize].slot.on_readable();
        }
        let starves = self.claims.iter().any(|it| it.is_starving() && it.lag > Some(0));
        for claim in
            self.claims.iter_mut().filter(|it| it.memory < it.buffered / scenario.compression)
        {
            assert!(starves && before > FULL * PREFETCH, "needless discard: {scenario:?}");
            let kept = claim.memory * scenario.compression;
            self.discarded += std::mem::replace(&mut claim.buffered, kept) - kept;
        }
    }

    /// Simulates a fetch. The request order never changes, and the live partition is last. Returns
    /// whether its leader's response had room left.
    fn fetch(&mut self) -> bool {
        let (scenario, silent) = (self.scenario, self.silent_leader());
        let mut room = [RESPONSE / MESSAGE * scenario.compression; 3];
        for claim in self.claims.iter_mut().filter(|it| it.leader != silent) {
            let lag = claim.lag.as_mut().unwrap();
            let room = &mut room[usize::try_from(claim.leader.unwrap()).unwrap()];
            let messages = scenario.response.min(*lag).min(*room);
            if claim.slot.is_open() && messages > 0 {
                (*lag, *room) = (*lag - messages, *room - messages);
                claim.buffered += messages * MESSAGE;
                claim.slot.on_read(messages, messages * MESSAGE, *lag == 0);
            } else if self.step.is_multiple_of(60) && *lag > 0 {
                claim.slot.on_readable();
            }
        }
        let turns = self.claims.iter().filter(|it| it.slot.has_turn()).count();
        let expected = turns * scenario.response * MESSAGE;
        assert!(turns == 1 || expected <= PREFETCH, "{turns} at once: {scenario:?}");
        room[0] > 0
    }

    fn consume(&mut self, live_wait_max: Duration) {
        let (scenario, silent, live) = (self.scenario, self.silent_leader(), self.claims.len() - 1);
        for (index, claim) in self.claims.iter_mut().enumerate() {
            let waits = claim.is_starving() && claim.leader != silent;
            self.waited[index] = if waits { self.waited[index] + STEP } else { Duration::ZERO };
            let limit = if index == live { live_wait_max } else { Duration::from_secs(12) };
            assert!(self.waited[index] <= limit, "{claim:?} starves: {scenario:?}");
            admit(claim, &mut self.admitted[index]);
        }
        (self.admitted[live], self.claims[live].is_paused) = (0, false);
        let (mut left, mut idle) = (scenario.speed, 0);
        while left > 0 && idle < live {
            let index = (self.cursor + 1) % live;
            let is_stuck = index < scenario.stuck as usize;
            let done = if is_stuck { 0 } else { self.admitted[index].min(left) };
            self.admitted[index] -= done;
            self.handled += done;
            admit(&mut self.claims[index], &mut self.admitted[index]);
            (self.cursor, left, idle) = (index, left - done, if done > 0 { 0 } else { idle + 1 });
        }
    }

    fn idle_time(&self) -> Duration {
        STEP * u32::try_from(STEPS - self.handled / self.scenario.speed).unwrap()
    }
}

fn admit(claim: &mut Claim, admitted: &mut usize) {
    if *admitted == 0 && claim.buffered > 0 {
        *admitted = claim.buffered.min(PORTION);
        claim.buffered -= *admitted;
        claim.slot.on_taken();
    }
    claim.is_paused = *admitted > 0;
}

#[test]
fn memory_and_waits_are_bounded_and_the_engine_is_busy_in_any_scenario() {
    let mut random = 1_u32;
    let mut draw = |choices: &[u32]| {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        choices[(random >> 16) as usize % choices.len()]
    };
    for _ in 0..40 {
        let partitions = draw(&[1, 4, 8, 32, 64, 100, 500]);
        // Highly compressed turns run one at a time, so 500 of them would take much of the run.
        let compression = if partitions < 500 { draw(&[1, 8, 100]) as usize } else { 1 };
        let scenario = Scenario {
            partitions,
            response: draw(&[128, 1_024]) as usize * compression,
            compression,
            speed: draw(&[1, 24, 120]) as usize * MESSAGE,
            stuck: draw(&[0, partitions / 4, partitions - 1]),
            silent_until: draw(&[0, 0, 100, 400]) as usize,
            is_transaction: draw(&[0, 1]) == 1,
        };
        // The only healthy partition can be the last that is served.
        let idle = Model::run(scenario).idle_time();
        assert!(idle.as_secs() < if partitions < 64 { 4 } else { 9 }, "{idle:?}: {scenario:?}");
    }
}

#[test]
fn nothing_is_discarded_while_responses_fit_or_the_line_moves() {
    for scenario in [
        SLOW,
        Scenario { response: 10_240, compression: 10, ..SLOW },
        Scenario { stuck: 16, ..SLOW },
        Scenario { silent_until: 200, ..SLOW },
        Scenario { silent_until: 200, is_transaction: true, ..SLOW },
        Scenario { partitions: 500, response: 64, ..SLOW },
        Scenario { partitions: 200, speed: 5 << 20, ..SLOW },
    ] {
        let model = Model::run(scenario);
        assert_eq!(model.discarded, 0, "{scenario:?}");
        assert!(model.idle_time() < 2 * TURN_MAX, "{:?}: {scenario:?}", model.idle_time());
    }
}

#[test]
fn stuck_partitions_are_fetched_once() {
    let model = Model::run(Scenario { partitions: 100, stuck: 100, ..SLOW });
    assert_eq!(
        model.discarded + memory(&model.claims[..100]),
        100 * (SLOW.response * MESSAGE - PORTION)
    );
}

/// A model of one leader, and an engine that takes everything at once.
struct Leader {
    turns: Turns,
    claims: Vec<Claim>,
    now: Instant,
}

impl Leader {
    fn with_lags(lags: &[usize]) -> Self {
        let claim = |(index, lag): (u32, &usize)| Claim {
            queue: QueueId::new("t", index),
            leader: Some(1),
            lag: Some(*lag),
            is_paused: false,
            buffered: 0,
            memory: 0,
            slot: Slot::default(),
        };
        let turns = Turns::new(PREFETCH, RESPONSE, Duration::ZERO);
        Self { turns, claims: (0..).zip(lags).map(claim).collect(), now: Instant::now() }
    }

    fn plan(&mut self) {
        self.now += STEP;
        for queue in self.turns.plan(&mut self.claims, self.now) {
            self.claims[queue.index() as usize].slot.on_nothing_readable();
        }
    }

    /// Simulates 200 responses of `steps` steps each. Each is filled by the first requested
    /// partition among the first `readable`. Returns how many responses each of those gets.
    fn serve(&mut self, readable: usize, steps: usize) -> Vec<usize> {
        let mut served = vec![0; readable];
        self.plan();
        for _ in 0..200 {
            // The request is sent before the plan that sees the previous response.
            let first = self.claims[..readable].iter().position(|it| it.slot.is_open());
            (0..steps).for_each(|_| self.plan());
            if let Some(index) = first {
                self.claims[index].slot.on_read(1_024, RESPONSE, false);
                served[index] += 1;
            }
        }
        served
    }
}

#[test]
fn partitions_that_full_responses_leave_out_are_served_even_on_a_slow_connection() {
    for lags in [[1 << 20; 4], [1 << 20, 1 << 20, 1 << 20, 1], [1, 1, 1, 1 << 20], [1; 4]] {
        for steps in [1, 40] {
            let served = Leader::with_lags(&lags).serve(4, steps);
            assert!(served.iter().all(|count| *count >= 10), "{served:?}: {lags:?}, {steps}");
        }
    }
}

#[test]
fn open_transactions_that_fit_stay_in_the_requests_and_delay_no_other_partition() {
    let mut leader = Leader::with_lags(&[1 << 20, 10_000, 10_000, 10_000]);
    leader.claims[1..].iter_mut().for_each(|it| it.slot.on_read(0, 0, true));
    assert_eq!(leader.serve(1, 1), [200]);
    let open = Vec::from_iter(leader.claims.iter().map(|it| it.slot.is_open()));
    assert_eq!(open, [true, true, true, false]);
}

#[test]
fn a_partition_that_fails_silently_holds_the_others_ever_more_rarely() {
    let mut leader = Leader::with_lags(&[1 << 20; 2]);
    let served = [(); 4].map(|()| leader.serve(1, 1)[0]);
    assert!(served[0] >= 140 && served[3] == 200, "{served:?}");
}

/// Partitions that count as stalled must stay in the requests, so that a slow broker can still
/// respond for them.
#[test]
fn all_partitions_of_a_silent_leader_are_requested_until_it_responds() {
    let mut leader = Leader::with_lags(&[1 << 20; 40]);
    let open = |leader: &Leader| leader.claims.iter().filter(|it| it.slot.is_open()).count();
    leader.serve(0, 1);
    assert_eq!(open(&leader), 40);
    leader.claims[0].slot.on_read(1_024, PREFETCH, false);
    leader.plan();
    assert_eq!(open(&leader), 1);
}

#[test]
fn waiting_behind_full_responses_is_no_stall_until_they_stop() {
    let mut leader = Leader::with_lags(&[1; 16]);
    leader.plan();
    for index in 0..12 {
        leader.claims[index].slot.on_read(1_024, RESPONSE / 2, false);
        (0..20).for_each(|_| leader.plan());
        assert!(index == 0 || leader.claims[15].slot.is_left_out(), "after {index} s");
    }
    leader.serve(0, 1);
    assert!(leader.claims.iter().all(|it| it.slot.is_open() && !it.slot.is_left_out()));
}
