//! Commits a queue's low watermark: the offset below which every message is finished.
//!
//! [`Committer::next`] turns a watermark that has risen into a commit, and [`Committer::answer`] takes
//! the broker's response. A state machine without clock or I/O.
//!
//! Invariants: *one commit under way at most*, that of an earlier epoch included; *inside an epoch
//! committed watermarks only rise*; a commit that failed, was refused or was never answered is repeated
//! (with the newest watermark) whether or not messages come.
//!
//! A broker may lose a commit that it has acknowledged: it is killed before it has written the
//! commit down, lets it expire, or stores an older one that was late. So the last watermark is sent
//! again now and then, and at once if there is a reason for doubt. If somebody moves the group's
//! offset meanwhile, the source has to notice: see
//! [`Source::commit`](keylane_source::Source::commit).

use std::time::{Duration, Instant};

use keylane_source::{Commit, CommitTag, QueueId, SourceError, Watermark};

use super::format::ahead::Ahead;
use super::stored::Stored;
use crate::pipeline::shard::retry::{OWN, Random};

/// After this long without an answer a commit counts as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// A watermark that does not move is stored again after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// The same at the end of a queue: brokers write offsets to their disk every few seconds.
const REPEAT_AT_END: Duration = Duration::from_secs(5);

/// The acknowledged watermark of one queue, and its commit in flight.
#[derive(Debug)]
pub(crate) struct Committer {
    queue: QueueId,
    /// The highest watermark that the broker has acknowledged, or had at the start.
    acknowledged: Option<Watermark>,
    /// The metadata that the broker has stored with it.
    stored: Stored,
    under_way: Option<(Commit, Instant)>,
    /// The one under way stores outputs. Another one before its answer could store them again.
    has_outputs: bool,
    /// The one under way is of an epoch that is over. Its answer says nothing about this one, but
    /// what is sent before that could be stored before it.
    is_of_the_past: bool,
    /// The time of the last acknowledgement; before the first one, the time at which
    /// [`repeats`](Self::repeats) was first asked.
    since: Option<Instant>,
    /// The broker may not have it any more.
    in_doubt: bool,
    /// Not before this time, after a failure.
    again_at: Option<Instant>,
    /// The queue is at its end: there is no time for a long back-off.
    insists: bool,
    failures: u32,
    last_error: Option<SourceError>,
}

/// The meaning of a broker's answer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Of a commit that nobody waits for any more.
    Late,
    Stored,
    /// Stored, after failures.
    Recovered,
    /// So often in a row.
    Failed(u32),
}

impl Committer {
    pub(crate) fn new(queue: QueueId, acknowledged: Option<Watermark>) -> Self {
        Self {
            queue,
            acknowledged,
            stored: Stored::default(),
            under_way: None,
            has_outputs: false,
            is_of_the_past: false,
            since: None,
            in_doubt: false,
            again_at: None,
            insists: false,
            failures: 0,
            last_error: None,
        }
    }

    /// A new epoch begins, of which this is acknowledged.
    pub(crate) fn begin_epoch(&mut self, acknowledged: Option<Watermark>) {
        let under_way = self.under_way.take();
        let (has_outputs, is_of_the_past) = (self.has_outputs, under_way.is_some());
        let fresh = Self::new(self.queue, acknowledged);
        let mut stored = std::mem::take(&mut self.stored);
        stored.forget();
        *self = Self { under_way, has_outputs, is_of_the_past, stored, ..fresh };
    }

    /// A lookup has returned this commit, from which a new epoch begins.
    pub(super) fn begin_from(&mut self, watermark: Option<Watermark>, metadata: String) {
        self.begin_epoch(watermark);
        self.stored.inherit(metadata);
    }

    pub(crate) fn stored(&self) -> &Stored {
        &self.stored
    }

    /// See [`Stored::prepare_epoch`].
    pub(super) fn prepare_epoch(&mut self, skipped: &Ahead) {
        self.stored.prepare_epoch(self.acknowledged, skipped);
    }

