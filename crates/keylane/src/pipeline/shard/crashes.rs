//! The shard's side of crash isolation, which finds the message that crashes the process.

use std::sync::Arc;
use std::time::Instant;

use super::Shard;
use super::fill::Fill;
use super::held::Held;
use super::lane::Wait;
use super::settle::disposition::Fate;
use crate::config::Exhausted;
use crate::observer::Event;
use crate::pipeline::shared::failure::Input;

const CRASHED: &str = "crashed the process twice while running alone";

impl Shard {
    /// Applies the failure policy to a message that is blamed for crashes. Neither an open breaker
    /// nor the dead-letter budget causes a retry, because another call would crash the process.
    #[cold]
    pub(super) fn fail_blamed(&mut self, mut held: Held, fill: &mut Fill<'_>) {
        let (queue, offset, key) = self.name(&held);
        fill.out.events.push(Event::CrashBlamed { queue, offset, key });
        let error: Arc<str> = CRASHED.into();
        let is_held =
            self.settings.failure.exhausted == Exhausted::DeadLetter && !self.settings.has_sink;
        let crashes = if is_held { 0 } else { 2 };
        held.tag.apply(Input::Crashed { error: Arc::clone(&error), crashes });
        let fate = if is_held { Fate::Retry(Some(Wait::Refused)) } else { Fate::Exhausted(error) };
        self.dispose(held, fate, fill.now, fill.out);
    }

    /// Returns the epoch, offset and start time of each message in a running call or with an open
    /// ticket.
    pub(crate) fn running_messages(&self) -> impl Iterator<Item = (u64, u64, Instant)> {
        let running = self.in_flight.messages().filter(|it| it.letter.is_none());
        running.map(|it| (it.epoch.number, it.message.offset().get(), it.since))
    }

    /// Wakes the lane of a message that waits for crash isolation to let it run.
    pub(crate) fn wake_at_turnstile(&mut self, epoch: u64, offset: u64) {
        self.lanes.wake_isolated(epoch, offset);
    }
}
