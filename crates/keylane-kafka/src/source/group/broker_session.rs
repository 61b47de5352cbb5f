//! The session timeout of a KIP-848 group. A state machine without clock or I/O.
//!
//! The broker decides the timeout, and heartbeats do not report it. So a member reads the timeout
//! from the group's configuration. That read needs an extra ACL.
//!
//! The engine's lease on a partition is derived from the timeout, and cannot be shortened later. So
//! unless the user has set a timeout, partitions open only after the first lookup has ended.

use std::time::{Duration, Instant};

use crate::config::{Options, SESSION_ALLOWED, SESSION_DEFAULT, Topics};
use crate::native::Code;

/// The name of the session timeout in a group's configuration. Its value defaults to the broker's
/// setting.
pub(super) const SETTING: &str = "consumer.session.timeout.ms";

/// How often the timeout is read again, because an operator can change it while the group runs.
const REFRESH_AFTER: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(3);
/// The retry interval after a denied lookup. It is long because brokers log each denied request.
const RETRY_REFUSED_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct BrokerSession {
    /// The option `broker_session_timeout`.
    configured: Option<Duration>,
    /// The last value that the broker has reported.
    reported: Option<Duration>,
    lookup: Lookup,
    has_result: bool,
}

#[derive(Debug, Clone, Copy)]
enum Lookup {
    Due,
    InFlight,
    At(Instant),
    Never,
}

impl BrokerSession {
    /// Returns `None` unless the source is a member of a KIP-848 group.
    pub(super) fn of(options: &Options) -> Option<Self> {
        let is_member = matches!(options.topics, Topics::Subscribe(_));
        (is_member && options.new_protocol).then(|| Self::new(options.broker_session_timeout))
    }

    fn new(configured: Option<Duration>) -> Self {
        Self { configured, reported: None, lookup: Lookup::Due, has_result: false }
    }

    /// Returns the shorter of the configured and the reported timeout.
    pub(super) fn timeout(&self) -> Duration {
        self.configured.into_iter().chain(self.reported).min().unwrap_or(SESSION_DEFAULT)
    }

    /// Whether new partitions have to wait for the first lookup.
    pub(super) fn is_awaited(&self) -> bool {
        self.configured.is_none() && !self.has_result
    }

    /// Returns whether to send a lookup now.
    pub(super) fn start_if_due(&mut self, now: Instant) -> bool {
        let is_due = match self.lookup {
            Lookup::Due => true,
            Lookup::At(at) => at <= now,
            Lookup::InFlight | Lookup::Never => false,
        };
        if is_due {
            self.lookup = Lookup::InFlight;
        }
        is_due
    }

    /// Records the result of a lookup. Returns the lookup's error if the user must be warned that
    /// the session timeout is only assumed. The error is returned at most once.
    pub(super) fn on_result(&mut self, value: Result<String, Code>, now: Instant) -> Option<Code> {
        let was_awaited = self.is_awaited();
        self.has_result = true;
        let result = value.and_then(|value| parse(&value).ok_or(Code::MISSING));
        self.lookup = match result {
            Ok(timeout) => {
                self.reported = Some(timeout);
                Lookup::At(now + REFRESH_AFTER)
            }
            Err(code) if code.is_connection_error() => Lookup::At(now + RETRY_AFTER),
            Err(_) if self.configured.is_some() => Lookup::Never,
            Err(_) => Lookup::At(now + RETRY_REFUSED_AFTER),
        };
        result.err().filter(|_| was_awaited)
    }

    /// Schedules the lookup in flight again, because the replaced client will not deliver its
    /// response.
    pub(super) fn on_client_replaced(&mut self) {
        if matches!(self.lookup, Lookup::InFlight) {
            self.lookup = Lookup::Due;
        }
    }
}

fn parse(millis: &str) -> Option<Duration> {
    let timeout = Duration::from_millis(millis.parse().ok()?);
    (!timeout.is_zero()).then_some(timeout.min(*SESSION_ALLOWED.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Completes the first lookup with `value`. Returns the session timeout, the error to warn of,
    /// and the seconds until the next lookup.
    fn after(
        configured: Option<u32>,
        value: Result<&str, Code>,
    ) -> (u64, Option<Code>, Option<u32>) {
        let start = Instant::now();
        let mut session = BrokerSession::new(configured.map(|seconds| seconds * SECOND));
        assert_eq!(session.is_awaited(), configured.is_none());
        assert!(session.start_if_due(start));
        assert!(!session.start_if_due(start));
        let warning = session.on_result(value.map(str::to_owned), start);
        assert!(!session.is_awaited());
        let next = (0..1_000).find(|seconds| session.start_if_due(start + *seconds * SECOND));
        (session.timeout().as_secs(), warning, next)
    }

    #[test]
    fn the_reported_timeout_counts_unless_a_shorter_one_is_configured() {
        assert_eq!(after(None, Ok("5000")), (5, None, Some(60)));
        assert_eq!(after(None, Ok("60000")), (60, None, Some(60)));
        assert_eq!(after(Some(45), Ok("5000")), (5, None, Some(60)));
        assert_eq!(after(Some(10), Ok("45000")), (10, None, Some(60)));
    }

    #[test]
    fn only_an_assumed_timeout_gets_a_warning() {
        let denied = Code::GROUP_DENIED;
        assert_eq!(after(None, Err(denied)), (45, Some(denied), Some(600)));
        assert_eq!(after(None, Err(Code::TIMED_OUT)), (45, Some(Code::TIMED_OUT), Some(3)));
        assert_eq!(after(Some(10), Err(denied)), (10, None, None));
        for value in ["", "0", "-1", "soon"] {
            assert_eq!(after(None, Ok(value)), (45, Some(Code::MISSING), Some(600)));
        }
    }

    #[test]
    fn a_failed_refresh_keeps_the_timeout_and_a_new_client_repeats_its_lookup() {
        let (mut session, now) = (BrokerSession::new(None), Instant::now());
        assert!(session.start_if_due(now));
        session.on_client_replaced();
        assert!(session.start_if_due(now));
        session.on_result(Ok("5000".to_owned()), now);
        assert_eq!(session.on_result(Err(Code::TIMED_OUT), now), None);
        assert_eq!(session.timeout(), 5 * SECOND);
    }
}
