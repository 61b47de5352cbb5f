//! Checks outputs. With transactions, the broker must store each exactly once, together with the
//! offset of the message that produced it. Without them, it must store each before a commit covers
//! that message, and after the earlier outputs of its lane.

use std::collections::{BTreeMap, BTreeSet};

use keylane_source::{Commit, Offset, Output, QueueId};
use keylane_testkit::guarantee::{Lane, MemberId, Outcome as Said};

use super::broker::SentCommit;
use super::listener::BatchAnswer;
use super::plan::Plan;
use super::world::{Item, World};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::pipeline::pull::commit::Ahead;
use crate::pipeline::shared::chunk::LaneName;

/// The size of the largest output that the broker stores, in bytes.
pub(super) const OUTPUT_MAX: usize = 1_000;

/// Tracks which outputs were produced and which were stored.
#[derive(Default)]
pub(super) struct Outputs {
    /// Messages that were finished with an output, by process and engine epoch. An entry lasts until
    /// a transaction commits its message, or a batch stores its output.
    produced: BTreeMap<(MemberId, u64, QueueId, Offset), Lane>,
    /// Messages whose output is stored.
    stored: BTreeSet<(QueueId, Offset)>,
}

impl Plan {
    /// Lets a quarter of the runs flush outputs between the periodic commits, with or without
    /// transactions. It takes no random number, so that the seed's other choices do not change.
    pub(super) fn with_outputs(mut self, seed: u64) -> Self {
        if seed % 4 == 1 {
            self.has_output_sink = !self.has_transactions && self.orderly.is_none();
        } else {
            self.options.transaction_interval = None;
        }
        self
    }
}

impl World {
    /// Adds one output to a successful result, if the broker stores outputs. Its key is the message's
    /// offset, and its partition the epoch.
    pub(super) fn produce_output(
        &mut self,
        member: MemberId,
        item: &Item,
        handled: Handled,
    ) -> Handled {
        let has_outputs = self.plan.has_transactions || self.plan.has_output_sink;
        if !has_outputs || !matches!(handled, Ok(Outcome::Done)) {
            return handled;
        }
        let Item { queue, offset, epoch, .. } = *item;
        self.outputs.produced.insert((member, epoch, queue, offset), self.plan.called_lane(item));
        let payload = vec![0; usize::try_from(offset.get() % 300).expect("it is small")];
        let output = Output::to("out").with_key(offset.get().to_string()).with_payload(payload);
        let output = output.with_partition(u32::try_from(epoch).expect("it is small"));
        Ok(Outcome::DoneWith(vec![output]))
    }

    /// Adds outputs to the result of a batch, if it has one result per message.
    pub(super) fn produce_outputs(
        &mut self,
        member: MemberId,
        items: &[Item],
        answer: BatchAnswer,
    ) -> BatchHandled {
        if let BatchAnswer::ForAll(answer, length) = answer {
            return crate::for_all(
                self.produce_output(member, &items[0], answer.handled()),
                length,
            );
        }
        let (says, handled) = (answer.says(items), answer.handled());
        let Ok(BatchOutcome::Each(each)) = handled else { return handled };
        if each.len() != items.len() {
            return Ok(BatchOutcome::Each(each));
        }
        let produce = |(item, handled)| self.produce_output(member, item, handled);
        let each = items.iter().zip(each).map(produce).collect();
        // Forget the outputs of messages whose results the engine ignores. These outputs must never
        // be stored, even if an operator then finishes such a message without another call.
        let ignored = items.iter().zip(says).filter(|(_, said)| matches!(said, Said::Ignored));
        ignored.for_each(|(item, _)| self.forget_output(member, item));
        Ok(BatchOutcome::Each(each))
    }

    /// Discards a message's last output in this epoch, because the message is redelivered or its
    /// result is ignored.
    pub(super) fn forget_output(&mut self, member: MemberId, item: &Item) {
        let Item { queue, offset, epoch, .. } = *item;
        self.outputs.produced.remove(&(member, epoch, queue, offset));
    }

    /// Allows a queue's outputs to be stored again, after an offset reset or a recreated topic.
    pub(super) fn forget_stored_outputs(&mut self, queue: QueueId) {
        self.outputs.stored.retain(|(known, _)| *known != queue);
    }

    /// Records and checks an output that the broker has stored without a transaction.
    pub(super) fn store_output(&mut self, member: MemberId, queue: QueueId, output: &Output) {
        let epoch = output.partition().expect("each has one").into();
        let offset = offset_of(output);
        let produced = &mut self.outputs.produced;
        let Some(lane) = produced.remove(&(member, epoch, queue, offset)) else { return };
        let mut earlier =
            produced.range((member, epoch, queue, Offset::ZERO)..(member, epoch, queue, offset));
        if lane != Lane::Free
            && let Some((&(.., overtaken), _)) = earlier.find(|(_, other)| **other == lane)
        {
            self.wrong(format!("{queue}: the output of {offset} overtakes that of {overtaken}"));
        }
    }

    /// Records and checks the outputs of a commit that the broker has stored.
    pub(super) fn store_outputs(&mut self, sent: &SentCommit) {
        let queue = sent.commit.queue;
        for output in &sent.outputs {
            let offset = offset_of(output);
            if !self.outputs.stored.insert((queue, offset)) {
                self.wrong(format!("{queue}: the output of {offset} is stored twice"));
            }
        }
        if self.plan.has_transactions {
            self.check_covered_outputs(sent);
        }
    }

    /// Checks that the outputs of all messages that a commit covers are stored.
    pub(super) fn check_covered_outputs(&mut self, sent: &SentCommit) {
        let Commit { queue, watermark, .. } = sent.commit;
        let mut ahead = Ahead::decode(&sent.commit.metadata, watermark).unwrap_or_default();
        let is_covered = |&(member, epoch, of, offset): &(MemberId, u64, QueueId, Offset),
                          lane: &mut Lane| {
            (member, Some(epoch), of) == (sent.member, sent.engine_epoch, queue)
                && (offset.get() < watermark.get() || lists(&mut ahead, of, offset, lane))
        };
        let covered: Vec<_> = self.outputs.produced.extract_if(.., is_covered).collect();
        for ((_, _, _, offset), _) in covered {
            if !self.outputs.stored.contains(&(queue, offset)) {
                self.wrong(format!("{queue}: {offset} is committed without its output"));
            }
        }
    }
}

fn offset_of(output: &Output) -> Offset {
    let key = str::from_utf8(output.key().expect("each has a key")).expect("it is text");
    Offset::new(key.parse().expect("it is a number")).expect("it is small")
}

/// Returns whether commit metadata lists a message as finished. Call it in ascending order of
/// offset.
pub(super) fn lists(ahead: &mut Ahead, queue: QueueId, offset: Offset, lane: &Lane) -> bool {
    ahead.covers(offset, listed_hash(ahead, queue, offset, lane))
}

/// Returns the hash under which this metadata would list a message's lane.
pub(super) fn listed_hash(ahead: &Ahead, queue: QueueId, offset: Offset, lane: &Lane) -> u64 {
    let (routing, salt) = ahead.keys.as_ref().map_or((0, 0), |keys| (keys.routing, keys.salt));
    let name = match lane {
        Lane::Key(key) => LaneName::Key(super::orders::stored_lane(routing, key)),
        Lane::Queue => LaneName::NoKeyOf(queue),
        Lane::Free => LaneName::Alone(queue, offset),
    };
    name.stable_hash(salt)
}
