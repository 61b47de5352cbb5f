//! Carries the start of an error response's body to the message's dead letter.
//!
//! A body may quote the message, so it must not be in the error text, which the engine logs and
//! reports. A dead letter has the whole message anyway.

use std::collections::HashMap;

use keylane_source::{DeadLetter, DeadLetterReason, Message, Offset, QueueId};
use parking_lot::Mutex;

/// An excerpt is kept until at least this many other messages have failed, and a retry renews it.
/// That bounds the memory to about 10 MB, although most messages never become dead letters.
const GENERATION_MAX: usize = 10_000;

type Generation = HashMap<(QueueId, Offset), Excerpt>;

struct Excerpt {
    /// The error text that the engine got for the same response.
    error: Box<str>,
    body: Box<str>,
}

/// The latest excerpt of each message that has failed recently.
#[derive(Default)]
pub(super) struct Excerpts(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    current: Generation,
    previous: Generation,
}

impl Excerpts {
    pub(super) fn record(&self, message: &Message, error: &str, body: String) {
        let excerpt = Excerpt { error: error.into(), body: body.into() };
        let mut generations = self.0.lock();
        if generations.current.len() == GENERATION_MAX {
            generations.previous = std::mem::take(&mut generations.current);
        }
        generations.current.insert((message.queue(), message.offset()), excerpt);
    }

    /// Appends the excerpt to the letter's reason, unless a later attempt has failed differently.
    /// The excerpt is kept, because the sink may have to store the letter again.
    pub(super) fn add_to(&self, letter: &mut DeadLetter) {
        let (DeadLetterReason::AttemptsExhausted(reason)
        | DeadLetterReason::Listener(reason)
        | DeadLetterReason::Operator(reason)) = &mut letter.reason
        else {
            return;
        };
        let place = (letter.message.queue(), letter.message.offset());
        let generations = self.0.lock();
        let latest = generations.current.get(&place).or_else(|| generations.previous.get(&place));
        if let Some(Excerpt { error, body }) = latest
            && !body.is_empty()
            && reason.contains(&**error)
        {
            *reason = format!("{reason}: {body}").into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(offset: usize) -> Message {
        Message::new(QueueId::new("t", 0), Offset::new(offset as u64).unwrap())
    }

    fn reason(excerpts: &Excerpts, error: &str) -> String {
        let mut letter = DeadLetter::new(message(0), 1, DeadLetterReason::Operator(error.into()));
        excerpts.add_to(&mut letter);
        letter.reason.to_string()
    }

    #[test]
    fn an_excerpt_goes_only_with_its_own_error_and_is_forgotten_eventually() {
        let excerpts = Excerpts::default();
        let record = |offset| excerpts.record(&message(offset), "HTTP 500", "why".to_owned());
        (0..=GENERATION_MAX).for_each(record);
        assert_eq!(reason(&excerpts, "HTTP 500"), "HTTP 500: why");
        assert_eq!(reason(&excerpts, "timed out"), "timed out");
        (1..=GENERATION_MAX).map(|offset| GENERATION_MAX + offset).for_each(record);
        assert_eq!(reason(&excerpts, "HTTP 500"), "HTTP 500");
    }
}
