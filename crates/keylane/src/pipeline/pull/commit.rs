//! Everything that a queue commits: its low watermark, and the list of finished messages above it.
//!
//! | module | job |
//! | --- | --- |
//! | [`committer`] | commits the watermark: one commit in flight, retries, repetitions |
//! | [`mod@choose`] | chooses a commit's contents, as a pure function |
//! | [`stored`] | the list that the broker has, and its replacement before a replay |
//! | [`inherited`] | the list that an epoch starts from, and the messages that it skips |
//! | [`takeover`] | what a queue does with the list that it finds |
//! | [`trail`] | the record of how messages were routed, which a list of keys carries |
//! | [`verification`] | compares that record with the routing, before the epoch |
//! | [`key_order`] | whether an inherited list fits the routing |
//! | [`redelivery`] | the finished messages that a commit does not cover |
//! | [`overtaken`] | the inherited ranges that a list of keys cannot replace |
//! | [`transaction`] | with transactions: the split point, and the outputs in flight |
//! | [`sending`] | without them: the batch of outputs in flight, and the commit that waits for it |
//! | [`mod@format`] | the text of a list |
//!
//! The queue passes in a [`Snapshot`]. Nothing here locks a shard.

use std::time::{Duration, Instant};

use keylane_source::{Commit, Position, QueueId, SourceError, Watermark};

mod choose;
mod committer;
pub(crate) mod format;
mod inherited;
mod key_order;
mod overtaken;
mod problems;
mod redelivery;
mod sending;
mod stored;
mod takeover;
mod trail;
mod transaction;
mod verification;

pub(crate) use choose::Choice;
pub(crate) use committer::{CommitOutcome, Committer};
pub(crate) use format::ahead::Ahead;
pub(crate) use inherited::{Inherited, Lookup, Withdrawn};
pub(crate) use redelivery::Redelivered;
pub(crate) use sending::{DeferredCommit, Sending};
pub(crate) use takeover::Takeover;
pub(crate) use verification::{Verdict, Verification};

use self::choose::{Room, choose, union};
use self::inherited::Trust;
use self::takeover::Findings;
use super::condition::Condition;
use super::context::StepContext;
use super::tracker::Tracker;
use crate::config::{Config, OutOfRange};
use crate::observer::Event;
use crate::pipeline::shard::Census;
use crate::pipeline::shard::retry::Random;
use crate::pipeline::shared::epoch::Epoch;

/// The minimum interval between two events about truncated metadata.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);

/// The commit state of one queue.
#[derive(Debug)]
pub(crate) struct Commits {
    queue: QueueId,
    committer: Committer,
    sending: Sending,
    trust: Trust,
    findings: Findings,
    /// The number of messages finished since the last commit.
    finished: u64,
    /// Whether the last commit was split, and left outputs for the next one.
    is_split: bool,
    /// Whether the commit metadata that the epoch started from lists tenants with unfinished
    /// messages. Cleared when a commit replaces that metadata.
    keeps_inherited: bool,
    /// Progress left by earlier epochs of this assignment: the number of finished but uncommitted
    /// messages, and the position that those epochs reached.
    rewound: Option<(u64, Position)>,
    /// The position from which the stored list is void, until a commit has replaced that list.
    void_from: Option<Position>,
    /// Rate-limits the reports of truncated metadata. `None` until the first truncation.
    truncation: Option<Condition>,
}

/// A view of an epoch's progress. Shards may finish further messages while it is being read.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    pub(crate) watermark: Watermark,
    /// The epoch's start position, or zero if it did not start at a numeric offset.
    pub(crate) start: Position,
    /// Whether admission has ended, so that this may be the epoch's last commit.
    pub(crate) is_ending: bool,
    pub(crate) tracker: &'a Tracker,
    pub(crate) epoch: &'a Epoch,
    pub(crate) inherited: &'a Inherited,
    /// Returns the keys of the unfinished messages, if they are known. Every call gives the same
    /// result.
    pub(crate) census: &'a dyn Fn() -> Option<&'a Census>,
}

/// The maximum length of a commit's metadata, in characters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MetadataRoom {
    pub(crate) whole: usize,
    /// The limit for a list of keys or tenants. The next owner cannot shorten such a list, so it
    /// must fit into a periodic commit, even if a last commit has more room.
    pub(crate) for_keys: usize,
}

