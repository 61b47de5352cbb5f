//! Verdicts: the engine's form of the listener's result for each message of a call.
//!
//! Some verdicts come only from an *orderly listener*, which has RocketMQ's orderly interface. It
//! gets the messages of one lane per call, and can suspend them. With auto-commit off, it also
//! commits them or rolls them back itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::HashSet;

use super::call::Call;
use super::resolution::{Reply, Resolution};
use crate::marked::Mark;
use crate::outcome::{BatchOutcome, BoxError, Outcome, TicketId};
use crate::pipeline::flow::cancel::CancelReason;
use crate::pipeline::shared::chunk::{LaneId, LaneName};
use crate::pipeline::shared::gate::Gate;
use crate::text::{capped, error_chain};

/// The result for one message of a call.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The delivery is over, and its result concerns only this message.
    Final(Resolution),
    /// The listener will report the result later, through this ticket.
    Deferred(TicketId),
    /// The message's future is pending, or its listener hangs, so it continues in a separate call.
    Continues,
    /// The message was not delivered, or its result is ignored. It is redelivered, and no attempt
    /// is counted.
    Returned,
    /// The message's batch failed as a whole, and is [split](super::settle::split). No attempt is
    /// counted.
    Split,
    /// An orderly listener, which handles one lane per call, has suspended the batch that starts
    /// with this message. The lane waits for the delay, and the batch is then retried one message
    /// at a time. No attempt is counted.
    Suspended { error: Arc<str>, delay: Duration },
    /// The message succeeded with auto-commit off. It is finished once the listener commits its
    /// lane.
    Keep,
    /// The message succeeded. The earlier messages that its lane has [kept](Self::Keep) are
    /// committed too.
    Commit,
    /// This message is redelivered after the delay, together with its lane's earlier uncommitted
    /// messages. No attempt is counted.
    Rollback(Duration),
}

impl From<Resolution> for Verdict {
    fn from(resolution: Resolution) -> Self {
        Self::Final(resolution)
    }
}

impl Verdict {
    pub(crate) const DONE: Self = Self::Final(Resolution::Done);

    /// Turns the failure of a cancelled call into a redelivery that does not count as an attempt.
    fn cancel(&mut self) {
        match self {
            Self::Final(resolution) => resolution.cancel(),
            Self::Suspended { error, .. } => {
                *self = Resolution::Cancelled { error: Arc::clone(error), panicked: false }.into();
            }
            Self::Split => *self = Self::Returned,
            _ => {}
        }
    }

    /// Attributes a failure to an outage, and returns whether the outage has affected the message.
    pub(super) fn excuse(&mut self) -> bool {
        match self {
            Self::Final(resolution) => return resolution.excuse(),
            Self::Suspended { error, delay } => {
                let error = Arc::clone(error);
                *self =
                    Resolution::Excused { error, requested_delay: Some(*delay), panicked: false }
                        .into();
            }
            Self::Split | Self::Returned => *self = Self::Returned,
            _ => return false,
        }
        true
    }

    pub(super) fn is_success(&self) -> bool {
        matches!(self, Self::Final(Resolution::Done) | Self::Keep | Self::Commit)
    }

    /// Returns whether idle flow control can ignore this result.
    pub(super) fn is_routine(&self) -> bool {
        !self.blocks_lane() || matches!(self, Self::Deferred(_) | Self::Continues | Self::Returned)
    }

    /// Returns whether later messages of the lane have to wait.
    fn blocks_lane(&self) -> bool {
        match self {
            Self::Final(resolution) => !resolution.finishes_message(),
            Self::Keep | Self::Commit => false,
            Self::Deferred(_)
            | Self::Continues
            | Self::Returned
            | Self::Split
            | Self::Suspended { .. }
            | Self::Rollback(_) => true,
        }
    }
}

/// The verdicts for a call's messages, in order. Nothing is stored while every verdict is `Done`,
/// which is the case for nearly every call.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(super) all: Vec<Verdict>,
    blocked: Option<Box<Blocked>>,
    /// Set if the call failed as a whole: the error, and whether it was a panic.
    pub(super) whole: Option<(Arc<str>, bool)>,
    /// When the async runtime began to run the call, which may be well after the shard started it.
    pub(crate) begun_at: Option<Instant>,
    /// The call's future was pending at least once.
    pub(crate) has_waited: bool,
}

