//! The last requests of a pull, which check and renew the queue's [witness](super::super::witness).

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{EndOffset, Message, Position};

use super::{Exchange, PROXY_CHECKS_MAX};
use crate::client::{Connection, Reply, Timeout};
use crate::source::fetch::decode::{Found, MasterId, Pulled, reset_to};
use crate::source::fetch::witness::{Check, Divergence, Sighting, Stamp, Witness};
use crate::wire::reply::{self, Failure};
use crate::wire::{message, request};

/// The response to a pull of one message.
struct Fetched {
    stamp: Option<Stamp>,
    begin: Position,
    end: Position,
}

impl Exchange {
    /// Reports the result, unless the queue has reused its offsets.
    pub(super) fn check_continuity(self: &Arc<Self>, pulled: Pulled) {
        let (first, end) = match &pulled {
            Pulled::Found(found) => (stamp(found, found.messages.first()), found.end),
            Pulled::Nothing { end, .. } => (None, *end),
            _ => return self.report(Ok(pulled)),
        };
        let begin = self.begin();
        let is_last = |first: Stamp| end.lag(first.offset) == Some(1);
        let is_live = !self.hold.is_zero() && first.is_some_and(is_last);
        let sighting = Sighting { begin, first, advances: self.advances(&pulled), is_live };
        match self.witnesses.check(self.queue, sighting, Instant::now()) {
            Check::None => self.accept(pulled),
            Check::FirstMessage(witness) => self.check_first_message(witness, pulled),
            Check::Message(witness) => self.check_message(witness, pulled),
            Check::Failed => {
                let end = if let EndOffset::At(end) = end { end } else { begin };
                self.report(Ok(Pulled::Diverged(Divergence { lost: None, begin, end })));
            }
        }
    }

    /// Reports the decoded rest of a response that has passed its check.
    pub(super) fn accept_rest(&self, pulled: Pulled) {
        self.offer_last_message(&pulled);
        self.report(Ok(pulled));
    }

    /// Runs a check that a delivered message has not waited for.
    pub(super) fn verify(self: &Arc<Self>, witness: Stamp) {
        let nothing = Pulled::Nothing { position: self.plan.from, end: EndOffset::Unknown };
        self.check_first_message(witness, nothing);
    }

    /// Requests only a store time, which avoids a second download of the witness. The witness
    /// decides if that time is too late, or if the request fails: it needs the permission GET.
    fn check_first_message(self: &Arc<Self>, witness: Stamp, pulled: Pulled) {
        let this = Arc::clone(self);
        let reply = Reply::new(move |response| {
            let stored_ms = response.ok().and_then(|frame| reply::store_time(&frame).ok());
            match stored_ms.flatten() {
                Some(stored_ms) if stored_ms <= witness.stored_ms => this.accept(pulled),
                _ => this.check_message(witness, pulled),
            }
        });
        self.call(request::earliest_store_time(self.queue), reply);
    }

    fn check_message(self: &Arc<Self>, witness: Stamp, pulled: Pulled) {
        // The witness may be large. On the shared connection it would make a proxy discard other
        // responses, and their timeouts would have all witnesses checked again.
        let is_exclusive =
            self.is_proxy && self.client.exclusive_requests(&self.address) < PROXY_CHECKS_MAX;
        let connection = if is_exclusive { Connection::Exclusive } else { self.connection };
        self.fetch_one(witness.offset, connection, move |this, Fetched { stamp, begin, end }| {
            // An offset within the queue can lack a message because of compaction.
            let is_replaced = stamp.is_some_and(|found| found.stored_ms != witness.stored_ms);
            if is_replaced || end <= witness.offset {
                this.report(Ok(Pulled::Diverged(Divergence { lost: Some(witness), begin, end })));
            } else {
                this.accept(pulled);
            }
        });
    }

    fn accept(self: &Arc<Self>, pulled: Pulled) {
        if self.plan.verifies.is_some() {
            return self.report(Ok(pulled));
        }
        let now = Instant::now();
        self.witnesses.accept(self.queue, self.advances(&pulled), self.sent, now);
        self.offer_last_message(&pulled);
        if let Pulled::Nothing { position, end } = pulled
            && end == EndOffset::At(position)
            && let Some(last) = position.get().checked_sub(1).and_then(Position::new)
            && self.witnesses.lacks_last(self.queue, position, now)
        {
            if last >= self.begin() {
                return self.fetch_one(last, self.connection, |this, fetched| {
                    if let Some(stamp) = fetched.stamp {
                        this.offer(Witness::Message(stamp));
                    }
                    this.report(Ok(pulled));
                });
            }
            self.offer(Witness::Expired);
        }
        self.report(Ok(pulled));
    }

    /// Pulls the message at `offset`, whatever its tag. A reset or a failure ends the exchange.
    fn fetch_one(
        self: &Arc<Self>,
        offset: Position,
        connection: Connection,
        next: impl FnOnce(&Arc<Self>, Fetched) + Send + 'static,
    ) {
        let reply = self.reply(move |this, frame| {
            if let Some(to) = reset_to(&frame, offset) {
                return this.report(Ok(Pulled::Reset { to }));
            }
            let bound = |name| reply::position(&frame, name);
            let (Ok(begin), Ok(end)) = (bound("minOffset"), bound("maxOffset")) else {
                return this.report(Err(Failure::refused(&frame).into()));
            };
            let messages = message::decode(frame.body, 0, true).messages;
            let stored = messages.iter().find(|stored| stored.offset == offset.to_i64());
            let stamp = stored.map(|stored| Stamp {
                offset,
                stored_ms: stored.store_timestamp_ms,
                master: MasterId::of(stored),
            });
            next(this, Fetched { stamp, begin, end });
        });
        let request = request::pull_one(&self.group, self.queue, offset);
        let timeout = Timeout::of_transfer(Duration::ZERO, self.timeout);
        self.client.call_on(connection, &self.address, request, timeout, reply);
    }

    fn offer_last_message(&self, pulled: &Pulled) {
        if let Pulled::Found(found) = pulled
            && let Some(last) = stamp(found, found.messages.last())
        {
            self.offer(Witness::Message(last));
        }
    }

    fn offer(&self, witness: Witness) {
        self.witnesses.offer(self.queue, witness, self.sent, Instant::now());
    }

    fn advances(&self, pulled: &Pulled) -> bool {
        !matches!(pulled, Pulled::Nothing { position, .. } if *position == self.plan.from)
    }

    fn begin(&self) -> Position {
        self.first_offsets.get(self.queue).unwrap_or(Position::ZERO)
    }
}

/// Identifies one of the response's messages. Only the last one's master is known.
fn stamp(found: &Found, message: Option<&Message>) -> Option<Stamp> {
    let message = message?;
    let offset = message.offset().into();
    Some(Stamp { offset, stored_ms: message.timestamp_ms()?, master: found.master? })
}
