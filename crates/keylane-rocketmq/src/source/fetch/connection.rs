//! Chooses the connection of a pull, so that locks, commits and live messages do not wait behind
//! large responses.

use super::budget::RESPONSE_BYTES;
use crate::client::Connection;

/// A proxy discards a response while more than this waits to be written to the same connection.
pub(super) const PROXY_UNSENT_MAX: usize = 64 << 10;

/// What a pull may demand of its connection.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    pub(super) is_pipelined: bool,
    pub(super) may_return_backlog: bool,
    /// Whether the pull may bring a full response over a link that has recently been slow.
    pub(super) is_slow: bool,
    /// The size of the queue's last response, or zero for a long poll or a check.
    pub(super) last_bytes: usize,
}

impl Demand {
    /// No message arrives on the shared connection to a broker.
    pub(super) fn direct(self) -> Connection {
        // If the link narrowed, several large responses would delay live messages for a long time.
        let is_large = self.last_bytes > 2 * RESPONSE_BYTES;
        if self.is_pipelined || self.is_slow || is_large {
            Connection::Bulk
        } else {
            Connection::Live
        }
    }

    /// A proxy discards responses that queue up behind a large one, so each pull of a backlog gets
    /// its own connection. Long polls stay on the shared one, and request one message, because
    /// brokers ignore a request's byte limit.
    pub(super) fn through_proxy(self) -> Connection {
        if self.may_return_backlog { Connection::Exclusive } else { Connection::Shared }
    }
}
