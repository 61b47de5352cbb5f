//! The messages of one listener call, and what was said about them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{DeadLetterReason, Message, Output};

use super::lane::Held;
use super::progress::Progress;
use crate::outcome::TicketId;
use crate::outcome::{BatchOutcome, Handled, Outcome};
use crate::pipeline::execute::open_call::Cancel;
use crate::pipeline::flow::cancel::CancelReason;
use crate::pipeline::in_memory;
use crate::pipeline::shared::chunk::{Entry, LaneId, LaneName, Run, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::gate::Gate;

/// Messages that are handed to a listener together, in order.
///
/// While the call runs it is shared with the shard, read-only, so that it can be said what runs.
#[derive(Debug, Default)]
pub(crate) struct Call {
    pub(crate) messages: Vec<Message>,
    pub(crate) tags: Vec<Tag>,
    pub(crate) runs: Vec<Run>,
    /// The lanes that were held back, and have messages in this call.
    pub(super) lanes: Vec<LaneId>,
    /// Counts the calls of a shard.
    pub(crate) number: u64,
    /// Where it stands among the calls that run.
    pub(super) place: usize,
    progress: Progress,
    /// For a call that a future handles.
    pub(crate) cancel: Cancel,
    /// The shard begins no other call before it ends, or [says that it waits](OpenCall::waits).
    ///
    /// [OpenCall::waits]: crate::pipeline::OpenCall::waits
    pub(crate) is_awaited: bool,
}

impl Call {
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.tags.clear();
        self.runs.clear();
        self.lanes.clear();
        self.progress = Progress::default();
        self.cancel = Cancel::default();
    }

    /// Adds an entry of a run (of which more entries may follow).
    pub(super) fn push(&mut self, entry: Entry, run: &Run) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += 1,
            _ => self.runs.push(Run { len: 1, ..run.clone() }),
        }
        self.messages.push(entry.message);
        self.tags.push(entry.tag);
    }

    /// Adds `messages` entries of a run at once.
    pub(super) fn append(
        &mut self,
        entries: impl Iterator<Item = Entry>,
        messages: usize,
        run: &Run,
    ) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += messages,
            _ => self.runs.push(Run { len: messages, ..run.clone() }),
        }
        self.messages.reserve(messages);
        self.tags.reserve(messages);
        entries.for_each(|Entry { message, tag }| {
            self.messages.push(message);
            self.tags.push(tag);
        });
    }

    pub(super) fn push_held(&mut self, held: Held) {
        let run = Run { epoch: held.epoch, page: held.page, len: 1 };
        self.push(Entry { message: held.message, tag: held.tag }, &run);
    }

    /// The run that a message belongs to.
    pub(crate) fn run(&self, index: usize) -> &Run {
        let mut end = 0;
        let run = self.runs.iter().find(|run| {
            end += run.len;
            index < end
        });
        run.expect("the runs cover all messages")
    }

    pub(crate) fn lane(&self, index: usize) -> LaneId {
        self.tags[index].lane(&self.messages[index], &self.run(index).epoch)
    }

    /// The reason for which any of its messages is cancelled.
    pub(crate) fn cancel_reason(&self, gate: &Gate) -> Option<CancelReason> {
        self.runs.iter().find_map(|run| CancelReason::of(gate, &run.epoch))
    }

    /// The key of one of its messages: of several, another one each time.
    pub(super) fn any_key(&self) -> Option<&Bytes> {
        // Numbers of calls, spread out: messages often have a pattern.
        let spread = self.number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.messages[in_memory(spread) % self.len()].key_bytes()
    }

    /// The number of the attempt that this call is for the message, counted from one.
    pub(crate) fn attempt(&self, index: usize) -> u32 {
        self.messages[index].attempts().saturating_add(self.tags[index].tried()).saturating_add(1)
    }

    /// A future looks at this message now.
    pub(crate) fn move_cursor(&self, index: usize) {
        self.progress.note(index);
    }

    /// The listener is about to look at this message, the first one or the next. False: the call was
    /// [cut](Self::cut) before, and this one is in it no more.
    pub(crate) fn goes_on_to(&self, index: usize) -> bool {
        index == 0 || self.progress.next()
    }

    /// The message that the listener is looking at, for reports and for panics.
    pub(crate) fn cursor(&self) -> usize {
        self.progress.place().min(self.len().saturating_sub(1))
    }

    /// Takes all messages out of a running call but the one that the listener looks at: returns that
    /// one's place, and a call of all of them to be settled.
    pub(super) fn cut(&self) -> Option<(usize, Self)> {
        let looked_at = self.progress.cut()?;
        let all = Self {
            messages: self.messages.clone(),
            tags: self.tags.clone(),
            runs: self.runs.clone(),
            lanes: self.lanes.clone(),
            number: self.number,
            place: self.place,
            ..Self::default()
        };
        Some((looked_at, all))
    }

    pub(super) fn is_cut(&self) -> bool {
        self.progress.is_cut()
    }
}

