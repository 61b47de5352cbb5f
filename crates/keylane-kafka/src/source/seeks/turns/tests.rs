use super::*;

const FAR: Option<u64> = Some(1_000_000);
/// Two responses fit the budget.
const DENSE: Density = Density::Compressed { per_fetch: 15_000 };

struct Rig {
    turns: Turns,
    claims: Vec<Claim>,
    now: Instant,
    is_reading: bool,
    sampled: Option<u32>,
}

impl Rig {
    fn new(lags: &[Option<u64>]) -> Self {
        let now = Instant::now();
        let claim = |(index, &lag)| Claim {
            queue: QueueId::new("t", index),
            leader: Some(1),
            position: Position::ZERO,
            lag,
            is_wanted: true,
            turn: Turn::Waiting { since: now },
        };
        let claims = (0..).zip(lags).map(claim).collect();
        Self { turns: Turns::default(), claims, now, is_reading: true, sampled: None }
    }

    fn sampled(lags: &[Option<u64>], density: Density) -> Self {
        let mut rig = Self::new(lags);
        rig.read(&[0]);
        rig.turns.on_sample(rig.claims[0].queue, density, rig.now);
        rig
    }

    fn read(&mut self, partitions: &[usize]) {
        for index in partitions {
            let claim = &mut self.claims[*index];
            claim.position = Position::new(claim.position.get() + 1).unwrap();
            self.turns.on_read(claim.queue, 1, 700);
        }
    }

    /// The partitions that fetch after this many further seconds.
    fn after(&mut self, seconds: u64) -> Vec<usize> {
        self.now += Duration::from_secs(seconds);
        let sampled = self.turns.plan(&mut self.claims, 16 << 20, self.is_reading, self.now);
        self.sampled = sampled.first().map(|claim| claim.queue.index());
        (0..self.claims.len()).filter(|index| !self.claims[*index].turn.is_waiting()).collect()
    }
}

#[test]
fn a_small_backlog_needs_no_sample() {
    let mut rig = Rig::new(&[Some(1_000); 4]);
    assert_eq!(rig.after(0), [0, 1]);
    rig.read(&[0]);
    assert_eq!((rig.after(0), rig.sampled), (vec![0, 1, 2, 3], None));
}

#[test]
fn an_uncompressed_topic_takes_no_turns_even_after_a_failed_sample() {
    let mut rig = Rig::new(&[FAR, Some(2_000_000), FAR]);
    assert_eq!(rig.after(0), [0, 2]);
    rig.read(&[0]);
    assert_eq!((rig.after(0), rig.sampled), (vec![], Some(1)));
    for density in [Density::Uncompressed, Density::Unknown] {
        rig.turns.on_sample(rig.claims[1].queue, density, rig.now);
        assert_eq!((rig.after(0), rig.sampled), (vec![0, 1, 2], None));
        rig.read(&[0, 1, 2]);
        assert_eq!((rig.after(60), rig.sampled), (vec![0, 1, 2], Some(1)));
    }
}

#[test]
fn lagging_partitions_take_turns_beside_those_that_keep_up() {
    let mut rig = Rig::sampled(&[FAR, FAR, FAR, FAR, FAR, Some(0), Some(50)], DENSE);
    for running in [[0, 1, 5, 6], [2, 3, 5, 6], [0, 4, 5, 6], [1, 2, 5, 6]] {
        assert_eq!(rig.after(1), running);
        assert_eq!(rig.after(2), running, "a turn lasts until it has brought something");
        rig.read(&running);
        assert_eq!(rig.after(0), running);
    }
}

#[test]
fn one_partition_fetches_whatever_it_costs() {
    for density in [Density::Unknown, Density::Compressed { per_fetch: u64::MAX }] {
        assert_eq!(Rig::sampled(&[Some(u64::MAX); 3], density).after(0), [0]);
    }
}

#[test]
fn a_backlog_that_builds_up_later_starts_the_turns() {
    let mut rig = Rig::sampled(&[Some(0); 4], DENSE);
    assert_eq!(rig.after(0), [0, 1, 2, 3]);
    rig.claims.iter_mut().for_each(|claim| (claim.lag, claim.is_wanted) = (FAR, false));
    assert_eq!(rig.after(30), [0, 1]);
    rig.claims[3].is_wanted = true;
    assert_eq!(rig.after(0), [0, 3]);
}