    /// See [`Stored::withdraw`].
    pub(super) fn withdraw(&mut self) {
        self.stored.withdraw();
    }

    /// The offsets that the broker has as finished ahead of the acknowledged watermark.
    pub(super) fn ahead(&self) -> Ahead {
        self.acknowledged.map(|watermark| self.stored.listed(watermark)).unwrap_or_default()
    }

    /// The commit to send now, if there is one.
    pub(crate) fn next(
        &mut self,
        watermark: Watermark,
        metadata: String,
        tag: CommitTag,
        now: Instant,
    ) -> Option<Commit> {
        let waits = self.again_at.is_some_and(|at| now < at);
        let busy = self.under_way.is_some();
        let differs =
            self.in_doubt || self.stored.is_being_withdrawn() || !self.stored.is(&metadata);
        let repeats = differs && self.acknowledged == Some(watermark);
        if busy || waits || !(self.lags(watermark) || repeats) {
            return None;
        }
        let commit = Commit { queue: self.queue, watermark, metadata, tag };
        self.under_way = Some((commit.clone(), now));
        self.again_at = None;
        self.stored.sent(&commit.metadata);
        Some(commit)
    }

    /// Returns whether this watermark has yet to be acknowledged.
    pub(crate) fn lags(&self, watermark: Watermark) -> bool {
        self.acknowledged.is_none_or(|acknowledged| watermark > acknowledged)
    }

    /// The broker has answered.
    pub(crate) fn answer(
        &mut self,
        commit: &Commit,
        result: Result<(), SourceError>,
        now: Instant,
        random: &mut Random,
    ) -> Answer {
        let sent = self.under_way.take_if(|(sent, _)| sent.tag == commit.tag);
        self.has_outputs &= sent.is_none();
        let Some((sent, _)) = sent.filter(|_| !std::mem::take(&mut self.is_of_the_past)) else {
            // It may have been stored after, and so in place of, what was acknowledged since.
            self.in_doubt |= result.is_ok();
            return Answer::Late;
        };
        match result {
            Ok(()) => {
                let failed_before = std::mem::take(&mut self.failures) > 0;
                (self.last_error, self.since, self.in_doubt) = (None, Some(now), false);
                self.acknowledged = self.acknowledged.max(Some(commit.watermark));
                self.stored.acknowledged(sent.metadata, &commit.metadata);
                if failed_before { Answer::Recovered } else { Answer::Stored }
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                self.last_error = Some(error);
                let failures = if self.insists { 1 } else { self.failures };
                self.again_at = Some(now + OWN.delay(failures, random));
                Answer::Failed(self.failures)
            }
        }
    }

    /// The commit under way stores outputs, so its answer is awaited however long it takes.
    pub(super) fn await_answer(&mut self) {
        self.has_outputs = true;
    }

    /// Returns whether a commit with outputs is in flight, of whichever epoch.
    pub(crate) fn is_storing_outputs(&self) -> bool {
        self.has_outputs
    }

    /// A commit that has been under way for too long: it counts as failed, its answer as late.
    pub(crate) fn unanswered(&self, now: Instant) -> Option<Commit> {
        let (commit, sent_at) = self.under_way.as_ref().filter(|_| !self.has_outputs)?;
        (now.saturating_duration_since(*sent_at) >= ANSWER_TIMEOUT).then(|| commit.clone())
    }

    /// The time at which this commit was sent, if it is the one under way.
    pub(crate) fn sent_at(&self, commit: &Commit) -> Option<Instant> {
        let (sent, sent_at) = self.under_way.as_ref()?;
        (sent.tag == commit.tag).then_some(*sent_at)
    }

    /// The time at which the commit in flight was sent.
    pub(crate) fn pending_since(&self) -> Option<Instant> {
        self.under_way.as_ref().map(|(_, sent_at)| *sent_at)
    }

