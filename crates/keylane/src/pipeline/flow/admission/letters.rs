//! Admits dead letters: gathers the facts that the [budget](crate::pipeline::flow::letter_budget)
//! needs about a message, and keeps count of the messages that wait for it.

use std::sync::Arc;
use std::time::Instant;

use keylane_source::Message;

use super::Flow;
use crate::pipeline::flow::letter_budget::{Counts, Request};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::claim::{Claim, Waiters};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::readable::can_decode;
use crate::pipeline::shared::topic::Topic;

/// Why a message is to be dead-lettered or skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ground {
    OutOfRetries,
    Rejected,
    Malformed,
    Unroutable,
}

impl Flow {
    /// Returns whether the budget lets a message be dead-lettered or skipped, and takes its tokens.
    /// An invalid message that is refused waits for a token from then on.
    pub(crate) fn admit_letter(
        &self,
        ground: Ground,
        (message, tag, epoch): (&Message, &mut Tag, &Epoch),
        now: Instant,
    ) -> bool {
        let Some(budget) = &self.letter_budget else { return true };
        let is_remainder = epoch.is_remainder(message.offset());
        let is_admitted = if self.is_exempt(ground, message, epoch) {
            true
        } else if ground == Ground::OutOfRetries {
            let is_abandoned = tag.failure().suspicion().is_abandoned;
            // Outside a backfill, time refills this bucket soon enough.
            let is_remainder = is_remainder && self.is_backfill;
            let successes = self.keys.successes();
            let counts = Counts { successes, is_remainder, ..Counts::default() };
            budget.lock().take_exhausted(is_abandoned, counts, now)
        } else {
            let topic = self.topics.get(message.topic());
            let mut budget = budget.lock();
            if let Some(claim) = tag.claim() {
                claim.release();
            }
            let is_admitted = budget.take_invalid(self.request(&topic, is_remainder), now);
            if !is_admitted && tag.claim().is_none() {
                tag.set_claim(Claim::new(topic));
            }
            is_admitted
        };
        if !is_admitted {
            self.state.lock().metrics.over_budget += 1;
        } else if let Some(claim) = tag.claim() {
            claim.admit();
        }
        is_admitted
    }

    /// Lets an unroutable message wait for its token from its first failure on. Its retries can
    /// outlast all successes of a backlog.
    pub(crate) fn await_token(&self, message: &Message, tag: &mut Tag) {
        let Some(budget) = &self.letter_budget else { return };
        if self.gives_up_on(message) && tag.claim().is_none() {
            let topic = self.topics.get(message.topic());
            let mut budget = budget.lock();
            // Refill first, so that earlier successes do not fill the new room.
            budget.refill_invalid(self.request(&topic, false));
            tag.set_claim(Claim::new(topic));
        }
    }

    /// Returns whether a waiting message would be dead-lettered if it failed on this `ground` again,
    /// and reserves its tokens if so.
    pub(crate) fn reserve_token(
        &self,
        ground: Ground,
        (message, claim, epoch): (&Message, &Claim, &Epoch),
    ) -> bool {
        let Some(budget) = &self.letter_budget else { return true };
        if self.is_exempt(ground, message, epoch) {
            return true;
        }
        let topic = self.topics.get(message.topic());
        let mut budget = budget.lock();
        let request = self.request(&topic, epoch.is_remainder(message.offset()));
        let has_token = budget.refill_invalid(request);
        if has_token {
            claim.reserve();
        }
        has_token
    }

    /// Returns whether an invalid message would get its tokens now.
    pub(crate) fn has_token_for(&self, message: &Message, epoch: &Epoch) -> bool {
        let Some(budget) = &self.letter_budget else { return true };
        let topic = self.topics.get(message.topic());
        let request = self.request(&topic, epoch.is_remainder(message.offset()));
        epoch.is_budget_lifted(message.offset()) || budget.lock().refill_invalid(request)
    }

    /// Must be called only once all messages are finished that were admitted before the previous
    /// call. The successes until then belong to no backlog that can still leave a remainder.
    pub(crate) fn expire_successes(&self) {
        let Some(budget) = &self.letter_budget else { return };
        let of_topics = self.topics.successes();
        budget.lock().expire_successes(self.keys.successes(), &of_topics);
    }

    fn request(&self, topic: &Topic, is_remainder: bool) -> Request {
        let counts = |successes, waiters: &Waiters| Counts {
            successes,
            waiting: waiters.waiting(),
            reserved: waiters.reserved(),
            is_remainder,
        };
        let [of_topic, of_consumer] = topic.waiters();
        Request {
            topic_index: topic.index(),
            topic: counts(topic.successes(), of_topic),
            consumer: counts(self.keys.successes(), of_consumer),
        }
    }

    /// Returns whether a message needs no token.
    fn is_exempt(&self, ground: Ground, message: &Message, epoch: &Epoch) -> bool {
        epoch.is_budget_lifted(message.offset())
            || match ground {
                Ground::OutOfRetries | Ground::Unroutable => !self.gives_up_on(message),
                Ground::Rejected => false,
                Ground::Malformed => {
                    !self.judges_malformed || self.has_outdated_format(message, epoch)
                }
            }
    }

    /// Returns whether the user's `decodable` function rejects this message, but has accepted a
    /// later message of the same queue.
    fn has_outdated_format(&self, message: &Message, epoch: &Epoch) -> bool {
        let Some(is_decodable) = &self.decodable else { return false };
        if epoch.readable.precedes_decodable(message) {
            return !can_decode(is_decodable, message);
        }
        epoch.readable.await_decodable();
        false
    }

    /// Returns the topic of all messages of a queue, or `None` for a RocketMQ retry queue, whose
    /// messages belong to their original topics.
    #[inline]
    pub(crate) fn topic_of_queue<'a>(&self, epoch: &'a Epoch) -> Option<&'a Arc<Topic>> {
        let find = || {
            let name = epoch.queue.topic();
            (!name.starts_with("%RETRY%")).then(|| self.topics.get(name))
        };
        epoch.topic.get_or_init(find).as_ref()
    }
}