/// The commit to send next.
#[derive(Debug)]
pub(crate) struct Next {
    pub(crate) choice: Choice,
    is_split: bool,
    /// The maximum length of its metadata.
    characters: usize,
}

/// Choosing and sending commits.
impl Commits {
    pub(crate) fn new(queue: QueueId) -> Self {
        let (committer, trust) = (Committer::new(queue, None), Trust::default());
        Self {
            queue,
            committer,
            sending: Sending::default(),
            trust,
            findings: Findings::default(),
            finished: 0,
            is_split: false,
            keeps_inherited: false,
            rewound: None,
            void_from: None,
            truncation: None,
        }
    }

    /// Returns the state machine that tracks commit requests and responses.
    pub(crate) fn committer(&self) -> &Committer {
        &self.committer
    }

    /// Returns the state machine that tracks the outputs of a source without transactions.
    pub(crate) fn sending(&self) -> &Sending {
        &self.sending
    }

    pub(crate) fn sending_mut(&mut self) -> &mut Sending {
        &mut self.sending
    }

    /// Adds `messages` to the count of messages finished since the last commit, and returns the
    /// total.
    pub(crate) fn count_finished(&mut self, messages: u64) -> u64 {
        self.finished += messages;
        self.finished
    }

    /// Chooses a commit for all finished messages. Returns `None` if no commit is safe now.
    pub(crate) fn choose(
        &self,
        snapshot: &Snapshot<'_>,
        room: MetadataRoom,
        config: &Config,
    ) -> Option<Choice> {
        self.choose_next(snapshot, room, None, config).map(|next| next.choice)
    }

    /// Like [`choose`](Self::choose), but splits the commit so that its outputs fit into one
    /// transaction, whose size limit is `bytes_max`.
    pub(crate) fn choose_next(
        &self,
        snapshot: &Snapshot<'_>,
        MetadataRoom { whole: characters, for_keys }: MetadataRoom,
        mut bytes_max: Option<usize>,
        config: &Config,
    ) -> Option<Next> {
        // The next owner cannot keep a longer list in its periodic commits, so a second handover or
        // a crash would repeat messages. Use the extra room only if it prevents redeliveries now.
        if for_keys < characters {
            let periodic = MetadataRoom { whole: for_keys, for_keys };
            let next = self.choose_next(snapshot, periodic, bytes_max, config);
            if next.as_ref().is_some_and(|it| it.choice.redelivered(snapshot, config).messages == 0)
            {
                return next;
            }
        }
        let stored = self.stored(config);
        // Let the committed offset lag only under the policy `Earliest`. Retention may delete the
        // messages at a lagging offset, and the other policies would then skip ahead or fail.
        let may_lag = config.out_of_range.unwrap_or_default() == OutOfRange::Earliest;
        let uncommitted_max = if may_lag { config.span_max } else { 0 };
        let room = Room {
            characters,
            key_characters: for_keys,
            split: None,
            codes: config.routing_codes(self.queue),
            routing: self.trust.routing(config),
            tenants: config.tenant_version(self.queue),
            uncommitted_max: self.keeps_inherited.then_some(uncommitted_max),
            is_withdrawing: self.is_withdrawing(),
        };
        loop {
            let split =
                bytes_max.and_then(|it| transaction::split_point(it, &stored, snapshot, config));
            match choose(&stored, snapshot, Room { split, ..room }) {
                Some(choice) => {
                    return Some(Next { choice, is_split: split.is_some(), characters });
                }
                // The metadata does not fit at this split point, but may fit at a later one.
                // Nothing else would move the split point, so retry with twice the transaction
                // size.
                None if split.is_some() => {
                    bytes_max = bytes_max.and_then(|it| it.max(1).checked_mul(2));
                }
                None => return None,
            }
        }
    }

