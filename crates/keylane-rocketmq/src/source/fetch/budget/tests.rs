//! Runs the budget against a model link in simulated time.

use super::model::{Model, Setting, TIMEOUT};
use super::*;

const MS: Duration = Duration::from_millis(1);
const WIDE: u32 = 10_000;
const LEASE: Duration = Duration::from_secs(30);
/// Full responses from 32 lagging queues.
const BACKLOG: Setting = Setting {
    megabits: WIDE,
    round_trip: Duration::from_millis(30),
    slow_tenths: 0,
    message_bytes: 8_192,
    queues: 32,
    is_burst: false,
    has_proxy: false,
};

fn queue(index: u32) -> QueueId {
    QueueId::on_broker("t", "a", index)
}

/// Returns each combination of link, broker, messages, queues and load.
fn grid(has_proxy: bool) -> Vec<Setting> {
    fn vary<T: Copy>(grid: &mut Vec<Setting>, values: &[T], set: fn(&mut Setting, T)) {
        for mut setting in std::mem::take(grid) {
            for value in values {
                set(&mut setting, *value);
                grid.push(setting);
            }
        }
    }
    let mut grid = vec![Setting { has_proxy, ..BACKLOG }];
    vary(&mut grid, &[10, 100, WIDE], |cell, megabits| cell.megabits = megabits);
    vary(&mut grid, &[30, 1_000], |cell, millis| cell.round_trip = millis * MS);
    vary(&mut grid, &[0, 2, 8], |cell, tenths| cell.slow_tenths = tenths);
    vary(&mut grid, &[200, 8_192, 1_000_000], |cell, bytes| cell.message_bytes = bytes);
    vary(&mut grid, &[4, 96], |cell, queues| cell.queues = queues);
    vary(&mut grid, &[false, true], |cell, is_burst| cell.is_burst = is_burst);
    grid
}

/// Returns the throughput after a warm-up, and asserts that every lease was renewed in time.
fn steady_throughput(setting: Setting, members: usize, rounds: usize, is_unlimited: bool) -> f64 {
    let mut model = Model::new(setting, members);
    model.is_unlimited = is_unlimited;
    model.run_responses(rounds * setting.pulls_max() / 2);
    let measured = model.run_responses(rounds * setting.pulls_max());
    let waited = model.longest_without_renewal();
    assert!(is_unlimited || waited < LEASE, "{members} of {setting:?}: no renewal for {waited:?}");
    measured.bytes_per_second
}

/// Compares with one pull per queue at a time, as far as the memory bound allows that many.
fn assert_locks_and_throughput(has_proxy: bool, members: usize) {
    /// Leaves room for the budget's oscillation around a full link.
    const SHARE_MIN: f64 = 0.95;
    let mut misses = Vec::new();
    for setting in grid(has_proxy) {
        let in_flight = (members * setting.pulls_max() * setting.response_bytes()) as f64;
        let ideal = setting.bytes_per_second().min(in_flight / setting.response_seconds());
        // A short run suffices where it comes close to what no client can exceed.
        if steady_throughput(setting, members, 3, false) >= SHARE_MIN * ideal {
            continue;
        }
        let rounds = (1_500 / members / setting.pulls_max()).max(10);
        let throughput = steady_throughput(setting, members, rounds, false);
        if throughput < SHARE_MIN * ideal {
            let share = throughput / steady_throughput(setting, members, rounds, true);
            if share < SHARE_MIN {
                misses.push(format!("{share:.2} with {setting:?}"));
            }
        }
    }
    assert!(misses.is_empty(), "{}", misses.join("\n"));
}

#[test]
fn one_member_keeps_its_locks_and_throughput() {
    assert_locks_and_throughput(false, 1);
    assert_locks_and_throughput(true, 1);
}

#[test]
fn ten_members_keep_their_locks_and_throughput() {
    assert_locks_and_throughput(false, 10);
}

#[test]
fn ten_members_keep_their_locks_and_throughput_through_a_proxy() {
    assert_locks_and_throughput(true, 10);
}

#[test]
fn a_narrow_link_is_filled_and_responses_stay_within_the_timeout() {
    for (members, megabits) in [(1, 6), (1, 10), (10, 60), (10, 100)] {
        for message_bytes in [8_192, 2_048, 400] {
            let setting = Setting { megabits, message_bytes, ..BACKLOG };
            let mut model = Model::new(setting, members);
            let start = model.run_for(30);
            assert!(start.slowest_pull < TIMEOUT, "{members} of {setting:?}: {start:?}");
            let measured = model.run_for(30);
            let case = format!("{members} of {setting:?}: {measured:?}");
            assert!(measured.bytes_per_second > 0.95 * setting.bytes_per_second(), "{case}");
            assert!(measured.slowest_pull < TIMEOUT * 3 / 4, "{case}");
        }
    }
}

