//! Resolves messages without calling the listener: those that cannot run, and those that an
//! operator or a rule has selected.

use std::sync::Arc;

use keylane_source::DeadLetterReason;

use super::disposition::Fate;
use super::history;
use super::resolve::{Failure, Resolver};
use super::tally::finish_one;
use crate::config::Exhausted;
use crate::observer::Event;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shard::lane::{Letter, Purged, Wait};
use crate::pipeline::shared::chunk::Route;
use crate::pipeline::shared::failure::Input;

const CRASHED: &str = "crashed the process twice while running alone";

/// The most dead letters of one lane that are sent to the sink together, and their total size.
const LETTERS_MAX: usize = 256;
const LETTER_BYTES_MAX: usize = 1 << 20;

impl Resolver<'_> {
    pub(in crate::pipeline::shard) fn fail_uncalled(&mut self, mut held: Held) {
        history::restore((&held.message, &mut held.tag, &held.epoch), self.flow, self.now);
        let error = |otherwise: &str| held.tag.last_error().cloned().unwrap_or(otherwise.into());
        if held.epoch.turnstile.take_blame(held.message.offset()) {
            self.fail_blamed(held);
        } else if held.tag.route() == Route::Unroutable {
            let failure = Failure::of(error("the routing function failed"));
            self.flow.shared.await_token(&held.message, &mut held.tag);
            self.fail(held, failure);
        } else {
            let error = error("no attempt is left");
            self.exhaust(held, Failure::of(error));
        }
    }

    /// Applies the failure policy to a message that is blamed for crashes. Neither an open breaker
    /// nor the dead-letter budget causes a retry, because another call would crash the process.
    #[cold]
    fn fail_blamed(&mut self, mut held: Held) {
        let (queue, offset, key) = self.settings.name(&held);
        self.out.events.push(Event::CrashBlamed { queue, offset, key });
        let error: Arc<str> = CRASHED.into();
        let exhausted = self.settings.failure_of(&held.message).exhausted;
        let is_held = exhausted == Exhausted::DeadLetter && !self.settings.has_sink;
        let crashes = if is_held { 0 } else { 2 };
        held.tag.apply(Input::Crashed { error: Arc::clone(&error), crashes });
        let fate = if is_held { Fate::Retry(Some(Wait::Refused)) } else { Fate::Exhausted(error) };
        self.dispose(held, fate);
    }

    #[cold]
    pub(in crate::pipeline::shard) fn purge_chosen(&mut self) {
        while let Some((lane, held, purged)) = self.lanes.pop_purged() {
            let is_open = held.epoch.admits(self.now);
            if is_open && purged.dead_letters {
                self.send_purged(lane, (held, purged));
            } else if is_open {
                self.report_skipped(&held, purged.reason.to_owned());
                finish_one(&held, self.stats, self.out);
            }
            self.lanes.settled(lane);
        }
    }

    /// Sends the dead letter for the `first` message together with the dead letters of the
    /// following messages. Otherwise a long lane would wait for the sink once per message.
    fn send_purged(&mut self, lane: LaneRef, first: (Held, Purged)) {
        let mut next = Some(first);
        let mut letters = 0;
        let mut bytes = 0;
        while let Some((held, purged)) = next.take() {
            let error = held.tag.last_error().map(|error| format!(", last error: {error}"));
            let reason = format!("{}{}", purged.reason, error.unwrap_or_default());
            let letter = Letter::new(DeadLetterReason::Operator(reason.into()));
            bytes += held.message.size();
            self.send_letter(held, (letter, letters > 0));
            letters += 1;
            if letters < LETTERS_MAX && bytes < LETTER_BYTES_MAX {
                next = self.lanes.pop_next_letter(lane);
            }
        }
    }
}
