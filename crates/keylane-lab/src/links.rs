//! A loopback relay between one client and a cluster. It carries the connections over a [`Link`],
//! and can cut the client from some servers, limit its number of connections, or delay its pulls.
//!
//! The relay replaces the servers' addresses in responses with its own, so that a client cannot
//! bypass the relay. The harness's fault proxy is unsuitable here, because that proxy searches
//! every message for addresses, and delays whole requests.

mod addresses;
mod link;

use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use keylane_harness::workload::Prng;
use parking_lot::{Condvar, Mutex};
use socket2::{Domain, Socket, Type};

use addresses::Addresses;
pub use link::Link;
use link::{Direction, Entrance, Segment};
use xtask::brokers::Broker;

/// Longer frames hold messages rather than addresses. They are forwarded in parts, so that the
/// relay never buffers a whole one.
const REWRITTEN_MAX: usize = 64 << 10;
const PART: usize = 32 << 10;

/// A running relay. It stops accepting connections when it is dropped.
pub struct Relay(Arc<Shared>);

/// Delays a random share of RocketMQ's pulls, while later requests overtake them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlowPulls {
    pub(crate) percent: u32,
    pub(crate) delay: Duration,
}

struct Shared {
    link: Arc<Link>,
    addresses: Addresses,
    state: Mutex<State>,
    mended: Condvar,
}

#[derive(Default)]
struct State {
    /// The servers that the client cannot reach.
    cut: Vec<SocketAddr>,
    connections: usize,
    connections_max: Option<usize>,
    slow_pulls: Option<(SlowPulls, Prng)>,
    is_closed: bool,
}

/// Both sockets of a relayed connection.
struct Connection {
    shared: Arc<Shared>,
    server_address: SocketAddr,
    client: TcpStream,
    server: TcpStream,
}

impl Relay {
    /// Listens on one port for each server.
    ///
    /// # Errors
    ///
    /// An address is invalid, or a port cannot be bound.
    pub fn start(broker: Broker, servers: &[&str], link: &Arc<Link>) -> io::Result<Self> {
        let mut listeners = Vec::new();
        let mut addresses = Addresses::new(broker);
        for server in servers {
            let server = server.parse().map_err(io::Error::other)?;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            addresses.add(server, listener.local_addr()?);
            listeners.push((listener, server));
        }
        let link = Arc::clone(link);
        let shared = Shared { link, addresses, state: Mutex::default(), mended: Condvar::new() };
        let shared = Arc::new(shared);
        for (listener, server) in listeners {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.accept(&listener, server));
        }
        Ok(Self(shared))
    }

    /// The address with which the client starts: RocketMQ's first server, or all of Kafka's.
    pub fn address(&self) -> String {
        self.0.addresses.bootstrap()
    }

    /// Stops all traffic with these servers, as if their packets were dropped. Neither side is
    /// notified, and established connections resume after [`Self::mend`].
    pub(crate) fn cut(&self, servers: &[&str]) {
        self.0.state.lock().cut = servers.iter().flat_map(|server| server.parse()).collect();
    }

    pub(crate) fn mend(&self) {
        self.0.state.lock().cut.clear();
        self.0.mended.notify_all();
    }

    pub(crate) fn delay_pulls(&self, slow: Option<SlowPulls>) {
        self.0.state.lock().slow_pulls = slow.map(|slow| (slow, Prng::new(1)));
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
        self.mend();
        for address in self.0.addresses.of_relay() {
            // Wakes the thread that is blocked in `accept`.
            drop(TcpStream::connect(address));
        }
    }
}

