//! Sets a KIP-848 group's session timeout to Kafka's default. With the classic protocol, clients
//! choose their own timeout.
//!
//! The local broker is configured with 5 s, for tests that wait for a session to expire. On a busy
//! machine that would expel members, and the comparison would count the resulting duplicates.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use keylane_harness::faults::{read_frame, write_frame};

const DEFAULTS: [(&str, &str); 2] =
    [("consumer.session.timeout.ms", "45000"), ("consumer.heartbeat.interval.ms", "5000")];

/// Sends IncrementalAlterConfigs in version 0, which rdkafka does not expose.
pub(super) fn use_defaults(servers: &str, group: &str) -> io::Result<()> {
    let string = |text: &str| -> io::Result<Vec<u8>> {
        let length = i16::try_from(text.len()).map_err(io::Error::other)?;
        Ok([&length.to_be_bytes(), text.as_bytes()].concat())
    };
    // API key and version, correlation id, an empty client id; one resource, of the type "group".
    let mut request = vec![0, 44, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1, 32];
    request.extend(string(group)?);
    request.extend(2_i32.to_be_bytes());
    for (name, value) in DEFAULTS {
        request.extend([string(name)?, vec![0], string(value)?].concat()); // 0: set.
    }
    request.push(0); // Not only validated.
    let mut stream = TcpStream::connect(servers.split(',').next().unwrap_or(servers))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    write_frame(&mut stream, &request)?;
    // The error code follows the correlation id, the throttle time and the number of results.
    match read_frame(&mut stream)?.get(12..14) {
        Some([0, 0]) => Ok(()),
        code => Err(io::Error::other(format!("the broker's error code is {code:?}"))),
    }
}
