//! A *link* to one broker or name server: a connection that is opened on demand and reopened after
//! a failure, and the two threads that serve it.
//!
//! Callers never block. A writer thread connects and writes, so a broker that is dead or does not
//! read delays only its own calls. A reader thread decodes the responses, which arrive in any
//! order, and runs their callbacks. Callbacks may decode messages, so the responses of different
//! brokers are decoded in parallel.
//!
//! Invariants:
//!
//! 1. Each call is reported exactly once (`calls.rs`), by its deadline. Connecting or a blocked
//!    write can add a bounded delay.
//! 2. A reply callback never runs while a lock of this module is held.
//! 3. A connection that receives an undecodable frame is closed, because the start of the next
//!    frame is unknown.

use std::io::{self, BufWriter, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use parking_lot::Mutex;

use super::calls::{Call, Calls, ConnectionId, Reply};
use super::frames::Frames;
use super::stream::{Security, Stream};
use crate::Error;
use crate::channel::receive;
use crate::wire::frame::{not_supported, success};
use crate::wire::request::Request;
use crate::wire::{Frame, code};

/// After a failed attempt to connect, calls fail at once for this long.
const RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// The connection is closed if a write blocks for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives a link's unsolicited events. Its methods must not block.
pub(crate) trait LinkListener: Send + Sync {
    /// Handles a request from the broker, and returns whether it is supported. If the request is
    /// unsupported and the broker expects a response, the link responds with an error.
    fn request(&self, address: &str, frame: &Frame, responder: Responder) -> bool;

    /// Reports a lost connection. The calls in flight on it fail after this returns. `was_working`
    /// is whether the server had sent anything on it.
    fn disconnected(&self, address: &str, error: &Error, was_working: bool);
}

/// Responds to one request of a broker, from any thread.
pub(crate) struct Responder {
    opaque: i32,
    commands: Sender<Command>,
}

impl Responder {
    pub(crate) fn respond(self, body: &[u8]) {
        match success(self.opaque, body) {
            // Fails only when the link is closing.
            Ok(bytes) => drop(self.commands.send(Command::Write(bytes))),
            Err(error) => log::warn!("respond to a broker's request: {error}"),
        }
    }
}

/// A guard that each of the client's threads holds. The channel's receiver disconnects once all
/// those threads have ended.
#[derive(Clone)]
pub(crate) struct ThreadGuard(
    #[expect(dead_code, reason = "held, not used: it counts by its drop")] Sender<()>,
);

impl ThreadGuard {
    pub(crate) fn new() -> (Self, Receiver<()>) {
        let (sender, receiver) = unbounded();
        (Self(sender), receiver)
    }
}

/// A handle to a link. Dropping it closes the connection and ends its threads.
pub(crate) struct Link {
    calls: Arc<Mutex<Calls>>,
    commands: Sender<Command>,
}

enum Command {
    Call(Request, Call),
    Write(Vec<u8>),
    Replay(Frame, Reply),
    Close,
}

impl Link {
    pub(crate) fn new(
        address: &str,
        connect_timeout: Duration,
        security: Security,
        listen: Arc<dyn LinkListener>,
        alive: ThreadGuard,
    ) -> Result<Self, Error> {
        let (commands, inbox) = unbounded();
        let calls = Arc::new(Mutex::new(Calls::new()));
        let shared = Arc::new(Shared {
            address: address.to_owned(),
            connect_timeout,
            security,
            calls: Arc::clone(&calls),
            listen,
            commands: commands.clone(),
            alive,
        });
        spawn(format!("rocketmq-w-{address}"), move || {
            Writer { shared, stream: None, failed: None }.run(&inbox);
        })?;
        Ok(Self { calls, commands })
    }

    /// Sends a request without blocking. The call's reply runs on one of the link's threads.
    pub(crate) fn call(&self, request: Request, call: Call) {
        // If the writer thread has ended, the reply is dropped, which fails the call.
        let _ = self.commands.send(Command::Call(request, call));
    }

    /// Returns whether the server has ever sent a frame on this link.
    pub(crate) fn has_received(&self) -> bool {
        self.calls.lock().has_received()
    }

    /// Returns the open connection, if the server has sent something on it.
    pub(crate) fn working_connection(&self) -> Option<ConnectionId> {
        self.calls.lock().working_connection()
    }

    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        self.calls.lock().is_congested(now)
    }

    pub(crate) fn replay(&self, frame: Frame, reply: Reply) {
        let _ = self.commands.send(Command::Replay(frame, reply));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // Fails only if the thread is gone already.
        let _ = self.commands.send(Command::Close);
    }
}