/// What became of one message of a call.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Finished.
    Done,
    /// Finished, and has produced these.
    DoneWith(Vec<Output>),
    /// Given up; counts as finished.
    Skip(String),
    Failed {
        error: Arc<str>,
        asked: Option<Duration>,
        panicked: bool,
    },
    /// Failed after its call was cancelled: it is redelivered, and no attempt is counted.
    Cancelled {
        panic: Option<Arc<str>>,
    },
    DeadLetter(DeadLetterReason),
    /// Unfinished; the consumer stops.
    Stop(String),
    Deferred(TicketId),
    /// Its future is not ready, or its listener hangs: it goes on in a call of its own.
    GoesOn,
    /// Not looked at, or its answer does not count: it is delivered again, with no attempt counted.
    Returned {
        /// In a call of its own.
        alone: bool,
    },
    /// Comes again behind the failed message before it, which failed together with it.
    FailedToo,
    /// Succeeded; finished once the lane is committed.
    Keep,
    /// Succeeded, and commits what the lane has kept.
    Commit,
    /// It and all that the lane has kept come again, after the delay; no attempt is counted.
    Rollback(Duration),
}

impl Verdict {
    /// From what a listener returned for one message.
    pub(crate) fn of(handled: Handled) -> Self {
        match handled {
            Ok(Outcome::Done) => Self::Done,
            Ok(Outcome::DoneWith(outputs)) => Self::DoneWith(outputs),
            Ok(Outcome::Retry) => Self::failed("the listener asked for a retry", None),
            Ok(Outcome::RetryAfter(delay)) => {
                Self::failed("the listener asked for a retry", Some(delay))
            }
            Ok(Outcome::DeadLetter(reason)) => {
                Self::DeadLetter(DeadLetterReason::Listener(reason.into()))
            }
            Ok(Outcome::Skip(reason)) => Self::Skip(reason),
            Ok(Outcome::Stop(reason)) => Self::Stop(reason),
            Ok(Outcome::Deferred(deferred)) => Self::Deferred(deferred.0),
            Err(error) => Self::failed(&error.to_string(), None),
        }
    }

    /// From what ended a call or a ticket elsewhere, which cannot defer it once more.
    pub(crate) fn of_end(handled: Handled) -> Self {
        match Self::of(handled) {
            Self::Deferred(_) => Self::failed("it cannot be deferred once more", None),
            verdict => verdict,
        }
    }

    pub(crate) fn failed(error: &str, asked: Option<Duration>) -> Self {
        Self::Failed { error: error.into(), asked, panicked: false }
    }

    pub(crate) fn panicked(error: &str) -> Self {
        Self::Failed { error: error.into(), asked: None, panicked: true }
    }

    /// Turns a failure into a redelivery that uses up no attempt.
    pub(crate) fn excuse(&mut self) {
        match self {
            Self::Failed { error, panicked, .. } => {
                *self = Self::Cancelled { panic: panicked.then(|| Arc::clone(error)) };
            }
            Self::FailedToo | Self::Returned { .. } => *self = Self::Returned { alone: false },
            _ => {}
        }
    }

    /// Keeps what the message has produced until its offset is committed.
    pub(super) fn keep_outputs(self, message: &Message, epoch: &Epoch) -> Self {
        let Self::DoneWith(outputs) = self else { return self };
        match epoch.outputs.keep(message.offset(), outputs) {
            Ok(()) => Self::Done,
            Err(error) => Self::failed(&error, None),
        }
    }

    /// Whether later messages of the lane have to wait.
    fn holds(&self) -> bool {
        match self {
            Self::Done | Self::DoneWith(_) | Self::Skip(_) | Self::Keep | Self::Commit => false,
            Self::Failed { .. }
            | Self::Cancelled { .. }
            | Self::DeadLetter(_)
            | Self::Stop(_)
            | Self::Deferred(_)
            | Self::GoesOn
            | Self::Returned { .. }
            | Self::FailedToo
            | Self::Rollback(_) => true,
        }
    }
}

/// The verdicts over a call's messages, in order. As long as nothing but "done" was said, nothing
/// is stored: that is the path of nearly every call.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    all: Vec<Verdict>,
    held: HashSet<LaneId>,
    /// Keys with a ticket or a future open: they hold back other queues' messages of that key too.
    open: HashSet<LaneName>,
    /// A call that failed as a whole: why, and whether it panicked.
    pub(super) whole: Option<(Arc<str>, bool)>,
    /// When a runtime has begun the call, which may have waited for that.
    pub(crate) begun_at: Option<Instant>,
}

