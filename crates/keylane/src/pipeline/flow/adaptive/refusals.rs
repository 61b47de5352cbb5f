//! Tells a service that refuses calls, whatever their messages, from messages that keep failing.
//!
//! At a quota, a retry is as likely to succeed as a first attempt, so retries have the same share of the
//! successes as of the failures. The retries of poison messages are only among the failures. This needs
//! no baseline, so all members of a group see it, whenever they have started.

/// Fewer retries are chance.
const RETRIES_MIN: u32 = 2;
/// A probation lasts for so many steps, of which so many have to show a quota.
const STEPS: u8 = 8;
const PROOFS: u8 = 3;

/// A bit for each of the latest successes and failures, which is set for a retry.
#[derive(Debug, Default)]
pub(in crate::pipeline::flow) struct Refusals {
    successes: u16,
    failures: u16,
}

impl Refusals {
    pub(in crate::pipeline::flow) fn record_success(&mut self, is_retry: bool) {
        self.successes = self.successes << 1 | u16::from(is_retry);
    }

    pub(in crate::pipeline::flow) fn record_failure(&mut self, is_retry: bool) {
        self.failures = self.failures << 1 | u16::from(is_retry);
    }

    /// Returns whether retries have at least half the share of the successes as of the failures.
    pub(in crate::pipeline::flow) fn are_indiscriminate(&self) -> bool {
        let (successes, failures) = (self.successes.count_ones(), self.failures.count_ones());
        successes.min(failures) >= RETRIES_MIN && 2 * successes >= failures
    }
}

/// Checks a limit that failures have lowered. At a quota, some calls are still refused. In a partial
/// outage, most fail whatever the limit, and after it none do.
#[derive(Debug, Default)]
pub(super) struct Probation {
    steps: u8,
    proofs: u8,
}

impl Probation {
    /// Takes a step's results. Returns whether there is a quota, once that is decided.
    pub(super) fn judge(&mut self, successes: usize, failures: usize) -> Option<bool> {
        self.steps += 1;
        self.proofs += u8::from((1..=2 * successes).contains(&failures));
        (self.proofs == PROOFS || self.steps == STEPS).then_some(self.proofs == PROOFS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments are the retries among each four successes and failures.
    fn are_indiscriminate(successes: u32, failures: u32) -> bool {
        let mut refusals = Refusals::default();
        for call in 0..40 {
            refusals.record_success(call % 4 < successes);
            refusals.record_failure(call % 4 < failures);
        }
        refusals.are_indiscriminate()
    }

    #[test]
    fn a_quota_differs_from_poison_messages_even_beside_random_failures() {
        assert!(are_indiscriminate(1, 1) && are_indiscriminate(4, 4));
        assert!(!are_indiscriminate(1, 0), "a run of keys starts to fail");
        assert!(!are_indiscriminate(0, 4) && !are_indiscriminate(1, 4));
    }

    #[test]
    fn only_a_moderate_share_of_failures_proves_a_quota() {
        let verdict = |failures: [usize; 8]| {
            let mut probation = Probation::default();
            failures.into_iter().find_map(|failures| probation.judge(10, failures))
        };
        assert_eq!(verdict([50, 9, 0, 0, 3, 2, 0, 0]), Some(true));
        assert_eq!(verdict([90; 8]), Some(false));
        assert_eq!(verdict([90, 90, 9, 0, 0, 0, 0, 0]), Some(false));
    }
}
