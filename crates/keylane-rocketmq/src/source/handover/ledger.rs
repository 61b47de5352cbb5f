//! A queue's records, and the decision whether a new owner may trust one.

use keylane_source::{Message, SourceError};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::key_rule::ByKey;
use super::last_read::LastRead;
use super::stream::Stream;
use super::token::Token;

/// Identifies the last message that a list of finished messages can cover. If the queue still has
/// this message, the queue was neither recreated nor truncated, so the earlier messages are
/// unchanged too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Witness {
    pub(super) offset: u64,
    pub(super) fingerprint: u64,
}

impl Witness {
    /// Fingerprints a message. Its id and its timestamp distinguish messages with equal payloads.
    pub(super) fn of(message: &Message) -> Self {
        let payload = message.payload().unwrap_or_default();
        let mut hash = Xxh3::new();
        hash.update(&message.timestamp_ms().unwrap_or_default().to_le_bytes());
        hash.update(message.headers().get("UNIQ_KEY").flatten().unwrap_or_default());
        hash.update(&payload[..payload.len().min(1_024)]);
        Self { offset: message.offset().get(), fingerprint: hash.digest() }
    }
}

/// The metadata of one commit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct QueueRecord {
    pub(super) queue: String,
    /// The writer's clock. The format requires it, but a record's age comes from `stored_ms`.
    pub(super) time_ms: i64,
    pub(super) token: Token,
    /// The previous token, which the broker holds until this commit has written its own token.
    pub(super) follows: Token,
    /// The engine's watermark.
    pub(super) offset: u64,
    /// Whether the broker stores `offset - 1` instead of `offset`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) held_back: bool,
    pub(super) metadata: String,
    /// Replaces `metadata` in the stored record if the metadata lists keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) by_key: Option<ByKey>,
    /// The last message that the list of finished messages can cover. `None` if no message was
    /// fetched.
    pub(super) witness: Option<Witness>,
    /// A hash of the options that the queue was read with. `None` before 0.1.9; such a record is
    /// trusted, so that an upgrade redelivers nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stream: Option<Stream>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_read: Option<LastRead>,
    /// The record's offset in the state topic. It is set when the record is read.
    #[serde(skip)]
    pub(super) place: u64,
    /// When the broker stored the record, by its own clock. It is set when the record is read.
    #[serde(skip)]
    pub(super) stored_ms: i64,
}

impl QueueRecord {
    /// Returns the offset that this record's commit stores at the broker.
    pub(super) fn stored_offset(&self) -> u64 {
        self.offset.saturating_sub(self.held_back.into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.metadata.is_empty() && self.by_key.is_none()
    }

    /// Returns whether this record's writer knew of the record `earlier`. That is true in three
    /// cases: one owner wrote both records, this record's writer took the queue over from the
    /// earlier record's writer, or both records have the same contents.
    fn continues(&self, earlier: &Self) -> bool {
        self.token.has_owner_of(earlier.token)
            || self.follows.has_owner_of(earlier.token)
            || (self.offset, &self.metadata, &self.by_key)
                == (earlier.offset, &earlier.metadata, &earlier.by_key)
    }
}

/// The queries that a new owner makes about a queue that it has just locked.
pub(super) trait TakeoverQueries {
    /// Reads the queue's current token from the broker. If this fails, the member cannot invalidate
    /// earlier records, so it must not start reading.
    fn slot(&mut self) -> Result<Token, SourceError>;

    /// Returns whether every member of the group takes part in the handover.
    fn has_only_insiders(&mut self) -> Result<bool, SourceError>;

    /// Returns the record with this token, and the queue's later records up to the topic's current
    /// end. The result is empty if that record is missing. The result is also empty if a member
    /// without the state topic was seen after that record was written.
    fn records(&mut self, slot: Token) -> Result<Vec<QueueRecord>, SourceError>;

    /// Returns whether this member reads the queue with the options that `stream` identifies.
    fn reads(&self, stream: Stream) -> bool;

    /// Returns whether a record that was stored at this time of the broker's clock is young enough.
    fn is_recent(&mut self, stored_ms: i64) -> Result<bool, SourceError>;

