//! Decides which partitions fetch during a catch-up. A state machine without clock or I/O.
//!
//! librdkafka decompresses a whole fetch response at once, and its size limits count compressed bytes
//! and are fixed. The number of lagging partitions in a request is the only limit that can be adjusted,
//! so they take turns if their next responses together would exceed a budget.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

/// What librdkafka allocates for a message, beside its bytes.
const MESSAGE_OVERHEAD: u64 = 300;
/// Assumed until a topic's first message is read: the default limit of brokers.
const MESSAGE_MAX: u64 = 1 << 20;
/// The length of a turn, from its first message. Its end discards what was prefetched.
const SLICE: Duration = Duration::from_secs(1);
/// A turn ends early if the engine has paused the partition, and nothing of it was read for this long.
pub(super) const UNUSED_MAX: Duration = Duration::from_millis(100);
/// How long an unresponsive leader can keep a partition waiting, whether its own or another one.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a silent partition keeps further ones of its leader from starting. All that have started
/// arrive in one response when the leader recovers.
const LEADER_PATIENCE: Duration = Duration::from_secs(30);
/// Producers can change their codec.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);

/// What a sample has shown of a topic. Of two samples, the greater one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Density {
    /// The sample has failed.
    Unknown,
    /// librdkafka's own limits are sufficient.
    Uncompressed,
    Compressed {
        /// The messages of one partition in a full response.
        per_fetch: u64,
    },
}

/// A partition that fetches, or has a seek to carry out.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) queue: QueueId,
    pub(super) leader: Option<i32>,
    pub(super) position: Position,
    /// `None` while its end is unknown.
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
    /// When it was last wanted or read.
    used_at: Instant,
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
                used_at: now,
            }),
            (Turn::Running(_), false) => Turn::Waiting { since: now },
            (turn, _) => turn,
        };
    }

    /// Records progress, and returns whether the partition receives nothing despite its lag: its
    /// leader is down, or a transaction is open.
    fn check_silence(&mut self, is_reading: bool, now: Instant) -> bool {
        let Turn::Running(turn) = &mut self.turn else { return false };
        if self.is_wanted || turn.position != self.position {
            turn.used_at = now;
        }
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
            Turn::Running(Running { since, first_read_at, used_at, .. }) => {
                let is_over = first_read_at
                    .map_or(!self.is_wanted, |at| now >= (at + SLICE).min(used_at + UNUSED_MAX));
                (if is_over { Rank::Expired } else { Rank::WithinSlice }, since)
            }
        }
    }
}

