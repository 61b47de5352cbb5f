//! The outputs for one destination queue. A state machine without clock or I/O.
//!
//! A lane has one request in flight, because a broker runs concurrent requests in any order.
//!
//! A request without a response may still be stored, for example when a frozen broker resumes. Its
//! outputs are sent again, but newer ones must not precede that late copy. So the lane first sends
//! a single output. Once that is stored, the broker is reading its connections again, and the lane
//! gives it [`SETTLE_TIME`] to finish the earlier requests.
//!
//! A compaction topic acknowledges a batch's keyless outputs and then drops them, but it refuses a
//! single one. So the first keyless output is sent alone, and only its success lets others into
//! batches. Unlike a lookup of the topic's settings, that works through a proxy and with any login.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::{Output, QueueId};

use super::encode::{self, InputOrder};
use super::topic::{Style, Topic};
use crate::client::{PRODUCER_GROUP, now_ms};
use crate::wire::properties::{LITE_TOPIC, SHARDING_KEY};
use crate::wire::request::{self, Request};

/// By default, a broker drops a send that has waited for 200 ms.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The outputs of one batch for one topic or queue, each with its index in the batch.
#[derive(Debug)]
pub(super) struct Part {
    /// The queue of the messages that have produced the batch.
    pub(super) source: QueueId,
    pub(super) order: InputOrder,
    pub(super) deadline: Option<Instant>,
    pub(super) outputs: VecDeque<(usize, Output)>,
}

#[derive(Debug, Default)]
pub(super) struct Lane {
    parts: VecDeque<Part>,
    /// How many of the first outputs are in flight, and the style of their request.
    in_flight: Option<(usize, Style)>,
    doubt: Doubt,
    keyless: Keyless,
    /// The sources of the parts that are stored. A handover must not precede a late copy either, so
    /// these wait until there is no doubt.
    complete: Vec<QueueId>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Doubt {
    #[default]
    None,
    Unanswered,
    SettlesAt(Instant),
}

/// Whether the queue stores outputs without a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Keyless {
    #[default]
    Unknown,
    /// Such an output is in flight alone.
    OnTrial,
    Stored,
}

impl Lane {
    pub(super) fn push(&mut self, part: Part) {
        self.parts.push_back(part);
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns whether the lane has outputs, and may send them now.
    pub(super) fn is_ready(&mut self, now: Instant) -> bool {
        if self.next_due().is_some_and(|at| at <= now) {
            self.doubt = Doubt::None;
        }
        !self.parts.is_empty() && !self.is_in_flight() && self.next_due().is_none()
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let Doubt::SettlesAt(at) = self.doubt else { return None };
        Some(at)
    }

    /// Removes the parts whose lock has expired. No request may be in flight.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<Part> {
        let is_expired = |part: &Part| part.deadline.is_some_and(|at| at <= now);
        let (expired, valid): (Vec<_>, _) = self.parts.drain(..).partition(is_expired);
        self.parts = valid.into();
        expired
    }

    /// Builds a request for the first outputs. Returns it with the earliest of their deadlines.
    pub(super) fn send(&mut self, to: QueueId, topic: &Topic) -> (Request, Option<Instant>) {
        let style = topic.style();
        if self.is_untried(&self.parts[0].outputs[0].1) {
            return self.send_alone(to, style);
        }
        let bytes_max = if self.doubt == Doubt::None { topic.request_bytes_max() } else { 0 };
        let first = &self.parts[0];
        let key = encode::sharding_key(&first.outputs[0].1, first.order);
        let fits = |part: &Part, output: &Output| {
            style != Style::OneKey
                || (part.source == first.source && encode::sharding_key(output, part.order) == key)
        };
        let mut body = Vec::new();
        let mut scratch = Vec::new();
        let mut deadline = None;
        let mut count = 0;
        let mut bytes = 0;
        'parts: for part in &self.parts {
            for (_, output) in &part.outputs {
                bytes += encode::stored_size(output);
                let joins = || bytes <= bytes_max && fits(part, output) && !self.is_untried(output);
                if count > 0 && !joins() {
                    break 'parts;
                }
                encode::put(&mut body, output, part.order, &mut scratch);
                count += 1;
                deadline = deadline.into_iter().chain(part.deadline).min();
            }
        }
        let request = request::send_encoded(PRODUCER_GROUP, to.into(), body.into(), 0, now_ms());
        let request = match style {
            Style::Plain => request,
            Style::Transferred => request.transferred(),
            Style::OneKey => request.sharded(key.unwrap_or(&first.source.to_string())),
        };
        self.in_flight = Some((count, style));
        // A refused trial that was to be resent has expired meanwhile.
        if self.keyless == Keyless::OnTrial {
            self.keyless = Keyless::Unknown;
        }
        (request.without_creating_topic(), deadline)
    }

    fn is_untried(&self, output: &Output) -> bool {
        self.keyless != Keyless::Stored && encode::is_keyless(output)
    }

    /// Builds a single send for the first output, which has no key.
    fn send_alone(&mut self, to: QueueId, style: Style) -> (Request, Option<Instant>) {
        let first = &self.parts[0];
        let message = encode::outgoing(&first.outputs[0].1);
        let request = request::send(PRODUCER_GROUP, to.into(), &message, None, now_ms());
        // A proxy would derive a message type from these properties, which it ignores in a batch.
        let has_type = [SHARDING_KEY, LITE_TOPIC].iter().any(|name| message.get(name).is_some());
        let request = match style {
            Style::OneKey => request.sharded(&first.source.to_string()),
            Style::Plain if !has_type => request,
            Style::Plain | Style::Transferred => request.transferred(),
        };
        self.in_flight = Some((1, style));
        self.keyless = Keyless::OnTrial;
        (request.without_creating_topic(), first.deadline)
    }

    /// Ends the request in flight. Returns the number of its outputs, and its style.
    pub(super) fn end_request(&mut self) -> Option<(usize, Style)> {
        self.in_flight.take()
    }

    pub(super) fn outputs(&self) -> impl Iterator<Item = &Output> {
        self.parts.iter().flat_map(|part| &part.outputs).map(|(_, output)| output)
    }

    /// Drops the first `count` outputs, which are stored.
    pub(super) fn record_stored(&mut self, mut count: usize, now: Instant) {
        if self.keyless == Keyless::OnTrial {
            self.keyless = Keyless::Stored;
        }
        if self.doubt == Doubt::Unanswered {
            self.doubt = Doubt::SettlesAt(now + SETTLE_TIME);
        }
        while let (Some(part), 1..) = (self.parts.front_mut(), count) {
            let stored = count.min(part.outputs.len());
            part.outputs.drain(..stored);
            count -= stored;
            if part.outputs.is_empty() {
                self.complete.push(part.source);
                self.parts.pop_front();
            }
        }
    }

    /// Removes and returns the sources of the parts whose success may be reported.
    pub(super) fn take_complete(&mut self) -> Vec<QueueId> {
        if self.doubt == Doubt::None { std::mem::take(&mut self.complete) } else { Vec::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.parts.is_empty() && self.complete.is_empty() && !self.is_in_flight()
    }

    /// Removes all parts, because none may overtake outputs that have failed.
    pub(super) fn fail(&mut self, is_in_doubt: bool) -> VecDeque<Part> {
        if is_in_doubt {
            self.doubt = Doubt::Unanswered;
        }
        // The topic may be created again, with another policy.
        self.keyless = Keyless::Unknown;
        std::mem::take(&mut self.parts)
    }
}
