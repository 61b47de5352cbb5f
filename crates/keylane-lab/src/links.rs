//! A loopback relay between clients and a cluster. It carries their connections over a [`Link`], and
//! can inject a [`Fault`], cut them from some servers, or limit their number.
//!
//! The relay replaces the servers' addresses in responses with its own, so that a client cannot
//! bypass it.

mod addresses;
mod connection;
mod faults;
mod link;
mod wire;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::{fmt, io, thread};

use parking_lot::{Condvar, Mutex};
use xtask::brokers::Broker;

use addresses::Addresses;
use connection::Connection;
use faults::Injector;
pub use faults::{DELAY, Fault, Target, every, next};
pub use link::Link;
use wire::Wire;
#[cfg(feature = "suites")]
pub(crate) use wire::compact_string;
pub use wire::{OTHER_METADATA, REMARK};

/// A running relay. Dropping it closes its connections.
pub struct Relay(Arc<Shared>);

struct Shared {
    link: Arc<Link>,
    wire: Wire,
    addresses: Addresses,
    state: Mutex<State>,
    /// Notified when a cut or a fault ends, and when a connection closes.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    injector: Injector,
    /// The servers that the clients cannot reach.
    cut: Vec<SocketAddr>,
    connections: Vec<Weak<Connection>>,
    connections_max: Option<usize>,
    is_closed: bool,
}

impl Relay {
    /// Listens on one port for each server.
    ///
    /// # Errors
    ///
    /// An address is invalid, or a port cannot be bound.
    pub fn start(broker: Broker, servers: &[&str], link: &Arc<Link>) -> io::Result<Self> {
        Self::for_group(broker, servers, link, ("", ""))
    }

    /// Like [`start`](Self::start), for the members of a group that reads a topic. Kafka's
    /// [`Fault::Error`] needs their names.
    ///
    /// # Errors
    ///
    /// The same.
    pub fn for_group(
        broker: Broker,
        servers: &[&str],
        link: &Arc<Link>,
        (group, topic): (&str, &str),
    ) -> io::Result<Self> {
        let mut listeners = Vec::new();
        let mut addresses = Addresses::new(broker);
        for server in servers {
            let server = server.parse().map_err(io::Error::other)?;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            addresses.add(server, listener.local_addr()?);
            listeners.push((listener, server));
        }
        let (link, wire) = (Arc::clone(link), Wire::new(broker, group, topic));
        let (state, changed) = (Mutex::default(), Condvar::new());
        let shared = Arc::new(Shared { link, wire, addresses, state, changed });
        for (index, (listener, server)) in listeners.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.accept(&listener, server, index));
        }
        Ok(Self(shared))
    }

    /// The address with which a client starts: RocketMQ's first server, or all of Kafka's.
    pub fn address(&self) -> String {
        self.0.addresses.bootstrap()
    }

    /// The relay's address for each server.
    pub fn addresses(&self) -> Vec<String> {
        self.0.addresses.of_relay().map(|address| address.to_string()).collect()
    }

    /// Starts a fault, which replaces the previous one.
    pub fn inject(&self, target: Target, fault: Fault) {
        self.0.state.lock().injector.start(target, fault);
    }

    /// Returns the number of requests that faults have affected.
    pub fn injected(&self) -> usize {
        self.0.state.lock().injector.injected()
    }

    /// Returns the number of requests of each type since the previous call.
    pub fn take_requests(&self) -> BTreeMap<String, usize> {
        self.0.state.lock().injector.take_requests()
    }

    /// Stops all traffic with these servers, as if their packets were dropped. Neither side is
    /// notified, and established connections resume after [`Self::heal`].
    pub(crate) fn cut(&self, servers: &[&str]) {
        self.0.state.lock().cut = servers.iter().flat_map(|server| server.parse()).collect();
    }

    /// Ends the fault and the cut. Responses that are already delayed still arrive late.
    pub fn heal(&self) {
        let mut state = self.0.state.lock();
        state.cut.clear();
        state.injector.heal();
        self.0.changed.notify_all();
    }

    /// Closes all current connections.
    pub fn disconnect_all(&self) {
        let connections = std::mem::take(&mut self.0.state.lock().connections);
        connections.iter().filter_map(Weak::upgrade).for_each(|connection| connection.close());
    }

    /// Closes each new connection at once while this many are open.
    pub(crate) fn limit_connections(&self, connections: usize) {
        self.0.state.lock().connections_max = Some(connections);
    }
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Relay").field(&self.address()).finish()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.disconnect_all();
        self.heal();
        for address in self.0.addresses.of_relay() {
            // Wakes the thread that is blocked in `accept`.
            drop(TcpStream::connect(address));
        }
    }
}

impl Shared {
    fn accept(self: &Arc<Self>, listener: &TcpListener, server: SocketAddr, index: usize) {
        for client in listener.incoming().flatten() {
            let mut state = self.state.lock();
            state.connections.retain(|connection| connection.strong_count() > 0);
            if state.is_closed {
                return;
            }
            if state.cut.contains(&server) {
                // The kernel has completed the handshake, which a real network would not have. So
                // nothing that the client sends on this connection may ever arrive.
                let shared = Arc::clone(self);
                thread::spawn(move || {
                    shared.wait_until_reachable(server);
                    drop(client);
                });
            } else if state.connections_max.is_none_or(|max| state.connections.len() < max) {
                drop(state);
                // On failure, the client sees a closed connection.
                _ = Connection::open(self, client, server, index);
            }
        }
    }

    fn wait_until_reachable(&self, server: SocketAddr) {
        self.changed.wait_while(&mut self.state.lock(), |state| state.cut.contains(&server));
    }
}

#[cfg(test)]
mod tests;
