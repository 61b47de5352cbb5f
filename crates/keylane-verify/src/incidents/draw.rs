//! Generates a random scenario from a seed. The healthy load needs at most a quarter of the
//! workers.

use std::time::Duration;

use super::scenario::{
    Incident, MS, NEVER, Product, RECOVERY, SECOND, Scenario, Traffic, What, Who,
};
use crate::rig::Kind;
use crate::sim::random::Random;

/// The maximum number of workers that the healthy load may keep busy. It is a quarter of 16. A
/// blocking consumer has 16 threads, and the forwarder's initial concurrency is also 16.
const BUSY_WORKERS: f64 = 4.0;

impl Scenario {
    pub(super) fn draw(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let product = random.pick(&[Product::Service, Product::Forwarder]);
        let kind = match product {
            Product::Forwarder => {
                random.pick(&[Kind::AsyncEach, Kind::AsyncEach, Kind::AsyncBatches])
            }
            Product::Service => {
                random.pick(&[Kind::Each, Kind::Batches, Kind::AsyncEach, Kind::AsyncBatches])
            }
        };
        let latency = random.time(MS, 2 * SECOND);
        // Use a separate random generator, so that the seed's other random choices stay the same.
        let variant = &mut Random::new(seed ^ 0x313D);
        let is_instant =
            product == Product::Service && kind == Kind::AsyncEach && variant.chance(0.4);
        let latency = if is_instant { Duration::ZERO } else { latency };
        let rate: f64 = random.pick(&[0.5, 2.0, 2.0, 5.0, 5.0, 20.0]);
        let rate = rate.min(BUSY_WORKERS / latency.as_secs_f64());
        let mut scenario = Self {
            product,
            kind,
            queues: random.pick(&[1, 2, 4]),
            has_two_topics: false,
            has_route_by: false,
            has_metadata: random.chance(0.8),
            tenants: random.pick(&[0, 1, 5, 20, 20, 500, 10_000]),
            is_skewed: random.chance(0.7),
            mixes_batches: variant.chance(0.5),
            keys: random.pick(&[50, 200, 4_000]),
            traffic: Traffic::Uniform,
            rate,
            backlog: whole(rate * random.pick(&[0.0, 0.0, 10.0])),
            latency,
            length: Duration::ZERO,
            give_up_after: None,
            rebalance_every: None,
            has_decodable: false,
            lag: Duration::ZERO,
            options: None,
            incidents: Vec::new(),
        };
        for _ in 0..random.pick(&[1, 1, 2, 3]) {
            scenario.draw_incident(random);
        }
        // If an incident involves a barrier, drop all other incidents. A barrier would make its
        // whole queue wait for any message that another incident delays.
        if let Some(barrier) =
            scenario.incidents.iter().find(|it| it.what == What::Fatal { is_barrier: true })
        {
            scenario.incidents = vec![barrier.clone()];
        }
        if let [only] = &mut scenario.incidents[..]
            && scenario.has_metadata
            && variant.chance(0.5)
        {
            if only.what == What::CutOff {
                only.what = What::LongRebalance;
            } else if matches!(only.what, What::Fails | What::Unavailable(None)) {
                scenario.rebalance_every = Some(15 * SECOND);
            }
        }
        if let [Incident { what: What::Fails, who: Who::All, time }] = &scenario.incidents[..]
            && scenario.has_metadata
            && variant.chance(0.7)
        {
            let flaky = time.start..time.start + variant.time(SECOND, 8 * SECOND);
            scenario.make_outage_gradual(flaky, variant.pick(&[7, 15, 25]) * SECOND);
        }
        scenario.vary_refusals(&mut Random::new(seed ^ 0x0DEC));
        scenario.vary_topics(&mut Random::new(seed ^ 0x0707));
        scenario.length = scenario.last_end() + RECOVERY + 20 * SECOND;
        scenario
    }

    /// Returns when the last incident ends. One that never does counts as lasting 20 s.
    fn last_end(&self) -> Duration {
        let ends = self.incidents.iter().map(|incident| match incident.time.end {
            NEVER => incident.time.start + 20 * SECOND,
            end => end,
        });
        ends.max().unwrap_or_default()
    }

    /// Draws what decides the fate of malformed and rejected messages.
    fn vary_refusals(&mut self, random: &mut Random) {
        self.has_decodable = random.chance(0.7);
        if self.queues > 1 && random.chance(0.4) {
            self.lag = random.pick(&[10, 3_600]) * SECOND;
        }
        for incident in self.incidents.iter_mut().filter(|incident| incident.who == Who::All) {
            let others = match incident.what {
                What::Undecodable => [What::LacksColumn, What::Invalid { is_rejected: false }],
                What::Rejects => [What::LacksColumn, What::Invalid { is_rejected: true }],
                _ => continue,
            };
            if random.chance(0.6) {
                incident.what = random.pick(&others);
            }
        }
    }