impl Shared {
    fn accept(self: &Arc<Self>, listener: &TcpListener, server: SocketAddr) {
        for client in listener.incoming().flatten() {
            let state = self.state.lock();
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
            } else if state.connections_max.is_none_or(|max| state.connections < max) {
                drop(state);
                // On failure, the client sees a closed connection.
                _ = self.connect(client, server);
            }
        }
    }

    fn connect(self: &Arc<Self>, client: TcpStream, server_address: SocketAddr) -> io::Result<()> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        if self.link.is_limited() {
            // With loopback's segments of 64 KiB, the kernel would buffer megabytes for each
            // connection, and the server would feel no backpressure.
            socket.set_recv_buffer_size(32 << 10)?;
            #[cfg(unix)]
            socket.set_tcp_mss(1_460)?;
        }
        socket.connect(&server_address.into())?;
        let server = TcpStream::from(socket);
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        self.state.lock().connections += 1;
        let shared = Arc::clone(self);
        let connection = Arc::new(Connection { shared, server_address, client, server });
        connection.forward(Direction::Requests);
        connection.forward(Direction::Responses);
        Ok(())
    }

    /// Returns how long to hold a request back. Both clients start its header with its code.
    fn draw_delay(&self, request: &[u8]) -> Option<Duration> {
        if !request.get(4..)?.starts_with(br#"{"code":11,"#) {
            return None;
        }
        let mut state = self.state.lock();
        let (slow, random) = state.slow_pulls.as_mut()?;
        (random.below(100) < slow.percent.into()).then_some(slow.delay)
    }

    fn wait_until_reachable(&self, server: SocketAddr) {
        self.mended.wait_while(&mut self.state.lock(), |state| state.cut.contains(&server));
    }
}

impl Connection {
    /// Forwards one direction. Reading has its own thread, so that the frames' delays overlap.
    fn forward(self: &Arc<Self>, direction: Direction) {
        let (entrance, segments) = self.shared.link.open(direction);
        let connection = Arc::clone(self);
        thread::spawn(move || connection.read(direction, &Arc::new(entrance)));
        let connection = Arc::clone(self);
        thread::spawn(move || connection.write(direction, segments));
    }

    /// Returns the socket to read from, and the one to write to.
    fn ends(&self, direction: Direction) -> (&TcpStream, &TcpStream) {
        match direction {
            Direction::Requests => (&self.client, &self.server),
            Direction::Responses => (&self.server, &self.client),
        }
    }

    /// Reads frames until either side closes. Both brokers start a frame with its length.
    fn read(&self, direction: Direction, entrance: &Arc<Entrance>) -> io::Result<()> {
        let mut from = BufReader::with_capacity(PART, self.ends(direction).0);
        loop {
            let mut prefix = [0; 4];
            from.read_exact(&mut prefix)?;
            let length = u32::from_be_bytes(prefix) as usize;
            let mut read = |length| {
                let mut bytes = vec![0; length];
                from.read_exact(&mut bytes).map(|()| bytes)
            };
            if length > REWRITTEN_MAX {
                entrance.send(prefix.to_vec())?;
                for start in (0..length).step_by(PART) {
                    entrance.send(read(PART.min(length - start))?)?;
                }
                continue;
            }
            let mut frame = read(length)?;
            if direction == Direction::Responses {
                frame = self.shared.addresses.redirect(frame);
            }
            let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
            let bytes = [&length.to_be_bytes(), &frame[..]].concat();
            if direction == Direction::Requests
                && let Some(delay) = self.shared.draw_delay(&frame)
            {
                let entrance = Arc::clone(entrance);
                thread::spawn(move || {
                    thread::sleep(delay);
                    entrance.send(bytes)
                });
            } else {
                entrance.send(bytes)?;
            }
        }
    }

    fn write(&self, direction: Direction, segments: Receiver<Segment>) {
        let mut to = self.ends(direction).1;
        for Segment { arrives, bytes } in segments {
            thread::sleep(arrives.saturating_duration_since(Instant::now()));
            self.shared.wait_until_reachable(self.server_address);
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        self.shared.wait_until_reachable(self.server_address);
        // This also ends the other direction, which frees its share of the link.
        _ = self.client.shutdown(Shutdown::Both);
        _ = self.server.shutdown(Shutdown::Both);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.state.lock().connections -= 1;
    }
}

#[cfg(test)]
mod tests {
    use keylane_harness::faults::{read_frame, write_frame};

    use super::*;

