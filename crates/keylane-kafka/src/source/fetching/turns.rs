//! Decides which partitions fetch. A state machine without clock or I/O.
//!
//! **A partition fetches while it has less than its share of the prefetch limit buffered.** With little
//! lag, it is in every request. With a backlog, it waits for a *turn*, which ends with its response.
//! The running turns are expected to decompress to at most the prefetch limit.
//!
//! No turn starts while the buffers are full. Messages are then discarded only for a partition that
//! the engine waits for: those of stuck partitions at once, and others after [`WAIT_MAX`].
//!
//! A turn may bring nothing, because the leader is down or a transaction is open. Such partitions must
//! neither use up the turns nor all arrive at once. So they get *probes*: one extra turn per leader.
//! A probe for a failure needs no room.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::slot::{Claim, Fetched, State};
use super::weights::Weights;

/// The memory of all buffers, in prefetch limits, above which no turn starts.
pub(super) const FULL: usize = 3;
/// The same, above which they are truncated although no partition waits: responses have
/// exceeded their estimates.
const OVERFLOW: usize = 5;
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
    /// The leaders and topics whose last turn has timed out.
    silent: HashSet<(Option<i32>, &'static str)>,
}

impl Turns {
    pub(super) fn new(prefetch: usize, fetch_wait: Duration) -> Self {
        let turn_max = TURN_MAX + 2 * fetch_wait;
        Self { prefetch, turn_max, planned_at: None, silent: HashSet::new() }
    }

    pub(super) fn plan(&mut self, claims: &mut [Claim], now: Instant) {
        let elapsed = (now - self.planned_at.replace(now).unwrap_or(now)).min(PLAN_EVERY);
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
        let weights = Weights::of(claims);
        let line = self.sort_out(claims, &weights, now);
        self.start_turns(claims, &line, &weights, now);
    }

    fn end_turn_if_over(&mut self, claim: &mut Claim, elapsed: Duration) {
        let (slot, origin) = (&mut claim.slot, (claim.leader, claim.queue.topic()));
        let read = slot.read.take();
        if read > Some(0) {
            self.silent.remove(&origin);
        }
        let State::Turn { waited } = &mut slot.state else { return };
        *waited += elapsed;
        match (read, slot.fetched) {
            (Some(_), Fetched::Messages) if claim.lag != Some(0) => slot.turn_weight = read,
            (Some(_), _) => {}
            (None, _) if *waited < self.turn_max => return,
            (None, Fetched::Messages) => {
                slot.fetched = Fetched::Nothing;
                self.silent.insert(origin);
            }
            (None, Fetched::Nothing | Fetched::End) => {}
        }
        (slot.state, slot.starving_since) = (State::Held, None);
    }

    /// Decides which partitions are live. Returns those that need a turn, most urgent first.
    fn sort_out(&self, claims: &mut [Claim], weights: &Weights, now: Instant) -> Vec<usize> {
        let users = claims.iter().filter(|it| it.buffered > 0 || it.lag != Some(0)).count();
        let share = self.prefetch.div_ceil(users.max(1));
        // A partition becomes live within an equal part of the limit, and stays so while all fit.
        let small_lag = self.prefetch / claims.len().max(1);
        let live = claims.iter().filter(|claim| claim.slot.state == State::Live);
        let all_fit =
            live.map(|it| weights.lag(it)).fold(0, usize::saturating_add) <= self.prefetch;
        let mut line = Vec::new();
        for (index, claim) in claims.iter_mut().enumerate().filter(|(_, it)| !it.slot.has_turn()) {
            let needs_messages = claim.buffered < share && !claim.is_stuck(WAIT_MAX, now);
            let (lag, is_starving) = (weights.lag(claim), claim.is_starving());
            let slot = &mut claim.slot;
            if needs_messages && (lag <= small_lag || (slot.state == State::Live && all_fit)) {
                // The next backlog may have another codec.
                (slot.state, slot.turn_weight, slot.starving_since) = (State::Live, None, None);
                continue;
            }
            slot.state = State::Held;
            slot.is_doubtful = slot.fetched != Fetched::Messages
                || claim.lag.is_none()
                || self.silent.contains(&(claim.leader, claim.queue.topic()));
            if needs_messages {
                line.push((
                    slot.fetched,
                    !is_starving,
                    slot.starving_since,
                    claim.buffered,
                    lag,
                    index,
                ));
            }
        }
        line.sort_unstable();
        line.into_iter().map(|(.., index)| index).collect()
    }

    fn start_turns(&self, claims: &mut [Claim], line: &[usize], weights: &Weights, now: Instant) {
        let (mut expected, mut probed) = (0, HashSet::new());
        let mut fits = |claim: &Claim| match claim.slot.is_doubtful {
            true => probed.insert(claim.leader),
            false => {
                // Also if it does not fit, so that smaller turns do not overtake it indefinitely.
                expected = weights.turn(claim, self.prefetch).saturating_add(expected);
                expected <= self.prefetch
            }
        };
        claims.iter().filter(|claim| claim.slot.has_turn()).for_each(|claim| _ = fits(claim));
        let mut has_room = memory(claims) <= FULL * self.prefetch;
        for &index in line {
            let claim = claims[index];
            // Its end is being looked up, which usually takes one round trip.
            let awaits_end =
                claim.lag.is_none() && claims.len() > 1 && !claim.has_starved(self.turn_max, now);
            if awaits_end || !fits(&claim) {
                continue;
            }
            if !has_room && claim.is_starving() && !claim.slot.is_doubtful {
                // Stuck partitions leave one prefetch limit to the others.
                has_room = self.make_room(claims, FULL - 1, |it| it.is_stuck(WAIT_MAX, now))
                    || (claim.has_starved(WAIT_MAX, now) && self.make_room(claims, FULL, |_| true));
            }
            // Only a probe shows that a failure has ended. A lookup shows a commit too.
            if has_room || (claim.slot.is_doubtful && claim.slot.fetched != Fetched::End) {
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

fn memory(claims: &[Claim]) -> usize {
    claims.iter().map(|claim| claim.memory).sum()
}

#[cfg(test)]
mod tests;
