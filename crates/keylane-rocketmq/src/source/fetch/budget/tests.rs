//! Runs the budget against a model link in simulated time.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const MS: Duration = Duration::from_millis(1);
const PAGE: usize = 256 * 1024;
const WIDE: f64 = 10_000.0;

fn queue(index: u32) -> QueueId {
    QueueId::on_broker("t", "a", index)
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
    let quick = Received { bytes: 100, sent, ended: sent + MS, transfer_time: Duration::ZERO };
    budget.release(live[0].1, Transfer::Received(quick), sent + MS);
    assert_eq!(indexes(&admit(&mut budget)), [11]);
}
