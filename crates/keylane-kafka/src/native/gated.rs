//! A client that fetches one response of a partition at a time, and only on request.
//!
//! librdkafka discards fetched and in-flight messages at a pause. But it also skips a partition while
//! the queue that the partition is forwarded to has `queued.min.messages` entries, and that discards
//! nothing. This client sets the limit to 1, and forwards a partition to one of three places:
//!
//! | forwarded to | effect |
//! | --- | --- |
//! | nothing | it is *open*: it fetches until its own queue has a response |
//! | the reader's queue, for a moment | that response moves there |
//! | the gate, which always has one entry | it is *closed* |
//!
//! A partition is closed only after its response has arrived, so no request for it is in flight. A seek
//! leaves a marker in the partition's queue, which stops it until the marker is read.

use std::collections::HashMap;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use keylane_source::QueueId;
use rdkafka_sys as sys;

use super::{Client, Code, Queue, Reader, Run, list_at, list_of, taken};
use crate::Error;

/// A client outside the group, with its partitions.
pub(crate) struct Gated {
    pub(crate) client: Client,
    reader: Reader,
    gate: Queue,
    partitions: HashMap<QueueId, Queue>,
}

impl Gated {
    /// The property that the client must have.
    pub(crate) const PROPERTY: (&str, &str) = ("queued.min.messages", "1");

    pub(crate) fn new(client: Client, headers: bool) -> Result<Self, Error> {
        let reader = client.reader(headers).map_err(|error| Error::new(error.to_string()))?;
        // SAFETY: makes a queue.
        let raw = NonNull::new(unsafe { sys::rd_kafka_queue_new(client.rk()) });
        let raw = raw.ok_or_else(|| Error::new("the Kafka client has no queue"))?;
        let gate = Queue { raw, client: Arc::clone(&client.handle) };
        let (rk, groups, options) = (client.rk(), ptr::null_mut(), ptr::null());
        // Without groups, the call sends no request and puts an error into the queue: the gate's entry.
        // SAFETY: client and queue are alive, and no element of the list is read.
        unsafe { sys::rd_kafka_DescribeConsumerGroups(rk, groups, 0, options, raw.as_ptr()) };
        let gated = Self { client, reader, gate, partitions: HashMap::new() };
        gated.is_intact().then_some(gated).ok_or_else(|| Error::new("cannot hold back fetches"))
    }

    /// Returns `false` if something has arrived for a closed partition, such as an error after a
    /// leader change. It cannot be read, so the client must be replaced.
    pub(crate) fn is_intact(&self) -> bool {
        self.gate.len() == 1
    }

    /// Assigns those partitions that are new, and readies all of them for a seek.
    pub(crate) fn add(&mut self, partitions: &[(QueueId, i64)]) -> Result<(), Code> {
        let mut new = Vec::new();
        for &(queue, offset) in partitions {
            if !self.partitions.contains_key(&queue) {
                let own = self.client.partition_queue(queue).ok_or(Code::UNKNOWN_PARTITION)?;
                self.partitions.insert(queue, own.watched());
                new.push((queue, offset));
            }
            // Also keeps librdkafka from forwarding it to the queue of events.
            self.open(queue);
        }
        if new.is_empty() {
            return Ok(());
        }
        let list = list_at(&new)?;
        // SAFETY: the list is alive for the call; the error, if any, is ours.
        taken(unsafe { sys::rd_kafka_incremental_assign(self.client.rk(), list.ptr()) })
    }

    /// Unassigns the other partitions.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(QueueId) -> bool) -> Result<(), Code> {
        let mut removed = Vec::new();
        for (queue, own) in self.partitions.extract_if(|queue, _| !is_kept(*queue)) {
            own.forward_to(None);
            removed.push(queue);
        }
        if removed.is_empty() {
            return Ok(());
        }
        let list = list_of(&removed);
        // SAFETY: the list is alive for the call; the error, if any, is ours.
        taken(unsafe { sys::rd_kafka_incremental_unassign(self.client.rk(), list.ptr()) })
    }

    /// Requests one response. librdkafka notices that within `fetch.queue.backoff.ms`.
    pub(crate) fn open(&self, queue: QueueId) {
        if let Some(own) = self.partitions.get(&queue) {
            own.forward_to(None);
        }
    }

    /// Takes the response of an open partition, and closes the partition if there was one.
    pub(crate) fn take_response(&mut self, queue: QueueId) -> Vec<Run> {
        let mut runs = Vec::new();
        let Some(own) = self.partitions.get(&queue).filter(|own| own.len() > 0) else {
            return runs;
        };
        own.forward_to(Some(&self.client.messages));
        own.forward_to(Some(&self.gate));
        while self.client.messages.len() > 0 {
            self.reader.read(usize::MAX, &mut runs);
        }
        if runs.is_empty() {
            own.forward_to(None); // Only the marker of a seek or of a transaction.
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;
    use std::time::{Duration, Instant};

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::signal::Signal;
    use crate::{KafkaProducer, KafkaSource, Record};

    #[test]
    fn a_partition_fetches_one_response_each_time_it_is_opened() {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let producer = KafkaProducer::builder(cluster.bootstrap_servers()).build().unwrap();
        for _ in 0..3 {
            producer.send(Record::to("t").payload(&[7; 100_000])).unwrap();
            producer.flush(Duration::from_secs(60)).unwrap();
        }
        let mut config = KafkaSource::builder(cluster.bootstrap_servers(), "g").client_config();
        config.set(Gated::PROPERTY.0, Gated::PROPERTY.1);
        let (signal, queue) = (Arc::new(Signal::default()), QueueId::new("t", 0));
        let client = Client::new(&config, Arc::clone(&signal), None).unwrap();
        let mut gated = Gated::new(client, false).unwrap();
        gated.add(&[(queue, 0)]).unwrap();
        for offset in 0..3 {
            gated.open(queue);
            let start = Instant::now();
            let run = loop {
                assert!(start.elapsed() < Duration::from_secs(60));
                match gated.take_response(queue).pop() {
                    Some(run) => break run,
                    None => sleep(Duration::from_millis(2)),
                }
            };
            assert_eq!(run.messages[0].offset().get(), offset);
            sleep(Duration::from_millis(100)); // Time for a fetch that must not happen.
            assert_eq!(signal.fetched_bytes() / 100_000, offset + 1);
            assert!(gated.is_intact());
        }
        drop(gated);
        // The client keeps the signal until it is destroyed.
        crate::await_destroyed(Instant::now() + Duration::from_secs(60));
        assert_eq!(Arc::strong_count(&signal), 1);
    }
}