#[test]
fn no_member_starves_on_a_shared_link_to_a_proxy() {
    for (members, megabits) in [(3, 18), (5, 30), (10, 30), (10, 60), (10, 100)] {
        for seconds_between_joins in [0, 1, 2, 5] {
            let setting = Setting { megabits, has_proxy: true, ..BACKLOG };
            let mut model = Model::new(setting, 1);
            for _ in 1..members {
                model.run_for(seconds_between_joins);
                model.join();
            }
            model.run_for(30);
            let measured = model.run_for(120);
            let case = format!("{members} on {megabits}, {seconds_between_joins} s: {measured:?}");
            assert!(measured.fewest_responses >= 3 * 32, "no turn for each queue in 40 s: {case}");
            assert!(measured.bytes_per_second > 0.95 * setting.bytes_per_second(), "{case}");
        }
    }
}

#[test]
fn the_budget_follows_a_link_that_narrows_and_widens() {
    for has_proxy in [false, true] {
        let mut model = Model::new(Setting { has_proxy, ..BACKLOG }, 1);
        model.run_for(1);
        assert_eq!(model.budget().used, SLOTS_MAX);
        model.setting.megabits = 6;
        model.run_for(20);
        let narrow = model.run_for(60);
        assert!(narrow.bytes_per_second > 0.95 * model.setting.bytes_per_second(), "{narrow:?}");
        assert!(narrow.slowest_pull < TIMEOUT / 2, "{narrow:?}");
        model.setting.megabits = WIDE;
        model.run_for(2);
        assert_eq!(model.budget().used, SLOTS_MAX);
    }
}

#[test]
fn a_distant_or_slow_broker_gets_the_whole_budget() {
    for (has_proxy, message_bytes) in [(false, 8_192), (false, 100), (true, 8_192), (true, 100)] {
        for (millis, slow_tenths) in [(1_000, 0), (4_000, 0), (30, 8), (30, 10)] {
            let near = Setting { has_proxy, message_bytes, queues: 96, ..BACKLOG };
            let slow = Setting { round_trip: millis * MS, slow_tenths, ..near };
            for first in [near, slow] {
                let mut model = Model::new(first, 1);
                model.run_for(1);
                model.setting = slow;
                model.run_for(20);
                assert_eq!(model.budget().used, SLOTS_MAX, "{slow:?}");
            }
        }
    }
}

#[test]
fn a_slow_moment_ends() {
    let mut model = Model::new(Setting { megabits: 6, ..BACKLOG }, 1);
    model.run_for(20);
    let budget = model.budget();
    assert!(budget.is_slow(model.now()) && !budget.is_slow(model.now() + SLOW_LASTS));
    assert!(budget.line_moved_at(budget.lagging[0]).is_some());
}

/// Sends a pull of unknown size for each queue whose turn it is.
fn admit(budget: &mut Budget) -> Vec<(u32, Permit)> {
    let next =
        || budget.next_in_line().map(|(queue, line)| (queue.index(), budget.take(line, None)));
    std::iter::from_fn(next).collect()
}

fn indexes(admitted: &[(u32, Permit)]) -> Vec<u32> {
    admitted.iter().map(|(index, _)| *index).collect()
}

#[test]
fn an_idle_link_raises_the_budget_unless_pulls_wait_for_connections() {
    for (lacks_connections, expected) in [(false, 20), (true, 14)] {
        let mut budget = Budget::new(TIMEOUT);
        for index in 0..8 {
            budget.request(queue(index), Line::Lagging);
        }
        let permit = admit(&mut budget)[0].1;
        let sent = Instant::now();
        let ended = sent + 2_000 * MS;
        let transfer_time = Duration::ZERO;
        let slow =
            Received { bytes: RESPONSE_BYTES, sent, ended, transfer_time, lacks_connections };
        budget.release(permit, Transfer::Received(slow), ended);
        assert_eq!(budget.limit, expected);
    }
}

#[test]
fn the_lines_alternate_and_a_queue_waits_in_them_once() {
    let mut budget = Budget::new(TIMEOUT);
    for index in [0, 1, 1, 2, 3] {
        budget.request(queue(index), Line::Lagging);
    }
    for index in [10, 11, 12, 0] {
        budget.request(queue(index), Line::Live);
    }
    let admitted = admit(&mut budget);
    assert_eq!(indexes(&admitted), [10, 0, 11, 1]);
    for (_, permit) in admitted {
        budget.release(permit, Transfer::None, Instant::now());
    }
    assert_eq!(indexes(&admit(&mut budget)), [12, 2, 3]);
}

#[test]
fn one_live_pull_need_not_wait_for_the_backlog() {
    let mut budget = Budget::new(TIMEOUT);
    for index in 0..8 {
        budget.request(queue(index), Line::Lagging);
    }
    assert_eq!(indexes(&admit(&mut budget)), [0, 1, 2, 3]);
    budget.request(queue(10), Line::Live);
    budget.request(queue(11), Line::Live);
    let live = admit(&mut budget);
    assert_eq!(indexes(&live), [10]);
    // Its quick response says nothing about the large ones, so the budget does not grow.
    let sent = Instant::now();
    let quick = Received {
        bytes: 100,
        sent,
        ended: sent + MS,
        transfer_time: Duration::ZERO,
        lacks_connections: false,
    };
    budget.release(live[0].1, Transfer::Received(quick), sent + MS);
    assert_eq!(indexes(&admit(&mut budget)), [11]);
}