/// The lanes and keys whose later messages in the call are blocked by an earlier verdict.
#[derive(Debug, Default)]
struct Blocked {
    lanes: HashSet<LaneId>,
    /// Keys with an open ticket or a pending future. These are blocked in all queues.
    keys: HashSet<LaneName>,
}

impl Verdicts {
    pub(crate) fn all_done(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.all.clear();
        self.blocked = None;
        self.whole = None;
        self.begun_at = None;
        self.has_waited = false;
    }

    pub(super) fn take(&mut self, index: usize) -> Verdict {
        std::mem::replace(&mut self.all[index], Verdict::DONE)
    }

    /// Keeps only the verdict at `index`, for a call that was cut down to that message.
    pub(super) fn keep_only(&mut self, index: usize) {
        if !self.all.is_empty() {
            self.all.swap(0, index);
            self.all.truncate(1);
        }
    }

    /// Returns whether the message may be delivered. If an earlier message of the same lane is
    /// blocking, marks this message as returned instead. Must be called in order of index.
    #[inline]
    pub(crate) fn admits(&mut self, call: &Call, index: usize) -> bool {
        self.blocked.is_none() || self.check_blocked(call, index)
    }

    #[cold]
    fn check_blocked(&mut self, call: &Call, index: usize) -> bool {
        let Some(blocked) = &self.blocked else { return true };
        let lane = call.lane(index);
        if !blocked.lanes.contains(&lane) && !blocked.keys.contains(&lane.name) {
            return true;
        }
        self.all[index] = Verdict::Returned;
        false
    }

    /// Like [`decide`](Self::decide), for a result that may have outputs.
    pub(crate) fn reply(&mut self, call: &Call, index: usize, reply: Reply) {
        let resolution = match reply {
            Reply::Final(resolution) => resolution,
            reply => {
                reply.keep_outputs(&call.messages[index], &call.tags[index], &call.run(index).epoch)
            }
        };
        self.decide(call, index, resolution.into());
    }

    /// Records a message's verdict. Must be called in order of index, and only for
    /// [admitted](Self::admits) messages.
    pub(crate) fn decide(&mut self, call: &Call, index: usize, verdict: Verdict) {
        if matches!(verdict, Verdict::Final(Resolution::Done)) {
            return;
        }
        if self.all.is_empty() {
            self.all.resize_with(call.len(), || Verdict::DONE);
            call.progress.forbid_cut();
        }
        if verdict.blocks_lane() && index + 1 < call.len() {
            let blocked = self.blocked.get_or_insert_default();
            let lane = call.lane(index);
            // An unordered message has a unique lane name, so it blocks no other message.
            if matches!(verdict, Verdict::Deferred(_) | Verdict::Continues) {
                blocked.keys.insert(lane.name.clone());
            }
            blocked.lanes.insert(lane);
        }
        self.all[index] = verdict;
    }

    /// [Turns](Verdict::cancel) the failures of cancelled messages into redeliveries that do not
    /// count as attempts. A batch is cancelled as a whole.
    pub(crate) fn excuse_cancelled(&mut self, call: &Call, gate: &Gate, per_message: bool) {
        if self.all_done() || call.cancel_reason(gate).is_none() {
            return;
        }
        self.whole.take_if(|(_, panicked)| !*panicked);
        for (index, verdict) in self.all.iter_mut().enumerate() {
            if !per_message || CancelReason::of(gate, &call.run(index).epoch).is_some() {
                verdict.cancel();
            }
            // An interruption is routine, so the error with which its call ends raises no event.
            if call.is_interrupted()
                && matches!(verdict, Verdict::Final(Resolution::Cancelled { panicked: false, .. }))
            {
                *verdict = Verdict::Returned;
            }
        }
    }

    /// Marks the message at index `from` and all later messages as returned.
    pub(crate) fn return_from(&mut self, call: &Call, from: usize) {
        for index in from..call.len() {
            self.decide(call, index, Verdict::Returned);
        }
    }

    /// Records a failure of the call as a whole. If the call has a single message, an attempt is
    /// counted. A batch is split instead.
    pub(crate) fn failed_whole(&mut self, call: &Call, error: &str, panicked: bool) {
        if call.len() == 1 {
            let error = error.into();
            return self.decide(
                call,
                0,
                Resolution::Failed { error, requested_delay: None, panicked }.into(),
            );
        }
        self.whole = Some((error.into(), panicked));
        for index in 0..call.len() {
            self.decide(call, index, Verdict::Split);
        }
    }

