//! Decides where and when each partition fetches. A state machine without clock or I/O.
//!
//! The shared queue is first in, first out, and librdkafka decompresses a whole response at once. So it
//! takes only backlogs that fit the prefetch limit together, or that a fast engine empties at once.
//!
//! Every other partition takes turns on the catch-up client. **A turn is one response. It starts when
//! the partition has used up most of its messages, and the response fits the budget.** Responses are
//! sized so that every partition can hold one. If the producers' batches are too large for that,
//! partitions wait in line, and messages are discarded only once one of them has waited for
//! [`PATIENCE`].

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::pace::Pace;
use super::responses::Wire;
use super::sizes::Sizes;

/// How long a partition waits for its end offset, for its topic's message size, or for the budget that
/// other partitions hold, whether in messages or in a turn that brings nothing.
const PATIENCE: Duration = Duration::from_secs(3);
/// How many partitions may use the shared queue to find the message size of their topics.
const SCOUTS: usize = 2;
/// The fetch size until a response shows the compression.
const FETCH_SIZE_FIRST: u64 = 64 << 10;
/// Twice the Java producer's default batch. A response usually ends with a part of a batch, which is
/// fetched again.
const FETCH_SIZE_MIN: u64 = 32 << 10;

/// How a partition fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Continuously, on the group's client.
    Shared,
    /// Not now. The engine has wanted its messages since then.
    Waiting { since: Instant },
    /// One response, on the catch-up client.
    Turn { since: Instant, reserved: u64 },
}

/// A partition that fetches, or has a seek to carry out.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) queue: QueueId,
    pub(super) leader: Option<i32>,
    /// The offsets up to the high watermark. `None` while that is unknown.
    pub(super) lag: Option<u64>,
    /// Whether an open transaction hides all of the lag.
    pub(super) is_blocked: bool,
    pub(super) is_paused: bool,
    /// The weight of its buffered messages. A plan lowers it to discard the newest ones.
    pub(super) held: u64,
    pub(super) route: Route,
}

impl Claim {
    fn is_wanted(&self) -> bool {
        !self.is_paused && self.held == 0
    }

    fn is_waiting(&self) -> bool {
        matches!(self.route, Route::Waiting { .. })
    }

    fn is_overdue(&self, now: Instant) -> bool {
        matches!(self.route, Route::Waiting { since } if now >= since + PATIENCE)
    }
}

/// What a plan needs to know beside the claims.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    /// The limit of the shared queue. The catch-up client's budget is twice as large.
    pub(super) prefetch: u64,
    /// The configured limit of one partition in a response.
    pub(super) fetch_size_max: u64,
    /// Whether the member has one partition, which has nothing to delay.
    pub(super) is_alone: bool,
    /// Since when a partition has waited for the shared queue, which was never empty meanwhile.
    pub(super) backed_up_since: Option<Instant>,
    pub(super) now: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    pub(super) sizes: Sizes,
    pace: Pace,
    /// The catch-up client's limit for one partition. `None` until a partition has a turn.
    fetch_size: Option<u64>,
    /// The weight that the engine has taken since the budget was last a quarter full.
    taken_at_once: u64,
}

impl Turns {
    pub(super) fn fetch_size(&self) -> Option<u64> {
        self.fetch_size
    }

    pub(super) fn on_delivered(&mut self, weight: u64) {
        self.pace.on_delivered(weight);
        self.taken_at_once += weight;
    }

    /// Records the messages of a turn. Without `wire`, the response counts as full and compressed.
    pub(super) fn on_response(
        &mut self,
        queue: QueueId,
        weight: u64,
        wire: Option<Wire>,
        now: Instant,
    ) {
        let Some(fetch_size) = self.fetch_size.filter(|_| weight > 0) else { return };
        let wire = wire.unwrap_or(Wire { bytes: fetch_size, is_compressed: true });
        self.sizes.on_response(queue.topic(), weight, wire, fetch_size, now);
    }

