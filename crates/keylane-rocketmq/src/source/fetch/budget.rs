//! Limits the backlog pulls in flight at one broker to what its link can carry. A state machine
//! without clock or I/O.
//!
//! Every queue may have a long poll in flight, because the broker holds a pull that finds nothing.
//! But a pull of a backlog returns at least one message, whatever its size. With many lagging
//! queues, the responses would fill the memory, and on a narrow link they would delay every other
//! request. So each such pull takes *slots* from the broker's budget, and queues take turns of one
//! pull each.
//!
//! A response can be slow because the link is narrow, or because the broker is distant or reads
//! from disk. Fewer pulls help only in the first case, in which bytes arrive all the time. So the
//! budget shrinks only after a slow pull during which the link was [busy] throughout. It
//! grows after a quick pull, and after one during which the link was partly idle.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use busy::BusyPeriods;

mod busy;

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
/// The response time above which the budget of a busy link shrinks. It grows below half of this.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The share of a pull's time for which a busy link may be idle. It allows for errors of
/// measurement.
const IDLE_SHARE_MAX: f64 = 0.02;
/// What remains of the budget after one round of slow pulls. The step is small, because a distant
/// link becomes idle as soon as the budget is too low.
const SHRINK_TO: f64 = 0.875;
/// How long the budget does not shrink after a slow pull has found the link idle. If only some
/// reads are slow, a busy moment does not show that fewer pulls would fill the link.
const IDLE_LASTS: Duration = Duration::from_secs(10);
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
    /// The budget when the pull was sent.
    limit: usize,
    /// Whether the pull was admitted although the budget was used up.
    is_extra: bool,
}

/// What a pull has shown about the link.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transfer {
    Received(Received),
    /// The request got no response.
    Failed,
    /// No request was sent.
    None,
}

/// The measurement of a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received {
    pub(super) bytes: usize,
    pub(super) sent: Instant,
    /// When the last byte arrived.
    pub(super) ended: Instant,
    /// The time from the first byte to the last.
    pub(super) transfer_time: Duration,
    /// Whether other pulls wait for a connection. More pulls could not use an idle link then.
    pub(super) lacks_connections: bool,
}

impl Permit {
    /// A permit without slots, whose pull shows only whether the link has become slow.
    pub(super) const FREE: Self = Self { line: Line::Lagging, slots: 0, limit: 0, is_extra: true };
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
    busy: BusyPeriods,
    /// Pulls that were sent before this time do not shrink the budget.
    idle_until: Option<Instant>,
    slow_until: Option<Instant>,
    last_response_at: Option<Instant>,
}

impl Budget {
    /// Creates a budget that keeps responses well within the request timeout.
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
            busy: BusyPeriods::default(),
            idle_until: None,
            slow_until: None,
            last_response_at: None,
        }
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
        let permit = Permit { line, slots, limit: self.limit, is_extra: self.used >= self.limit };
        self.used += slots;
        self.live_pulls += usize::from(line == Line::Live);
        permit
    }

    /// Returns a completed pull's slots, and adjusts the budget to what the pull has shown.
    pub(super) fn release(&mut self, permit: Permit, transfer: Transfer, now: Instant) {
        let was_binding = self.used >= self.limit;
        self.used -= permit.slots;
        self.live_pulls -= usize::from(permit.line == Line::Live);
        let Received { bytes, sent, ended, transfer_time, lacks_connections } = match transfer {
            Transfer::Received(received) => received,
            Transfer::Failed => return self.slow_until = None,
            Transfer::None => return,
        };
        let took = ended.saturating_duration_since(sent);
        self.busy.record(ended - transfer_time.min(took), ended);
        self.last_response_at = Some(now);
        let is_slow = took > self.delay_max / 2;
        if is_slow {
            self.slow_until = Some(now + SLOW_LASTS);
        }
        if permit.is_extra {
            return;
        }
        let idle_share = if !is_slow {
            1.0
        } else if lacks_connections {
            self.idle_until = None;
            0.0
        } else {
            1.0 - self.busy.share(sent, ended)
        };
        if idle_share > IDLE_SHARE_MAX {
            if took > self.delay_max {
                self.idle_until = Some(ended + IDLE_LASTS);
            }
            if was_binding {
                let slots = scale(slots_for(bytes), idle_share).max(1);
                self.limit = (self.limit + slots).min(SLOTS_MAX);
            }
        } else if took > self.delay_max && self.idle_until.is_none_or(|until| until < sent) {
            // All pulls of a round scale the same budget, so their steps do not add up. If the link
            // has narrowed sharply, one step brings the responses within the request timeout.
            let factor = SHRINK_TO.min((4 * self.delay_max).div_duration_f64(took));
            self.limit = self.limit.min(scale(permit.limit, factor)).max(PULL_SLOTS_MAX);
        }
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

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a share of 0 to 1")]
fn scale(slots: usize, share: f64) -> usize {
    (slots as f64 * share) as usize
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
