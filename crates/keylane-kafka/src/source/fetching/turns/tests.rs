//! Runs the turns against a model of three brokers and an engine.

use keylane_source::QueueId;

use super::super::slot::{MESSAGE_OVERHEAD, Slot};
use super::*;

const PREFETCH: usize = 16 << 20;
const MESSAGE: usize = 1 << 10;
/// What the engine takes of a partition before it pauses it.
const PORTION: usize = 64 * MESSAGE;
const STEP: Duration = Duration::from_millis(50);
const STEPS: usize = 400;

#[derive(Debug, Clone, Copy)]
struct Scenario {
    /// Those with a backlog. One more gets a message in each step.
    partitions: u32,
    /// The messages of a partition in a response, and by how much a buffer is compressed.
    response: usize,
    compression: usize,
    /// What the engine handles in a step.
    speed: usize,
    /// The engine never finishes a message of the first so many partitions.
    stuck: u32,
    /// The third leader returns nothing before this step.
    silent_until: usize,
    /// That is because of an open transaction, and not because it is down.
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
    /// By partition: what the engine has of it, and for how long it has lacked what is readable.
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
        let (turns, mut now) = (Turns::new(PREFETCH, Duration::ZERO), Instant::now());
        let [step, cursor, handled, discarded] = [0; 4];
        let mut model =
            Self { scenario, step, turns, claims, admitted, waited, cursor, handled, discarded };
        while model.step < STEPS {
            model.plan(now);
            *model.claims.last_mut().unwrap().lag.as_mut().unwrap() += 1;
            model.fetch();
            model.consume();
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
        self.turns.plan(&mut self.claims, now);
        let starves = self.claims.iter().any(|it| it.is_starving() && it.lag > Some(0));
        for claim in
            self.claims.iter_mut().filter(|it| it.memory < it.buffered / scenario.compression)
        {
            assert!(starves && before > FULL * PREFETCH, "needless discard: {scenario:?}");
            let kept = claim.memory * scenario.compression;
            self.discarded += std::mem::replace(&mut claim.buffered, kept) - kept;
        }
    }

    fn fetch(&mut self) {
        let (scenario, silent, mut total) = (self.scenario, self.silent_leader(), 0);
        for claim in self.claims.iter_mut().filter(|it| it.leader != silent) {
            let lag = claim.lag.as_mut().unwrap();
            if claim.slot.is_open() {
                let messages = scenario.response.min(*lag);
                (*lag, total) = (*lag - messages, total + messages);
                claim.buffered += messages * MESSAGE;
                claim.slot.on_read(messages, messages * MESSAGE, *lag == 0);
            } else if self.step.is_multiple_of(60) {
                claim.slot.on_readable();
            }
        }
        // The turns, a probe and the live message.
        let turns = scenario.response.max(PREFETCH / (MESSAGE + MESSAGE_OVERHEAD));
        assert!(total <= turns + scenario.response + 1, "{total} at once: {scenario:?}");
    }

    fn consume(&mut self) {
        let (scenario, silent, live) = (self.scenario, self.silent_leader(), self.claims.len() - 1);
        for (index, claim) in self.claims.iter_mut().enumerate() {
            let waits = claim.is_starving() && claim.leader != silent;
            self.waited[index] = if waits { self.waited[index] + STEP } else { Duration::ZERO };
            let limit = Duration::from_secs(if index == live { 0 } else { 12 });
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
        // A step has one round of turns, so 500 large responses would take 25 s.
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
    assert_eq!(model.discarded + memory(&model.claims), 100 * (SLOW.response * MESSAGE - PORTION));
}