    /// Draws whether there are two topics, and whether a lone outage affects only one of them. Such
    /// an outage outlasts `give_up_after`.
    fn vary_topics(&mut self, random: &mut Random) {
        self.has_two_topics = self.queues > 1 && random.chance(0.4);
        if let [only] = &mut self.incidents[..]
            && matches!(only.what, What::Fails | What::Unavailable(None))
            && only.who == Who::All
            && self.has_two_topics
            && self.rate >= 2.0
        {
            only.who = Who::OtherTopic;
            only.time.end = only.time.start + 90 * SECOND;
            self.options = Some(|config| config.failure.give_up_after = Some(45 * SECOND));
        }
    }

    fn draw_incident(&mut self, random: &mut Random) {
        let start = random.time(SECOND, 30 * SECOND);
        let time = start..start + random.time(2 * SECOND, 40 * SECOND);
        let retry_after = random.time(SECOND, 20 * SECOND);
        let hangs = What::Hangs(random.pick(&[15, 30]) * SECOND);
        let unavailable =
            What::Unavailable(random.pick(&[None, Some(retry_after), Some(3_600 * SECOND)]));
        let (what, who) = match random.below(10) {
            0..4 if self.tenants >= 5 => return self.draw_for_tenants(time, random),
            0..5 => {
                let is_batched = matches!(self.kind, Kind::Batches | Kind::AsyncBatches);
                // Fail instead of hanging: a hung key would delay its whole batch, or occupy a
                // thread.
                let hangs = if is_batched || !self.is_async() { What::Fails } else { hangs };
                random.pick(&[
                    (What::Fails, &Who::Keys(50)),
                    (hangs, &Who::Keys(50)),
                    (unavailable, &Who::Keys(50)),
                    (unavailable, &Who::Calls(3)),
                    (What::Undecodable, &Who::Messages(3)),
                    (What::Undecodable, &Who::Messages(20)),
                ])
            }
            5..8 => {
                let all = [
                    What::Fails,
                    hangs,
                    unavailable,
                    What::Rejects,
                    What::Undecodable,
                    What::Pause,
                ];
                (random.pick(&all), &Who::All)
            }
            _ => return self.draw_for_process(start, random),
        };
        self.incidents.push(Incident { what, who: who.clone(), time });
    }

    fn draw_for_tenants(&mut self, mut time: std::ops::Range<Duration>, random: &mut Random) {
        let count = random.pick(&[1, 1, 3, 20]).min(self.tenants / 5);
        let first = random.pick(&[0, 1, self.tenants / 2]);
        let retry_after = random.time(SECOND, 20 * SECOND);
        let hangs = What::Hangs(random.pick(&[15, 30]) * SECOND);
        let what = random.pick(&[
            What::Fails,
            What::Fails,
            hangs,
            hangs,
            What::Slow((10 * self.latency).clamp(3 * SECOND, 20 * SECOND)),
            What::Throttles(retry_after),
            What::Unavailable(None),
            What::Unavailable(Some(retry_after)),
            What::Floods(whole(40.0 / self.latency.as_secs_f64()).min(1_000)),
            What::Ruled,
        ]);
        let may_stay = match what {
            // With a longer delay between probes, the run would have to be longer.
            What::Unavailable(Some(delay)) => delay < 5 * SECOND,
            what => matches!(what, What::Fails | What::Unavailable(None)),
        };
        if may_stay && self.incidents.is_empty() && random.chance(0.4) {
            time.end = NEVER;
            self.give_up_after = Some(45 * SECOND);
        }
        self.incidents.push(Incident { what, who: Who::Tenants(first..first + count), time });
    }

    fn draw_for_process(&mut self, start: Duration, random: &mut Random) {
        match random.below(5) {
            0 if !self.has(|incident| matches!(incident.what, What::Fatal { .. })) => {
                let what = What::Fatal { is_barrier: random.chance(0.2) };
                // Leave enough time for crash isolation, which waits for up to a hundred call
                // durations before it blames a message.
                let lasts = 45 * SECOND + (100 * self.latency).min(120 * SECOND);
                self.incidents.push(Incident { what, who: Who::All, time: start..start + lasts });
            }
            1 if self.has_metadata => {
                let time = start..start + random.pick(&[20, 55]) * SECOND;
                self.incidents.push(Incident { what: What::CutOff, who: Who::All, time });
            }
            number => {
                let what = if number < 3 { What::Kill } else { What::Handover };
                let mut at = start;
                for _ in 0..random.between(1, 5) {
                    self.incidents.push(Incident::at(what, at));
                    at += SECOND + random.time(MS, 15 * SECOND);
                }
            }
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the numbers are small")]
pub(super) fn whole(number: f64) -> u32 {
    number as u32
}
