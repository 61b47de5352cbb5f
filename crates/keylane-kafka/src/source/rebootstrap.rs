//! Returns to the bootstrap servers when the known brokers fail, in place of librdkafka.
//!
//! librdkafka 2.16 removes all known brokers for that. Their threads then take two locks in the
//! opposite order to a failed validation of a leader epoch, which can deadlock the client (librdkafka
//! issue 5476). Adding the bootstrap servers beside the known brokers removes none.

use rdkafka::ClientConfig;

use crate::native::Code;

const STRATEGY: &str = "metadata.recovery.strategy";

/// Who returns a fetching client to the bootstrap servers.
#[derive(Debug)]
pub(super) struct Rebootstrap {
    /// `None` if it is left to librdkafka.
    servers: Option<String>,
}

/// What the source has to do after a failed metadata request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recovery<'a> {
    AddServers(&'a str),
    /// The known brokers still respond, so the client would keep using them (KIP-1102).
    ReplaceClient,
}

impl Rebootstrap {
    pub(super) fn new(config: &ClientConfig) -> Self {
        // Servers that are added later are not resolved to their canonical names.
        let needs_names = config.get("client.dns.lookup").is_some_and(|it| it != "use_all_dns_ips");
        let is_ours = config.get(STRATEGY).is_none() && !needs_names;
        Self { servers: config.get("bootstrap.servers").filter(|_| is_ours).map(str::to_owned) }
    }

    /// The property that turns librdkafka's rebootstrap off.
    pub(super) fn property(&self) -> Option<(&'static str, &'static str)> {
        self.servers.is_some().then_some((STRATEGY, "none"))
    }

    pub(super) fn after(&self, error: Code) -> Option<Recovery<'_>> {
        self.servers.as_deref().map(|servers| match error {
            Code::REBOOTSTRAP_REQUIRED => Recovery::ReplaceClient,
            _ => Recovery::AddServers(servers),
        })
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
        let ours = with("client.dns.lookup", "use_all_dns_ips");
        assert_eq!(ours.property(), Some((STRATEGY, "none")));
        assert_eq!(ours.after(Code::ALL_DOWN), Some(Recovery::AddServers("a:1")));
        assert_eq!(ours.after(Code::REBOOTSTRAP_REQUIRED), Some(Recovery::ReplaceClient));
        let canonical = with("client.dns.lookup", "resolve_canonical_bootstrap_servers_only");
        for theirs in [with(STRATEGY, "rebootstrap"), with(STRATEGY, "none"), canonical] {
            assert_eq!((theirs.property(), theirs.after(Code::ALL_DOWN)), (None, None));
        }
    }
}