    /// Sends a commit together with the outputs that it covers. Sends nothing if nothing has
    /// changed, or if the commit has to wait.
    pub(crate) fn send(
        &mut self,
        next: Next,
        epoch: &Epoch,
        tracker: &Tracker,
        cx: &mut StepContext<'_>,
    ) {
        let Choice { watermark, text, truncated_at, is_inherited } = next.choice;
        self.keeps_inherited &= is_inherited;
        transaction::note_truncation(truncated_at, epoch, cx.now);
        let tag = cx.numbers.next_commit();
        let Some(commit) = self.committer.next(watermark, text, tag, cx.now) else { return };
        (self.finished, self.is_split) = (0, next.is_split);
        cx.counters.commits += 1;
        if let Some(at) = truncated_at {
            self.report_truncation(at, next.characters, cx);
        }
        let outputs = transaction::take_outputs(&commit, epoch, cx.config);
        debug_assert!(
            transaction::covers_its_outputs(&commit, epoch, tracker, cx.config),
            "{commit:?} has an uncovered output"
        );
        match cx.source.transactions() {
            Some(transactions) if !outputs.is_empty() => {
                self.committer.mark_has_outputs();
                transactions.commit(commit, outputs);
            }
            _ => cx.source.commit(commit),
        }
    }

    fn report_truncation(&mut self, at: u64, characters: usize, cx: &StepContext<'_>) {
        let queue = self.queue;
        let limit = cx.source.info().metadata_max.max(characters);
        let truncation = self.truncation.get_or_insert(Condition::new(cx.now, Duration::ZERO));
        if let Some(from) = Position::new(at).filter(|_| limit > 0)
            && truncation.take_report(cx.now, REPORT_INTERVAL).is_some()
        {
            cx.report(Event::MetadataTruncated { queue, from, limit });
        }
    }

    /// Returns whether the broker has acknowledged this watermark with `text` as its metadata.
    pub(crate) fn has_stored(&self, watermark: Watermark, text: &str) -> bool {
        !self.committer.lags(watermark) && self.committer.stored().is(text)
    }

    /// Returns whether the last commit was split, so that the next part should follow immediately.
    pub(crate) fn is_split(&self) -> bool {
        self.is_split
    }

    pub(crate) fn queue(&self) -> QueueId {
        self.queue
    }

    /// Returns whether a commit is in flight or waiting for a retry.
    pub(crate) fn has_open_commit(&self) -> bool {
        self.committer.is_in_flight() || self.committer.next_due().is_some()
    }

    /// Cancels the remaining parts of a commit that was split into several transactions.
    pub(crate) fn abandon_split(&mut self) {
        self.is_split = false;
    }

    /// Returns whether commit metadata may list keys, which requires scanning the shards for the
    /// unfinished keys.
    pub(crate) fn lists_keys(&self, config: &Config) -> bool {
        self.trust.routing(config).is_some()
    }

    /// Counts the finished messages that the stored commit does not cover. A restart would
    /// redeliver them.
    pub(crate) fn redelivered(&self, snapshot: &Snapshot<'_>, config: &Config) -> Redelivered {
        let own = self.redelivered_of_epoch(snapshot, config);
        let committed = self.committer.acknowledged().map(Position::from);
        match self.rewound.filter(|(_, end)| committed < Some(*end)) {
            Some((earlier, _)) => Redelivered::at_most(own.messages + earlier),
            None => own,
        }
    }

    /// Records that the next epoch restarts from the stored commit. If this epoch has kept the
    /// commit that it started from, its finished messages will be redelivered, and their number is
    /// returned. Otherwise returns zero.
    pub(crate) fn rewind(&mut self, tracker: &Tracker) -> u64 {
        let messages = if self.keeps_inherited { tracker.finished() } else { 0 };
        if messages > 0 {
            let (earlier, end) = self.rewound.unwrap_or((0, Position::ZERO));
            self.rewound = Some((earlier + messages, end.max(tracker.position())));
        }
        messages
    }

    fn redelivered_of_epoch(&self, snapshot: &Snapshot<'_>, config: &Config) -> Redelivered {
        if self.keeps_inherited {
            return Redelivered::exactly(snapshot.tracker.finished());
        }
        let committed = self.committer.acknowledged().unwrap_or(snapshot.start.into());
        let stored = self.stored(config);
        let counted = redelivery::count(committed, &stored, snapshot, config.routing())
            .with_superseded(&stored, snapshot, config);
        // The broker may have a later commit than it has acknowledged.
        let is_certain = !self.committer.is_in_flight() && self.committer.failures() == 0;
        if is_certain { counted } else { Redelivered::at_most(counted.messages) }
    }

