//! Runs the budget against a model link in simulated time.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const MS: Duration = Duration::from_millis(1);
const PAGE: usize = 256 * 1024;
const WIDE: f64 = 10_000.0;

fn queue(index: u32) -> QueueId {
    QueueId::on_broker("t", "a", index)
}

struct Pull {
    member: usize,
    queue: QueueId,
    permit: Permit,
    sent: Instant,
    /// When the response has passed the link.
    arrives: Instant,
}

/// Members with 32 lagging queues each, whose responses pass one link in order.
struct Link {
    budgets: Vec<Budget>,
    pulls: VecDeque<Pull>,
    now: Instant,
    free_at: Instant,
    response_bytes: usize,
    /// Small requests to the proxy take one round trip, as if the link had fair queuing.
    has_proxy: bool,
}

#[derive(Debug)]
struct Measured {
    /// The share of the time in which the link was busy.
    utilization: f64,
    slowest: Duration,
    pulls_in_flight: usize,
    /// The number of responses of the member that has received the fewest.
    fewest_responses: usize,
}

fn lagging_member() -> Budget {
    let mut budget = Budget::new(TIMEOUT);
    for index in 0..32 {
        budget.request(queue(index), Line::Lagging);
    }
    budget
}

impl Link {
    fn new(members: usize, response_bytes: usize) -> Self {
        let budgets = (0..members).map(|_| lagging_member()).collect();
        let now = Instant::now();
        Self {
            budgets,
            pulls: VecDeque::new(),
            now,
            free_at: now,
            response_bytes,
            has_proxy: false,
        }
    }

    fn through_proxy(members: usize) -> Self {
        Self { has_proxy: true, ..Self::new(members, PAGE) }
    }

    fn run(&mut self, seconds: u32, megabits: f64, round_trip: Duration) -> Measured {
        let transfer = Duration::from_secs_f64(self.response_bytes as f64 * 8e-6 / megabits);
        let start = self.now;
        let mut busy = Duration::ZERO;
        let mut slowest = Duration::ZERO;
        let mut responses = vec![0; self.budgets.len()];
        loop {
            for (member, budget) in self.budgets.iter_mut().enumerate() {
                budget.set_proxy_round_trip(self.has_proxy.then_some(round_trip));
                while let Some((queue, line)) = budget.next_in_line() {
                    let permit = budget.take(line, Some(self.response_bytes));
                    self.free_at = self.free_at.max(self.now + round_trip) + transfer;
                    let arrives = self.free_at;
                    self.pulls.push_back(Pull { member, queue, permit, sent: self.now, arrives });
                    budget.request(queue, line);
                }
            }
            if self.now >= start + seconds * 1_000 * MS {
                let utilization = busy.div_duration_f64(self.now - start);
                let fewest_responses = responses.into_iter().min().unwrap();
                let pulls_in_flight = self.pulls.len();
                return Measured { utilization, slowest, pulls_in_flight, fewest_responses };
            }
            let pull = self.pulls.pop_front().unwrap();
            self.now = pull.arrives;
            let took = pull.arrives - pull.sent;
            let received = Transfer::Received { bytes: self.response_bytes, took };
            self.budgets[pull.member].release(pull.permit, received, self.now);
            assert!(self.budgets[pull.member].line_moved_at(pull.queue).is_some());
            responses[pull.member] += 1;
            busy += transfer;
            slowest = slowest.max(took);
        }
    }
}

#[test]
fn a_narrow_link_is_filled_and_no_response_nears_the_timeout() {
    for (members, megabits) in [(1, 6.0), (1, 10.0), (10, 60.0), (10, 100.0)] {
        for response_bytes in [PAGE, PAGE / 4, PAGE / 20] {
            let measured = Link::new(members, response_bytes).run(600, megabits, 30 * MS);
            let case = format!("{members} on {megabits} Mbit/s, {response_bytes} B: {measured:?}");
            assert!(measured.utilization > 0.95, "{case}");
            assert!(measured.slowest < TIMEOUT * 3 / 4, "{case}");
        }
    }
}

#[test]
fn no_member_starves_on_a_shared_link_to_a_proxy() {
    for (members, megabits) in [(3, 18.0), (5, 30.0), (10, 30.0), (10, 60.0), (10, 100.0)] {
        for seconds_between_joins in [0, 1, 2, 5] {
            let mut link = Link::through_proxy(1);
            for _ in 1..members {
                link.run(seconds_between_joins, megabits, 30 * MS);
                link.budgets.push(lagging_member());
            }
            link.run(30, megabits, 30 * MS);
            let measured = link.run(400, megabits, 30 * MS);
            let case = format!("{members} on {megabits}, {seconds_between_joins} s: {measured:?}");
            assert!(measured.fewest_responses >= 10 * 32, "no turn for each queue in 40 s: {case}");
            assert!(measured.utilization > 0.95, "{case}");
        }
    }
}

#[test]
fn a_distant_proxy_has_no_ceiling() {
    for (megabits, round_trip) in [(10.0, 1_500 * MS), (WIDE, 2_200 * MS)] {
        let direct = Link::new(1, PAGE).run(120, megabits, round_trip);
        let proxied = Link::through_proxy(1).run(120, megabits, round_trip);
        assert_eq!(proxied.fewest_responses, direct.fewest_responses, "{round_trip:?}");
    }
}

#[test]
fn the_budget_follows_a_link_that_narrows_and_widens() {
    let mut link = Link::new(1, PAGE);
    assert_eq!(link.run(5, WIDE, 30 * MS).pulls_in_flight, SLOTS_MAX / PULL_SLOTS_MAX);
    link.run(6, 6.0, 30 * MS);
    let narrow = link.run(60, 6.0, 30 * MS);
    assert!(narrow.utilization > 0.9 && narrow.slowest < 2_000 * MS, "{narrow:?}");
    assert_eq!(link.run(2, WIDE, 30 * MS).pulls_in_flight, SLOTS_MAX / PULL_SLOTS_MAX);
}

#[test]
fn a_distant_or_slow_broker_gets_the_whole_budget() {
    for response_bytes in [PAGE, 3_000] {
        let pulls_max = SLOTS_MAX / slots_for(response_bytes);
        let mut from_the_start = Link::new(1, response_bytes);
        assert_eq!(from_the_start.run(5, WIDE, 1_000 * MS).pulls_in_flight, pulls_max);
        let mut later = Link::new(1, response_bytes);
        later.run(1, WIDE, MS);
        assert_eq!(later.run(30, WIDE, 1_500 * MS).pulls_in_flight, pulls_max);
    }
}

#[test]
fn a_slow_moment_ends() {
    let mut link = Link::new(1, 12_000);
    link.run(1, WIDE, 10 * MS);
    assert!(link.run(20, WIDE, 4_000 * MS).pulls_in_flight < SLOTS_FIRST);
    assert!(link.budgets[0].is_slow(link.now));
    link.run(4, WIDE, 10 * MS);
    assert_eq!(link.run(1, WIDE, 10 * MS).pulls_in_flight, SLOTS_MAX);
    assert!(!link.budgets[0].is_slow(link.now + SLOW_LASTS));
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
    budget.release(live[0].1, Transfer::Received { bytes: 100, took: MS }, Instant::now());
    assert_eq!(indexes(&admit(&mut budget)), [11]);
}