struct Shared {
    address: String,
    connect_timeout: Duration,
    security: Security,
    calls: Arc<Mutex<Calls>>,
    listen: Arc<dyn LinkListener>,
    commands: Sender<Command>,
    /// Dropped when both threads have ended, because both hold this struct.
    #[expect(dead_code, reason = "held, not used: it counts by its drop")]
    alive: ThreadGuard,
}

impl Shared {
    fn lost(&self, connection: ConnectionId, error: &Error) {
        let mut calls = self.calls.lock();
        let was_working = calls.working_connection().is_some();
        let waiting = calls.disconnected(connection);
        drop(calls);
        let Some(waiting) = waiting else { return };
        log::debug!("rocketmq {}: disconnected: {error}", self.address);
        // Notify the listener first, so that a retry knows that the broker may have restarted.
        self.listen.disconnected(&self.address, error, was_working);
        for call in waiting {
            call.reply.complete(Err(error.clone()));
        }
    }
}

/// Owns the connection's writing half.
struct Writer {
    shared: Arc<Shared>,
    stream: Option<(ConnectionId, BufWriter<Stream>)>,
    failed: Option<(Instant, Error)>,
}

impl Writer {
    fn run(mut self, inbox: &Receiver<Command>) {
        loop {
            let check_at = self.shared.calls.lock().next_expiry_check();
            match receive(inbox, check_at) {
                Ok(command) => {
                    if !self.take(command) {
                        break;
                    }
                    // Drain the inbox, so that all queued requests are sent in one write.
                    while let Ok(command) = inbox.try_recv() {
                        if !self.take(command) {
                            self.close();
                            return;
                        }
                    }
                    self.flush();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.expire();
        }
        self.close();
    }

    /// Executes a command. Returns `false` if the thread must exit.
    fn take(&mut self, command: Command) -> bool {
        match command {
            Command::Call(request, call) => {
                // Connecting takes time, so check the deadline again afterwards.
                let is_late = || Instant::now() >= call.deadline;
                let connected = if is_late() { Ok(()) } else { self.connect() };
                if let Err(error) = connected {
                    call.reply.complete(Err(error));
                } else if is_late() {
                    let error = format!("no connection within {:?}", call.deadline - call.sent);
                    call.reply.complete(Err(Error::timeout(error).context(&self.shared.address)));
                } else {
                    self.send(&request, call);
                }
            }
            // Do not reconnect to send a response, because the broker's request arrived on the lost
            // connection.
            Command::Write(bytes) => self.write(&bytes),
            Command::Replay(frame, reply) => {
                // Flush and check for timeouts here too. Decompression can keep the inbox busy for
                // a long time, and requests and timeouts must not wait until it is empty.
                self.flush();
                self.expire();
                reply.complete(Ok(frame));
            }
            Command::Close => return false,
        }
        true
    }

    fn send(&mut self, request: &Request, mut call: Call) {
        call.stores = matches!(request.code, code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE);
        let opaque = self.shared.calls.lock().next_request_id();
        let bytes = match request.encode(opaque) {
            Ok(bytes) => bytes,
            Err(error) => return call.reply.complete(Err(Error::from(error))),
        };
        // Register the call first, because the response may arrive before the write returns.
        let registered = self.shared.calls.lock().register(opaque, call);
        match registered {
            Ok(()) => self.write(&bytes),
            Err(call) => call.reply.complete(Err(self.hung_up())),
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        let Some((_, stream)) = &mut self.stream else { return };
        if let Err(error) = stream.write_all(bytes) {
            self.abort(&Error::unreachable(format!("{}: {error}", self.shared.address)));
        }
    }

    fn flush(&mut self) {
        let Some((_, stream)) = &mut self.stream else { return };
        if let Err(error) = stream.flush() {
            self.abort(&Error::unreachable(format!("{}: {error}", self.shared.address)));
        }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        let (expired, silent) = self.shared.calls.lock().expire(now);
        for call in expired {
            let waited = call.deadline.saturating_duration_since(call.sent);
            let error = format!("no response within {:?}", whole_millis(waited));
            call.reply.complete(Err(Error::timeout(error).context(&self.shared.address)));
        }
        if silent {
            self.abort(&Error::unreachable(format!(
                "{}: connection closed after a request timed out",
                self.shared.address
            )));
        }
    }

    /// Opens a connection unless one is open.
    fn connect(&mut self) -> Result<(), Error> {
        if self.stream.is_some() && self.shared.calls.lock().is_connected() {
            return Ok(());
        }
        self.stream = None;
        if let Some((when, error)) = &self.failed
            && when.elapsed() < RECONNECT_AFTER
        {
            return Err(error.clone());
        }
        let opened = self.open();
        self.failed = opened.as_ref().err().map(|error| (Instant::now(), error.clone()));
        opened
    }

    fn open(&mut self) -> Result<(), Error> {
        let Shared { address, connect_timeout, security, .. } = &*self.shared;
        let failed = |error| Error::unsent(format!("connect to {address}: {error}"));
        let stream = dial(address, *connect_timeout).map_err(failed)?;
        let stream = security.open(stream, address, *connect_timeout).map_err(failed)?;
        let input = stream.other_half();
        let input = input.map_err(|error| Error::unreachable(format!("{address}: {error}")))?;
        let connection = self.shared.calls.lock().connected();
        let shared = Arc::clone(&self.shared);
        spawn(format!("rocketmq-r-{address}"), move || read(&shared, connection, input))?;
        self.stream = Some((connection, BufWriter::new(stream)));
        Ok(())
    }

    fn hung_up(&self) -> Error {
        Error::unreachable(format!("{} closed the connection", self.shared.address))
    }

    /// Closes a connection that has failed, so that its requests cannot arrive later.
    fn abort(&mut self, error: &Error) {
        if let Some((_, stream)) = &self.stream {
            stream.get_ref().discard_on_close();
        }
        self.hang_up(error);
    }

    fn hang_up(&mut self, error: &Error) {
        if let Some((connection, stream)) = self.stream.take() {
            // Discard the buffered bytes without flushing. Closing the stream stops the reader.
            let (stream, _) = stream.into_parts();
            // Report this error before closing, or the reader would report a close by the peer.
            self.shared.lost(connection, error);
            stream.end();
        }
    }

    /// Flushes and closes the connection. Calls that remain in the inbox fail when they are
    /// dropped.
    fn close(&mut self) {
        self.flush();
        // The kernel would otherwise keep retransmitting that send after the process has exited.
        if self.shared.calls.lock().has_unanswered_send() {
            return self.abort(&Error::closed());
        }
        self.hang_up(&Error::closed());
    }
}

fn whole_millis(duration: Duration) -> Duration {
    Duration::new(duration.as_secs(), duration.subsec_millis() * 1_000_000)
}

fn dial(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "no such host");
    for target in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&target, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
                return Ok(stream);
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The reading half of a connection. It records each read, because a large frame can take longer
/// than a call's timeout.
struct Input<'a> {
    stream: Stream,
    calls: &'a Mutex<Calls>,
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        if read > 0 {
            self.calls.lock().record_bytes(Instant::now());
        }
        Ok(read)
    }
}

/// Reads until the connection ends, and reports its end.
fn read(shared: &Shared, connection: ConnectionId, stream: Stream) {
    let mut input = Frames::new(Input { stream, calls: &shared.calls });
    let error = loop {
        match input.read() {
            Ok(Some(frame)) => handle_frame(shared, frame),
            Ok(None) => break "connection closed".to_owned(),
            Err(error) => break error.to_string(),
        }
    };
    // A server that requires TLS closes a plaintext connection without responding.
    let hint = if shared.calls.lock().has_received() {
        ""
    } else {
        " without a response: it may require TLS"
    };
    let error = Error::unreachable(format!("{}: {error}{hint}", shared.address));
    input.get_ref().stream.end();
    shared.lost(connection, &error);
}

fn handle_frame(shared: &Shared, frame: Frame) {
    shared.calls.lock().record_frame(frame.transfer_time, Instant::now());
    if frame.is_response() {
        let call = shared.calls.lock().answered(frame.opaque);
        match call {
            Some(call) => call.reply.complete(Ok(frame)),
            None => log::debug!("rocketmq {}: late response", shared.address),
        }
        return;
    }
    let responder = Responder { opaque: frame.opaque, commands: shared.commands.clone() };
    if shared.listen.request(&shared.address, &frame, responder) {
        return;
    }
    let name = code::name(frame.code);
    log::debug!("rocketmq {}: {name} ({}) gets no response", shared.address, frame.code);
    if !frame.is_one_way()
        && let Ok(bytes) = not_supported(&frame)
    {
        // Fails only when the link is closing.
        let _ = shared.commands.send(Command::Write(bytes));
    }
}

pub(super) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    let thread = thread::Builder::new().name(name.clone()).spawn(run);
    match thread {
        Ok(_detached) => Ok(()),
        Err(error) => Err(Error::unreachable(format!("start thread {name}: {error}"))),
    }
}