    /// Updates each claim's route and what it holds, and the fetch size. A new size needs a new client,
    /// so it restarts the running turns.
    pub(super) fn plan(&mut self, claims: &mut [Claim], conditions: Conditions) {
        claims.sort_by_cached_key(|claim| (self.volume(claim), claim.queue));
        self.choose_routes(claims, conditions);
        let mut lagging: Vec<_> =
            claims.iter_mut().filter(|it| it.route != Route::Shared).collect();
        if lagging.is_empty() {
            (self.fetch_size, self.taken_at_once) = (None, 0);
            return;
        }
        let fetch_size = self.choose_fetch_size(&lagging, conditions);
        self.start_turns(&mut lagging, fetch_size, conditions);
        let has_turn = lagging.iter().any(|claim| !claim.is_waiting());
        self.fetch_size = (has_turn || self.fetch_size.is_some()).then_some(fetch_size);
    }

    /// The weight of all its messages, fetched or not.
    fn volume(&self, claim: &Claim) -> u64 {
        self.sizes.volume(claim.queue.topic(), claim.lag.unwrap_or(0)).saturating_add(claim.held)
    }

    /// Takes claims in ascending order of volume.
    fn choose_routes(&mut self, claims: &mut [Claim], conditions: Conditions) {
        let Conditions { prefetch, is_alone, now, .. } = conditions;
        let is_congested = self.pace.update(prefetch, conditions.backed_up_since, now);
        // Leaving discards what librdkafka has prefetched, so a partition stays longer than it may join.
        let limit = if is_congested { prefetch } else { 2 * prefetch };
        let mut sum = 0_u64;
        let large = claims.iter().filter(|claim| {
            sum = sum.saturating_add(self.volume(claim));
            sum > prefetch
        });
        let is_only_large = large.count() == 1;
        let (mut total, mut scouts) = (0_u64, 0);
        let (shared, others): (Vec<_>, Vec<_>) =
            claims.iter_mut().partition(|claim| claim.route == Route::Shared);
        for claim in shared.into_iter().chain(others) {
            let (topic, is_shared) = (claim.queue.topic(), claim.route == Route::Shared);
            let may_join = match claim.route {
                Route::Shared => true,
                Route::Waiting { .. } => claim.held == 0 && (claim.lag.is_some() || is_alone),
                Route::Turn { since, .. } => claim.lag.is_some() && now >= since + PATIENCE,
            };
            if !may_join {
                continue;
            }
            let volume = self.volume(claim);
            let is_plain = self.sizes.density(topic, now).is_some_and(|it| !it.is_compressed);
            let is_read = is_shared || claim.is_wanted();
            if volume == 0
                || total.saturating_add(volume) <= if is_shared { limit } else { prefetch }
            {
                total += volume;
            } else if is_read && self.sizes.message(topic).is_none() && scouts < SCOUTS {
                scouts += 1;
            } else if !(is_alone || (is_read && self.pace.is_fast() && (is_plain || is_only_large)))
            {
                if is_shared {
                    claim.route = Route::Waiting { since: now };
                }
                continue;
            }
            claim.route = Route::Shared;
        }
    }

    /// Aims at responses of an equal share of the budget. It changes only by a wide margin.
    fn choose_fetch_size(&mut self, lagging: &[&mut Claim], conditions: Conditions) -> u64 {
        let Conditions { prefetch, fetch_size_max, now, .. } = conditions;
        let (budget, current) = (2 * prefetch, self.fetch_size.unwrap_or(FETCH_SIZE_FIRST));
        if lagging.iter().map(|claim| claim.held).sum::<u64>() > budget / 4 {
            self.taken_at_once = 0;
        }
        let (mut expansion, mut has_large_batches) = (0_f64, false);
        for density in lagging.iter().filter_map(|it| self.sizes.density(it.queue.topic(), now)) {
            expansion = expansion.max(density.expansion);
            has_large_batches |= density.large_batch > 0;
        }
        if expansion == 0.0 {
            return current.min(fetch_size_max);
        }
        let ideal = bytes(budget as f64 / lagging.len() as f64 / expansion);
        let ideal = ideal.max(FETCH_SIZE_MIN).min(fetch_size_max);
        // A batch above the fetch size arrives whole and wastes nothing, but needs a request of its own.
        let may_grow = !has_large_batches || self.taken_at_once >= 2 * budget;
        let is_far = 2 * ideal <= current || (may_grow && ideal >= fetch_size_max.min(3 * current));
        if is_far { ideal } else { current.min(fetch_size_max) }
    }

