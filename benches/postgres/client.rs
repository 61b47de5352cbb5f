//! A connection pool that speaks just enough of PostgreSQL's protocol 3.0 to run simple queries with
//! trust authentication. A client library would add dozens of crates to the workspace.

use std::io::{BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crossbeam_channel::{Receiver, Sender, bounded};
use keylane::BoxError;

/// A fixed number of connections. One that has failed is reopened by its next user.
pub(crate) struct Pool {
    socket: PathBuf,
    idle: Receiver<Option<Connection>>,
    release: Sender<Option<Connection>>,
}

impl Pool {
    pub(crate) fn connect(socket: &Path, size: usize) -> Result<Self, BoxError> {
        let (release, idle) = bounded(size);
        for _ in 0..size {
            release.send(Some(Connection::open(socket)?))?;
        }
        Ok(Self { socket: socket.to_owned(), idle, release })
    }

    pub(crate) fn execute(&self, sql: &str) -> Result<(), BoxError> {
        let query = |mut connection: Connection| {
            connection.request(b"Q", format!("{sql}\0").as_bytes()).map(|()| connection)
        };
        // As in common pools, a connection that broke while it was idle does not fail the query.
        let reused = self.idle.recv()?.and_then(|connection| query(connection).ok());
        match reused.map_or_else(|| Connection::open(&self.socket).and_then(query), Ok) {
            Ok(connection) => Ok(self.release.send(Some(connection))?),
            Err(error) => {
                self.release.send(None)?;
                Err(error)
            }
        }
    }
}

struct Connection(BufReader<UnixStream>);

impl Connection {
    fn open(socket: &Path) -> Result<Self, BoxError> {
        let mut connection = Self(BufReader::new(UnixStream::connect(socket)?));
        connection.request(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(connection)
    }

    /// Sends a message, and reads up to `ReadyForQuery` or an `ErrorResponse`.
    fn request(&mut self, kind: &[u8], body: &[u8]) -> Result<(), BoxError> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        self.0.get_mut().write_all(&[kind, &length, body].concat())?;
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
            self.0.read_exact(&mut body)?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => return Err(String::from_utf8_lossy(&body).replace('\0', " ").into()),
                _ => {}
            }
        }
    }
}
