//! The reading or writing half of a plaintext or TLS connection. One half can write while the other
//! blocks in a read.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

#[cfg(feature = "tls")]
use super::tls::TlsStream;
use crate::{Access, Error};

/// The loaded and validated TLS configuration for new connections, if TLS is enabled.
#[derive(Clone)]
pub(crate) struct Security {
    #[cfg(feature = "tls")]
    tls: Option<std::sync::Arc<rustls::ClientConfig>>,
}

impl Security {
    #[cfg_attr(
        not(feature = "tls"),
        expect(
            clippy::unnecessary_wraps,
            unused_variables,
            reason = "nothing to read without TLS"
        )
    )]
    pub(super) fn new(access: &Access) -> Result<Self, Error> {
        Ok(Self {
            #[cfg(feature = "tls")]
            tls: access.wanted_tls().map(crate::Tls::config).transpose()?,
        })
    }

    /// Performs the TLS handshake if TLS is enabled. `timeout` applies to each read.
    #[cfg_attr(
        not(feature = "tls"),
        expect(clippy::unused_self, unused_variables, reason = "nothing to agree on without TLS")
    )]
    pub(super) fn open(
        &self,
        stream: TcpStream,
        address: &str,
        timeout: Duration,
    ) -> io::Result<Stream> {
        #[cfg(feature = "tls")]
        if let Some(config) = &self.tls {
            let stream = TlsStream::open(stream, std::sync::Arc::clone(config), address, timeout)?;
            return Ok(Stream::Tls(stream));
        }
        Ok(Stream::Plain(stream))
    }
}

pub(super) enum Stream {
    Plain(TcpStream),
    #[cfg(feature = "tls")]
    Tls(TlsStream),
}

impl Stream {
    pub(super) fn other_half(&self) -> io::Result<Self> {
        match self {
            Self::Plain(stream) => stream.try_clone().map(Self::Plain),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.other_half().map(Self::Tls),
        }
    }

    /// Shuts the connection down, which unblocks a pending read. Does nothing if it is already
    /// closed.
    pub(super) fn end(&self) {
        let _ = self.tcp().shutdown(Shutdown::Both);
    }

    /// Makes closing the connection discard the bytes that the peer has not acknowledged. Otherwise
    /// the kernel keeps sending them, and a request that has timed out can arrive minutes later.
    pub(super) fn discard_on_close(&self) {
        // Fails only if the connection is closed already.
        let _ = socket2::SockRef::from(self.tcp()).set_linger(Some(Duration::ZERO));
    }

    fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.tcp(),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(()) // Neither variant buffers writes.
    }
}
