//! Decides when the librdkafka client is replaced. A state machine without clock or I/O.
//!
//! A new client is the only way to recover from states that librdkafka does not leave by itself.
//!
//! ```text
//! Running ─► Draining ─► Waiting ─► Running
//!    └───────────────────────▲
//! ```
//!
//! A client that still works first drains: its partitions are revoked as in a rebalance, so nothing
//! is redelivered. The partitions of a broken client are reported as lost. The new client joins
//! once the old one has left and a backoff has passed.

use std::time::{Duration, Instant};

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// The backoff is reset once a client has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// A client that still works is not replaced until it has run for this long. That leaves time for
/// progress even if the cause of the replacement keeps recurring.
const RUN_MIN: Duration = Duration::from_secs(10);
/// If two "instance id in use" errors are further apart than this, an outage is assumed. The
/// coordinator restarts all sessions after an outage.
const REFUSALS_APART_MAX: Duration = Duration::from_secs(15);

/// If a member is fenced more than this many times without a stable period of membership in
/// between, another running member must be using its instance id.
const FENCES_MAX: u32 = 3;

/// Why a client is replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The client is impaired, but can still commit.
    Degraded(&'static str),
    Broken(String),
}

#[derive(Debug)]
enum Stage {
    Running,
    Draining { until: Instant, cause: &'static str },
    Waiting { until: Instant },
}

/// The next step of a client replacement, which the source carries out.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Revoke all partitions.
    Drain,
    /// Create a new client, report the remaining partitions as lost, close the old client, and call
    /// `on_replaced`.
    Replace(Cause),
    Join,
}

#[derive(Debug)]
pub(crate) struct Replacement {
    stage: Stage,
    /// A fatal error of the current client that a new one can recover from.
    failure: Option<String>,
    joined_at: Instant,
    backoff: Duration,
    /// The first and the last time that the coordinator reported the instance id as in use.
    refusals: Option<(Instant, Instant)>,
    /// How often the source's clients were fenced since the membership was last stable (see
    /// `Membership::is_established`).
    fences: u32,
}

impl Replacement {
    pub(crate) fn new(now: Instant) -> Self {
        let (stage, backoff) = (Stage::Running, Duration::ZERO);
        Self { stage, failure: None, joined_at: now, backoff, refusals: None, fences: 0 }
    }

    pub(crate) fn on_failure(&mut self, text: String) {
        self.failure.get_or_insert(text);
    }

    /// Returns for how long the coordinator has reported the instance id as in use.
    pub(crate) fn on_instance_in_use(&mut self, was_member: bool, now: Instant) -> Duration {
        let ongoing = self.refusals.filter(|(_, last)| now < *last + REFUSALS_APART_MAX);
        let first = ongoing.filter(|_| !was_member).map_or(now, |(first, _)| first);
        self.refusals = Some((first, now));
        now - first
    }

    /// Counts a fencing that happened before the membership was stable. Returns whether the member
    /// should rejoin.
    pub(crate) fn on_early_fence(&mut self) -> bool {
        self.fences = self.fences.saturating_add(1);
        self.fences <= FENCES_MAX
    }

    pub(crate) fn on_established(&mut self) {
        self.fences = 0;
    }

    /// Returns the next step of the replacement, if one is due. `is_idle` means that no partition
    /// is being revoked and the previous client has left the group.
    pub(crate) fn next(
        &mut self,
        cause: Option<Cause>,
        is_idle: bool,
        drain_max: Duration,
        now: Instant,
    ) -> Option<Action> {
        match (&self.stage, self.failure.clone().map(Cause::Broken).or(cause)) {
            (Stage::Waiting { until }, _) if now < *until || !is_idle => None,
            (_, Some(cause @ Cause::Broken(_))) => Some(Action::Replace(cause)),
            (Stage::Waiting { .. }, _) => {
                (self.stage, self.joined_at) = (Stage::Running, now);
                Some(Action::Join)
            }
            (Stage::Running, Some(Cause::Degraded(cause))) if now >= self.joined_at + RUN_MIN => {
                self.stage = Stage::Draining { until: now + drain_max, cause };
                Some(Action::Drain)
            }
            (Stage::Draining { until, cause }, _) if is_idle || now >= *until => {
                Some(Action::Replace(Cause::Degraded(cause)))
            }
            // Drain again, because more partitions may have been assigned meanwhile.
            (Stage::Draining { .. }, _) => Some(Action::Drain),
            (Stage::Running, _) => None,
        }
    }

    /// Starts the backoff after a replacement. If `failure` is set, no new client could be created,
    /// and the creation is retried after the backoff.
    pub(crate) fn on_replaced(&mut self, failure: Option<String>, now: Instant) {
        let is_first = matches!(self.stage, Stage::Running | Stage::Draining { .. })
            && now >= self.joined_at + STABLE_AFTER;
        let backoff = if is_first { Duration::ZERO } else { self.backoff * 2 };
        self.backoff = backoff.clamp(BACKOFF_MIN, BACKOFF_MAX);
        (self.stage, self.failure) = (Stage::Waiting { until: now + self.backoff }, failure);
    }

    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_client_that_works_is_drained_first_and_not_too_often() {
        let (start, cause) = (Instant::now(), Cause::Degraded("stale"));
        let mut replacement = Replacement::new(start);
        let mut next = |cause, is_idle, second| {
            replacement.next(cause, is_idle, 20 * SECOND, start + second * SECOND)
        };
        assert_eq!(next(Some(cause.clone()), true, 9), None);
        assert_eq!(next(Some(cause.clone()), true, 10), Some(Action::Drain));
        assert_eq!(next(None, false, 29), Some(Action::Drain));
        assert_eq!(next(None, true, 29), Some(Action::Replace(cause.clone())));
        assert_eq!(next(None, false, 30), Some(Action::Replace(cause)));
    }

    #[test]
    fn repeated_failures_back_off_until_a_client_lasts() {
        let mut now = Instant::now();
        let mut replacement = Replacement::new(now);
        let waits = [0, 0, 0, 0, 0, 0, 60].map(|lifetime| {
            now += lifetime * SECOND;
            replacement.on_failure("fenced".to_owned());
            let broken = Action::Replace(Cause::Broken("fenced".to_owned()));
            assert_eq!(replacement.next(None, true, SECOND, now), Some(broken));
            replacement.on_replaced(None, now);
            let replaced_at = now;
            assert_eq!(replacement.next(None, false, SECOND, now + 9 * SECOND), None);
            while replacement.next(None, true, SECOND, now) != Some(Action::Join) {
                now += BACKOFF_MIN;
            }
            (now - replaced_at).as_millis()
        });
        assert_eq!(waits, [250, 500, 1_000, 2_000, 4_000, 4_000, 250]);
    }

    #[test]
    fn an_outage_or_a_membership_restarts_the_wait_for_an_instance_id() {
        let start = Instant::now();
        let mut replacement = Replacement::new(start);
        let refusals = [(0, false), (10, false), (30, false), (35, false), (40, true)];
        let waited = refusals.map(|(second, was_member)| {
            replacement.on_instance_in_use(was_member, start + second * SECOND).as_secs()
        });
        assert_eq!(waited, [0, 10, 0, 5, 0]);
    }
}
