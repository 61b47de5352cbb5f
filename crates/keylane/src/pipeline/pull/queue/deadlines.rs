//! Divides the time of a revocation among its steps.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, Source};

use crate::config::Config;
use crate::observer::Event;
use crate::pipeline::shard::Grace;

/// The upper limit on a revocation's default duration, even if the group allows more time.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

pub(super) const OWN_SETTING: &str = "revoke_timeout";

/// The source's [limit](keylane_source::SourceInfo::revoke_time_max).
type GroupLimit = Option<(Duration, &'static str)>;

/// The deadlines of one revocation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadlines {
    pub(super) began: Instant,
    /// The deadline for levelling, running calls and hooks.
    pub(super) calls: Instant,
    /// The name of the setting that determines `calls`.
    pub(super) setting: &'static str,
    /// The time reserved for the final commit.
    commit_time: Duration,
}

impl Deadlines {
    /// Asks the source for time to complete a revocation that begins now, and derives the
    /// deadlines.
    pub(super) fn request(source: &mut dyn Source, config: &Config, now: Instant) -> Self {
        let wanted = wanted(source.info().revoke_time_max, config);
        let (_, setting) = binding(source.info().revoke_time_max, config);
        Self { setting, ..Self::within(source.revoke_time(wanted).min(wanted), config, now) }
    }

    fn within(granted: Duration, config: &Config, now: Instant) -> Self {
        let commit_time = commit_time(granted, config);
        Self { began: now, calls: now + (granted - commit_time), setting: OWN_SETTING, commit_time }
    }

    /// Returns the deadline of a final commit that begins now. Any time that running calls have
    /// left unused goes to the commit. The commit gets at most `revoke_timeout`, so that a failing
    /// commit cannot hold up the group for long.
    pub(super) fn commit(&self, config: &Config, now: Instant) -> Instant {
        self.calls.clamp(now, now + config.revoke_timeout.get()) + self.commit_time
    }
}

/// Returns the limits that can end a wait for calls before [`Deadlines::calls`]. `None` if the user
/// has set `revoke_timeout`.
pub(super) fn grace(config: &Config, queue: QueueId, now: Instant) -> Option<Grace> {
    config.revoke_timeout.chosen().is_none().then(|| Grace {
        began: now,
        stalled_after: config.stalled_after(),
        call_timeout: config.call_timeout_of(queue),
        letters: config.revoke_timeout.get(),
    })
}

/// Returns a warning if the options allow a healthy call to outlast a revocation.
pub(in crate::pipeline) fn short_wait(limit: GroupLimit, config: &Config) -> Option<Event> {
    let (call_timeout, (granted, setting)) =
        (config.call_timeouts().max()?, binding(limit, config));
    let allowed = granted - commit_time(granted, config);
    (allowed < call_timeout).then_some(Event::RevokeWaitTooShort { call_timeout, allowed, setting })
}

/// Returns the time allowed for a revocation, and the name of the setting that limits it.
fn binding(limit: GroupLimit, config: &Config) -> (Duration, &'static str) {
    let wanted = wanted(limit, config);
    limit.filter(|(most, _)| *most <= wanted).unwrap_or((wanted, OWN_SETTING))
}

fn wanted(limit: GroupLimit, config: &Config) -> Duration {
    let with_commit = |calls: Duration| calls + calls / 4;
    if let Some(timeout) = config.revoke_timeout.chosen() {
        return with_commit(timeout);
    }
    // Even if the group sets no limit, a hung call must not keep its queue indefinitely.
    let unlimited = || with_commit(config.stalled_after().max(config.revoke_timeout.get()));
    limit.map_or_else(unlimited, |(most, _)| most).min(WAIT_MAX)
}

fn commit_time(granted: Duration, config: &Config) -> Duration {
    (granted / 5).min(config.revoke_timeout.get() / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn config(call_timeout: Option<u32>, revoke_timeout: Option<u32>) -> Config {
        let mut config = Config::default();
        if let Some(seconds) = revoke_timeout {
            config.revoke_timeout = crate::config::Setting::Chosen(seconds * SECOND);
        }
        config.flow.call_timeout = call_timeout.map(|it| it * SECOND);
        config
    }

    fn limit(seconds: u32) -> GroupLimit {
        Some((seconds * SECOND, "max.poll.interval.ms"))
    }

    #[test]
    fn calls_get_what_the_group_allows_and_a_failing_commit_does_not() {
        let now = crate::time::Clock.now();
        // Columns: the group's limit, the options, and the expected milliseconds for calls and for
        // a commit that begins immediately.
        let rows = [
            (limit(40), config(None, None), (37_500, 12_500)),
            (limit(270), config(Some(30), None), (267_500, 12_500)),
            (limit(5), config(None, None), (4_000, 5_000)),
            (None, config(None, None), (72_500, 12_500)),
            (None, config(Some(120), None), (147_500, 12_500)),
            (limit(270), config(None, Some(20)), (20_000, 25_000)),
        ];
        for (limit, config, expected) in rows {
            let deadlines = Deadlines::within(wanted(limit, &config), &config, now);
            let (calls, commit) = (deadlines.calls - now, deadlines.commit(&config, now) - now);
            assert_eq!((calls.as_millis(), commit.as_millis()), expected, "{limit:?}");
        }
    }

    #[test]
    fn the_warning_names_the_setting_that_limits_the_wait() {
        let rows = [
            (limit(40), config(Some(30), None), None),
            (limit(40), config(Some(60), None), Some("max.poll.interval.ms")),
            (limit(40), config(Some(60), Some(90)), Some("max.poll.interval.ms")),
            (limit(81), config(Some(60), None), None),
            (limit(81), config(Some(60), Some(10)), Some("revoke_timeout")),
            (None, config(Some(600), None), None),
        ];
        for (limit, config, expected) in rows {
            let setting = short_wait(limit, &config).map(|event| match event {
                Event::RevokeWaitTooShort { setting, .. } => setting,
                other => panic!("{other}"),
            });
            assert_eq!(setting, expected, "{limit:?}");
        }
    }
}
