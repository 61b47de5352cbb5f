//! Divides the time of a revocation among its steps.

use std::time::{Duration, Instant};

use keylane_source::Source;

use crate::config::Config;
use crate::observer::Event;
use crate::pipeline::shard::Grace;

/// No revocation takes longer by default, whatever the group allows.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// The deadlines of one revocation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadlines {
    /// The end of levelling, calls and hooks.
    pub(super) calls: Instant,
    /// The time that is kept for the last commit.
    commit_time: Duration,
}

impl Deadlines {
    /// Requests the time for a revocation that begins now.
    pub(super) fn request(source: &mut dyn Source, config: &Config, now: Instant) -> Self {
        let wanted = wanted(source, config);
        let granted = source.revoke_time(wanted).min(wanted);
        let commit_time = commit_time(granted, config);
        Self { calls: now + (granted - commit_time), commit_time }
    }

    /// The deadline of a last commit that begins now. It also gets time that the calls have left, but
    /// a failing commit does not hold up the group for as long as a call may.
    pub(super) fn commit(&self, config: &Config, now: Instant) -> Instant {
        self.calls.clamp(now, now + config.revoke_timeout) + self.commit_time
    }
}

/// The limits that apply within [`Deadlines::calls`] to a wait for calls that begins now.
pub(super) fn grace(config: &Config, now: Instant) -> Option<Grace> {
    (!config.revoke_is_explicit).then(|| Grace {
        began: now,
        stalled_after: config.stalled_after(),
        calls: config.flow.call_timeout.unwrap_or(WAIT_MAX),
        letters: config.revoke_timeout,
    })
}

/// The warning for options under which a healthy call can outlast a revocation.
pub(in crate::pipeline) fn short_wait(_source: &dyn Source, config: &Config) -> Option<Event> {
    let (call_timeout, wanted) = (config.flow.call_timeout?, wanted(_source, config));
    let (granted, setting) = (wanted, "revoke_timeout");
    let allowed = granted - commit_time(granted, config);
    (allowed < call_timeout).then_some(Event::RevokeWaitTooShort { call_timeout, allowed, setting })
}

fn wanted(_source: &dyn Source, config: &Config) -> Duration {
    let with_commit = |calls: Duration| calls + calls / 4;
    if config.revoke_is_explicit {
        return with_commit(config.revoke_timeout);
    }
    // Without a limit of the group, a call that hangs must not keep its queue indefinitely.
    let unlimited = || with_commit(config.stalled_after().max(config.revoke_timeout));
    unlimited().min(WAIT_MAX)
}

fn commit_time(granted: Duration, config: &Config) -> Duration {
    (granted / 5).min(config.revoke_timeout / 4)
}
