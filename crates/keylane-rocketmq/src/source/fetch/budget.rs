//! Limits the backlog pulls in flight at one broker to what its link can carry. A state machine
//! without clock or I/O.
//!
//! Every queue may have a long poll in flight, because the broker holds a pull that finds nothing.
//! But a pull of a backlog returns at least one message, whatever its size. With many lagging
//! queues, the responses would fill the memory, and on a narrow link they would delay every other
//! request. So each such pull takes *slots* from the broker's budget, and queues take turns of one
//! pull each.
//!
//! The budget follows the *queuing delay*, which is a response time minus the *base*: the response
//! time without queuing. A distant or slow broker has a high base, and keeps its budget.
//!
//! Members that share a link measure different bases, so their budgets need not become equal.
//! Through a proxy, each pull has its own connection, so the largest budgets then take most of the
//! link. If the proxy is near, a *ceiling* therefore limits the budget, even at a slow broker. It
//! depends only on the response time, which is the same for all members' responses of one size.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use keylane_source::QueueId;

/// The response bytes that one slot covers.
const SLOT_BYTES: usize = 64 * 1024;
/// The slots of a pull whose response is large or of unknown size. They cover a broker's default
/// limit of 256 KiB per response. This is also the smallest budget.
const PULL_SLOTS_MAX: usize = 4;
/// The size of a full response of a broker with default settings.
pub(super) const RESPONSE_BYTES: usize = PULL_SLOTS_MAX * SLOT_BYTES;
/// The budget until responses have adjusted it. It takes 1.4 s at 6 Mbit/s.
const SLOTS_FIRST: usize = 16;
/// The largest budget, which bounds the memory and the connections to a proxy.
const SLOTS_MAX: usize = 64;
/// The queuing delay above which the budget shrinks. It grows below half of this.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a link counts as slow after a slow response.
const SLOW_LASTS: Duration = Duration::from_secs(10);

/// The line in which a queue waits for the budget. The two lines alternate, so that a few live
/// messages do not wait for a turn of every lagging queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Line {
    /// The queue has almost caught up, or has not been pulled yet.
    Live,
    Lagging,
}

/// The slots that one pull holds.
#[derive(Debug, Clone, Copy)]
#[must_use = "the slots must be released"]
pub(crate) struct Permit {
    line: Line,
    slots: usize,
    /// The slots that other pulls held when this one was sent.
    beside: usize,
    /// Whether the pull was admitted although the budget was used up.
    is_extra: bool,
}

/// What a pull has shown about the link.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transfer {
    Received {
        bytes: usize,
        took: Duration,
    },
    /// The request got no response.
    Failed,
    /// No request was sent.
    None,
}

impl Permit {
    /// A permit without slots, whose pull shows only whether the link has become slow.
    pub(super) const FREE: Self = Self { line: Line::Lagging, slots: 0, beside: 0, is_extra: true };
}

#[derive(Debug)]
pub(super) struct Budget {
    limit: usize,
    used: usize,
    /// The pulls in flight that came from [`Line::Live`].
    live_pulls: usize,
    live: VecDeque<QueueId>,
    lagging: VecDeque<QueueId>,
    /// The queues in both lines.
    waiting: HashSet<QueueId>,
    last_served: Line,
    delay_max: Duration,
    base: Duration,
    /// Bounds the base, which would otherwise rise without end among members that each mistake the
    /// others' queuing for distance.
    base_max: Duration,
    /// Whether the pulls go through a proxy whose distance cannot explain a slow response.
    has_near_proxy: bool,
    slow_until: Option<Instant>,
    last_response_at: Option<Instant>,
}

