//! A network path with a round-trip time and, for responses, an optional bandwidth limit. Both can
//! change while connections are open.
//!
//! Connections with waiting bytes get equal shares of the bandwidth, as TCP's would. Each has a
//! small buffer, so a server that sends faster feels backpressure. No packet is lost.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::{Condvar, Mutex};

/// How often the bandwidth is shared out.
const TICK: Duration = Duration::from_millis(5);
/// The size of a connection's buffer. It carries 100 Mbit/s on its own if no tick is late.
const BUFFER: usize = 64 << 10;
/// The least that a connection receives at a time, unless less is waiting. Smaller segments would
/// cost too much CPU time.
const SEGMENT: usize = 4 << 10;
/// How many segments can be on their way to a receiver. One that stops reading then stops using
/// the link.
const SEGMENTS_MAX: usize = 256;

/// A network path that any number of relays can share.
pub struct Link {
    round_trip: Mutex<Duration>,
    /// `None` if the link is unlimited.
    megabits: Option<AtomicU32>,
    bytes: AtomicU64,
    /// The flows that the sharing thread has not seen yet.
    opened: Mutex<Vec<Flow>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Requests,
    Responses,
}

pub(super) struct Segment {
    pub(super) arrives: Instant,
    pub(super) bytes: Vec<u8>,
}

/// The sending end of one direction of a connection. After it is dropped, the receiver gets the
/// remaining bytes, and then the end of the stream.
pub(super) struct Entrance {
    link: Arc<Link>,
    /// When TCP's handshake is complete.
    established: Instant,
    path: Path,
}

enum Path {
    Direct(mpsc::Sender<Segment>),
    Limited(Arc<Buffer>),
}

#[derive(Default)]
struct Buffer {
    state: Mutex<Waiting>,
    room: Condvar,
}

#[derive(Default)]
struct Waiting {
    bytes: VecDeque<u8>,
    /// Whether the sender or the receiver is gone.
    is_closed: bool,
}

/// The responses of one connection, as the sharing thread sees them.
struct Flow {
    buffer: Arc<Buffer>,
    /// How many of the waiting bytes have had their time on the link.
    sent: usize,
    /// A segment for which the receiver had no room.
    refused: Option<Segment>,
    receiver: SyncSender<Segment>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("round_trip", &self.round_trip).finish_non_exhaustive()
    }
}

impl Link {
    /// Returns a link that only delays.
    pub fn unlimited(round_trip: Duration) -> Arc<Self> {
        Self::new(round_trip, None)
    }

    /// Returns a link whose responses share this many megabits per second.
    pub fn limited(round_trip: Duration, megabits: u32) -> Arc<Self> {
        let link = Self::new(round_trip, Some(megabits.into()));
        let weak = Arc::downgrade(&link);
        thread::spawn(move || share_until_dropped(&weak));
        link
    }

    fn new(round_trip: Duration, megabits: Option<AtomicU32>) -> Arc<Self> {
        let round_trip = Mutex::new(round_trip);
        Arc::new(Self { round_trip, megabits, bytes: 0.into(), opened: Mutex::default() })
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.megabits.is_some()
    }

    /// Changes the bandwidth of a limited link.
    pub(crate) fn set_megabits(&self, megabits: u32) {
        self.megabits.as_ref().expect("a limited link").store(megabits, Ordering::Relaxed);
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip;
    }

    /// The bytes that have entered the link so far, in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn open(self: &Arc<Self>, direction: Direction) -> (Entrance, Receiver<Segment>) {
        let (path, segments) = if self.is_limited() && direction == Direction::Responses {
            let (receiver, segments) = mpsc::sync_channel(SEGMENTS_MAX);
            let buffer = Arc::<Buffer>::default();
            let flow = Flow { buffer: Arc::clone(&buffer), sent: 0, refused: None, receiver };
            self.opened.lock().push(flow);
            (Path::Limited(buffer), segments)
        } else {
            let (receiver, segments) = mpsc::channel();
            (Path::Direct(receiver), segments)
        };
        let established = Instant::now() + *self.round_trip.lock();
        (Entrance { link: Arc::clone(self), established, path }, segments)
    }

    fn one_way(&self) -> Duration {
        *self.round_trip.lock() / 2
    }

    fn bytes_within(&self, time: Duration) -> usize {
        let megabits = self.megabits.as_ref().map_or(0, |limit| limit.load(Ordering::Relaxed));
        usize::try_from(time.as_micros() * u128::from(megabits) / 8).unwrap_or(usize::MAX)
    }
}

