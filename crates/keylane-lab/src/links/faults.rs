//! The faults that a relay injects, and which requests they affect.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use keylane_harness::workload::Prng;

/// How long [`Fault::Delay`] holds a response. The client's timeouts have to be shorter.
pub const DELAY: Duration = Duration::from_secs(12);

/// What happens to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The connection closes before the broker receives the request.
    Disconnect,
    /// The broker executes the request, and the connection closes before the response.
    LostResponse,
    /// The broker executes the request, and the response is held for [`DELAY`].
    Delay,
    /// The request is not executed, and fails with a retriable error.
    Error,
    /// The request and all later ones on its connection vanish, as in a network partition. The
    /// connection closes when the fault ends.
    Drop,
    /// The broker executes the request, and the response is held until the fault ends.
    Hold,
    /// The request reaches the broker this much later. On Kafka, so do the later requests of its
    /// connection. On RocketMQ, they overtake it.
    Slow(Duration),
}

/// Which requests a fault affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The next request of this type.
    Next(String),
    /// Every request of this type.
    Every(String),
    /// Every request of these types.
    Types(Vec<String>),
    /// This random percentage of the requests of this type.
    Share(String, u32),
    /// Every request to the last server.
    Broker,
    /// Every request to the servers with these indices.
    Brokers(Vec<usize>),
    /// Every request.
    Cluster,
}

/// Returns [`Target::Next`].
pub fn next(request: &str) -> Target {
    Target::Next(request.to_owned())
}

/// Returns [`Target::Every`].
pub fn every(request: &str) -> Target {
    Target::Every(request.to_owned())
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Next(request) => write!(f, "next-{request}"),
            Self::Every(request) => write!(f, "every-{request}"),
            Self::Types(requests) => write!(f, "every-{}", requests.join("+")),
            Self::Share(request, percent) => write!(f, "{percent}%-{request}"),
            Self::Broker => f.write_str("broker"),
            Self::Brokers(indices) => write!(f, "brokers-{indices:?}"),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}

/// Decides each request's fault, and counts the requests.
#[derive(Default)]
pub(super) struct Injector {
    fault: Option<(Target, Fault, Prng)>,
    injected: usize,
    heals: usize,
    requests: BTreeMap<String, usize>,
}

impl Injector {
    pub(super) fn start(&mut self, target: Target, fault: Fault) {
        self.fault = Some((target, fault, Prng::new(1)));
    }

    pub(super) fn heal(&mut self) {
        self.fault = None;
        self.heals += 1;
    }

    /// Returns how often a fault has ended.
    pub(super) fn heals(&self) -> usize {
        self.heals
    }

    /// Returns the fault of a request to the server with this index.
    pub(super) fn draw(&mut self, request: String, server: usize, servers: usize) -> Option<Fault> {
        let fault = self.fault.as_mut().and_then(|(target, fault, random)| {
            let is_hit = match target {
                Target::Next(name) | Target::Every(name) => *name == request,
                Target::Types(names) => names.contains(&request),
                Target::Share(name, percent) => {
                    *name == request && random.below(100) < (*percent).into()
                }
                Target::Broker => server + 1 == servers,
                Target::Brokers(indices) => indices.contains(&server),
                Target::Cluster => true,
            };
            is_hit.then_some(*fault)
        });
        self.fault.take_if(|(target, ..)| fault.is_some() && matches!(target, Target::Next(_)));
        *self.requests.entry(request).or_default() += 1;
        fault
    }

    /// Records that a drawn fault has taken effect.
    pub(super) fn count(&mut self) {
        self.injected += 1;
    }

    pub(super) fn injected(&self) -> usize {
        self.injected
    }

    pub(super) fn take_requests(&mut self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_selects_requests_by_their_type_or_their_server() {
        let hits = |target| {
            let mut injector = Injector::default();
            injector.start(target, Fault::Error);
            [("b", 1), ("a", 0), ("a", 1)]
                .map(|(request, server)| injector.draw(request.to_owned(), server, 2).is_some())
        };
        assert_eq!(hits(next("a")), [false, true, false]);
        assert_eq!(hits(every("a")), [false, true, true]);
        assert_eq!(hits(Target::Share("a".to_owned(), 0)), [false; 3]);
        assert_eq!(hits(Target::Broker), [true, false, true]);
        assert_eq!(hits(Target::Brokers(vec![0])), [false, true, false]);
        assert_eq!(hits(Target::Cluster), [true; 3]);
    }
}
