//! A fault-injecting loopback proxy for protocols whose frames start with a 32-bit length.
//!
//! Each server gets one listener, and each connection one thread per direction. Server addresses in
//! responses are replaced by the proxy's, so a client that bootstraps through it never bypasses it.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, BufRead, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, thread};

use parking_lot::{Condvar, Mutex};

use super::{Fault, Hook, Target};

/// Describes a wire protocol to the proxy. Frames exclude their length prefix.
pub trait Protocol: Send + Sync + 'static {
    /// The correlation id and type of a client's request; `None` for other frames.
    fn request(&self, frame: &[u8]) -> Option<(i32, String)>;

    /// The correlation id of a server's response; `None` for other frames.
    fn response(&self, frame: &[u8]) -> Option<i32>;

    /// Builds a response that fails the request with a retriable error.
    ///
    /// # Errors
    ///
    /// Any error drops the connection, and does not count as an injected fault.
    fn reject(&self, request: &[u8]) -> io::Result<Vec<u8>>;

    /// Encodes an address in the form in which it appears in responses.
    fn encode_address(&self, address: SocketAddr) -> Vec<u8>;

    /// Whether a delayed response also delays later ones on its connection.
    fn responds_in_order(&self) -> bool;
}

/// Forwards connections to a set of servers, and injects faults. Dropping it closes everything.
pub struct Proxy {
    addresses: Vec<SocketAddr>,
    shared: Arc<Shared>,
}

struct Shared {
    protocol: Box<dyn Protocol>,
    /// Each server's encoded address, and its replacement.
    rewrites: Vec<(Vec<u8>, Vec<u8>)>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    fault: Option<(Target, Fault)>,
    injected: usize,
    /// The number of calls to `heal` so far.
    heals: usize,
    /// Connections that [`Fault::Drop`] has silenced.
    silenced: Vec<Weak<Connection>>,
    request_types: BTreeSet<String>,
    connections: Vec<Weak<Connection>>,
    is_dropped: bool,
}

struct Connection {
    shared: Arc<Shared>,
    client: TcpStream,
    server: TcpStream,
    server_index: usize,
    /// The faults to apply to upcoming responses, by correlation id. Each entry also has the value
    /// of `heals` at the time when its request was forwarded.
    pending: Mutex<HashMap<i32, (Fault, usize)>>,
    /// Keeps frames to the client from interleaving.
    writing: Mutex<()>,
    is_closed: Mutex<bool>,
    closed: Condvar,
}

impl Proxy {
    /// How long [`Fault::Delay`] holds a response. Configure the client's timeouts to be shorter
    /// than this.
    pub const DELAY: Duration = Duration::from_secs(12);

    /// How long [`Fault::Slow`] holds a request. Configure the client's timeouts to be much longer
    /// than this.
    pub const SLOWNESS: Duration = Duration::from_millis(700);

