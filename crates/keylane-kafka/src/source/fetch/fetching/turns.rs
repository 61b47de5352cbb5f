//! Decides which partitions fetch. A state machine without clock or I/O.
//!
//! **A partition fetches while it has less than its share of the prefetch limit buffered.** A
//! partition with little lag is *live*: it is in every fetch request. A partition with a large lag
//! waits for a *turn*, which is permission to fetch one response. Each broker limits only the size
//! of its own response, so turns are needed to limit the total across brokers. Before a turn
//! starts, the decompressed size of each running turn's response is estimated from recent
//! responses. The turn starts only if the total fits the prefetch limit.
//!
//! No turn starts while the buffers are full. Buffered messages are then discarded only to make
//! room for a partition that the engine waits for. The messages of partitions that have long been
//! paused are discarded at once, and the messages of other partitions are discarded after
//! [`WAIT_MAX`].
//!
//! A fetch may return nothing, because the partition's leader is down or a transaction is open.
//! Such a partition stays in the requests without a turn, so it delays no other partition, and is
//! fetched as soon as it has messages.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::precedence::Precedence;
use super::slot::{Claim, Fetched, State};

/// The buffers count as full when together they use more than this multiple of the prefetch limit.
/// No partition with a large lag starts a fetch while the buffers are full.
pub(super) const FULL: usize = 3;
/// Above this multiple of the prefetch limit, buffers are truncated even if the engine is not
/// waiting for any partition. Buffers grow this large when batches exceed the partition fetch size.
const OVERFLOW: usize = 5;
/// A memory limit, as a multiple of the prefetch limit. It applies to the partitions that stay in
/// fetch requests while they wait for an open transaction, whose messages could all arrive at once.
const UNCOMMITTED: usize = 2;
/// How long a starving partition waits for buffer space, and how long a partition is paused before
/// it counts as stuck.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// A partition's permission to fetch one response (its turn) expires after this time plus twice
/// `fetch.wait.max.ms`.
const TURN_MAX: Duration = Duration::from_secs(1);
/// The maximum interval between two fetch plans. A timer is needed because a growing open
/// transaction raises no event. A longer interval means that the source was not polled, so the
/// extra time does not count towards any fetch's timeout.
pub(super) const PLAN_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Turns {
    prefetch: usize,
    turn_max: Duration,
    planned_at: Option<Instant>,
    /// The most memory inside librdkafka that one partition's messages in a recent response have
    /// used.
    part_weight: usize,
    /// The assumed memory per message inside librdkafka, for a partition that has not returned a
    /// message yet. The largest value among the other partitions is used.
    message_weight: usize,
    precedence: Precedence,
    /// The (leader, topic) pairs whose last fetch got no response in time.
    silent: HashSet<(Option<i32>, &'static str)>,
}

impl Turns {
    pub(super) fn new(prefetch: usize, response: usize, fetch_wait: Duration) -> Self {
        let turn_max = TURN_MAX + 2 * fetch_wait;
        Self {
            prefetch,
            turn_max,
            planned_at: None,
            part_weight: prefetch,
            message_weight: response,
            precedence: Precedence::new(response, fetch_wait, turn_max),
            silent: HashSet::new(),
        }
    }

    /// Updates the fetch state of all `claims`. Returns the partitions whose end offsets must be
    /// looked up.
    pub(super) fn plan(&mut self, claims: &mut [Claim], now: Instant) -> Vec<QueueId> {
        let elapsed = (now - self.planned_at.replace(now).unwrap_or(now)).min(PLAN_EVERY);
        self.measure(claims);
        self.precedence.observe(claims, elapsed);
        for claim in claims.iter_mut() {
            self.end_turn_if_over(claim, elapsed);
            let since = |old: Option<Instant>, holds: bool| holds.then(|| old.unwrap_or(now));
            claim.slot.starving_since = since(claim.slot.starving_since, claim.is_starving());
            claim.slot.paused_since = since(claim.slot.paused_since, claim.is_paused);
        }
        // Always leave room for the largest buffer. Otherwise a huge batch would be truncated and
        // fetched again repeatedly.
        let largest = claims.iter().map(|claim| claim.memory).max().unwrap_or(0);
        if memory(claims) > (OVERFLOW * self.prefetch).max(FULL * self.prefetch + largest) {
            self.make_room(claims, FULL, |_| true);
        }
        let mut waiting = self.classify(claims, now);
        self.precedence.enforce(claims);
        waiting.retain(|index| !self.precedence.has_round(claims[*index].leader));
        self.start_turns(claims, &waiting, now);
        self.precedence.take_lookups(claims)
    }

    /// Whether one response may decompress to more than the prefetch limit.
    pub(super) fn is_heavy(&self, claims: &[Claim]) -> bool {
        claims.iter().any(|it| it.slot.is_open() && self.turn_weight(it) == self.prefetch)
    }

    fn measure(&mut self, claims: &[Claim]) {
        let largest = claims.iter().filter_map(|claim| claim.slot.message_weight).max();
        self.message_weight = largest.unwrap_or(self.message_weight);
        // Lower the estimate of a partition's response size only if the partition still has a large
        // lag after the response. Even then, only halve the estimate, because the partition's data
        // may have been cut short by the end of the response or of a log segment.
        let small_lag = self.small_lag(claims);
        let is_cut =
            |it: &Claim| it.slot.fetched == Fetched::Messages && self.lag_weight(it) > small_lag;
        if claims.iter().any(|it| it.slot.read.is_some() && is_cut(it)) {
            self.part_weight /= 2;
        }
        self.part_weight =
            claims.iter().filter_map(|it| it.slot.read).fold(self.part_weight, usize::max);
    }

    fn small_lag(&self, claims: &[Claim]) -> usize {
        self.prefetch / claims.len().max(1)
    }

    fn lag_weight(&self, claim: &Claim) -> usize {
        let message = claim.slot.message_weight.unwrap_or(self.message_weight);
        claim.lag.map_or(usize::MAX, |lag| lag.saturating_mul(message))
    }

    fn turn_weight(&self, claim: &Claim) -> usize {
        self.part_weight.min(self.lag_weight(claim)).min(self.prefetch)
    }

    fn end_turn_if_over(&mut self, claim: &mut Claim, elapsed: Duration) {
        let (slot, origin) = (&mut claim.slot, (claim.leader, claim.queue.topic()));
        let read = slot.read.take();
        if read > Some(0) {
            self.silent.remove(&origin);
        }
        let State::Turn { waited } = &mut slot.state else { return };
        *waited += elapsed;
        if read.is_none() {
            if *waited < self.turn_max || self.precedence.is_crowded_out(slot.wait) {
                return;
            }
            slot.fetched = Fetched::Nothing;
            self.silent.insert(origin);
        }
        (slot.state, slot.starving_since) = (State::Held, None);
    }

    /// Decides which partitions are in every fetch request (`State::Live`). Returns the indexes of
    /// the partitions that wait for permission to fetch, most urgent first.
    fn classify(&self, claims: &mut [Claim], now: Instant) -> Vec<usize> {
        let users = claims.iter().filter(|it| it.buffered > 0 || it.lag != Some(0)).count();
        let share = self.prefetch.div_ceil(users.max(1));
        // A partition starts to fetch continuously (`State::Live`) if its lag fits an equal share
        // of the prefetch limit. The partition keeps fetching continuously as long as the total lag
        // of all such partitions fits the limit.
        let small_lag = self.small_lag(claims);
        let live = claims.iter().filter(|it| it.slot.state == State::Live);
        let lags =
            live.filter(|it| it.slot.fetched == Fetched::Messages).map(|it| self.lag_weight(it));
        let all_fit = lags.fold(0, usize::saturating_add) <= self.prefetch;
        let (has_room, is_alone) = (memory(claims) <= FULL * self.prefetch, claims.len() == 1);
        let mut uncommitted =
            Uncommitted { room: UNCOMMITTED * self.prefetch, leaders: HashSet::new() };
        let mut waiting = Vec::new();
        for (index, claim) in claims.iter_mut().enumerate().filter(|(_, it)| !it.slot.has_turn()) {
            let (lag, is_starving) = (self.lag_weight(claim), claim.is_starving());
            let was_live = std::mem::take(&mut claim.slot.state) == State::Live;
            // Wait for the lookup of the partition's end offset, which usually takes one round
            // trip.
            let awaits_end = claim.lag.is_none()
                && !was_live
                && !is_alone
                && !claim.has_starved(self.turn_max, now);
            let is_live = if claim.buffered >= share || claim.is_stuck(WAIT_MAX, now) || awaits_end
            {
                false
            } else if lag <= small_lag {
                true
            } else if claim.slot.fetched == Fetched::End {
                has_room && uncommitted.admits(claim.leader, lag)
            } else if self.is_failing(claim) {
                // Keep a failing partition in the requests, because only a successful fetch shows
                // that the failure has ended. A partition with an open transaction (above) can be
                // left out, because an offset lookup also shows when the transaction has committed.
                has_room || is_starving
            } else if was_live && all_fit {
                true
            } else {
                waiting.push((!is_starving, claim.slot.starving_since, claim.buffered, lag, index));
                false
            };
            if is_live {
                (claim.slot.state, claim.slot.starving_since) = (State::Live, None);
            }
        }
        waiting.sort_unstable();
        waiting.into_iter().map(|(.., index)| index).collect()
    }

    fn is_failing(&self, claim: &Claim) -> bool {
        claim.slot.fetched == Fetched::Nothing
            || claim.lag.is_none()
            || self.silent.contains(&(claim.leader, claim.queue.topic()))
    }

    fn start_turns(&self, claims: &mut [Claim], waiting: &[usize], now: Instant) {
        let running = claims.iter().filter(|it| it.slot.has_turn()).map(|it| self.turn_weight(it));
        let mut expected = running.fold(0, usize::saturating_add);
        let mut has_room = memory(claims) <= FULL * self.prefetch;
        for &index in waiting {
            let claim = claims[index];
            expected = expected.saturating_add(self.turn_weight(&claim));
            // Stop at the first partition whose response would not fit, so that partitions with
            // smaller responses cannot overtake it indefinitely.
            if expected > self.prefetch {
                return;
            }
            if !has_room && claim.is_starving() {
                // Truncate the buffers of long-paused partitions, so that space equal to the
                // prefetch limit remains for the other partitions.
                has_room = self.make_room(claims, FULL - 1, |it| it.is_stuck(WAIT_MAX, now))
                    || (claim.has_starved(WAIT_MAX, now) && self.make_room(claims, FULL, |_| true));
            }
            if has_room {
                claims[index].slot.state = State::Turn { waited: Duration::ZERO };
            }
        }
    }

    /// Truncates buffers, largest first, until their total is at most `FULL` times the prefetch
    /// limit. The buffers may keep `kept` times the prefetch limit in total, and each truncated
    /// buffer gets an equal share of that. Returns whether enough was freed, which is always the
    /// case if `may_truncate` accepts every buffer.
    fn make_room(
        &self,
        claims: &mut [Claim],
        kept: usize,
        may_truncate: impl Fn(&Claim) -> bool,
    ) -> bool {
        let (room, mut used) = (FULL * self.prefetch, memory(claims));
        let part =
            kept * self.prefetch / claims.iter().filter(|claim| claim.memory > 0).count().max(1);
        while used > room {
            let candidates = claims.iter_mut().filter(|it| it.memory > part && may_truncate(it));
            let Some(largest) = candidates.max_by_key(|claim| claim.memory) else { return false };
            used -= std::mem::replace(&mut largest.memory, part) - part;
        }
        true
    }
}

/// Limits how many partitions with an open transaction stay in the fetch requests. When the
/// transaction commits, all their data can arrive at once, because a highly compressible
/// transaction of any size can fit in one response. A partition that is left out is admitted later:
/// either when an admitted partition has received its messages, or when a lookup shows that the
/// transaction has committed.
struct Uncommitted {
    room: usize,
    /// The leaders with an admitted partition. Each leader's first partition is always admitted.
    leaders: HashSet<Option<i32>>,
}

impl Uncommitted {
    fn admits(&mut self, leader: Option<i32>, weight: usize) -> bool {
        let is_admitted = self.leaders.insert(leader) || weight <= self.room;
        if is_admitted {
            self.room = self.room.saturating_sub(weight);
        }
        is_admitted
    }
}

fn memory(claims: &[Claim]) -> usize {
    claims.iter().map(|claim| claim.memory).sum()
}

#[cfg(test)]
mod tests;
