//! Decides whether an inherited list fits the routing, from the messages that it describes. The
//! queue reads them once for this alone, before its epoch: until the last one is read, no skipped
//! message is known to be finished, so nothing could be committed.
//!
//! Three kinds of list need it:
//!
//! - A list of keys with a [`Check`].
//! - Ranges under `route_by` with `newest_per_key`. Other ranges are checked [in
//!   passing](super::key_order), but a superseded message rightly follows an unfinished one of its
//!   key. So these are wrong only if no unfinished successor follows.
//! - Ranges under `route_by` with exactly-once outputs. A contradiction stops the queue, and the next
//!   owner would not find it again if the earlier message had been committed.

use keylane_source::{Message, Position, Watermark};

use super::format::ahead::Ahead;
use super::format::extension::Check;
use super::key_order::{KeyOrder, Successors};
use super::trail::Trail;
use crate::config::Config;
use crate::pipeline::shared::chunk::{Route, Tag};
use crate::pipeline::shared::epoch::Epoch;

#[derive(Debug)]
pub(crate) struct Verification {
    /// The position below which every message has been recorded.
    position: Position,
    method: Method,
}

#[derive(Debug)]
enum Method {
    Digest {
        check: Check,
        has_tenants: bool,
        trail: Trail,
        has_unroutable: bool,
    },
    Ranges {
        list: Ahead,
        order: KeyOrder,
        is_contradicted: bool,
    },
    Order {
        list: Ahead,
        successors: Successors,
        /// How many messages beyond the list may still be searched for successors. The writer
        /// cannot have read more than `span_max` of them.
        search: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Unchanged,
    Changed,
    /// A function has failed for only one of the two owners, and may have changed too.
    Failed,
    /// Messages have been deleted.
    Unknown,
}

impl Verification {
    /// Returns `None` if the list needs no verification.
    pub(super) fn of(
        list: &Ahead,
        watermark: Watermark,
        is_exactly_once: bool,
        config: &Config,
    ) -> Option<Self> {
        if let Some(keys) = &list.keys {
            // Under a former order, the list is read with the function that wrote it.
            if Some(keys.routing) != config.routing() {
                return None;
            }
            let check = list.extension.check?;
            let has_tenants = keys.tenants.is_some();
            let method = Method::Digest {
                check,
                has_tenants,
                trail: Trail::new(config),
                has_unroutable: false,
            };
            return Some(Self { position: check.from, method });
        }
        let is_routed = config.route_by.is_some() && config.has_key_function();
        if !is_routed {
            return None;
        }
        let list = list.clone();
        let method = if config.newest_per_key.is_some() {
            Method::Order { list, successors: Successors::default(), search: config.span_max }
        } else if is_exactly_once {
            Method::Ranges { list, order: KeyOrder::default(), is_contradicted: false }
        } else {
            return None;
        };
        Some(Self { position: watermark.into(), method })
    }

    /// Returns where reading continues.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Must be called for each message from [`position`](Self::position) on. Ignores repeated ones.
    pub(crate) fn record(&mut self, message: &Message, tag: &Tag, epoch: &Epoch) {
        let offset = message.offset();
        if Position::from(offset) < self.position {
            return;
        }
        self.position = offset.next();
        match &mut self.method {
            Method::Digest { check, trail, has_unroutable, .. } => {
                if Position::from(offset) < check.to {
                    trail.record(message, tag, epoch);
                    *has_unroutable |= tag.route() == Route::Unroutable;
                }
            }
            Method::Ranges { list, order, is_contradicted } => match list.has(offset) {
                true => *is_contradicted |= order.contradicts(message, tag, epoch),
                false => order.record_unfinished(message, tag, epoch),
            },
            Method::Order { list, successors, search } => {
                successors.record(message, tag, epoch, list.has(offset));
                *search = search.saturating_sub(u64::from(offset.get() >= list.end()));
            }
        }
    }

    /// Records that no further message lies below `position`.
    pub(crate) fn skip_to(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    /// Returns `None` while further messages are needed, and the queue's `end` is not reached.
    pub(crate) fn verdict(&self, end: Option<Position>) -> Option<Verdict> {
        let is_at_end = end.is_some_and(|end| end <= self.position);
        match &self.method {
            Method::Digest { check, has_tenants, trail, has_unroutable }
                if self.position >= check.to =>
            {
                Some(match trail.digest(*has_tenants) {
                    digest if digest == check.digest => Verdict::Unchanged,
                    digest if digest.messages == check.digest.messages => Verdict::Changed,
                    digest if *has_unroutable || digest.messages > check.digest.messages => {
                        Verdict::Failed
                    }
                    _ => Verdict::Unknown,
                })
            }
            Method::Ranges { is_contradicted: true, .. } => Some(Verdict::Changed),
            Method::Ranges { list, .. } if self.position.get() >= list.end() => {
                Some(Verdict::Unchanged)
            }
            Method::Order { list, successors, search } if self.position.get() >= list.end() => {
                if successors.is_complete() {
                    return Some(Verdict::Unchanged);
                }
                (is_at_end || *search == 0).then_some(Verdict::Changed)
            }
            _ => is_at_end.then_some(Verdict::Unknown),
        }
    }

    /// Returns the record of the routing, which lets the epoch write checks before it has read the
    /// messages itself.
    pub(super) fn into_trail(self) -> Option<Trail> {
        let Method::Digest { mut trail, check, .. } = self.method else { return None };
        // The last offsets may hold no message.
        trail.skip_to(check.to);
        Some(trail)
    }
}
