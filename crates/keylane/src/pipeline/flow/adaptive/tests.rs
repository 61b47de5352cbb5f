//! Tests the adaptive limit under an endless backlog, in rounds of calls that start together.

use super::*;
use crate::time::Clock;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the limit of each round. `call_time` gets the round, its limit and the call's index.
fn limits(rounds: usize, call_time: impl Fn(usize, usize, usize) -> Duration) -> Vec<usize> {
    limits_with(None, rounds, call_time)
}

fn limits_with(
    call_timeout: Option<Duration>,
    rounds: usize,
    call_time: impl Fn(usize, usize, usize) -> Duration,
) -> Vec<usize> {
    let (start, evidence) = (Clock.now(), &SuccessHistory::default());
    let (mut adaptive, mut now) =
        (AdaptiveLimit::new(Bounds { initial: 16, max: 512, call_timeout }, false, start), start);
    let round = |round| {
        let (concurrency, started) = (adaptive.limit(), now);
        let mut times: Vec<_> =
            (0..concurrency).map(|it| call_time(round, concurrency, it)).collect();
        times.sort_unstable();
        for took in times {
            now = started + took;
            let sample = Sample { started, took, has_timed_out: false, succeeded: 1, concurrency };
            adaptive.record(sample, evidence, now - start);
        }
        adaptive.scan(&[], evidence, Demand::Waiting, SECOND, (now, now - start));
        concurrency
    };
    (0..rounds).map(round).collect()
}

fn at_pool(size: usize, limit: usize) -> Duration {
    SECOND.mul_f64(limit.max(size) as f64 / size as f64)
}

#[test]
fn neither_a_varying_share_of_fast_calls_nor_a_slow_job_ends_the_doubling() {
    let mixed = |round, _, call| if call % 8 < 3 - round % 3 { SECOND / 100 } else { SECOND };
    assert_eq!(limits(6, mixed), [16, 32, 64, 128, 256, 512]);
    let job = |round, _, _| if round < 2 { SECOND / 20 } else { 2 * SECOND };
    assert_eq!(limits(6, job), [16, 32, 64, 128, 256, 512]);
}

#[test]
fn a_limit_that_does_not_lower_latency_is_restored_after_one_step() {
    let slows_twice = |round: usize, _, _| [1, 1, 3, 9][round.min(3)] * SECOND;
    assert_eq!(limits(8, slows_twice), [16, 32, 64, 128, 32, 128, 256, 512]);
}

#[test]
fn it_settles_near_the_size_of_a_pool_and_doubles_again_when_the_pool_grows() {
    let all = limits(330, |round, limit, _| at_pool(if round < 200 { 40 } else { 1_000 }, limit));
    let trials = all[20..200].iter().filter(|limit| **limit < 30).count();
    assert!(trials <= 8 && all[20..200].iter().all(|limit| *limit < 60), "{all:?}");
    assert!(all[200..].contains(&512), "{all:?}");
}

#[test]
fn an_overload_is_repeated_only_after_a_single_fall_and_then_not_in_full() {
    let peaks = |pool| {
        let all = limits(30, |_, limit, _| at_pool(pool, limit));
        let peaks = all.windows(3).filter(|it| it[1] >= 3 * it[2] && it[1] >= 2 * pool);
        Vec::from_iter(peaks.map(|it| it[1]))
    };
    assert_eq!(peaks(4), [64]);
    assert_eq!(peaks(32), [128, 64]);
}

#[test]
fn a_scheduled_trial_finds_a_pool_that_has_shrunk_while_the_wave_tracked_it() {
    let all = limits(120, |round, limit, _| at_pool(if round < 100 { 100 } else { 10 }, limit));
    assert!(all[112..].iter().all(|limit| *limit < 20), "{all:?}");
}

#[test]
fn the_limit_does_not_double_into_timeouts() {
    let collapsing = |_, limit: usize, _| SECOND.mul_f64((limit.max(8) as f64 / 8.0).powi(2));
    assert_eq!(limits_with(Some(30 * SECOND), 3, collapsing), [16, 32, 8]);
    assert_eq!(limits_with(Some(300 * SECOND), 3, collapsing), [16, 32, 64]);
}