    /// Listens on one loopback port for each server.
    ///
    /// # Errors
    ///
    /// A port cannot be bound, or its encoded address differs in length from the server's.
    pub fn start(servers: &[SocketAddr], protocol: impl Protocol) -> io::Result<Self> {
        let (mut listeners, mut addresses, mut rewrites) = (Vec::new(), Vec::new(), Vec::new());
        for server in servers {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            let address = listener.local_addr()?;
            let (from, to) = (protocol.encode_address(*server), protocol.encode_address(address));
            if from.is_empty() || from.len() != to.len() {
                return Err(io::Error::other(format!("cannot replace {server} by {address}")));
            }
            listeners.push((listener, *server));
            addresses.push(address);
            rewrites.push((from, to));
        }
        let protocol = Box::new(protocol);
        let shared = Arc::new(Shared { protocol, rewrites, state: Mutex::default() });
        for (index, (listener, server)) in listeners.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.accept(&listener, server, index));
        }
        Ok(Self { addresses, shared })
    }

    /// The addresses for clients, in the order of the servers.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Starts a fault, replacing the previous one.
    pub fn inject(&self, target: Target, fault: Fault) {
        self.shared.state.lock().fault = Some((target, fault));
    }

    /// Returns a hook that starts the fault and clears the set of recorded request types.
    pub(super) fn trigger(&self, fault: Option<(Target, Fault)>) -> Hook {
        let shared = Arc::clone(&self.shared);
        Box::new(move || {
            let mut state = shared.state.lock();
            state.fault = fault;
            state.request_types.clear();
        })
    }

    /// Ends the fault. Responses that are already delayed still arrive late.
    pub fn heal(&self) {
        let mut state = self.shared.state.lock();
        (state.fault, state.heals) = (None, state.heals + 1);
        state.silenced.drain(..).filter_map(|it| it.upgrade()).for_each(|it| it.close());
    }

    /// Returns the number of requests into which a fault was injected.
    pub fn injected(&self) -> usize {
        self.shared.state.lock().injected
    }

    /// Drops all current connections.
    pub fn disconnect_all(&self) {
        let connections = std::mem::take(&mut self.shared.state.lock().connections);
        connections.iter().filter_map(Weak::upgrade).for_each(|connection| connection.close());
    }

    /// The request types seen since the previous call.
    pub(super) fn take_request_types(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.shared.state.lock().request_types)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.state.lock().is_dropped = true;
        self.disconnect_all();
        // Wakes the threads that are blocked in `accept`.
        self.addresses.iter().for_each(|address| drop(TcpStream::connect(address)));
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl Shared {
    fn accept(self: Arc<Self>, listener: &TcpListener, server: SocketAddr, index: usize) {
        for client in listener.incoming() {
            let mut state = self.state.lock();
            if state.is_dropped {
                return;
            }
            let (Ok(client), Ok(server)) = (client, TcpStream::connect(server)) else { continue };
            _ = (client.set_nodelay(true), server.set_nodelay(true));
            let connection = Arc::new(Connection {
                shared: Arc::clone(&self),
                client,
                server,
                server_index: index,
                pending: Mutex::default(),
                writing: Mutex::default(),
                is_closed: Mutex::default(),
                closed: Condvar::new(),
            });
            state.connections.push(Arc::downgrade(&connection));
            for forward in [Connection::forward_requests, Connection::forward_responses] {
                let connection = Arc::clone(&connection);
                thread::spawn(move || {
                    _ = forward(&connection);
                    connection.close();
                });
            }
        }
    }
}

impl State {
    fn fault_for(&mut self, request: &str, server: usize, servers: usize) -> Option<Fault> {
        self.request_types.insert(request.to_owned());
        match self.fault.as_ref()? {
            (Target::Next(name), _) if name == request => self.fault.take().map(|(_, fault)| fault),
            (Target::Every(name), fault) if name == request => Some(*fault),
            (Target::Broker, fault) if server + 1 == servers => Some(*fault),
            (Target::Brokers(indices), fault) if indices.contains(&server) => Some(*fault),
            (Target::Cluster, fault) => Some(*fault),
            _ => None,
        }
    }
}