    /// Records an error that a batch listener has returned.
    pub(crate) fn batch_error(&mut self, call: &Call, error: BoxError) {
        match Mark::of(&*error) {
            Some(mark) => self.marked_whole(call, mark, &error_chain(&*error)),
            None => self.failed_whole(call, &error_chain(&*error), false),
        }
    }

    /// Records a marked error of the call as a whole. A permanent one splits a batch, to find the
    /// message at fault. The others are no message's fault, and apply to all.
    pub(crate) fn marked_whole(&mut self, call: &Call, mark: Mark, error: &str) {
        if mark == Mark::Permanent && call.len() > 1 {
            return self.failed_whole(call, error, false);
        }
        let error: Arc<str> = error.into();
        for index in 0..call.len() {
            if !self.admits(call, index) {
                continue;
            }
            self.decide(call, index, Resolution::marked(mark, Arc::clone(&error)).into());
        }
    }

    /// Records that the call's messages, all of one lane, are to be redelivered after the delay. As
    /// in [`failed_whole`](Self::failed_whole), an attempt is counted only for a single message.
    pub(crate) fn suspend(&mut self, call: &Call, error: &str, delay: Duration, panicked: bool) {
        let error: Arc<str> = error.into();
        if call.len() == 1 {
            return self.decide(
                call,
                0,
                Resolution::Failed { error, requested_delay: Some(delay), panicked }.into(),
            );
        }
        self.whole = Some((Arc::clone(&error), panicked));
        self.decide(call, 0, Verdict::Suspended { error, delay });
        for index in 1..call.len() {
            self.decide(call, index, Verdict::Split);
        }
    }

    pub(super) fn is_suspension(&self) -> bool {
        matches!(self.all.first(), Some(Verdict::Suspended { .. }))
    }

    /// Records the `last` verdict for the last message. The `all` closure supplies the verdict for
    /// each other message.
    pub(crate) fn decide_all(&mut self, call: &Call, all: impl Fn() -> Verdict, last: Verdict) {
        for index in 0..call.len() - 1 {
            self.decide(call, index, all());
        }
        self.decide(call, call.len() - 1, last);
    }

    /// Discards the results of a batch whose listener has read [`CancelReason::Lost`]. Only a
    /// request to stop still applies.
    #[cold]
    fn discard_batch(&mut self, call: &Call, outcome: BatchOutcome) {
        self.return_from(call, 0);
        let BatchOutcome::Each(each) = outcome else { return };
        for (verdict, handled) in self.all.iter_mut().zip(each) {
            if let Ok(Outcome::Stop(reason)) = handled {
                *verdict = Resolution::Stop(capped(reason)).into();
                return;
            }
        }
    }

    /// Records the outcome that a batch listener has returned.
    pub(crate) fn batch(&mut self, call: &Call, outcome: BatchOutcome) {
        if call.has_reported_any_loss() {
            return self.discard_batch(call, outcome);
        }
        let messages = call.len();
        match outcome {
            BatchOutcome::Done => {}
            BatchOutcome::TryLater(delay) => {
                let each = (0..messages).map(|_| Ok(Outcome::TryLater(delay)));
                self.batch(call, BatchOutcome::Each(each.collect()));
            }
            BatchOutcome::DoneFirst(done) if (1..=messages).contains(&done) => {
                self.return_from(call, done);
            }
            BatchOutcome::FailedAt { index, error } if index < messages => {
                self.decide(call, index, Resolution::of_error(&*error).into());
                self.return_from(call, index + 1);
            }
            BatchOutcome::DoneFirst(done) => {
                let error = format!("the listener finished {done} of {messages} messages");
                self.failed_whole(call, &error, false);
            }
            BatchOutcome::FailedAt { index, .. } => {
                let error = format!("the listener named index {index} of {messages} messages");
                self.failed_whole(call, &error, false);
            }
            BatchOutcome::Each(each) if each.len() == messages => {
                for (index, handled) in each.into_iter().enumerate() {
                    if self.admits(call, index) {
                        match Reply::of(handled) {
                            Ok(reply) => self.reply(call, index, reply),
                            Err(ticket) => self.decide(call, index, Verdict::Deferred(ticket)),
                        }
                    }
                }
            }
            BatchOutcome::Each(each) => {
                let results = each.len();
                let error =
                    format!("the listener returned {results} results for {messages} messages");
                self.failed_whole(call, &error, false);
            }
        }
    }
}
