//! Reads a connection's frames, and measures how long each one has occupied the link.

use std::io::{self, BufRead, BufReader, Read};
use std::time::{Duration, Instant};

use crate::wire::Frame;

pub(super) struct Frames<R> {
    input: BufReader<R>,
    last_ended: Instant,
}

impl<R: Read> Frames<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input: BufReader::with_capacity(64 * 1024, input), last_ended: Instant::now() }
    }

    pub(super) fn get_ref(&self) -> &R {
        self.input.get_ref()
    }

    /// Reads one frame, and sets its `transfer_time`. Returns `None` at the end of the stream.
    pub(super) fn read(&mut self) -> io::Result<Option<Frame>> {
        // A frame that began in the same read as the last one's end has been arriving since then,
        // also while the caller was decoding.
        let mut began = self.last_ended;
        let mut untimed = 0;
        if self.input.buffer().is_empty() {
            untimed = self.wait_for_bytes()?;
            began = Instant::now();
        }
        let Some(mut frame) = Frame::read_from(&mut self.input)? else { return Ok(None) };
        self.last_ended = Instant::now();
        frame.transfer_time = extrapolate(self.last_ended - began, untimed, frame.body.len());
        Ok(Some(frame))
    }

    fn wait_for_bytes(&mut self) -> io::Result<usize> {
        loop {
            match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(<[u8]>::len),
            }
        }
    }
}

/// Adds the time of the `untimed` bytes that the first read returned, such as a TLS record. The
/// time at most doubles, because a short remainder shows little about the bandwidth.
fn extrapolate(measured: Duration, untimed: usize, bytes: usize) -> Duration {
    let timed = bytes.saturating_sub(untimed).max(untimed).max(1);
    measured + measured.mul_f64(untimed as f64 / timed as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_read_counts_at_the_rate_of_the_rest() {
        let millis = |untimed| extrapolate(Duration::from_secs(1), untimed, 500).as_millis();
        assert_eq!([0, 100, 499, 600].map(millis), [1_000, 1_250, 2_000, 2_000]);
    }
}
