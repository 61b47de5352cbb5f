//! A destination topic: its route, and which requests its servers accept. A state machine without
//! clock or I/O.
//!
//! Name servers forget a topic while all its brokers are down. So the last route stays in use, and
//! the topic counts as deleted only once a broker reports that too. They also forget a single broker
//! that is down. Its queues stay selectable, because otherwise most keys would move to another queue,
//! and overtake their earlier outputs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::Output;

use super::encode::{self, InputOrder};
use super::rejections::{GRACE, Rejection};
use crate::client::ROUTE_AGE_MAX;
use crate::wire::code::response;
use crate::{Error, Route};

/// How often a topic is looked up while it is missing, or lacks a queue.
const RECHECK_EVERY: Duration = Duration::from_millis(500);

/// A topic is forgotten after this long without an output, because its name may come from a message.
pub(super) const UNUSED_AFTER: Duration = Duration::from_secs(600);
/// The most bytes of a request with several outputs. Larger ones gain no throughput, and hold the
/// broker's lock on its log for longer.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// How a request passes a proxy, which compares the topic's message type with the properties in
/// the request's header. A batch has none there, so it counts as `NORMAL`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    /// For a FIFO topic: the header has `TRANSFER_FLAG`, which exempts it since 5.3.2.
    Transferred,
    /// For a FIFO topic behind an older proxy: the header has the sharding key. Brokers up to 5.3.3
    /// copy it to each message, so a request has the outputs of only one key.
    OneKey,
}

#[derive(Debug)]
pub(super) struct Topic {
    route: Option<Arc<Route>>,
    /// Whether the name servers did not know the topic at the last lookup.
    is_unlisted: bool,
    /// When the route becomes due for a lookup. `None` while one is in flight.
    look_up_at: Option<Instant>,
    /// The highest queue index that an output has needed in vain, and since when one has.
    wanted: Option<(usize, Instant)>,
    used_at: Instant,
    style: Style,
    request_bytes_max: usize,
    refused_size: Option<usize>,
    message_type: Option<String>,
    is_compacted: bool,
}

/// What follows from a server's refusal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// Nothing was stored, and a request of another form may succeed.
    Resend,
    Fail,
}

impl Topic {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            route: None,
            is_unlisted: false,
            look_up_at: Some(now),
            wanted: None,
            used_at: now,
            style: Style::Plain,
            request_bytes_max: REQUEST_BYTES_MAX,
            refused_size: None,
            message_type: None,
            is_compacted: false,
        }
    }

    pub(super) fn route(&self) -> Option<Arc<Route>> {
        self.route.clone()
    }

    pub(super) fn style(&self) -> Style {
        self.style
    }

    pub(super) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max
    }

    /// Returns whether a lookup is due, and if so records it as in flight.
    pub(super) fn begin_lookup(&mut self, now: Instant) -> bool {
        self.look_up_at.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.look_up_at
    }

    /// Makes a lookup due, unless one is in flight.
    pub(super) fn mark_stale(&mut self, now: Instant) {
        self.look_up_at = self.look_up_at.map(|_| now);
    }

    pub(super) fn handle_route(&mut self, found: &Result<Option<Route>, Error>, now: Instant) {
        match found {
            Ok(Some(route)) => {
                let mut route = route.clone();
                if let Some(earlier) = &self.route {
                    route.keep_queues_of_missing_brokers(earlier);
                }
                self.wanted.take_if(|(index, _)| *index < route.selectable().len().max(1));
                self.route = Some(Arc::new(route));
                self.is_unlisted = false;
            }
            Ok(None) => {
                self.is_unlisted = true;
                if self.route.is_none() {
                    self.record_missing(0, now);
                }
            }
            Err(_) => {}
        }
        let age = if self.wanted.is_some() { RECHECK_EVERY } else { ROUTE_AGE_MAX };
        self.look_up_at = Some(now + age);
    }

    pub(super) fn record_use(&mut self, now: Instant) {
        self.used_at = now;
    }

    pub(super) fn is_unused(&self, now: Instant) -> bool {
        now >= self.used_at + UNUSED_AFTER
    }

    /// Records that an output needs the queue with this index, which the topic lacks.
    pub(super) fn record_missing(&mut self, index: usize, now: Instant) {
        let (highest, since) = self.wanted.unwrap_or((index, now));
        self.wanted = Some((highest.max(index), since));
    }

    /// Learns from a failed request, which had these outputs.
    pub(super) fn handle_failure<'a>(
        &mut self,
        error: &Error,
        style: Style,
        outputs: impl Iterator<Item = &'a Output>,
        now: Instant,
    ) -> Refusal {
        let text = error.to_string();
        if error.is_wrong_message_type() {
            match (expected_type(&text), style) {
                (Some("FIFO"), Style::Plain) => self.style = Style::Transferred,
                (Some("FIFO"), Style::Transferred) => self.style = Style::OneKey,
                (kind, _) => {
                    self.message_type = kind.map(str::to_owned);
                    self.style = Style::Plain;
                    return Refusal::Fail;
                }
            }
            return Refusal::Resend;
        }
        if error.code() == Some(response::MESSAGE_ILLEGAL) && text.contains("key is missing") {
            self.is_compacted = true;
            return Refusal::Fail;
        }
        // Brokers have no code for a batch or a single message that is too large.
        let signs = ["size exceeded", "msg body or properties length"];
        if error.code().is_some() && signs.iter().any(|sign| text.contains(sign)) {
            let outputs: Vec<_> = outputs.collect();
            if let [output] = outputs[..] {
                self.refused_size = self.refused_size.into_iter().chain([output.size()]).min();
                return Refusal::Fail;
            }
            // A large output travels alone, so this limit cannot fall below half of the broker's.
            let bytes: usize = outputs.into_iter().map(encode::stored_size).sum();
            self.request_bytes_max = self.request_bytes_max.min(bytes / 2);
            return Refusal::Resend;
        }
        if error.code() == Some(response::TOPIC_NOT_EXIST) && self.is_unlisted {
            self.route = None;
            self.record_missing(0, now);
        }
        self.mark_stale(now);
        Refusal::Fail
    }

    pub(super) fn rejection(&self, now: Instant) -> Rejection {
        let queues = self.route.as_ref().map_or(0, |route| route.selectable().len().max(1));
        Rejection {
            queues: self.wanted.map(|_| queues),
            is_confirmed: self.wanted.is_some_and(|(_, since)| now >= since + GRACE),
            refused_size: self.refused_size,
            message_type: self.message_type.clone(),
            is_compacted: self.is_compacted,
        }
    }
}

/// Returns the message type that a proxy's refusal demands, unless a batch has it. A proxy reports
/// `UNSPECIFIED` also while it cannot read the topic's settings, so that counts as an outage.
fn expected_type(refusal: &str) -> Option<&str> {
    let (kind, _) = refusal.split_once("expected type is ")?.1.split_once(',')?;
    (!matches!(kind, "NORMAL" | "UNSPECIFIED")).then_some(kind)
}

/// Returns the index of an output's queue among the `queues` that producers select from. Outputs
/// without a key keep the order of `source`, the name of their messages' queue.
pub(super) fn select(output: &Output, source: &str, order: InputOrder, queues: usize) -> usize {
    match output.partition() {
        Some(partition) => partition as usize,
        None => Route::index_for(encode::sharding_key(output, order).unwrap_or(source), queues),
    }
}