impl Verdicts {
    pub(super) fn all_done(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.all.clear();
        self.held.clear();
        self.open.clear();
        (self.whole, self.begun_at) = (None, None);
    }

    pub(super) fn take(&mut self, index: usize) -> Verdict {
        std::mem::replace(&mut self.all[index], Verdict::Done)
    }

    /// Keeps what was said of one message, the only one that its call has left.
    pub(super) fn keep_only(&mut self, index: usize) {
        if !self.all.is_empty() {
            self.all.swap(0, index);
            self.all.truncate(1);
        }
    }

    /// Whether the message may be looked at, or was held back by an earlier one of its lane. To be
    /// asked in order.
    pub(crate) fn admits(&mut self, call: &Call, index: usize) -> bool {
        if self.held.is_empty() && self.open.is_empty() {
            return true;
        }
        let lane = call.lane(index);
        if !self.held.contains(&lane) && !self.open.contains(&lane.name) {
            return true;
        }
        self.all[index] = Verdict::Returned { alone: false };
        false
    }

    /// Says what became of a message; in order, and only of admitted ones.
    pub(crate) fn decide(&mut self, call: &Call, index: usize, mut verdict: Verdict) {
        if matches!(verdict, Verdict::DoneWith(_)) {
            let epoch = &call.run(index).epoch;
            verdict = verdict.keep_outputs(&call.messages[index], epoch);
        }
        if matches!(verdict, Verdict::Done) {
            return;
        }
        if self.all.is_empty() {
            self.all.resize_with(call.len(), || Verdict::Done);
            call.progress.mix();
        }
        if verdict.holds() {
            let lane = call.lane(index);
            // A message that waits for nobody has a lane of its own, which no other shares.
            if matches!(verdict, Verdict::Deferred(_) | Verdict::GoesOn) {
                self.open.insert(lane.name.clone());
            }
            self.held.insert(lane);
        }
        self.all[index] = verdict;
    }

    /// [Excuses](Verdict::excuse) the failures of cancelled messages. A batch is cancelled as a whole.
    pub(crate) fn excuse_cancelled(&mut self, call: &Call, gate: &Gate, per_message: bool) {
        if self.all_done() || call.cancel_reason(gate).is_none() {
            return;
        }
        self.whole.take_if(|(_, panicked)| !*panicked);
        for (index, verdict) in self.all.iter_mut().enumerate() {
            if !per_message || CancelReason::of(gate, &call.run(index).epoch).is_some() {
                verdict.excuse();
            }
        }
    }

    /// Everything from `from` on was not looked at.
    pub(crate) fn return_from(&mut self, call: &Call, from: usize) {
        for index in from..call.len() {
            self.decide(call, index, Verdict::Returned { alone: false });
        }
    }

    /// The call failed without saying where. A single message has failed; several come again one by
    /// one.
    pub(crate) fn failed_whole(&mut self, call: &Call, error: &str, panicked: bool) {
        if call.len() == 1 {
            let error = error.into();
            return self.decide(call, 0, Verdict::Failed { error, asked: None, panicked });
        }
        self.whole = Some((error.into(), panicked));
        for index in 0..call.len() {
            self.decide(call, index, Verdict::Returned { alone: true });
        }
    }

    /// The call's messages, all of one lane, come again after the delay, and it counts.
    pub(crate) fn suspend(&mut self, call: &Call, error: &str, delay: Duration, panicked: bool) {
        let failed = Verdict::Failed { error: error.into(), asked: Some(delay), panicked };
        self.decide(call, 0, failed);
        for index in 1..call.len() {
            self.decide(call, index, Verdict::FailedToo);
        }
    }

    /// Says the same of all messages, and `last` of the last one.
    pub(crate) fn all_but_last(&mut self, call: &Call, all: impl Fn() -> Verdict, last: Verdict) {
        for index in 0..call.len() - 1 {
            self.decide(call, index, all());
        }
        self.decide(call, call.len() - 1, last);
    }

    /// What a batch listener returned.
    pub(crate) fn batch(&mut self, call: &Call, outcome: BatchOutcome) {
        let messages = call.len();
        match outcome {
            BatchOutcome::Done => {}
            BatchOutcome::DoneFirst(done) if (1..=messages).contains(&done) => {
                self.return_from(call, done);
            }
            BatchOutcome::FailedAt { index, error } if index < messages => {
                self.decide(call, index, Verdict::failed(&error.to_string(), None));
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
                        self.decide(call, index, Verdict::of(handled));
                    }
                }
            }
            BatchOutcome::Each(each) => {
                let answers = each.len();
                let error = format!("the listener gave {answers} answers for {messages} messages");
                self.failed_whole(call, &error, false);
            }
        }
    }
}
