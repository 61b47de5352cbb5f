//! Decides what a queue does with the list of finished messages that a lookup has returned.

use keylane_source::{Position, Watermark};

use super::format::ahead::Ahead;
use super::trail::Trail;
use super::verification::{Verdict, Verification};
use super::{Commits, Withdrawn};
use crate::config::Config;

#[derive(Debug)]
pub(crate) enum Takeover {
    /// The epoch skips the listed messages. It continues the trail, if the list was verified.
    Skip(Ahead, Option<Trail>),
    /// The list must be verified first.
    Verify(Verification),
    /// The list was written under another routing, so the epoch repeats its messages.
    Rerouted,
    /// The same, because a change of routing cannot be ruled out.
    Unverifiable,
    /// The list was written under another routing, but repeating its messages would store
    /// exactly-once outputs twice.
    Refuse,
}

/// What an assignment has learnt about the stored list, for its next lookup.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The list that was last given to a verification.
    verified: Option<(Watermark, String)>,
    result: Option<(Verdict, Option<Trail>)>,
    /// Whether an epoch has ended because a message contradicted its list.
    is_contradicted: bool,
}

impl Commits {
    /// `text` is the commit's metadata without its crash mark.
    pub(crate) fn take_over(
        &mut self,
        text: String,
        watermark: Watermark,
        is_exactly_once: bool,
        config: &Config,
    ) -> Takeover {
        let Findings { verified, result, is_contradicted } = std::mem::take(&mut self.findings);
        let Some(list) = Ahead::decode(&text, watermark) else {
            return Takeover::Skip(Ahead::default(), None);
        };
        let rerouted = if is_exactly_once { Takeover::Refuse } else { Takeover::Rerouted };
        self.findings.is_contradicted = is_contradicted;
        let Some(list) = self.trust.accept(list, self.queue, config) else { return rerouted };
        if is_contradicted {
            return rerouted;
        }
        let commit = Some((watermark, text));
        let (Some((verdict, trail)), true) = (result, verified == commit) else {
            self.findings.verified = commit;
            let verification = Verification::of(&list, watermark, is_exactly_once, config);
            return verification.map_or(Takeover::Skip(list, None), Takeover::Verify);
        };
        match verdict {
            Verdict::Unchanged => Takeover::Skip(list, trail),
            // Compaction alone causes this verdict. Ranges cannot lose a message. With exactly-once
            // outputs, no rollback would end the wait, so only the version protects a list of keys.
            Verdict::Unknown if is_exactly_once || list.keys.is_none() => {
                Takeover::Skip(list, None)
            }
            Verdict::Changed | Verdict::Failed if is_exactly_once => Takeover::Refuse,
            Verdict::Changed | Verdict::Failed | Verdict::Unknown => {
                self.void_from = Some(Position::ZERO);
                if verdict == Verdict::Changed { rerouted } else { Takeover::Unverifiable }
            }
        }
    }

    /// Keeps the result of a verification for the next lookup.
    pub(crate) fn record_verdict(&mut self, verdict: Verdict, verification: Verification) {
        self.findings.result = Some((verdict, verification.into_trail()));
    }

    /// Makes the next lookup treat the stored list as written under another routing.
    pub(crate) fn record_contradiction(&mut self) {
        self.findings.is_contradicted = true;
    }

    /// Suspends admission until a commit has replaced the stored list of finished messages.
    pub(crate) fn withdraw(&mut self, cause: Withdrawn) {
        self.committer.withdraw();
        self.sending.take_deferred(); // It may repeat the list.
        match cause {
            Withdrawn::Rerouted => self.trust.reject_keys(),
            Withdrawn::OutOfOrder(from) => self.void_from = Some(from),
            Withdrawn::Sought => self.findings = Findings::default(),
            Withdrawn::UnknownTenant => {}
        }
    }
}
