//! Sends the engine's commits to the brokers and reports their results, without overwriting an
//! operator's offset reset:
//!
//! 1. After a reset, commits are refused until the engine has followed it with a seek.
//! 2. A commit that raced with the reset may have undone it, so the reset's offset is stored again.
//!    If the commit is still in flight, that happens before its result is reported, and so before
//!    the next commit.
//! 3. A commit that repeats an acknowledged one, or follows a pull without a response, is first
//!    compared with the stored offset (`acknowledged`).

use std::time::Instant;

use keylane_source::{Commit, Position, QueueId, SourceError, SourceEvent};

use super::acknowledged::Found;
use super::first_commits::is_forgotten;
use crate::Error;
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::wire::{reply, request};

fn refused(commit: &Commit, why: impl std::fmt::Display) -> SourceError {
    SourceError::retryable(format!("commit {} at {}: {why}", commit.queue, commit.watermark))
}

fn moved(commit: &Commit, to: Position) -> SourceError {
    refused(commit, format_args!("the group's offset was moved to {to} meanwhile"))
}

impl Member {
    pub(crate) fn commit(&mut self, commit: Commit) {
        let queue = commit.queue;
        if let Some(error) = self.refusal(&commit) {
            return self.events.push_back(SourceEvent::commit_result(commit, Err(error)));
        }
        *self.offsets.committing.entry(queue).or_default() += 1;
        let is_behind = self.offsets.unverified.iter().any(|earlier| earlier.queue == queue);
        if is_behind || self.fetcher.witnesses.has_deferred(queue) {
            self.offsets.unverified.push(commit);
            self.verify_delivered(queue, Instant::now());
        } else {
            self.compare_and_store(commit);
        }
    }

    /// Sends or fails the commits that have waited for the queue's deferred check.
    pub(crate) fn resume_commits(&mut self, queue: QueueId, check: &Result<(), String>) {
        let waiting = self.offsets.unverified.extract_if(.., |commit| commit.queue == queue);
        for commit in waiting.collect::<Vec<_>>() {
            let failure = check.as_ref().err().map(|why| refused(&commit, why));
            match failure.or_else(|| self.refusal(&commit)) {
                Some(error) => self.report_commit(commit, Err(error)),
                None => self.compare_and_store(commit),
            }
        }
    }

    fn refusal(&self, commit: &Commit) -> Option<SourceError> {
        match self.queues.get(&commit.queue) {
            None => Some(refused(commit, "not assigned to this member")),
            Some(queue) => queue.moved_to().map(|to| moved(commit, to)),
        }
    }

    fn compare_and_store(&mut self, commit: Commit) {
        if self.offsets.acknowledged.needs_comparison(&commit) {
            self.request_read_back(commit);
        } else {
            self.store(commit);
        }
    }

    fn store(&mut self, commit: Commit) {
        if let Some(commit) = self.offsets.first_commits.submit(commit) {
            self.send_commit(commit);
        }
    }

    pub(crate) fn handle_commit(
        &mut self,
        commit: Commit,
        answer: Result<(), Error>,
        now: Instant,
    ) {
        if answer.is_err() {
            self.offsets.acknowledged.failed(&commit, now);
        }
        if !self.offsets.first_commits.is_first(&commit) {
            return self.report_commit(commit, answer.map_err(SourceError::from));
        }
        match answer {
            Ok(()) => self.request_read_back(commit),
            Err(error) => self.first_commit_ended(commit, Err(error.into())),
        }
    }