    /// Returns whether a commit is unanswered: the broker may store it at any moment.
    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// The broker may not have any more what it has acknowledged.
    pub(crate) fn doubt(&mut self) {
        self.in_doubt = true;
    }

    /// Returns whether the last watermark has to be stored again. To be asked now and then.
    pub(crate) fn repeats(&mut self, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        self.in_doubt |= now >= since + REPEAT_AFTER;
        self.in_doubt
    }

    /// The queue is at its end: its last commit is tried at once, and then as long as there is time.
    pub(crate) fn insist(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.insists, true) {
            self.again_at = None;
            self.in_doubt |= self.since.is_some_and(|since| now >= since + REPEAT_AT_END);
        }
    }

    /// Forgets the back-off, and a commit under way that is outdated: the last chance has come.
    pub(crate) fn hurry(&mut self, watermark: Watermark) {
        self.again_at = None;
        if self.has_outputs {
            return;
        }
        let outdated = |sent: &Commit| self.is_of_the_past || sent.watermark < watermark;
        self.under_way = self.under_way.take().filter(|(sent, _)| !outdated(sent));
        self.is_of_the_past = false;
    }

    /// The end of the back-off, or of the wait for an answer.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.again_at
            .or_else(|| self.under_way.as_ref().map(|(_, sent_at)| *sent_at + ANSWER_TIMEOUT))
            .filter(|_| !self.has_outputs)
    }

    pub(crate) fn acknowledged(&self) -> Option<Watermark> {
        self.acknowledged
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    pub(crate) fn last_error(&self) -> Option<&SourceError> {
        self.last_error.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark(n: u64) -> Watermark {
        Watermark::new(n).unwrap()
    }

    fn committer(acknowledged: Option<u64>) -> Committer {
        Committer::new(QueueId::new("commits", 0), acknowledged.map(watermark))
    }

    fn answer(committer: &mut Committer, commit: &Commit, ok: bool, now: Instant) -> Answer {
        let result = if ok { Ok(()) } else { Err(SourceError::retryable("refused")) };
        committer.answer(commit, result, now, &mut Random::new(1))
    }

    #[test]
    fn one_at_a_time_and_the_newest_follows() {
        let now = crate::time::Clock.now();
        let mut committer = committer(Some(5));
        assert_eq!(committer.next(watermark(5), String::new(), CommitTag(1), now), None);
        let first = committer.next(watermark(7), String::new(), CommitTag(2), now).unwrap();
        assert_eq!(committer.next(watermark(9), String::new(), CommitTag(3), now), None);
        assert_eq!(answer(&mut committer, &first, true, now), Answer::Stored);
        let second = committer.next(watermark(12), String::new(), CommitTag(4), now).unwrap();
        assert_eq!(second.watermark, watermark(12));
    }

    #[test]
    fn a_failure_is_repeated_after_a_back_off_without_new_messages() {
        let now = crate::time::Clock.now();
        let mut committer = committer(None);
        let first = committer.next(watermark(7), String::new(), CommitTag(1), now).unwrap();
        assert_eq!(answer(&mut committer, &first, false, now), Answer::Failed(1));
        assert_eq!(committer.next(watermark(7), String::new(), CommitTag(2), now), None);
        let later = committer.next_due().unwrap();
        assert!(
            later > now && later < now + Duration::from_secs(1),
            "a back-off of the engine's own"
        );
        let again = committer.next(watermark(7), String::new(), CommitTag(3), later).unwrap();
        assert_eq!(answer(&mut committer, &again, true, later), Answer::Recovered);
        assert_eq!(committer.acknowledged(), Some(watermark(7)));
    }

    #[test]
    fn at_its_end_a_queue_does_not_wait_for_the_back_off_of_its_commits() {
        let mut now = crate::time::Clock.now();
        let mut committer = committer(None);
        for failures in 1..10 {
            let commit =
                committer.next(watermark(7), String::new(), CommitTag(failures), now).unwrap();
            answer(&mut committer, &commit, false, now);
            now = committer.next_due().unwrap();
        }
        let commit = committer.next(watermark(7), String::new(), CommitTag(10), now).unwrap();
        answer(&mut committer, &commit, false, now);
        assert_eq!(committer.next(watermark(7), String::new(), CommitTag(11), now), None);
        for tag in 12..20 {
            committer.insist(now);
            let commit = committer
                .next(watermark(7), String::new(), CommitTag(tag), now)
                .expect("it is tried");
            answer(&mut committer, &commit, false, now);
            let later = committer.next_due().unwrap();
            assert!(
                later <= now + Duration::from_millis(120),
                "again soon, as long as there is time"
            );
            now = later;
        }
    }

    #[test]
    fn what_was_acknowledged_is_stored_again_now_and_then() {
        let now = crate::time::Clock.now();
        let mut committer = committer(Some(7));
        assert!(!committer.repeats(now));
        assert_eq!(committer.next(watermark(7), String::new(), CommitTag(1), now), None);
        let later = now + REPEAT_AFTER;
        assert!(committer.repeats(later));
        let again = committer.next(watermark(7), String::new(), CommitTag(2), later).unwrap();
        assert_eq!(answer(&mut committer, &again, false, later), Answer::Failed(1));
        let later = committer.next_due().unwrap();
        let again = committer
            .next(watermark(7), String::new(), CommitTag(3), later)
            .expect("until it is stored");
        assert_eq!(answer(&mut committer, &again, true, later), Answer::Recovered);
        assert!(!committer.repeats(later));
        assert_eq!(committer.next(watermark(7), String::new(), CommitTag(4), later), None);
        committer.doubt();
        assert!(committer.next(watermark(7), String::new(), CommitTag(5), later).is_some());
    }

    #[test]
    fn an_old_commit_that_was_stored_late_is_overwritten() {
        let now = crate::time::Clock.now();
        let mut committer = committer(None);
        let old = committer.next(watermark(7), String::new(), CommitTag(1), now).unwrap();
        answer(&mut committer, &old, false, now); // It was not answered in time.
        let later = committer.next_due().unwrap();
        let new = committer.next(watermark(9), String::new(), CommitTag(2), later).unwrap();
        assert_eq!(answer(&mut committer, &new, true, later), Answer::Recovered);
        assert_eq!(answer(&mut committer, &old, true, later), Answer::Late);
        let again = committer
            .next(watermark(9), String::new(), CommitTag(3), later)
            .expect("7 may be stored now");
        assert_eq!(again.watermark, watermark(9));
    }

    #[test]
    fn a_new_epoch_waits_for_the_answer_to_the_old_ones_commit() {
        let now = crate::time::Clock.now();
        let mut committer = committer(None);
        let old = committer.next(watermark(7), String::new(), CommitTag(1), now).unwrap();
        committer.begin_epoch(None);
        assert!(committer.is_under_way());
        assert_eq!(committer.next(watermark(3), String::new(), CommitTag(2), now), None);
        assert_eq!(answer(&mut committer, &old, true, now), Answer::Late);
        assert_eq!(committer.acknowledged(), None, "it was the old epoch's");
        assert_eq!(
            committer.next(watermark(3), String::new(), CommitTag(3), now).unwrap().watermark,
            watermark(3)
        );
    }

    #[test]
    fn a_late_answer_changes_nothing() {
        let now = crate::time::Clock.now();
        let mut committer = committer(None);
        let first = committer.next(watermark(7), String::new(), CommitTag(1), now).unwrap();
        let later = now + ANSWER_TIMEOUT;
        assert_eq!(committer.unanswered(now), None);
        assert_eq!(committer.unanswered(later), Some(first.clone()));
        assert_eq!(answer(&mut committer, &first, false, later), Answer::Failed(1));
        assert_eq!(answer(&mut committer, &first, true, later), Answer::Late);
        assert_eq!(committer.acknowledged(), None);
    }
}