    /// Returns whether the stored commit is still the one that the epoch started from, even if the
    /// watermark has risen since.
    pub(crate) fn keeps_inherited(&self) -> bool {
        self.keeps_inherited
    }

    pub(crate) fn has_former_keys(&self, config: &Config) -> bool {
        self.stored(config).keys.is_some_and(|keys| config.former_order(keys.routing).is_some())
    }

    /// Returns the stored list of finished messages, or an empty list if it is not trusted.
    fn stored(&self, config: &Config) -> Ahead {
        match (self.trust.accept(self.committer.ahead(), self.queue, config), self.void_from) {
            (None, _) | (_, Some(Position::ZERO)) => Ahead::default(),
            (Some(list), Some(from)) => list.below(from),
            (Some(list), None) => list,
        }
    }
}

/// Assignments and epochs.
impl Commits {
    /// Resets the state for a new assignment, except for a commit or a batch of outputs in flight,
    /// which may still be stored.
    pub(crate) fn reassigned(mut self) -> Self {
        self.committer.begin_epoch(None);
        let sending = self.sending.reassigned();
        Self { committer: self.committer, sending, ..Self::new(self.queue) }
    }

    /// Prepares an epoch that skips only the messages in `skipped`. Returns the salt for its key
    /// hashes.
    pub(crate) fn open_epoch(&mut self, skipped: &Ahead, config: &Config) -> u64 {
        self.committer.prepare_epoch(skipped);
        self.sending.open_epoch();
        self.keeps_inherited = skipped.by_tenant().is_some();
        self.trust.adopt_salt(skipped, config)
    }

    pub(crate) fn is_withdrawing(&self) -> bool {
        self.committer.stored().is_being_withdrawn()
    }

    /// Returns all messages known to be finished above the watermark, for this consumer's next
    /// epoch.
    pub(crate) fn finished_ahead(
        &self,
        inherited: &Inherited,
        progress: Option<(&Tracker, Watermark)>,
        config: &Config,
    ) -> Ahead {
        let before = inherited.list();
        let own =
            progress.map(|(it, at)| it.finished_runs(at.get(), usize::MAX, before.frontier()));
        let mut ahead = Ahead::of(before.runs().chain(own.unwrap_or_default()));
        ahead.keys = union(self.stored(config).by_key().cloned(), before.by_key().cloned());
        ahead
    }

    /// Returns the stored commit if its metadata both lists tenants and covers more than this epoch
    /// has read or committed. Such metadata cannot be merged with the epoch's own progress, so the
    /// next epoch starts from the stored commit, as a new owner would.
    pub(crate) fn unmergeable_commit(
        &self,
        tracker: &Tracker,
        config: &Config,
    ) -> Option<(Watermark, Ahead)> {
        let stored = self.stored(config);
        let is_unread = tracker.position().get() < stored.by_tenant()?.frontier;
        (is_unread || self.keeps_inherited).then_some((self.committer.acknowledged()?, stored))
    }
}

/// Methods that delegate to the [`Committer`].
impl Commits {
    pub(crate) fn begin_from(&mut self, watermark: Option<Watermark>, metadata: String) {
        self.committer.begin_from(watermark, metadata);
    }

    pub(crate) fn begin_epoch(&mut self, acknowledged: Option<Watermark>) {
        self.committer.begin_epoch(acknowledged);
    }

    pub(crate) fn handle_response(
        &mut self,
        commit: &Commit,
        result: Result<(), SourceError>,
        now: Instant,
        random: &mut Random,
    ) -> CommitOutcome {
        let outcome = self.committer.handle_response(commit, result, now, random);
        if !self.is_withdrawing() {
            self.void_from = None;
        }
        outcome
    }

    pub(crate) fn mark_unconfirmed(&mut self) {
        self.committer.mark_unconfirmed();
    }

    pub(crate) fn check_repeat_due(&mut self, now: Instant) -> bool {
        self.committer.check_repeat_due(now)
    }

    pub(crate) fn begin_final_commit(&mut self, now: Instant) {
        self.committer.begin_final_commit(now);
    }

    pub(crate) fn retry_now(&mut self, watermark: Watermark) {
        self.committer.retry_now(watermark);
    }
}
