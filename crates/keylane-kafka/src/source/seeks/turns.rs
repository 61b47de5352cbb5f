//! Decides which partitions fetch during a catch-up. A state machine without clock or I/O.
//!
//! librdkafka decompresses a whole fetch response at once, and its size limits count compressed bytes
//! and are fixed. The number of lagging partitions in a request is the only limit that can be adjusted,
//! so they take turns if their next responses together would exceed a budget.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

/// What librdkafka allocates for a message, beside its bytes.
const MESSAGE_OVERHEAD: u64 = 300;
/// Assumed until a topic's first message is read: the default limit of brokers.
const MESSAGE_MAX: u64 = 1 << 20;
/// The length of a turn, from its first message. Its end discards what was prefetched.
const SLICE: Duration = Duration::from_secs(1);
/// How long an unresponsive leader can keep a partition waiting, whether its own or another one.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a silent partition keeps further ones of its leader from starting. All that have started
/// arrive in one response when the leader recovers.
const LEADER_PATIENCE: Duration = Duration::from_secs(30);
/// Producers can change their codec.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);

/// What a sample has shown of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Density {
    /// librdkafka's own limits are sufficient.
    Uncompressed,
    Compressed {
        /// The messages of one partition in a full response.
        per_fetch: u64,
    },
    /// The sample has failed.
    Unknown,
}

/// A partition that fetches, or has a seek to carry out.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) queue: QueueId,
    pub(super) leader: Option<i32>,
    pub(super) position: Position,
    /// `None` until its end is known.
    pub(super) lag: Option<u64>,
    /// Whether the engine waits for its messages.
    pub(super) is_wanted: bool,
    pub(super) turn: Turn,
}

/// Whether a partition may fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    Waiting { since: Instant },
    Running(Running),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Running {
    since: Instant,
    first_read_at: Option<Instant>,
    position: Position,
    /// Since when messages could have arrived, and have not.
    silent_since: Instant,
}

impl Turn {
    pub(crate) fn is_waiting(self) -> bool {
        matches!(self, Self::Waiting { .. })
    }
}

/// The order in which claims are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    WithinSlice,
    Wanted,
    Expired,
    Unwanted,
}

impl Claim {
    fn allow(&mut self, may_fetch: bool, now: Instant) {
        self.turn = match (self.turn, may_fetch) {
            (Turn::Waiting { .. }, true) => Turn::Running(Running {
                since: now,
                first_read_at: None,
                position: self.position,
                silent_since: now,
            }),
            (Turn::Running(_), false) => Turn::Waiting { since: now },
            (turn, _) => turn,
        };
    }

    /// Records progress, and returns whether the partition receives nothing despite its lag: its
    /// leader is down, or a transaction is open.
    fn check_silence(&mut self, is_reading: bool, now: Instant) -> bool {
        let Turn::Running(turn) = &mut self.turn else { return false };
        if turn.position != self.position {
            (turn.position, turn.silent_since) = (self.position, now);
            turn.first_read_at.get_or_insert(now);
        }
        let is_silent = now >= turn.silent_since + PATIENCE;
        if self.lag == Some(0) || !self.is_wanted || !(is_reading || is_silent) {
            turn.silent_since = now;
            return false;
        }
        is_silent
    }

    fn suspects_leader(&self, now: Instant) -> bool {
        matches!(self.turn, Turn::Running(turn) if now < turn.silent_since + LEADER_PATIENCE)
    }

