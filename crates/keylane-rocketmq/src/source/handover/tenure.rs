//! The handover state of one owned queue, from its lookup until the queue or its lock is gone. A
//! state machine without clock or I/O.

use std::ops::Range;

use keylane_source::{Fetch, QueueId, SeekTo};

use super::last_read::LastRead;
use super::ledger::{Inheritance, QueueRecord, Witness};
use super::token::Token;

#[derive(Debug)]
pub(super) struct Tenure {
    /// The token that the broker is known to hold for this queue.
    slot: Token,
    /// The offset in the state topic of the record that `slot` names.
    place: Option<u64>,
    /// The token of the last record that was published. `sealed` is the last token that was
    /// submitted for writing to the broker.
    published: Token,
    sealed: Token,
    witness: Option<Witness>,
    last_read: Option<LastRead>,
    /// Whether `last_read` comes from a record that was not trusted, and no pull has checked it yet.
    is_unchecked: bool,
    /// How far the queue was read. A filter can take this past the last message.
    position: u64,
    /// The watermark of the last commit.
    watermark: u64,
    /// The contiguous range of offsets that has been read. It starts anew when a seek changes the
    /// position.
    read: Option<Range<u64>>,
    /// Whether a commit without metadata can skip writing a record. This is true once the broker's
    /// token is void, and the last record has been stored and has no metadata.
    needs_no_record: bool,
}

impl Tenure {
    pub(super) fn new(inheritance: &Inheritance, watermark: u64, random: u64) -> Self {
        let record = inheritance.record.as_ref().ok();
        let first = inheritance.highest.successor(random);
        Self {
            slot: inheritance.slot,
            place: inheritance.place,
            published: first,
            sealed: first,
            witness: record.and_then(|it| it.witness),
            last_read: inheritance.last_read,
            is_unchecked: record.is_none() && inheritance.last_read.is_some(),
            position: 0,
            watermark,
            read: record.filter(|it| it.held_back).map(|it| it.stored_offset()..watermark + 1),
            needs_no_record: false,
        }
    }

    pub(super) fn slot(&self) -> Token {
        self.slot
    }

    pub(super) fn fetched(&mut self, fetch: &Fetch) {
        self.is_unchecked = false;
        self.position = self.position.max(fetch.position.get());
        let first = fetch.messages.first().map(|it| it.offset().get());
        let start = self.read.take().map(|read| read.start).or(first);
        self.read = start.map(|start| start..fetch.position.get());
        if let Some(last) = fetch.messages.last() {
            self.witnessed(Witness::of(last));
        }
    }

    pub(super) fn witnessed(&mut self, witness: Witness) {
        if self.witness.is_none_or(|known| known.offset < witness.offset) {
            self.witness = Some(witness);
        }
    }

    pub(super) fn set_last_read(&mut self, last_read: Option<LastRead>) {
        self.is_unchecked &= self.last_read == last_read;
        self.last_read = last_read;
    }

    /// Returns whether the next owner needs a commit's record even if it has no metadata, because
    /// that owner may be the first to check whether the queue has reused its offsets.
    pub(super) fn passes_on_check(&self) -> bool {
        self.is_unchecked
    }

    /// Records a seek. Unless the seek goes to the watermark, the next commit writes a record to
    /// the state topic, in case the broker loses the new offset.
    pub(super) fn seek(&mut self, to: SeekTo) {
        if !matches!(to, SeekTo::Position(to) if to.get() == self.watermark) {
            (self.read, self.needs_no_record) = (None, false);
        }
    }

    /// Returns the record for a commit. Returns `None` if the commit has no metadata, and no
    /// earlier record needs to be invalidated.
    pub(super) fn next_record(
        &mut self,
        queue: QueueId,
        (offset, metadata): (u64, String),
        time_ms: i64,
    ) -> Option<QueueRecord> {
        self.watermark = offset;
        self.needs_no_record &= metadata.is_empty();
        if self.needs_no_record {
            return None;
        }
        self.published = self.published.next();
        // Commit one below the watermark only if two messages were read: the message just below the
        // watermark, and the message at the watermark. If the message at the watermark was not
        // read, no later message is finished, and the broker should show no lag.
        let is_inside = self.read.as_ref().is_some_and(|it| it.start < offset && offset < it.end);
        Some(QueueRecord {
            queue: queue.to_string(),
            time_ms,
            token: self.published,
            follows: self.slot,
            offset,
            held_back: is_inside && !metadata.is_empty(),
            metadata,
            by_key: None,
            witness: self.witness,
            stream: None,
            last_read: self.last_read,
            place: 0,
            stored_ms: 0,
        })
    }

    /// Returns the offset of a message that must be fingerprinted, which is the last offset that
    /// was read. Returns `None` if the last fingerprinted message (the witness) already covers
    /// every offset that a list of finished messages could include.
    pub(super) fn missing_witness(&self) -> Option<u64> {
        let vouched = self.witness.map_or(0, |it| it.offset + 1).max(self.watermark);
        (self.position > vouched).then(|| self.position - 1)
    }

    /// Returns whether this token may be written to the broker. A token that is older than the last
    /// written token is refused, because writing it would make an outdated record valid again.
    pub(super) fn start_seal(&mut self, token: Token) -> bool {
        self.sealed = self.sealed.max(token);
        self.sealed == token
    }

    /// Returns the hint: the state topic offset at which the next owner starts to search for the
    /// record at offset `place`. The hint is written before the new token, so the broker may still
    /// hold the old token. The hint must therefore not be past the old token's record either.
    pub(super) fn hint(&self, place: u64) -> u64 {
        self.place.map_or(place, |earlier| earlier.min(place))
    }

    /// Records that the broker now holds `token`, whose record is at offset `place` of the state
    /// topic. If `place` is `None`, the broker holds the void form of the token.
    pub(super) fn sealed(&mut self, token: Token, place: Option<u64>) {
        (self.slot, self.place) = (if place.is_some() { token } else { token.voided() }, place);
    }

    /// Records that the commit with this token is complete, and that its empty record is stored.
    pub(super) fn emptied(&mut self, token: Token) {
        debug_assert!(self.slot.is_void());
        self.needs_no_record = token == self.published;
    }
}