    /// Starts a server that sends back what it receives, and a relay in front of it.
    fn echo_behind(link: &Arc<Link>) -> (String, Relay) {
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let server = echo.local_addr().unwrap().to_string();
        thread::spawn(move || {
            for stream in echo.incoming().flatten() {
                thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
        let relay = Relay::start(Broker::Rocketmq, &[&server], link).unwrap();
        (server, relay)
    }

    fn connect(relay: &Relay) -> TcpStream {
        TcpStream::connect(relay.address()).unwrap()
    }

    fn exchange(client: &TcpStream, frame: &[u8]) -> io::Result<Vec<u8>> {
        write_frame(client, frame)?;
        read_frame(client)
    }

    #[test]
    fn frames_arrive_late_and_in_order_and_only_routes_are_changed() {
        let round_trip = Duration::from_millis(40);
        let link = Link::unlimited(round_trip);
        let (server, relay) = echo_behind(&link);
        let route = |address: &str| format!("\0\0\0\x02{{}}{{\"0\":\"{address}\"}}").into_bytes();
        let messages = format!("\0\0\0\x02{{}}\0\"{server}\"").into_bytes();

        let start = Instant::now();
        let client = connect(&relay);
        write_frame(&client, &route(&server)).unwrap();
        write_frame(&client, &messages).unwrap();
        assert_eq!(read_frame(&client).unwrap(), route(&relay.address()));
        assert!(start.elapsed() >= 2 * round_trip, "a handshake and a request");
        assert_eq!(read_frame(&client).unwrap(), messages);
        assert!(link.bytes() > 2 * messages.len() as u64);
    }

    #[test]
    fn a_limited_link_is_shared_and_delivers_long_frames_intact() {
        let (_, relay) = echo_behind(&Link::limited(Duration::ZERO, 8));
        let frame: Vec<_> = (0..=250).cycle().take(100_000).collect();
        let start = Instant::now();
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| assert_eq!(exchange(&connect(&relay), &frame).unwrap(), frame));
            }
        });
        assert!(start.elapsed() >= Duration::from_millis(250), "300 kB at 1 MB/s");
    }

    #[test]
    fn other_requests_overtake_a_slow_pull() {
        let (_, relay) = echo_behind(&Link::unlimited(Duration::ZERO));
        relay.delay_pulls(Some(SlowPulls { percent: 100, delay: Duration::from_secs(1) }));
        let client = connect(&relay);
        let pull = b"\0\0\0\x0b{\"code\":11,";
        let commit = b"\0\0\0\x0b{\"code\":15,";
        write_frame(&client, pull).unwrap();
        assert_eq!(exchange(&client, commit).unwrap(), commit);
        assert_eq!(read_frame(&client).unwrap(), pull);
    }

    #[test]
    fn a_cut_delays_established_connections_and_fails_new_ones() {
        let (server, relay) = echo_behind(&Link::unlimited(Duration::ZERO));
        let established = connect(&relay);
        exchange(&established, b"a").unwrap();
        relay.cut(&[&server]);
        let new = connect(&relay);
        for client in [&new, &established] {
            client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
            exchange(client, b"b").unwrap_err();
            client.set_read_timeout(None).unwrap();
        }
        relay.mend();
        assert_eq!(read_frame(&established).unwrap(), b"b");
        read_frame(&new).unwrap_err();
    }

    #[test]
    fn a_closed_connection_makes_room_for_another() {
        let (_, relay) = echo_behind(&Link::limited(Duration::ZERO, 1));
        relay.limit_connections(1);
        let first = connect(&relay);
        exchange(&first, b"a").unwrap();
        exchange(&connect(&relay), b"b").unwrap_err();
        // The response would occupy the link for eight seconds.
        write_frame(&first, &vec![0; 1_000_000]).unwrap();
        drop(first);
        let deadline = Instant::now() + Duration::from_secs(60);
        while exchange(&connect(&relay), b"c").is_err() {
            assert!(Instant::now() < deadline);
            thread::sleep(Duration::from_millis(10));
        }
        assert!(relay.0.link.bytes() < 2_000_000, "most of the response was never sent");
    }
}
