//! Finds a queue's records in the state topic. They are read only when a queue changes its owner.
//!
//! [`follow`] starts at the queue's *hint*, the record location that is stored at the broker, and
//! the broker selects the records by their tag. Releases before 0.1.9 write neither hints nor tags,
//! so their records need a backward [`Search`].

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use keylane_source::{Message, SourceError};

use super::ledger::QueueRecord;
use super::outage::RETRY_TIMEOUT;
use super::record::{OUTSIDER_TAG, Record, queue_tag};
use super::requests::Requests;
use super::token::Token;
use super::writer::Place;

/// The message limit of a pull that filters by tag. The broker also scans at most this many index
/// entries. The value is the highest that [`Config::pull_messages`](crate::Config::pull_messages)
/// allows.
const SCAN: usize = 32_767;
/// Reading starts at most this many offsets before the state topic's end, even if the stored record
/// location (the hint) is older. This limits the cost of an outdated hint to 64 pulls, and covers
/// ten minutes of records for 3,500 queues.
const HINT_REACH: u64 = 64 * SCAN as u64;
/// A search for a record that was never written ends after this many messages or bytes.
const SEARCH_REACH: (u64, usize) = (20_000, 32 << 20);
/// The number of offsets per step of a search, which is a broker's default limit for one pull.
const STEP: usize = 32;
/// The delay after an empty pull. A broker makes a message readable shortly after storing it.
const POLL: Duration = Duration::from_millis(10);

/// A view of the state topic that ends at a marker record. The view includes every record that was
/// stored before the marker.
pub(super) struct Topic<'a> {
    pub(super) requests: &'a dyn Requests,
    pub(super) group: &'a str,
    pub(super) marker: Place,
}

impl Topic<'_> {
    /// Reads the first messages of the offset range `rest`, and removes their offsets from the
    /// range.
    fn read(
        &self,
        rest: &mut Range<u64>,
        (tags, most): (&str, usize),
        deadline: Instant,
    ) -> Result<Vec<Message>, SourceError> {
        let (queue, from) = (self.marker.queue, rest.start);
        if Instant::now() >= deadline {
            return Err(SourceError::retryable(format!("read {queue}: timed out at {from}")));
        }
        let mut page = self.requests.pull(queue, from, tags, most)?;
        if page.next == from {
            std::thread::sleep(POLL);
        }
        page.messages.retain(|it| rest.contains(&it.offset().get()));
        rest.start = page.next;
        Ok(page.messages)
    }

    /// Returns when the marker was stored, by the broker's clock.
    pub(super) fn marker_time_ms(&self) -> Result<i64, SourceError> {
        let Place { queue, offset } = self.marker;
        let mut rest = offset..offset + 1;
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while !rest.is_empty() {
            let messages = self.read(&mut rest, ("*", 1), deadline)?;
            if let Some(time_ms) = messages.first().and_then(Message::timestamp_ms) {
                return Ok(time_ms);
            }
        }
        Err(SourceError::retryable(format!("read {queue}: the marker at {offset} is gone")))
    }

    fn decode(&self, message: &Message) -> Option<Record> {
        Record::decode(message, self.group).map(|(record, _)| record)
    }
}

/// Reads forward from `hint`, and returns the record with this token and the queue's later records.
/// The result is empty if a member without the state topic was seen after that record, because such
/// a member invalidates the records. Returns `None` if the record is not found.
pub(super) fn follow(
    topic: &Topic<'_>,
    queue: &str,
    slot: Token,
    hint: u64,
) -> Result<Option<Vec<QueueRecord>>, SourceError> {
    let (tags, end) = (format!("{} || {OUTSIDER_TAG}", queue_tag(queue)), topic.marker.offset);
    let (mut rest, mut records) = (hint.max(end.saturating_sub(HINT_REACH))..end, Vec::new());
    let deadline = Instant::now() + RETRY_TIMEOUT;
    while !rest.is_empty() {
        for message in topic.read(&mut rest, (&tags, SCAN), deadline)? {
            let is_found = !records.is_empty();
            match topic.decode(&message) {
                Some(Record::Queue(it)) if it.queue == queue && (is_found || it.token == slot) => {
                    records.push(it);
                }
                Some(Record::Outsider {}) if is_found => return Ok(Some(Vec::new())),
                _ => {}
            }
        }
    }
    Ok(Some(records).filter(|it| !it.is_empty()))
}

/// A backward scan of the state topic from a marker, shared by all queues of a rebalance.
pub(super) struct Search {
    marker: Place,
    /// The records found so far, by queue, newest first.
    records: HashMap<String, Vec<QueueRecord>>,
    /// The backward scan continues below this offset. It is 0 once the older part of the topic can
    /// have no valid records.
    unread: u64,
    bytes: usize,
    /// The deadline that all queues share, so that they do not each wait for a slow broker.
    deadline: Instant,
}

impl Search {
    pub(super) fn new(marker: Place) -> Self {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        Self { marker, records: HashMap::new(), unread: marker.offset, bytes: 0, deadline }
    }

    pub(super) fn covers(&self, marker: Place) -> bool {
        self.marker.queue == marker.queue && self.marker.offset >= marker.offset
    }

    pub(super) fn has_expired(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Returns the record with this token and the queue's later records, or an empty list if it is
    /// not found.
    pub(super) fn find(
        &mut self,
        topic: &Topic<'_>,
        queue: &str,
        slot: Token,
    ) -> Result<Vec<QueueRecord>, SourceError> {
        let ends_search = |it: &QueueRecord| it.token.has_owner_of(slot) && it.token <= slot;
        while self.unread > self.marker.offset.saturating_sub(SEARCH_REACH.0)
            && self.bytes < SEARCH_REACH.1
            && !self.records.get(queue).is_some_and(|all| all.iter().any(ends_search))
        {
            self.step(topic)?;
        }
        let all = self.records.get(queue).into_iter().flatten().rev();
        Ok(all.skip_while(|it| it.token != slot).cloned().collect())
    }

    fn step(&mut self, topic: &Topic<'_>) -> Result<(), SourceError> {
        let start = self.unread.saturating_sub(STEP as u64);
        let (mut rest, mut messages) = (start..self.unread, Vec::new());
        while !rest.is_empty() {
            messages.extend(topic.read(&mut rest, ("*", STEP), self.deadline)?);
        }
        self.bytes += messages.iter().map(Message::size).sum::<usize>();
        // End the search if these offsets hold no messages. Retention deletes the oldest messages
        // first, so the lower offsets are empty too.
        self.unread = if messages.is_empty() { 0 } else { start };
        for record in messages.iter().rev().filter_map(|it| topic.decode(it)) {
            match record {
                Record::Queue(it) => self.records.entry(it.queue.clone()).or_default().push(it),
                Record::Marker {} => {}
                Record::Outsider {} => {
                    self.unread = 0;
                    break;
                }
            }
        }
        Ok(())
    }
}
