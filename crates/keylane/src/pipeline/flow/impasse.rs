//! Bounds an *impasse*: a period in which calls fail and none succeeds. A state machine without
//! clock or I/O.
//!
//! An impasse is either an outage, or a poison message at the head of every lane. No call can show
//! which, because the healthy messages wait behind the failing ones. So one message is given up
//! after a *period*, and the message behind it becomes a probe. Each further message takes twice
//! the previous wait, so an outage of `n` periods costs at most `log2(n + 1)` healthy messages.
//!
//! The breakers stay open meanwhile. The wait belongs to the consumer and not to a breaker, so it
//! outlasts rebalances, and also covers a tenant whose messages block those of all other tenants.

use std::time::{Duration, Instant};

use super::report::CallReport;
use crate::config::Config;
use crate::pipeline::shared::failure::Candidacy;

/// Decides when a message is given up although a breaker excuses its failure.
#[derive(Debug)]
pub(super) struct Impasse {
    period: Duration,
    wait: Option<Wait>,
}

/// The wait for the next message that may be given up.
#[derive(Debug, Clone, Copy)]
struct Wait {
    /// The consumer's count of successes. Any change ends the impasse.
    successes: u64,
    since: Instant,
    length: Duration,
}

impl Impasse {
    /// Returns `None` if an impasse costs no message. That applies if `open_time_max` bounds it
    /// instead, and to independent topics, whose outages are promised to cost nothing.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let applies = config.failure.gives_up()
            && config.flow.breaker()?.open_time_max.is_none()
            && config.independent_topics.is_empty();
        applies.then(|| Self::new(config.failure.give_up_after.unwrap_or(config.stall_after)))
    }

    fn new(period: Duration) -> Self {
        Self { period, wait: None }
    }

    pub(super) fn period(&self) -> Duration {
        self.period
    }

    /// Records a call that has failed messages. Returns whether its message is *overdue*: it has
    /// failed alone, with an ordinary error, and may be [given up](Self::give_up).
    pub(super) fn record(&mut self, report: &mut CallReport, successes: u64, now: Instant) -> bool {
        self.record_failure(successes, now);
        for failed in report.failed.iter_mut().filter(|failed| failed.is_attempt) {
            let candidacy = &mut failed.observation.suspicion.candidacy;
            *candidacy = candidacy.merge(Candidacy::Since(now));
        }
        let [failed] = &report.failed[..] else { return false };
        let Candidacy::Since(since) = failed.observation.suspicion.candidacy else { return false };
        // If other topics have worked while its own was down, this time is only a lull in theirs.
        failed.is_attempt
            && !failed.observation.suspicion.is_topic_down
            && now.saturating_duration_since(since) >= self.period
            && self.ended_wait(successes, now).is_some()
    }

    fn record_failure(&mut self, successes: u64, now: Instant) {
        // Another thread may have recorded a later count already.
        if self.wait.is_none_or(|wait| wait.successes < successes) {
            self.wait = Some(Wait { successes, since: now, length: self.period });
        }
    }

    fn ended_wait(&self, successes: u64, now: Instant) -> Option<Wait> {
        let wait = self.wait?;
        let has_ended = now.saturating_duration_since(wait.since) >= wait.length;
        (has_ended && wait.successes == successes).then_some(wait)
    }

    /// Returns whether an overdue message may be given up now, and if so, begins the next wait.
    pub(super) fn give_up(&mut self, successes: u64, now: Instant) -> bool {
        let Some(wait) = self.ended_wait(successes, now) else { return false };
        self.wait = Some(Wait { successes, since: now, length: wait.length.saturating_mul(2) });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    /// Fails a call in each second, and returns the seconds at which a message is given up.
    fn given_up_at(successes_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let start = Clock.now();
        let mut impasse = Impasse::new(Duration::from_secs(10));
        let mut seconds = Vec::new();
        for second in 0..160 {
            let now = start + Duration::from_secs(second);
            impasse.record_failure(successes_at(second), now);
            if impasse.give_up(successes_at(second), now) {
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn each_message_takes_twice_the_previous_wait() {
        assert_eq!(given_up_at(|_| 0), [10, 30, 70, 150]);
    }

    #[test]
    fn a_success_begins_the_first_wait_again() {
        assert_eq!(given_up_at(|second| u64::from(second >= 65)), [10, 30, 75, 95, 135]);
        assert_eq!(given_up_at(|second| second / 10), [0; 0]);
    }
}