impl Connection {
    fn forward_requests(self: &Arc<Self>) -> io::Result<()> {
        let Shared { protocol, state, rewrites } = &*self.shared;
        loop {
            let frame = read_frame(&self.client)?;
            let fault = protocol.request(&frame).and_then(|(id, name)| {
                let mut state = state.lock();
                let fault = state.fault_for(&name, self.server_index, rewrites.len())?;
                if fault == Fault::Drop {
                    state.silenced.push(Arc::downgrade(self));
                }
                Some(((id, state.heals), fault))
            });
            match fault {
                None => write_frame(&self.server, &frame)?,
                Some((_, Fault::Disconnect)) => {
                    state.lock().injected += 1;
                    return Ok(());
                }
                Some((_, Fault::Error)) => {
                    let response = protocol.reject(&frame)?;
                    state.lock().injected += 1;
                    self.respond(response)?;
                }
                Some((_, Fault::Drop)) => {
                    state.lock().injected += 1;
                    return io::copy(&mut &self.client, &mut io::sink()).map(drop);
                }
                Some((_, Fault::Slow)) if protocol.responds_in_order() => {
                    state.lock().injected += 1;
                    self.stays_open_for(Proxy::SLOWNESS);
                    write_frame(&self.server, &frame)?;
                }
                Some((
                    (id, heals),
                    fault @ (Fault::LostResponse | Fault::Delay | Fault::Hold | Fault::Slow),
                )) => {
                    state.lock().injected += 1;
                    self.pending.lock().insert(id, (fault, heals));
                    write_frame(&self.server, &frame)?;
                }
            }
        }
    }

    fn forward_responses(self: &Arc<Self>) -> io::Result<()> {
        let protocol = &self.shared.protocol;
        loop {
            let frame = read_frame(&self.server)?;
            match protocol.response(&frame).and_then(|id| self.pending.lock().remove(&id)) {
                None => self.respond(frame)?,
                Some((Fault::LostResponse, _)) => return Ok(()),
                Some(late) if protocol.responds_in_order() => self.respond_late(frame, late)?,
                Some(late) => {
                    let connection = Arc::clone(self);
                    thread::spawn(move || connection.respond_late(frame, late));
                }
            }
        }
    }

    fn respond_late(&self, frame: Vec<u8>, (fault, heals): (Fault, usize)) -> io::Result<()> {
        match fault {
            Fault::Delay => _ = self.stays_open_for(Proxy::DELAY),
            Fault::Slow => _ = self.stays_open_for(Proxy::SLOWNESS),
            _ => {
                let is_healed = || self.shared.state.lock().heals != heals;
                while !is_healed() && self.stays_open_for(Duration::from_millis(50)) {}
            }
        }
        self.respond(frame)
    }

    /// Sleeps for `time`. Returns `false` early if the connection closes.
    fn stays_open_for(&self, time: Duration) -> bool {
        self.closed.wait_while_for(&mut self.is_closed.lock(), |it| !*it, time).timed_out()
    }

    fn respond(&self, mut frame: Vec<u8>) -> io::Result<()> {
        for (from, to) in &self.shared.rewrites {
            while let Some(at) = find(&frame, from) {
                frame[at..at + to.len()].copy_from_slice(to);
            }
        }
        let _writing = self.writing.lock();
        write_frame(&self.client, &frame)
    }

    fn close(&self) {
        // Close the server side first, so that the server sees the connection end before the client
        // can reconnect.
        _ = (self.server.shutdown(Shutdown::Both), self.client.shutdown(Shutdown::Both));
        *self.is_closed.lock() = true;
        self.closed.notify_all();
    }
}

/// Returns the index of `needle` in `frame`. Uses the standard library's `memchr`, which is fast
/// enough to keep up with a broker even in a debug build.
fn find(frame: &[u8], needle: &[u8]) -> Option<usize> {
    let mut rest = frame;
    while rest.skip_until(needle[0]).ok()? > 0 {
        let at = frame.len() - rest.len() - 1;
        if frame[at..].starts_with(needle) {
            return Some(at);
        }
    }
    None
}

/// Reads a big-endian 32-bit length, then that many bytes.
///
/// # Errors
///
/// The stream fails or ends.
pub fn read_frame(mut stream: impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let (length, mut frame) = (u64::from(u32::from_be_bytes(length)), Vec::new());
    if stream.take(length).read_to_end(&mut frame)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}

/// Writes a frame in the format of [`read_frame`].
///
/// # Errors
///
/// The stream fails, or the frame exceeds 4 GiB.
pub fn write_frame(mut stream: impl Write, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), frame].concat())
}

#[cfg(test)]
mod tests;