    /// The weight of the partition's next response. `None` if it should not fetch.
    fn cost(&self, claim: &Claim, fetch_size: u64, budget: u64, now: Instant) -> Option<u64> {
        let topic = claim.queue.topic();
        // Once end and message size are known, it may fit the shared queue and need no second client.
        let is_known = claim.lag.is_some() && self.sizes.message(topic).is_some();
        if claim.lag == Some(0) || claim.is_blocked || !(is_known || claim.is_overdue(now)) {
            return None;
        }
        let full = self.sizes.density(topic, now).map_or(budget / 4, |density| {
            bytes(fetch_size as f64 * density.expansion).max(density.large_batch)
        });
        Some(full.min(self.sizes.volume(topic, claim.lag.unwrap_or(u64::MAX))).min(budget))
    }

    fn start_turns(&self, lagging: &mut [&mut Claim], fetch_size: u64, conditions: Conditions) {
        let (budget, now) = (2 * conditions.prefetch, conditions.now);
        let share = budget / lagging.len() as u64;
        let (mut held, mut reserved, mut silent) = (0_u64, 0_u64, HashMap::<_, u64>::new());
        let mut line = Vec::new();
        for (index, claim) in lagging.iter_mut().enumerate() {
            held += claim.held;
            match claim.route {
                // Its leader may be down. That must not stop the partitions of other leaders.
                Route::Turn { since, reserved } if now >= since + PATIENCE => {
                    *silent.entry(claim.leader).or_default() += reserved;
                }
                Route::Turn { reserved: more, .. } => reserved += more,
                Route::Waiting { .. } if !claim.is_wanted() || claim.is_blocked => {
                    claim.route = Route::Waiting { since: now };
                }
                Route::Waiting { .. } | Route::Shared => {}
            }
            if let Route::Waiting { since } = claim.route
                && claim.held <= share / 2
                && let Some(cost) = self.cost(claim, fetch_size, budget, now)
                // A response that exceeds its share is not fetched ahead, because it may be discarded.
                && (claim.is_wanted() || cost <= 2 * share)
            {
                line.push((!claim.is_wanted(), since, claim.held, index, cost));
            }
        }
        line.sort_unstable();
        for (.., index, cost) in line {
            // All silent turns of a leader end in one response when it recovers.
            if silent.get(&lagging[index].leader).is_some_and(|silent| *silent >= budget) {
                continue;
            }
            // One response always fits beside half of the budget.
            let held_max = (budget.saturating_sub(reserved + cost)).max(budget / 2);
            if lagging[index].is_overdue(now) {
                held -= discard(lagging, held.saturating_sub(held_max), share / 2);
            }
            if held + reserved + cost > budget && (reserved > 0 || held > held_max) {
                return;
            }
            reserved += cost;
            lagging[index].route = Route::Turn { since: now, reserved: cost };
        }
    }
}

/// Cuts paused partitions down to `kept`, largest first, until `needed` is freed. Returns what is freed.
fn discard(lagging: &mut [&mut Claim], needed: u64, kept: u64) -> u64 {
    let mut freed = 0;
    while freed < needed {
        let paused = lagging.iter_mut().filter(|it| it.is_paused && it.held > kept);
        let Some(largest) = paused.max_by_key(|claim| claim.held) else { break };
        freed += std::mem::replace(&mut largest.held, kept) - kept;
    }
    freed
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
fn bytes(size: f64) -> u64 {
    size as u64
}

#[cfg(test)]
mod tests;