    /// Handles the result of looking up the broker's stored offset. That lookup either verifies a
    /// topic's first commit, or precedes a commit that could undo a reset.
    pub(crate) fn handle_read_back(
        &mut self,
        commit: Commit,
        answer: Result<Option<Position>, Error>,
    ) {
        if !self.offsets.first_commits.is_first(&commit) {
            return self.compared(commit, answer);
        }
        let result = match answer {
            Ok(found) if is_forgotten(&commit, found) => {
                Err(refused(&commit, "acknowledged, but not stored"))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        };
        self.first_commit_ended(commit, result);
    }

    fn first_commit_ended(&mut self, commit: Commit, result: Result<(), SourceError>) {
        for next in self.offsets.first_commits.finish_first(commit.queue, result.is_ok()) {
            self.send_commit(next);
        }
        self.report_commit(commit, result);
    }

    fn compared(&mut self, commit: Commit, answer: Result<Option<Position>, Error>) {
        let found = match answer {
            Ok(found) => self.offsets.acknowledged.compare(&commit, found, Instant::now()),
            Err(error) => return self.report_commit(commit, Err(error.into())),
        };
        self.offsets.acknowledged.clear_suspicion(commit.queue);
        let generation = self.next_generation();
        let queue = self.queues.get_mut(&commit.queue);
        match (found, queue) {
            (Found::Same, _) => self.report_commit(commit, Ok(())),
            (_, None) => {
                let error = refused(&commit, "no longer assigned to this member");
                self.report_commit(commit, Err(error));
            }
            (found @ (Found::Expected | Found::Forgotten), Some(queue)) => match queue.moved_to() {
                Some(to) => {
                    let error = moved(&commit, to);
                    self.report_commit(commit, Err(error));
                }
                None => {
                    if found == Found::Forgotten {
                        let lost = queue.committed.unwrap_or(commit.watermark.into());
                        log::warn!("{}: the broker has lost the commit at {lost}", commit.queue);
                    }
                    self.store(commit);
                }
            },
            (Found::Moved(to), Some(queue)) => {
                let event = queue.moved(generation, to);
                let error = moved(&commit, to);
                self.report_commit(commit, Err(error));
                event.into_iter().for_each(|event| self.reset(event));
            }
        }
    }

    fn report_commit(&mut self, commit: Commit, result: Result<(), SourceError>) {
        if let Some(to) = self.offsets.raced_resets.remove(&commit.queue) {
            return self.store_moved(commit, to);
        }
        if let Some(count) = self.offsets.committing.get_mut(&commit.queue) {
            *count -= 1;
            if *count == 0 {
                self.offsets.committing.remove(&commit.queue);
            }
        }
        if let Some(queue) = self.queues.get_mut(&commit.queue).filter(|_| result.is_ok()) {
            let position = Position::from(commit.watermark);
            if queue.committed.replace(position) != Some(position) {
                queue.advanced_at = Some(Instant::now());
            }
            self.offsets.acknowledged.stored(&commit);
        }
        self.events.push_back(SourceEvent::commit_result(commit, result));
    }

    /// Restores the offset of a reset that happened while this commit was in flight, and fails the
    /// commit.
    fn store_moved(&mut self, commit: Commit, to: Position) {
        let outbox = self.outbox.clone();
        let queue = commit.queue;
        let request = request::update_offset(&self.config.group, queue, to.to_i64());
        let report = move |answer: Result<(), Error>| {
            let why = match answer {
                Ok(()) => format!("the group's offset was moved to {to} meanwhile"),
                Err(error) => {
                    format!("it may have overwritten an offset reset to {to}: {error}")
                }
            };
            let doing = format_args!("commit {queue} at {}", commit.watermark).to_string();
            let answer = Err(Error::unreachable(why).context(doing));
            let _ = outbox.send(Incoming::Committed { commit, answer });
        };
        match self.group.master_of(queue) {
            Some(address) => self.client.ask(address, request, reply::done, report),
            None => report(Err(Error::unreachable("its broker has no master at present"))),
        }
    }

    fn send_commit(&mut self, commit: Commit) {
        let (queue, watermark) = (commit.queue, commit.watermark);
        self.outsiders.committing(queue, watermark.into());
        let outbox = self.outbox.clone();
        let report = move |answer: Result<(), Error>| {
            let doing = |error: Error| error.context(format_args!("commit {queue} at {watermark}"));
            let _ = outbox.send(Incoming::Committed { commit, answer: answer.map_err(doing) });
        };
        let request = request::update_offset(&self.config.group, queue, watermark.to_i64());
        match self.master_of(queue) {
            Ok(address) => self.client.ask(&address, request, reply::done, report),
            Err(error) => report(Err(error)),
        }
    }

    /// Looks up the stored offset, to compare it with this commit.
    fn request_read_back(&mut self, commit: Commit) {
        let (queue, outbox) = (commit.queue, self.outbox.clone());
        let report = move |answer: Result<_, Error>| {
            let doing = |error: Error| error.context(format_args!("read back a commit of {queue}"));
            let _ = outbox.send(Incoming::ReadBack { commit, answer: answer.map_err(doing) });
        };
        let request = request::query_offset(&self.config.group, queue);
        match self.master_of(queue) {
            Ok(address) => self.client.ask(&address, request, reply::committed, report),
            Err(error) => report(Err(error)),
        }
    }
}
