//! Decides what happens to the first message of a lane if it has not succeeded.

use std::sync::Arc;

use keylane_source::DeadLetterReason;

use crate::config::{Exhausted, Refused};
use crate::observer::EXHAUSTED;
use crate::pipeline::shard::lane::Wait;
use crate::pipeline::shared::epoch::Phase;

/// The outcome of an unsuccessful message, before the policy and the epoch's phase are applied.
#[derive(Debug)]
pub(in crate::pipeline::shard) enum Fate {
    /// The message should be retried, either at once or after this wait.
    Retry(Option<Wait>),
    Cancelled,
    /// The message has no attempts left, and this was its last error.
    Exhausted(Arc<str>),
    DeadLetter(DeadLetterReason),
    /// The sink has permanently refused the message's dead letter.
    LetterRefused(String),
    Stop(String),
}

/// The action that the shard takes for an unsuccessful message.
#[derive(Debug)]
pub(super) enum Disposition {
    /// Make the message the head of its lane, to be retried.
    Requeue(Option<Wait>),
    /// Skip the message, which then counts as finished.
    Skip(String),
    SendLetter(DeadLetterReason),
    /// Count a failed attempt with this error.
    Fail(Arc<str>),
    /// Block the message's lane, and stop the consumer.
    Stop(String),
    /// Drop the message and all later ones of its lane. They stay unfinished.
    Discard,
    /// Drop the message, because its epoch has ended. It stays unfinished.
    Drop,
}

/// The options that decide a disposition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) exhausted: Exhausted,
    pub(super) refused: Refused,
    pub(super) has_sink: bool,
}

pub(super) fn decide(fate: Fate, phase: Phase, is_draining: bool, policy: Policy) -> Disposition {
    let becomes = |fate| decide(fate, phase, is_draining, policy);
    let exhausted = |error| format!("{EXHAUSTED}, last error: {error}");
    match fate {
        Fate::Stop(reason) => Disposition::Stop(reason),
        Fate::LetterRefused(reason) => match policy.refused {
            Refused::Skip if !phase.counts_results() => Disposition::Drop,
            Refused::Skip => Disposition::Skip(reason),
            Refused::Stop => Disposition::Stop(reason),
            Refused::Hold => becomes(Fate::Retry(Some(Wait::Refused))),
        },
        Fate::DeadLetter(reason) if !policy.has_sink => {
            Disposition::Fail(format!("{reason}, but there is no dead-letter sink").into())
        }
        _ if !phase.keeps_unfinished() => Disposition::Drop,
        Fate::Retry(_) if is_draining => Disposition::Discard,
        Fate::Retry(wait) => Disposition::Requeue(wait),
        Fate::Cancelled => Disposition::Requeue(None),
        Fate::DeadLetter(reason) => Disposition::SendLetter(reason),
        Fate::Exhausted(error) => match policy.exhausted {
            // Validation rejects this policy if there is no sink.
            Exhausted::DeadLetter => {
                Disposition::SendLetter(DeadLetterReason::AttemptsExhausted(error))
            }
            Exhausted::Skip => Disposition::Skip(exhausted(error)),
            Exhausted::Stop => Disposition::Stop(exhausted(error)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Row = (fn() -> Fate, Policy, &'static str);

    #[test]
    fn each_fate_in_each_situation() {
        let usual = Policy { exhausted: Exhausted::Stop, refused: Refused::Hold, has_sink: true };
        let then = |exhausted| Policy { exhausted, ..usual };
        let refuses = |refused| Policy { refused, ..usual };
        let exhausted = || Fate::Exhausted("error".into());
        let letter = || Fate::DeadLetter(DeadLetterReason::Listener("reason".into()));
        let refused = || Fate::LetterRefused(String::new());
        // The columns: epoch open; open while the consumer drains; closing; fenced.
        let table: [Row; 11] = [
            (|| Fate::Retry(None), usual, "Requeue Discard Drop Drop"),
            (|| Fate::Cancelled, usual, "Requeue Requeue Drop Drop"),
            (|| Fate::Stop(String::new()), usual, "Stop Stop Stop Stop"),
            (exhausted, then(Exhausted::Stop), "Stop Stop Drop Drop"),
            (exhausted, then(Exhausted::Skip), "Skip Skip Drop Drop"),
            (exhausted, then(Exhausted::DeadLetter), "SendLetter SendLetter Drop Drop"),
            (letter, usual, "SendLetter SendLetter Drop Drop"),
            (letter, Policy { has_sink: false, ..usual }, "Fail Fail Fail Fail"),
            (refused, refuses(Refused::Hold), "Requeue Discard Drop Drop"),
            (refused, refuses(Refused::Skip), "Skip Skip Skip Drop"),
            (refused, refuses(Refused::Stop), "Stop Stop Stop Stop"),
        ];
        let situations = [
            (Phase::Open, false),
            (Phase::Open, true),
            (Phase::Closing, false),
            (Phase::Fenced, false),
        ];
        for (fate, policy, expected) in table {
            let names = situations.map(|(phase, is_draining)| {
                let shown = format!("{:?}", decide(fate(), phase, is_draining, policy));
                shown.chars().take_while(char::is_ascii_alphabetic).collect::<String>()
            });
            assert_eq!(names.join(" "), expected, "{:?} under {policy:?}", fate());
        }
    }
}
