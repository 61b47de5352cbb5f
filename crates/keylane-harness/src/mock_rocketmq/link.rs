//! Writes responses, through a link of limited [bandwidth](super::State::bandwidth) if one is set.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::frame::Frame;
use super::{PROXY, Shared};

/// Connections take turns of this many bytes.
const SEGMENT_BYTES: usize = 4_096;
/// Apache's proxy discards a response while more than this waits for the same connection.
const PROXY_UNSENT_MAX: usize = 64 * 1024;

impl Shared {
    /// `unsent` counts the bytes of the connection's responses that have not passed the link.
    pub(super) fn respond(
        &self,
        name: &str,
        request: &Frame,
        response: &Frame,
        output: &Mutex<TcpStream>,
        unsent: &AtomicUsize,
    ) {
        let Some(bandwidth) = self.lock().bandwidth else {
            return response.write(request.opaque, 1, output);
        };
        let bytes = response.encode(request.opaque, 1);
        let ahead = unsent.fetch_add(bytes.len(), Ordering::Relaxed);
        if name != PROXY || ahead <= PROXY_UNSENT_MAX {
            let mut output = output.lock().unwrap();
            for segment in bytes.chunks(SEGMENT_BYTES) {
                let passed_at = self.pass(segment.len(), bandwidth);
                thread::sleep(passed_at.saturating_duration_since(Instant::now()));
                if output.write_all(segment).is_err() {
                    break;
                }
            }
        }
        unsent.fetch_sub(bytes.len(), Ordering::Relaxed);
    }

    /// Returns when these bytes will have passed the link.
    fn pass(&self, bytes: usize, bandwidth: u32) -> Instant {
        let mut free_at = self.link_free_at.lock().unwrap();
        let time = Duration::from_secs_f64(bytes as f64 / f64::from(bandwidth));
        *free_at = Instant::now().max(*free_at) + time;
        *free_at
    }
}
