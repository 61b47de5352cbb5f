//! The dimensions of the fault matrix.

use std::fmt;

/// The fault that the proxy injects into a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// The connection drops before the broker receives the request.
    Disconnect,
    /// The broker executes the request, and the connection drops before the response.
    LostResponse,
    /// The broker executes the request, and the response is held for [`super::Proxy::DELAY`].
    Delay,
    /// The request is not executed, and fails with a retriable error.
    Error,
    /// The request and all later ones on its connection vanish, as in a network partition. The
    /// connection closes when the fault ends.
    Drop,
    /// The broker executes the request, and the response is held until the fault ends.
    Hold,
    /// The request succeeds, but takes [`super::Proxy::SLOWNESS`] longer. If the protocol responds
    /// in order, later requests on its connection are delayed too.
    Slow,
}

/// Which requests a fault affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Target {
    /// The next request of this type.
    Next(String),
    /// Every request of this type, until the fault ends.
    Every(String),
    /// Every request to the proxy's last server, until the fault ends.
    Broker,
    /// Every request to the servers with these indices, until the fault ends.
    Brokers(Vec<usize>),
    /// Every request, until the fault ends.
    Cluster,
}

/// Where a new group starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At the first message.
    Earliest,
    /// After the last message.
    Latest,
    /// At a timestamp.
    Timestamp,
}

/// What the consumer is doing when the fault occurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// Starting as the first member of a new group.
    Start(Start),
    /// Consuming and committing.
    Steady,
    /// Recovering from the loss of all connections, and from [`super::Fixture::move_leaders`].
    Reconnect,
    /// Rebalancing, from the moment a new member starts.
    Rebalance,
    /// Rebalancing, from the moment the old member starts to release a queue.
    Revoke,
    /// The consumer is stopping, and a successor then has to continue.
    Stop,
}

/// One cell of the matrix.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Case<S> {
    /// How the consumer is configured.
    pub setup: S,
    /// When the fault occurs.
    pub phase: Phase,
    /// Which requests fail.
    pub target: Target,
    /// How the targeted requests fail.
    pub fault: Fault,
}

impl<S> Case<S> {
    /// Creates a case.
    pub fn new(setup: S, phase: Phase, target: Target, fault: Fault) -> Self {
        Self { setup, phase, target, fault }
    }
}

impl<S: fmt::Debug> fmt::Display for Case<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:?}/{}/{:?}", self.setup, self.phase, self.target, self.fault)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Next(request) => write!(f, "next-{request}"),
            Self::Every(request) => write!(f, "every-{request}"),
            Self::Broker => f.write_str("broker"),
            Self::Brokers(indices) => write!(f, "brokers-{indices:?}"),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}
