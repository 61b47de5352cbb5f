//! Decides which partitions fetch. A state machine without clock or I/O.
//!
//! **A partition fetches while it has less than its share of the prefetch limit buffered.** With little
//! lag, it is in every request. With a backlog, it waits for a *turn*, which ends with its response.
//! A broker bounds its own response. Turns bound those of all brokers together: as many run as would
//! decompress to the prefetch limit, going by the latest ones.
//!
//! No turn starts while the buffers are full. Messages are then discarded only for a partition that
//! the engine waits for: those of stuck partitions at once, and others after [`WAIT_MAX`].
//!
//! A partition may bring nothing, because its leader is down or a transaction is open. It stays in the
//! requests without a turn, so it delays no other, and is fetched as soon as that changes.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::precedence::Precedence;
use super::slot::{Claim, Fetched, State};

/// The memory of all buffers, in prefetch limits, above which no turn starts.
pub(super) const FULL: usize = 3;
/// The same, above which they are truncated although no partition waits: batches have
/// exceeded their parts.
const OVERFLOW: usize = 5;
/// The weight of open transactions, in prefetch limits, that may be in the requests.
const UNCOMMITTED: usize = 2;
/// How long a partition waits for room, and how long it is paused before it counts as stuck.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// A turn ends without a response after this long, plus two waits of a fetch.
const TURN_MAX: Duration = Duration::from_secs(1);
/// The longest time between two plans: the growth of an open transaction raises no event. A longer gap
/// means that the source was not read, and does not count against a turn.
pub(super) const PLAN_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Turns {
    prefetch: usize,
    turn_max: Duration,
    planned_at: Option<Instant>,
    /// The largest recent weight of one partition's part of a response.
    part_weight: usize,
    /// Assumed for a partition that has had no message yet: the largest of the others.
    message_weight: usize,
    precedence: Precedence,
    /// The leaders and topics whose last turn has timed out.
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

    /// Returns the partitions whose ends must be looked up.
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
        // One response always fits, or a huge batch would be fetched again for each part of it.
        let largest = claims.iter().map(|claim| claim.memory).max().unwrap_or(0);
        if memory(claims) > (OVERFLOW * self.prefetch).max(FULL * self.prefetch + largest) {
            self.make_room(claims, FULL, |_| true);
        }
        let mut line = self.sort_out(claims, now);
        self.precedence.enforce(claims);
        line.retain(|index| !self.precedence.has_round(claims[*index].leader));
        self.start_turns(claims, &line, now);
        self.precedence.take_lookups(claims)
    }

    /// Whether one response may decompress to more than the prefetch limit.
    pub(super) fn is_heavy(&self, claims: &[Claim]) -> bool {
        claims.iter().any(|it| it.slot.is_open() && self.turn_weight(it) == self.prefetch)
    }

    fn measure(&mut self, claims: &[Claim]) {
        let largest = claims.iter().filter_map(|claim| claim.slot.message_weight).max();
        self.message_weight = largest.unwrap_or(self.message_weight);
        // Only a part that has left a backlog shows that parts are small, and even it may have ended
        // early, with the response or a log segment.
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
            if *waited < self.turn_max || self.precedence.excuses(slot.wait) {
                return;
            }
            slot.fetched = Fetched::Nothing;
            self.silent.insert(origin);
        }
        (slot.state, slot.starving_since) = (State::Held, None);
    }

    /// Decides which partitions are live. Returns those that need a turn, most urgent first.
    fn sort_out(&self, claims: &mut [Claim], now: Instant) -> Vec<usize> {
        let users = claims.iter().filter(|it| it.buffered > 0 || it.lag != Some(0)).count();
        let share = self.prefetch.div_ceil(users.max(1));
        // A partition becomes live within an equal part of the limit, and stays so while all fit.
        let small_lag = self.small_lag(claims);
        let live = claims.iter().filter(|it| it.slot.state == State::Live);
        let lags =
            live.filter(|it| it.slot.fetched == Fetched::Messages).map(|it| self.lag_weight(it));
        let all_fit = lags.fold(0, usize::saturating_add) <= self.prefetch;
        let (has_room, is_alone) = (memory(claims) <= FULL * self.prefetch, claims.len() == 1);
        let mut uncommitted =
            Uncommitted { room: UNCOMMITTED * self.prefetch, leaders: HashSet::new() };
        let mut line = Vec::new();
        for (index, claim) in claims.iter_mut().enumerate().filter(|(_, it)| !it.slot.has_turn()) {
            let (lag, is_starving) = (self.lag_weight(claim), claim.is_starving());
            let was_live = std::mem::take(&mut claim.slot.state) == State::Live;
            // Its end is being looked up, which usually takes one round trip.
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
                // Only a fetch shows that a failure has ended, whereas a lookup shows a commit too.
                has_room || is_starving
            } else if was_live && all_fit {
                true
            } else {
                line.push((!is_starving, claim.slot.starving_since, claim.buffered, lag, index));
                false
            };
            if is_live {
                (claim.slot.state, claim.slot.starving_since) = (State::Live, None);
            }
        }
        line.sort_unstable();
        line.into_iter().map(|(.., index)| index).collect()
    }

    fn is_failing(&self, claim: &Claim) -> bool {
        claim.slot.fetched == Fetched::Nothing
            || claim.lag.is_none()
            || self.silent.contains(&(claim.leader, claim.queue.topic()))
    }

    fn start_turns(&self, claims: &mut [Claim], line: &[usize], now: Instant) {
        let running = claims.iter().filter(|it| it.slot.has_turn()).map(|it| self.turn_weight(it));
        let mut expected = running.fold(0, usize::saturating_add);
        let mut has_room = memory(claims) <= FULL * self.prefetch;
        for &index in line {
            let claim = claims[index];
            expected = expected.saturating_add(self.turn_weight(&claim));
            // Smaller turns do not overtake it, which they could do indefinitely.
            if expected > self.prefetch {
                return;
            }
            if !has_room && claim.is_starving() {
                // Stuck partitions leave one prefetch limit to the others.
                has_room = self.make_room(claims, FULL - 1, |it| it.is_stuck(WAIT_MAX, now))
                    || (claim.has_starved(WAIT_MAX, now) && self.make_room(claims, FULL, |_| true));
            }
            if has_room {
                claims[index].slot.state = State::Turn { waited: Duration::ZERO };
            }
        }
    }

    /// Truncates buffers to equal parts of `kept` prefetch limits, largest first, until they are no
    /// longer full. Returns whether that has succeeded, which it does if any may be truncated.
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

/// Limits what a commit releases at once: a repetitive transaction of any size can fit one response.
/// The other partitions follow as these are served, or when a lookup shows their commit.
struct Uncommitted {
    room: usize,
    /// Each gets at least one partition.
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