/// Lets one partition of each leader fetch although its end is unknown, because only the lookup may be
/// failing. More would arrive in one response when the leader recovers.
fn plan_unknown_ends(mut claims: Vec<&mut Claim>, now: Instant) {
    claims.retain(|claim| !matches!(claim.turn, Turn::Waiting { since } if now < since + PATIENCE));
    claims.sort_by_cached_key(|claim| match claim.rank(now) {
        (Rank::WithinSlice, since) if now >= since + LEADER_PATIENCE => (Rank::Expired, since),
        rank => rank,
    });
    let mut leaders = HashSet::new();
    for claim in claims {
        claim.allow(leaders.insert(claim.leader), now);
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Topic {
    /// Decaying sums over the messages that were read.
    messages: u64,
    bytes: u64,
    sample: Option<(Density, Instant)>,
    failed_samples: u32,
    /// When its first sample was requested.
    awaited_since: Option<Instant>,
}

impl Topic {
    fn is_compressed(self) -> bool {
        matches!(self.sample, Some((Density::Compressed { .. }, _)))
    }

    fn needs_sample(self, now: Instant) -> bool {
        let backoff = SLICE * 2_u32.saturating_pow(self.failed_samples);
        match self.sample {
            None => self.messages > 0,
            Some((Density::Unknown, at)) => now >= at + backoff.min(SAMPLE_AGE_MAX),
            Some((_, at)) => now >= at + SAMPLE_AGE_MAX,
        }
    }

    fn message_size(self) -> Option<u64> {
        Some(self.bytes.checked_div(self.messages)? + MESSAGE_OVERHEAD)
    }

    fn volume(self, messages: u64) -> u64 {
        messages.saturating_mul(self.message_size().unwrap_or(MESSAGE_MAX))
    }

    /// What a partition's next response takes of the budget, or `None` while it waits for a sample.
    fn cost(self, lag: u64, budget: u64, now: Instant) -> Option<u64> {
        if self.message_size().is_none() {
            return Some(self.volume(lag).min(budget / 2));
        }
        let messages = match self.sample.map(|(density, _)| density) {
            None if self.awaited_since.is_none_or(|since| now < since + SLICE) => return None,
            None | Some(Density::Unknown) => lag,
            Some(Density::Uncompressed) => 0,
            Some(Density::Compressed { per_fetch }) => lag.min(per_fetch),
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
        let topic = self.topics.entry(queue.topic()).or_default();
        let has_failed = density == Density::Unknown;
        topic.failed_samples += u32::from(has_failed);
        // Producers can differ in their codecs, so the densest sample of a catch-up counts. Samples
        // are taken for as long as it lasts.
        let kept = topic.sample.filter(|(_, at)| has_failed || now < *at + 2 * SAMPLE_AGE_MAX);
        topic.sample = Some((kept.map_or(density, |(earlier, _)| earlier.max(density)), now));
    }

    pub(super) fn has_compressed(&self) -> bool {
        self.topics.values().any(|topic| topic.is_compressed())
    }

    /// Updates the turn of each claim, and returns the partitions to sample, most urgent first.
    ///
    /// The smallest backlogs share `prefetch` bytes, so partitions that keep up never wait. The others
    /// share twice as much, and one of them always fits. `is_reading`: librdkafka is free to fetch.
    pub(super) fn plan(
        &mut self,
        claims: &mut [Claim],
        prefetch: u64,
        is_reading: bool,
        now: Instant,
    ) -> Vec<Claim> {
        let (is_alone, mut lagging) = (claims.len() == 1, Vec::new());
        let (budget, mut suspects, mut unknown) = (2 * prefetch, Vec::new(), Vec::new());
        for claim in claims {
            let is_silent = claim.check_silence(is_reading, now);
            match claim.lag {
                Some(lag @ 1..) if !is_silent => {
                    let topic = self.topics.get(claim.queue.topic()).copied().unwrap_or_default();
                    lagging.push((claim, topic, lag));
                }
                Some(1..) => suspects.extend(claim.leader.filter(|_| claim.suspects_leader(now))),
                None if !is_alone => unknown.push(claim),
                _ => claim.allow(true, now),
            }
        }
        plan_unknown_ends(unknown, now);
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
            return Vec::new();
        }

        // Topics without a sample come first, each with its largest backlog.
        let (mut samples, mut seen) = (Vec::new(), HashSet::new());
        for (claim, topic, _) in lagging.iter().rev() {
            let name = claim.queue.topic();
            if topic.needs_sample(now) && seen.insert(name) {
                self.topics.entry(name).or_default().awaited_since.get_or_insert(now);
                samples.push(**claim);
            }
        }
        samples.sort_by_key(|claim| self.topics[claim.queue.topic()].sample.map(|(_, at)| at));

        lagging.sort_by_cached_key(|(claim, ..)| claim.rank(now));
        let mut used = 0;
        for (claim, topic, lag) in lagging {
            let may_fetch = match topic.cost(lag, budget, now) {
                // Its next response could be of any size. If only a few partitions continued, they
                // would fill the shared queue ahead of the others.
                None => false,
                Some(cost) => {
                    used += cost;
                    cost == 0 || used <= budget
                }
            };
            claim.allow(may_fetch, now);
        }
        samples
    }
}

#[cfg(test)]
mod tests;