    /// Returns whether the queue still has the message that `witness` fingerprints.
    fn has(&mut self, witness: Witness) -> Result<bool, SourceError>;
}

/// The state that a new owner inherits from a queue's previous owners.
#[derive(Debug)]
pub(super) struct Inheritance {
    pub(super) slot: Token,
    /// The offset in the state topic of the record that `slot` names.
    pub(super) place: Option<u64>,
    /// The highest token that an earlier owner is known to have used.
    pub(super) highest: Token,
    pub(super) record: Result<QueueRecord, Untrusted>,
    /// What the owner that committed the broker's offset had seen, even if its list is not trusted.
    pub(super) last_read: Option<LastRead>,
}

/// Why a new owner has no record to start from.
#[derive(Debug)]
pub(super) enum Untrusted {
    NothingListed,
    Stale(&'static str),
    /// A request failed, so a retry may still find the record.
    Unavailable(SourceError),
}

impl From<SourceError> for Untrusted {
    fn from(error: SourceError) -> Self {
        Self::Unavailable(SourceError::retryable(error.to_string()))
    }
}

/// Decides which record, if any, a queue's new owner may trust, given the queue's committed offset.
pub(super) fn inherit(
    committed: Option<u64>,
    evidence: &mut impl TakeoverQueries,
) -> Result<Inheritance, SourceError> {
    let slot = evidence.slot()?;
    let without =
        |why| Inheritance { slot, place: None, highest: slot, record: Err(why), last_read: None };
    // Check the members before reading the records. A member without the state topic is then either
    // still listed, or has left and is recorded in the topic.
    let has_only_insiders = evidence.has_only_insiders();
    let Some(committed) = committed.filter(|_| !slot.is_void()) else {
        return Ok(without(Untrusted::NothingListed));
    };
    let records = match has_only_insiders {
        Ok(true) => evidence.records(slot).map_err(Untrusted::from),
        Ok(false) => Err(Untrusted::Stale("a member without this state topic may have read it")),
        Err(error) => Err(error.into()),
    };
    Ok(records.map_or_else(without, |mut records| {
        // Records can arrive late, from former owners or from writes that timed out. Drop the
        // records that are older than the current token, and sort the rest.
        records.retain(|it| match it.token.has_owner_of(slot) {
            true => it.token >= slot,
            false => it.token.tenure() > slot.tenure(),
        });
        records.sort_by_key(|it| (!it.token.has_owner_of(slot), it.token));
        let is_unlisted = !records.is_empty() && records.iter().all(QueueRecord::is_empty);
        let record = match is_unlisted {
            true => Err(Untrusted::NothingListed),
            false => choose(&records, committed, evidence).cloned(),
        };
        let highest = records.last().map_or(slot, |it| it.token);
        let committer = records.iter().rfind(|record| record.stored_offset() == committed);
        let last_read = committer.and_then(|record| record.last_read);
        Inheritance { slot, place: records.first().map(|it| it.place), highest, record, last_read }
    }))
}

/// Returns the record that the new owner may trust. The first record has the token that the broker
/// holds. The later records belong to commits that were interrupted, or that the broker has lost.
/// Any later record may have invalidated the earlier records' lists of finished messages, so only
/// the last record can be trusted.
fn choose<'a>(
    records: &'a [QueueRecord],
    committed: u64,
    evidence: &mut impl TakeoverQueries,
) -> Result<&'a QueueRecord, Untrusted> {
    let require = |holds: bool, why| if holds { Ok(()) } else { Err(Untrusted::Stale(why)) };
    let Some((sealed, latest)) = records.first().zip(records.last()) else {
        return Err(Untrusted::Stale("its record is gone, or another client may have read it"));
    };
    let is_chain = records.windows(2).all(|pair| pair[1].continues(&pair[0]));
    require(is_chain, "two owners have left conflicting records")?;
    // A commit stores its offset before its token, so the broker's offset may also be that of an
    // interrupted commit.
    let interrupted = records.iter().filter(|it| it.follows == sealed.token);
    let is_own = interrupted.chain([sealed, latest]).any(|it| it.stored_offset() == committed);
    require(is_own && latest.offset >= committed, "its offset was moved")?;
    let is_same = records.iter().filter_map(|it| it.stream).all(|it| evidence.reads(it));
    require(is_same, "its filter, or the option `key` or `unreadable`, has changed")?;
    // A later record can have arrived long after it was written, from a member that was suspended.
    // The sealed record cannot: its writer received the acknowledgement in time.
    require(evidence.is_recent(sealed.stored_ms)?, "its record is older than handover_max_age")?;
    // If the record's offset is above the broker's, the new owner skips the messages in between.
    // Skipping is safe only if those messages are unchanged. To prove that, the record's
    // fingerprinted message (the witness) must be at or after the last skipped message.
    let is_covered = latest.stored_offset() == committed
        || latest.witness.is_some_and(|it| it.offset >= latest.offset.saturating_sub(1));
    let is_intact = is_covered && latest.witness.map_or(Ok(true), |it| evidence.has(it))?;
    require(is_intact, "its messages may have changed").map(|()| latest)
}
