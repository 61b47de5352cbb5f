//! One relayed connection. Each direction has a thread that reads and one that writes, so that the
//! frames' delays overlap.

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use keylane_harness::frames::read_frame;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

use super::link::{Direction, Entrance, Segment};
use super::{DELAY, Fault, Shared};

/// Longer responses hold messages rather than addresses. They are forwarded in parts, so that a
/// narrow link holds the server back.
const REWRITTEN_MAX: usize = 64 << 10;
const PART: usize = 32 << 10;

pub(super) struct Connection {
    shared: Arc<Shared>,
    client: TcpStream,
    server: TcpStream,
    server_address: SocketAddr,
    server_index: usize,
    /// The waits of upcoming responses by their correlation ids. `None` closes the connection.
    pending: Mutex<HashMap<i32, Option<Wait>>>,
    is_closed: AtomicBool,
}

#[derive(Clone, Copy)]
enum Wait {
    For(Duration),
    /// Until the number of heals is no longer this one.
    ForHeal(usize),
}

impl Connection {
    pub(super) fn open(
        shared: &Arc<Shared>,
        client: TcpStream,
        server_address: SocketAddr,
        server_index: usize,
    ) -> io::Result<()> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        if shared.link.is_limited() {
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
        let connection = Arc::new(Self {
            shared: Arc::clone(shared),
            client,
            server,
            server_address,
            server_index,
            pending: Mutex::default(),
            is_closed: false.into(),
        });
        shared.state.lock().connections.push(Arc::downgrade(&connection));
        let (requests, to_server) = shared.link.open(Direction::Requests);
        let (responses, to_client) = shared.link.open(Direction::Responses);
        let (requests, responses) = (Arc::new(requests), Arc::new(responses));
        // The responses must end when the server's do.
        let refusals = Arc::downgrade(&responses);
        connection.spawn(move |it| it.read_requests(&requests, || refusals.upgrade()));
        connection.spawn(move |it| it.read_responses(&responses));
        connection.spawn(move |it| it.write(&it.server, to_server));
        connection.spawn(move |it| it.write(&it.client, to_client));
        Ok(())
    }

    fn spawn<T>(self: &Arc<Self>, run: impl FnOnce(&Arc<Self>) -> T + Send + 'static) {
        let connection = Arc::clone(self);
        thread::spawn(move || drop(run(&connection)));
    }

    fn read_requests(
        self: &Arc<Self>,
        requests: &Arc<Entrance>,
        responses: impl Fn() -> Option<Arc<Entrance>>,
    ) -> io::Result<()> {
        let mut from = BufReader::with_capacity(PART, &self.client);
        let Shared { wire, addresses, state, .. } = &*self.shared;
        loop {
            let frame = read_frame(&mut from)?;
            let drawn = wire.request(&frame).and_then(|(id, name)| {
                let injector = &mut state.lock().injector;
                let fault = injector.draw(name, self.server_index, addresses.of_relay().count())?;
                Some((id, fault, Wait::ForHeal(injector.heals())))
            });
            let Some((id, fault, healed)) = drawn else {
                send(requests, &frame)?;
                continue;
            };
            // A request that cannot be refused closes the connection, and does not count.
            let refusal = (fault == Fault::Error).then(|| wire.refuse(&frame, self.server_address));
            let refusal = refusal.transpose()?;
            state.lock().injector.count();
            let response_wait = match fault {
                Fault::Disconnect => return Ok(()),
                Fault::Error => {
                    let response = addresses.redirect(refusal.unwrap_or_default());
                    responses().map_or(Ok(()), |responses| send(&responses, &response))?;
                    continue;
                }
                Fault::Drop => {
                    self.spawn(move |it| {
                        it.wait(healed);
                        it.close();
                    });
                    return io::copy(&mut from, &mut io::sink()).map(drop);
                }
                Fault::Slow(delay) => {
                    self.send_late(requests, frame, Wait::For(delay))?;
                    continue;
                }
                Fault::LostResponse => None,
                Fault::Delay => Some(Wait::For(DELAY)),
                Fault::Hold => Some(healed),
            };
            self.pending.lock().insert(id, response_wait);
            send(requests, &frame)?;
        }
    }

    fn read_responses(self: &Arc<Self>, responses: &Arc<Entrance>) -> io::Result<()> {
        let mut from = BufReader::with_capacity(PART, &self.server);
        let mut read = |length| {
            let mut bytes = vec![0; length];
            from.read_exact(&mut bytes).map(|()| bytes)
        };
        loop {
            let prefix = read(4)?;
            let length = prefix.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
            let is_calm = self.pending.lock().is_empty();
            if length > REWRITTEN_MAX && is_calm && self.shared.link.is_limited() {
                responses.send(prefix)?;
                for start in (0..length).step_by(PART) {
                    responses.send(read(PART.min(length - start))?)?;
                }
                continue;
            }
            let mut frame = read(length)?;
            if length <= REWRITTEN_MAX {
                frame = self.shared.addresses.redirect(frame);
            }
            let id = (!is_calm).then(|| self.shared.wire.response(&frame)).flatten();
            let pending = id.and_then(|id| self.pending.lock().remove(&id));
            match pending {
                None => send(responses, &frame)?,
                Some(None) => {
                    self.close();
                    return Ok(());
                }
                Some(Some(wait)) => self.send_late(responses, frame, wait)?,
            }
        }
    }

    fn send_late(
        self: &Arc<Self>,
        entrance: &Arc<Entrance>,
        frame: Vec<u8>,
        wait: Wait,
    ) -> io::Result<()> {
        if self.shared.wire.is_in_order() {
            self.wait(wait);
            return send(entrance, &frame);
        }
        let entrance = Arc::clone(entrance);
        self.spawn(move |it| {
            it.wait(wait);
            send(&entrance, &frame)
        });
        Ok(())
    }

    /// Returns early if the connection closes.
    fn wait(&self, wait: Wait) {
        let Shared { state, changed, .. } = &*self.shared;
        let is_open = || !self.is_closed.load(Ordering::Relaxed);
        match wait {
            Wait::For(time) => _ = changed.wait_while_for(&mut state.lock(), |_| is_open(), time),
            Wait::ForHeal(heals) => {
                changed
                    .wait_while(&mut state.lock(), |it| is_open() && it.injector.heals() == heals);
            }
        }
    }

    fn write(&self, mut to: &TcpStream, segments: Receiver<Segment>) {
        for Segment { arrives, bytes } in segments {
            thread::sleep(arrives.saturating_duration_since(Instant::now()));
            self.shared.wait_until_reachable(self.server_address);
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        self.shared.wait_until_reachable(self.server_address);
        // This also ends the other direction, which frees its share of the link.
        self.close();
    }

    pub(super) fn close(&self) {
        // The server must see the connection end before the client can reconnect.
        _ = self.server.shutdown(Shutdown::Both);
        _ = self.client.shutdown(Shutdown::Both);
        let _state = self.shared.state.lock();
        self.is_closed.store(true, Ordering::Relaxed);
        self.shared.changed.notify_all();
    }
}

fn send(entrance: &Entrance, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    entrance.send([&length.to_be_bytes(), frame].concat())
}
