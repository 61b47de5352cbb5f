//! A TLS connection in two halves, for a thread that reads and one that writes.
//!
//! Both share the session. Its mutex is held while bytes are encrypted or decrypted, and never during a
//! read or write of the network: otherwise a peer that wants to be read first, and a writer that wants
//! the peer to read first, would wait for each other. What is encrypted has to arrive in the order of
//! its encryption; a second mutex is held from the one to the other. Order: output, then session.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// As much as one record may have, and its header.
const RECORD_MAX: usize = 17 * 1024;

pub(super) struct TlsStream {
    tcp: TcpStream,
    shared: Arc<Shared>,
    /// Of the half that reads: what has come and was not decrypted yet.
    received: Vec<u8>,
    start: usize,
}

struct Shared {
    session: Mutex<ClientConnection>,
    output: Mutex<()>,
}

impl TlsStream {
    pub(super) fn open(
        mut tcp: TcpStream,
        config: Arc<ClientConfig>,
        address: &str,
        timeout: Duration,
    ) -> io::Result<Self> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
        tcp.set_read_timeout(Some(timeout))?;
        while session.is_handshaking() {
            session.complete_io(&mut tcp).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
                    error.kind(),
                    "the server closed the connection during the TLS handshake",
                ),
                _ => error,
            })?;
        }
        tcp.set_read_timeout(None)?;
        let shared = Shared { session: Mutex::new(session), output: Mutex::new(()) };
        Ok(Self { tcp, shared: Arc::new(shared), received: Vec::new(), start: 0 })
    }

    pub(super) fn other_half(&self) -> io::Result<Self> {
        let (tcp, shared) = (self.tcp.try_clone()?, Arc::clone(&self.shared));
        Ok(Self { tcp, shared, received: Vec::new(), start: 0 })
    }

    pub(super) fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Sends what the session has encrypted.
    fn send(&self) -> io::Result<()> {
        let _in_order = self.shared.output.lock();
        let mut encrypted = Vec::new();
        let mut session = self.shared.session.lock();
        while session.wants_write() {
            session.write_tls(&mut encrypted)?;
        }
        drop(session);
        (&self.tcp).write_all(&encrypted)
    }

    /// Decrypts what has come; whether the session has something to say to it.
    fn decrypt(&mut self) -> io::Result<bool> {
        let mut session = self.shared.session.lock();
        let mut rest = &self.received[self.start..];
        session.read_tls(&mut rest)?;
        self.start = self.received.len() - rest.len();
        session.process_new_packets().map_err(io::Error::other)?;
        Ok(session.wants_write())
    }
}

impl Read for TlsStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.shared.session.lock().reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
            if self.start == self.received.len() {
                self.received.resize(RECORD_MAX, 0);
                let count = (&self.tcp).read(&mut self.received)?;
                self.received.truncate(count);
                self.start = 0;
            }
            // With nothing in it, this tells the session that the connection has ended.
            if self.decrypt()? {
                self.send()?;
            }
        }
    }
}

impl Write for TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.shared.session.lock().writer().write(bytes)?;
        self.send()?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
