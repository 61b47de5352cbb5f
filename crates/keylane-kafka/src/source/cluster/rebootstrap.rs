//! Reconnects to the bootstrap servers when the known brokers fail. This replaces librdkafka's own
//! rebootstrap.
//!
//! librdkafka 2.16 removes all known brokers when it rebootstraps. The threads of those brokers
//! then take two locks. If a leader epoch validation fails at the same time, it takes the same
//! locks in the opposite order. That can deadlock the client (librdkafka issue 5476). This module
//! only adds the bootstrap servers, and removes no broker.

use std::time::{Duration, Instant};

use rdkafka::ClientConfig;

use crate::native::Code;

const STRATEGY: &str = "metadata.recovery.strategy";
const TRIGGER: &str = "metadata.recovery.rebootstrap.trigger.ms";
const TRIGGER_DEFAULT_MS: u64 = 300_000;

/// Decides when a consumer client returns to the bootstrap servers.
#[derive(Debug)]
pub(super) struct Rebootstrap {
    /// The bootstrap servers. `None` if rebootstrapping is left to librdkafka.
    servers: Option<String>,
    /// How long metadata requests to connected brokers may fail before the client is replaced.
    trigger: Duration,
    failing_since: Option<Instant>,
}

/// What the source has to do after a failed metadata request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recovery<'a> {
    AddServers(&'a str),
    /// Replace the client. A known broker is still connected, so the client would not try added
    /// servers.
    ReplaceClient,
}

impl Rebootstrap {
    pub(super) fn new(config: &ClientConfig) -> Self {
        // Leave rebootstrapping to librdkafka if it has to resolve canonical names, because
        // librdkafka does not resolve the names of servers that are added later.
        let needs_names = config.get("client.dns.lookup").is_some_and(|it| it != "use_all_dns_ips");
        let is_handled_here = config.get(STRATEGY).is_none() && !needs_names;
        let servers =
            config.get("bootstrap.servers").filter(|_| is_handled_here).map(str::to_owned);
        let trigger_ms = config.get(TRIGGER).and_then(|ms| ms.parse().ok());
        let trigger = Duration::from_millis(trigger_ms.unwrap_or(TRIGGER_DEFAULT_MS));
        Self { servers, trigger, failing_since: None }
    }

    /// Returns the property that turns librdkafka's own rebootstrap off, if the source handles it.
    pub(super) fn property(&self) -> Option<(&'static str, &'static str)> {
        self.servers.is_some().then_some((STRATEGY, "none"))
    }

    /// Records the result of a metadata request, and returns the recovery action, if one is needed.
    pub(super) fn after(&mut self, error: Option<Code>, now: Instant) -> Option<Recovery<'_>> {
        let since = self.failing_since.take().unwrap_or(now);
        let (servers, error) = self.servers.as_deref().zip(error)?;
        // If no broker is connected, replacing the client would lose the partitions and gain
        // nothing.
        if error != Code::TRANSPORT {
            if error == Code::REBOOTSTRAP_REQUIRED || now - since >= self.trigger {
                return Some(Recovery::ReplaceClient);
            }
            self.failing_since = Some(since);
        }
        Some(Recovery::AddServers(servers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &str, value: &str) -> Rebootstrap {
        Rebootstrap::new(ClientConfig::new().set("bootstrap.servers", "a:1").set(name, value))
    }

    #[test]
    fn the_source_recovers_unless_a_property_needs_librdkafka() {
        let now = Instant::now();
        let mut ours = with("client.dns.lookup", "use_all_dns_ips");
        assert_eq!(ours.property(), Some((STRATEGY, "none")));
        assert_eq!(ours.after(Some(Code::TRANSPORT), now), Some(Recovery::AddServers("a:1")));
        assert_eq!(
            ours.after(Some(Code::REBOOTSTRAP_REQUIRED), now),
            Some(Recovery::ReplaceClient)
        );
        let canonical = with("client.dns.lookup", "resolve_canonical_bootstrap_servers_only");
        for mut theirs in [with(STRATEGY, "rebootstrap"), with(STRATEGY, "none"), canonical] {
            assert_eq!((theirs.property(), theirs.after(Some(Code::TRANSPORT), now)), (None, None));
        }
    }

    #[test]
    fn only_connected_brokers_that_keep_failing_cause_a_replacement() {
        let (mut rebootstrap, start) = (with(TRIGGER, "2000"), Instant::now());
        let (empty, down) = (Some(Code::MISSING), Some(Code::TRANSPORT));
        let results = [down, down, down, empty, empty, None, empty, empty, empty, empty];
        let replaced = (0..).zip(results).filter(|&(second, error)| {
            let now = start + Duration::from_secs(second);
            rebootstrap.after(error, now) == Some(Recovery::ReplaceClient)
        });
        assert_eq!(replaced.collect::<Vec<_>>(), [(8, empty)]);
    }
}