#[test]
fn an_unresponsive_leader_delays_others_only_briefly() {
    let mut rig = Rig::sampled(&[FAR, FAR, FAR, None, FAR], DENSE);
    rig.claims[4].leader = Some(2);
    assert_eq!(rig.after(0), [0, 1]);
    assert_eq!(rig.after(3), [0, 1, 3, 4]);
    assert_eq!(rig.after(30), [0, 1, 2, 3, 4]);
}

#[test]
fn backpressure_is_not_taken_for_an_unresponsive_leader() {
    let mut rig = Rig::sampled(&[FAR; 3], DENSE);
    (rig.is_reading, rig.claims[2].leader) = (false, Some(2));
    (0..10).for_each(|_| assert_eq!(rig.after(1), [0, 1]));
}

#[test]
fn the_densest_sample_counts_until_the_catch_up_ends() {
    let mut rig = Rig::sampled(&[FAR; 3], DENSE);
    let (sparse, plain) = (Density::Compressed { per_fetch: 1 }, Density::Uncompressed);
    rig.is_reading = false;
    for (seconds, density, running) in [(61, plain, 2), (61, sparse, 2), (300, plain, 3)] {
        (0..seconds).for_each(|_| _ = rig.after(1));
        rig.turns.on_sample(rig.claims[0].queue, density, rig.now);
        assert_eq!(rig.after(0).len(), running);
    }
}

#[test]
fn one_partition_of_each_leader_fetches_while_ends_are_unknown() {
    let mut rig = Rig::new(&[None; 4]);
    rig.claims[3].leader = Some(2);
    assert!(rig.after(0).is_empty());
    assert_eq!(rig.after(3), [0, 3]);
    assert_eq!(rig.after(29), [0, 3]);
    assert_eq!(rig.after(1), [1, 3]);
    rig.claims[1].lag = Some(0);
    assert_eq!(rig.after(0), [1, 2, 3]);
    rig.claims[1].lag = None;
    assert_eq!(rig.after(0), [1, 3]);
}

#[test]
fn a_slow_sample_pauses_briefly_and_a_failed_one_is_retried_with_backoff() {
    let mut rig = Rig::new(&[FAR; 3]);
    rig.read(&[0]);
    assert!(rig.after(0).is_empty());
    assert_eq!(rig.after(1), [0]);
    for backoff in [2, 4, 8, 16, 32, 60] {
        rig.turns.on_sample(rig.claims[0].queue, Density::Unknown, rig.now);
        for second in 1..=backoff {
            rig.read(&[0, 1, 2]);
            rig.after(1);
            assert_eq!(rig.sampled.is_some(), second == backoff);
        }
    }
}

#[test]
fn topics_are_sampled_together() {
    let mut rig = Rig::new(&[FAR; 3]);
    rig.claims[2].queue = QueueId::new("u", 0);
    rig.read(&[0, 2]);
    assert_eq!(rig.turns.plan(&mut rig.claims, 16 << 20, true, rig.now).len(), 2);
}

#[test]
fn a_paused_partition_yields_once_it_is_no_longer_read() {
    let mut rig = Rig::sampled(&[FAR; 3], DENSE);
    assert_eq!(rig.after(0), [0, 1]);
    rig.claims[0].is_wanted = false;
    for _ in 0..3 {
        rig.read(&[0, 1]);
        assert_eq!(rig.after(0), [0, 1]);
        rig.now += UNUSED_MAX;
    }
    assert_eq!(rig.after(0), [1, 2]);
}

#[test]
fn a_sudden_backlog_waits_for_the_first_sample() {
    let mut rig = Rig::new(&[Some(0); 3]);
    rig.after(0);
    rig.read(&[0, 1, 2]);
    assert_eq!(rig.after(0), [0, 1, 2]);
    rig.claims.iter_mut().for_each(|claim| claim.lag = FAR);
    assert!(rig.after(2).is_empty());
}