impl Budget {
    /// Creates a budget that keeps responses within three fifths of the request timeout.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            limit: SLOTS_FIRST,
            used: 0,
            live_pulls: 0,
            live: VecDeque::new(),
            lagging: VecDeque::new(),
            waiting: HashSet::new(),
            last_served: Line::Lagging,
            delay_max: DELAY_MAX.min(timeout / 5),
            base: timeout / 5 * 2,
            base_max: timeout / 5 * 2,
            has_near_proxy: false,
            slow_until: None,
            last_response_at: None,
        }
    }

    /// Sets the response time of a small request to the broker's proxy, if one is known.
    pub(super) fn set_proxy_round_trip(&mut self, round_trip: Option<Duration>) {
        self.has_near_proxy = round_trip.is_some_and(|it| it < self.delay_max / 4);
    }

    /// Puts the queue in line, unless it is waiting already.
    pub(super) fn request(&mut self, queue: QueueId, line: Line) {
        if self.waiting.insert(queue) {
            self.line(line).push_back(queue);
        }
    }

    /// Removes and returns the queue whose turn it is, if there is room for its pull.
    pub(super) fn next_in_line(&mut self) -> Option<(QueueId, Line)> {
        let has_room = self.used < self.limit;
        // A reduced budget still admits one live pull, which need not wait for a large response.
        let admits_live = has_room || (self.live_pulls == 0 && self.used < SLOTS_MAX);
        let line =
            match (admits_live && !self.live.is_empty(), has_room && !self.lagging.is_empty()) {
                (true, true) if self.last_served == Line::Live => Line::Lagging,
                (true, _) => Line::Live,
                (false, true) => Line::Lagging,
                (false, false) => return None,
            };
        let queue = self.line(line).pop_front()?;
        self.waiting.remove(&queue);
        self.last_served = line;
        Some((queue, line))
    }

    fn line(&mut self, line: Line) -> &mut VecDeque<QueueId> {
        match line {
            Line::Live => &mut self.live,
            Line::Lagging => &mut self.lagging,
        }
    }

    /// Takes the slots for a pull. `bytes` is the predicted size of its response, if there is one.
    pub(super) fn take(&mut self, line: Line, bytes: Option<usize>) -> Permit {
        let slots = bytes.map_or(PULL_SLOTS_MAX, slots_for);
        let permit = Permit { line, slots, beside: self.used, is_extra: self.used >= self.limit };
        self.used += slots;
        self.live_pulls += usize::from(line == Line::Live);
        permit
    }

    /// Returns a completed pull's slots, and adjusts the budget to its response time.
    pub(super) fn release(&mut self, permit: Permit, transfer: Transfer, now: Instant) {
        let was_binding = self.used >= self.limit;
        self.used -= permit.slots;
        self.live_pulls -= usize::from(permit.line == Line::Live);
        let (bytes, took) = match transfer {
            Transfer::Received { bytes, took } => (bytes, took),
            Transfer::Failed => return self.slow_until = None,
            Transfer::None => return,
        };
        self.last_response_at = Some(now);
        if took > self.delay_max / 2 {
            self.slow_until = Some(now + SLOW_LASTS);
        }
        if permit.is_extra {
            return;
        }
        // The smallest budget causes no queuing, so its response time is the base even if that has
        // risen.
        let was_alone = permit.beside < PULL_SLOTS_MAX;
        self.base = took.min(if was_alone { self.base_max } else { self.base });
        let delay = took - self.base;
        if delay > self.delay_max {
            // Shrink to the slots that would have taken the time between both thresholds.
            let wanted = self.base + self.delay_max / 4 * 3;
            let slots = (permit.beside + permit.slots) as u128 * wanted.as_micros();
            let slots = usize::try_from(slots / took.as_micros().max(1)).unwrap_or(SLOTS_MAX);
            self.limit = self.limit.min(slots).max(PULL_SLOTS_MAX);
        } else if delay < self.delay_max / 2 && was_binding {
            self.limit = (self.limit + slots_for(bytes)).min(SLOTS_MAX);
        }
        if self.has_near_proxy {
            self.limit = self.limit.min(self.ceiling(took));
        }
    }

    /// Returns the ceiling for a response time. It falls from the largest budget at the highest
    /// base, to the smallest at the time from which no member's budget can grow.
    fn ceiling(&self, took: Duration) -> usize {
        let range = self.delay_max / 2;
        let left = (self.base_max + range).saturating_sub(took).min(range);
        let slots = SLOTS_MAX as u128 * left.as_nanos() / range.as_nanos().max(1);
        usize::try_from(slots).unwrap_or(SLOTS_MAX).max(PULL_SLOTS_MAX)
    }

    /// Returns whether a recent response was slow, so that other requests should not wait behind
    /// the next ones.
    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.slow_until.is_some_and(|until| now < until)
    }

    /// Returns when the line last moved, if this queue is waiting in it.
    pub(super) fn line_moved_at(&self, queue: QueueId) -> Option<Instant> {
        if self.waiting.contains(&queue) { self.last_response_at } else { None }
    }
}

fn slots_for(bytes: usize) -> usize {
    bytes.div_ceil(SLOT_BYTES).clamp(1, PULL_SLOTS_MAX)
}

#[cfg(test)]
mod tests;
