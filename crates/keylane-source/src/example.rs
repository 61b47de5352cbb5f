//! A source for a broker in memory.
use keylane_source::*;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// The messages of each queue, and the group's commit.
/// A producer appends a message, then uses the source's waker.
pub type Broker = Arc<Mutex<HashMap<QueueId, (Vec<Message>, Option<Watermark>)>>>;

/// The only member of its group.
pub struct Member {
    broker: Broker,
    readers: HashMap<QueueId, Reader>,
    /// Events for the next poll.
    pending: Vec<SourceEvent>,
    wake: (mpsc::SyncSender<()>, mpsc::Receiver<()>),
}

#[derive(Default)]
struct Reader {
    next: Option<usize>,
    paused: bool,
    reported_end: usize,
}

fn at(index: usize) -> Position {
    Position::new(index as u64).unwrap()
}

fn index_of(to: SeekTo, messages: &[Message]) -> usize {
    match to {
        SeekTo::Position(position) => position.get() as usize,
        SeekTo::Latest => messages.len(),
        SeekTo::TimestampMs(ms) => messages.partition_point(|m| m.timestamp_ms() < Some(ms)),
        _ => 0,
    }
}

impl Member {
    pub fn join(broker: Broker) -> Self {
        let (mut readers, mut pending) = (HashMap::new(), Vec::new());
        for (&queue, (_, stored)) in broker.lock().unwrap().iter() {
            readers.insert(queue, Reader::default());
            let committed = stored.map_or(Committed::None, Committed::at);
            pending.push(SourceEvent::assigned(queue, committed));
        }
        Self { broker, readers, pending, wake: mpsc::sync_channel(1) }
    }

    fn reader(&mut self, queue: QueueId) -> &mut Reader {
        self.readers.entry(queue).or_default()
    }

    fn fetch(&mut self, limits: FetchLimits) {
        let broker = self.broker.lock().unwrap();
        for (&queue, reader) in &mut self.readers {
            let Some(next) = reader.next else { continue };
            let all = &broker[&queue].0;
            let end = EndOffset::At(at(all.len()));
            if !reader.paused && next < all.len() {
                let messages: Vec<_> = all[next..].iter().take(limits.messages).cloned().collect();
                reader.next = Some(next + messages.len());
                let position = at(next + messages.len());
                self.pending.push(SourceEvent::Fetched(Fetch::new(queue, messages, position, end)));
            } else if reader.reported_end != all.len() {
                // Lag keeps growing while the queue is paused.
                self.pending.push(SourceEvent::end(queue, end));
            }
            reader.reported_end = all.len();
        }
    }
}

impl Source for Member {
    fn prepare(&mut self, _: &Preparation) {}

    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.fetch(limits);
        // An idle poll must wait, or the engine's source thread spins.
        if self.pending.is_empty() && self.wake.1.recv_timeout(wait).is_ok() {
            self.fetch(limits);
        }
        events.append(&mut self.pending);
        Ok(())
    }
    fn waker(&self) -> SourceWaker {
        // The channel holds one wake-up, so none is lost between two polls.
        let wake = self.wake.0.clone();
        SourceWaker::new(move || _ = wake.try_send(()))
    }
    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        let broker = self.broker.lock().unwrap();
        let (index, end) = (index_of(to, &broker[&queue].0), broker[&queue].0.len());
        drop(broker);
        self.reader(queue).next = (index <= end).then_some(index);
        if index > end {
            let cause = ResetCause::out_of_range(at(index), at(0), at(end));
            self.pending.push(SourceEvent::reset(queue, cause));
        }
    }
    fn pause(&mut self, queue: QueueId) {
        self.reader(queue).paused = true
    }
    fn resume(&mut self, queue: QueueId) {
        self.reader(queue).paused = false
    }
    fn release(&mut self, queue: QueueId) {
        self.readers.remove(&queue);
    }
    fn commit(&mut self, commit: Commit) {
        self.broker.lock().unwrap().entry(commit.queue).or_default().1 = Some(commit.watermark);
        self.pending.push(SourceEvent::commit_result(commit, Ok(())));
    }
    fn look_up_committed(&mut self, queue: QueueId) {
        let stored = self.broker.lock().unwrap()[&queue].1;
        let committed = stored.map_or(Committed::None, Committed::at);
        self.pending.push(SourceEvent::looked_up(queue, committed));
    }
    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        let mut broker = self.broker.lock().unwrap();
        // A queue that was added after the group's first commit starts at its first message.
        let is_new = broker.values().all(|(_, stored)| stored.is_none());
        for (messages, stored) in broker.values_mut() {
            stored.get_or_insert(at(if is_new { index_of(start, messages) } else { 0 }).into());
        }
        drop(broker);
        self.look_up_committed(queue);
    }
    fn close(&mut self, _: Duration, events: &mut Vec<SourceEvent>) -> Result<(), SourceError> {
        events.append(&mut self.pending);
        Ok(())
    }
    // This broker has no rebalances, metadata, locks or outputs, and never fails.
    fn info(&self) -> SourceInfo {
        SourceInfo::default()
    }
    fn queue_info(&self, _: QueueId) -> QueueInfo {
        QueueInfo::default()
    }
    fn status(&self) -> SourceStatus {
        SourceStatus::Working
    }
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
    }
    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }
    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }
    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        None
    }
    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        None
    }
    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        None
    }
    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}
