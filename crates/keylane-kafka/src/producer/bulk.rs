//! Sends many messages without waiting for each.
//!
//! A message's timeout starts when it is enqueued. Behind a narrow link or a quota, messages at the
//! back of librdkafka's queue would expire although the broker keeps storing others. So a window
//! limits the unconfirmed bytes to what the broker confirms in about a second.

use std::fmt;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use keylane_source::SourceError;

use super::{KafkaProducer, Record};

/// The initial and smallest window, in bytes. A link of 10 kB/s sends it within the default timeout.
const WINDOW_MIN: usize = 256 << 10;
/// The largest window. It allows 300 MB/s to a broker that is 100 ms away.
const WINDOW_MAX: usize = 32 << 20;
/// The window shrinks while confirmations take longer than this, apart from `linger.ms`.
const LATENCY_MAX: Duration = Duration::from_secs(1);

/// Accepts the messages of [`KafkaProducer::send_all`].
pub struct Bulk<'a> {
    producer: &'a KafkaProducer,
    window: Window,
    reporter: Sender<Report>,
    reports: Receiver<Report>,
    failure: Option<SourceError>,
}

/// One message's delivery result.
struct Report {
    size: usize,
    latency: Duration,
    result: Result<(), SourceError>,
}

impl<'a> Bulk<'a> {
    pub(super) fn new(producer: &'a KafkaProducer, linger: Duration) -> Self {
        let (reporter, reports) = channel();
        let window = Window::new(LATENCY_MAX + linger);
        Self { producer, window, reporter, reports, failure: None }
    }

    /// Starts to send a message. Blocks while the broker is behind.
    ///
    /// # Errors
    ///
    /// An earlier message has failed, so this one is not sent.
    pub fn push(&mut self, record: Record<'_>) -> Result<(), SourceError> {
        while self.failure.is_none() {
            let report = match self.window.is_full() {
                true => self.reports.recv().ok(),
                false => self.reports.try_recv().ok(),
            };
            let Some(Report { size, latency, result }) = report else { break };
            self.window.on_report(size, latency);
            self.failure = result.err();
        }
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let size = record.size();
        let reporter = self.reporter.clone();
        let sent_at = Instant::now();
        self.window.on_sent(size);
        self.producer.send_with_callback(record, move |result| {
            let result = result.map_err(|refusal| refusal.error);
            _ = reporter.send(Report { size, latency: sent_at.elapsed(), result });
        });
        Ok(())
    }

    /// Waits for every message's result, and returns the first failure.
    pub(super) fn finish(self) -> Result<(), SourceError> {
        let Self { reporter, reports, mut failure, .. } = self;
        // The loop ends when every callback has dropped its clone.
        drop(reporter);
        for report in reports {
            failure = failure.or(report.result.err());
        }
        failure.map_or(Ok(()), Err)
    }
}

impl fmt::Debug for Bulk<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bulk").field("window", &self.window).finish_non_exhaustive()
    }
}

/// The unconfirmed bytes, and their limit.
#[derive(Debug)]
struct Window {
    in_flight: usize,
    limit: usize,
    latency_max: Duration,
}

impl Window {
    fn new(latency_max: Duration) -> Self {
        Self { in_flight: 0, limit: WINDOW_MIN, latency_max }
    }

    fn is_full(&self) -> bool {
        self.in_flight >= self.limit
    }

    fn on_sent(&mut self, size: usize) {
        self.in_flight += size;
    }

    fn on_report(&mut self, size: usize, latency: Duration) {
        self.in_flight -= size;
        // Grow by only a quarter: a quota lets ten seconds' worth pass at once before it throttles.
        let limit = match latency <= self.latency_max {
            true => self.limit + size / 4,
            false => self.limit.saturating_sub(size),
        };
        self.limit = limit.clamp(WINDOW_MIN, WINDOW_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the highest latency of 50 round trips, each of which sends a full window.
    fn highest_latency(bytes_per_second: u32) -> Duration {
        let mut window = Window::new(LATENCY_MAX);
        let round_trip = |_| {
            let size = window.limit;
            let latency = Duration::from_secs(size as u64) / bytes_per_second;
            window.on_sent(size);
            assert!(window.is_full());
            window.on_report(size, latency);
            latency
        };
        (0..50).map(round_trip).max().unwrap()
    }

    #[test]
    fn the_window_follows_the_links_rate() {
        assert_eq!(highest_latency(64 << 10), Duration::from_secs(4));
        assert!((LATENCY_MAX..=LATENCY_MAX * 5 / 4).contains(&highest_latency(1 << 20)));
        assert_eq!(highest_latency(1 << 30), Duration::from_secs(1) / 32);
    }
}