    fn rank(&self, now: Instant) -> (Rank, Instant) {
        match self.turn {
            Turn::Waiting { since } if self.is_wanted => (Rank::Wanted, since),
            Turn::Waiting { since } => (Rank::Unwanted, since),
            Turn::Running(Running { since, first_read_at, .. }) => {
                let is_over = first_read_at.map_or(!self.is_wanted, |at| now >= at + SLICE);
                (if is_over { Rank::Expired } else { Rank::WithinSlice }, since)
            }
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Topic {
    /// Decaying sums over the messages that were read.
    messages: u64,
    bytes: u64,
    sample: Option<(Density, Instant)>,
}

impl Topic {
    fn is_compressed(self) -> bool {
        matches!(self.sample, Some((Density::Compressed { .. }, _)))
    }

    fn message_size(self) -> Option<u64> {
        Some(self.bytes.checked_div(self.messages)? + MESSAGE_OVERHEAD)
    }

    fn volume(self, messages: u64) -> u64 {
        messages.saturating_mul(self.message_size().unwrap_or(MESSAGE_MAX))
    }

    /// What a partition's next response takes of the budget, or `None` until the topic is sampled.
    fn cost(self, lag: u64, budget: u64) -> Option<u64> {
        if self.message_size().is_none() {
            return Some(self.volume(lag).min(budget / 2));
        }
        let messages = match self.sample?.0 {
            Density::Uncompressed => 0,
            Density::Compressed { per_fetch } => lag.min(per_fetch),
            Density::Unknown => lag,
        };
        Some(self.volume(messages).min(budget))
    }
}

/// What is known of each topic's expansion.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    topics: HashMap<&'static str, Topic>,
}

impl Turns {
    pub(crate) fn on_read(&mut self, queue: QueueId, messages: usize, bytes: usize) {
        let topic = self.topics.entry(queue.topic()).or_default();
        if topic.messages >= 1_024 {
            (topic.messages, topic.bytes) = (topic.messages / 2, topic.bytes / 2);
        }
        topic.messages += messages as u64;
        topic.bytes += bytes as u64;
    }

    pub(super) fn on_sample(&mut self, queue: QueueId, density: Density, now: Instant) {
        let sample = &mut self.topics.entry(queue.topic()).or_default().sample;
        let kept = sample.filter(|_| density == Density::Unknown);
        *sample = Some((kept.map_or(density, |(earlier, _)| earlier), now));
    }

    pub(super) fn has_compressed(&self) -> bool {
        self.topics.values().any(|topic| topic.is_compressed())
    }

    /// Updates the turn of each claim, and returns a partition to sample.
    ///
    /// The smallest backlogs share `prefetch` bytes, so partitions that keep up never wait. The others
    /// share twice as much, and one of them always fits. `is_reading`: librdkafka is free to fetch.
    pub(super) fn plan(
        &self,
        claims: &mut [Claim],
        prefetch: u64,
        is_reading: bool,
        now: Instant,
    ) -> Option<Claim> {
        let (is_alone, mut lagging) = (claims.len() == 1, Vec::new());
        let (budget, mut suspects) = (2 * prefetch, Vec::new());
        for claim in claims {
            let is_silent = claim.check_silence(is_reading, now);
            match claim.lag {
                Some(lag @ 1..) if !is_silent => {
                    let topic = self.topics.get(claim.queue.topic()).copied().unwrap_or_default();
                    lagging.push((claim, topic, lag));
                }
                Some(1..) => suspects.extend(claim.leader.filter(|_| claim.suspects_leader(now))),
                None if !is_alone && now < claim.rank(now).1 + PATIENCE => {}
                _ => claim.allow(true, now),
            }
        }
        lagging.retain(|(claim, topic, _)| {
            let is_suspect = claim.leader.is_some_and(|leader| suspects.contains(&leader));
            !(is_suspect && claim.turn.is_waiting() && topic.is_compressed())
        });
        lagging.sort_by_cached_key(|(claim, topic, lag)| (topic.volume(*lag), claim.queue));
        let mut total = 0_u64;
        lagging.retain_mut(|(claim, topic, lag)| {
            total = total.saturating_add(topic.volume(*lag));
            if total <= prefetch {
                claim.allow(true, now);
            }
            total > prefetch
        });
        if lagging.len() == 1 || total <= budget {
            lagging.iter_mut().for_each(|(claim, ..)| claim.allow(true, now));
            return None;
        }

        // Topics without a sample come first, each with its largest backlog.
        let sampled_at = |topic: &Topic| topic.sample.map(|(_, at)| at);
        let is_due = |topic: &Topic| {
            topic.messages > 0 && sampled_at(topic).is_none_or(|at| now >= at + SAMPLE_AGE_MAX)
        };
        let due = lagging.iter().rev().filter(|(_, topic, _)| is_due(topic));
        let sample = due.min_by_key(|(_, topic, _)| sampled_at(topic)).map(|(claim, ..)| **claim);

        lagging.sort_by_cached_key(|(claim, ..)| claim.rank(now));
        let mut used = 0;
        for (claim, topic, lag) in lagging {
            let may_fetch = match topic.cost(lag, budget) {
                // Those that were fetching before the lag arose continue. A new one stops, or it would
                // fill the shared queue ahead of the others, although the topic may need no turns.
                None => claim.rank(now).0 == Rank::Expired,
                Some(cost) => {
                    used += cost;
                    cost == 0 || used <= budget
                }
            };
            claim.allow(may_fetch, now);
        }
        sample
    }
}

#[cfg(test)]
mod tests;