impl Entrance {
    /// Blocks while the connection's buffer is full. Fails if the receiver is gone.
    pub(super) fn send(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.link.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let is_open = match &self.path {
            Path::Direct(receiver) => {
                let arrives = Instant::now().max(self.established) + self.link.one_way();
                receiver.send(Segment { arrives, bytes }).is_ok()
            }
            Path::Limited(buffer) => {
                let mut waiting = buffer.state.lock();
                while waiting.bytes.len() >= BUFFER && !waiting.is_closed {
                    buffer.room.wait(&mut waiting);
                }
                waiting.bytes.extend(&bytes);
                !waiting.is_closed
            }
        };
        if is_open { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}

impl Drop for Entrance {
    fn drop(&mut self) {
        if let Path::Limited(buffer) = &self.path {
            buffer.state.lock().is_closed = true;
        }
    }
}

impl Flow {
    /// How many bytes wait for their time on the link.
    fn demand(&self) -> usize {
        if self.refused.is_some() { 0 } else { self.buffer.state.lock().bytes.len() - self.sent }
    }

    /// Records that `share` more bytes were sent, and passes them on once they fill a segment.
    /// Returns whether the flow goes on.
    fn advance(&mut self, share: usize, arrives: Instant) -> bool {
        self.sent += share;
        let mut waiting = self.buffer.state.lock();
        let mut segment = self.refused.take();
        if segment.is_none() && self.sent >= waiting.bytes.len().clamp(1, SEGMENT) {
            let mut bytes = vec![0; std::mem::take(&mut self.sent)];
            io::Read::read_exact(&mut waiting.bytes, &mut bytes).expect("sent bytes were waiting");
            self.buffer.room.notify_one();
            segment = Some(Segment { arrives, bytes });
        }
        match segment.map_or(Ok(()), |segment| self.receiver.try_send(segment)) {
            Ok(()) => !(waiting.is_closed && waiting.bytes.is_empty()),
            Err(TrySendError::Full(segment)) => {
                self.refused = Some(segment);
                true
            }
            Err(TrySendError::Disconnected(_)) => {
                waiting.is_closed = true;
                self.buffer.room.notify_one();
                false
            }
        }
    }
}

fn share_until_dropped(link: &Weak<Link>) {
    let mut flows = Vec::new();
    let mut last_tick = Instant::now();
    while let Some(link) = link.upgrade() {
        thread::sleep(TICK);
        let now = Instant::now();
        flows.append(&mut link.opened.lock());
        let demands: Vec<_> = flows.iter().map(Flow::demand).collect();
        let shares = share(link.bytes_within(now - last_tick), &demands);
        last_tick = now;
        let arrives = now + link.one_way();
        for (index, share) in shares.into_iter().enumerate().rev() {
            if !flows[index].advance(share, arrives) {
                flows.swap_remove(index);
            }
        }
    }
}

/// Divides `bytes` equally. What a flow does not need goes to the others (max-min fairness).
fn share(mut bytes: usize, demands: &[usize]) -> Vec<usize> {
    let mut waiting: Vec<_> = (0..demands.len()).filter(|index| demands[*index] > 0).collect();
    waiting.sort_unstable_by_key(|index| demands[*index]);
    let mut shares = vec![0; demands.len()];
    for (served, index) in waiting.iter().enumerate() {
        shares[*index] = demands[*index].min(bytes / (waiting.len() - served));
        bytes -= shares[*index];
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_equal_unless_a_flow_needs_less() {
        assert_eq!(share(100, &[500, 0, 10, 70]), [45, 0, 10, 45]);
        assert_eq!(share(100, &[20, 30]), [20, 30]);
        assert_eq!(share(100, &[]), [0; 0]);
    }

    #[test]
    fn a_full_buffer_blocks_the_sender_until_the_link_widens() {
        let link = Link::limited(Duration::ZERO, 0);
        let (entrance, segments) = link.open(Direction::Responses);
        entrance.send(vec![1; BUFFER]).unwrap();
        let sender = thread::spawn(move || entrance.send(vec![2]).unwrap());
        assert!(segments.recv_timeout(20 * TICK).is_err() && !sender.is_finished());
        link.set_megabits(100);
        let received: Vec<_> = segments.iter().flat_map(|segment| segment.bytes).collect();
        assert_eq!(received, [vec![1; BUFFER], vec![2]].concat());
    }
}
