//! Reads the size and codec of each partition's response from librdkafka's `msg` debug log, which is
//! their only source. A response is logged before its messages can be read.

use std::collections::HashMap;

use keylane_source::QueueId;

/// One partition's part of a fetch response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wire {
    pub(super) bytes: u64,
    pub(super) is_compressed: bool,
}

/// The latest response of each partition.
#[derive(Debug, Default)]
pub(super) struct Responses(HashMap<QueueId, Wire>);

impl Responses {
    pub(super) fn on_log(&mut self, line: &str) {
        if let Some((before, after)) = line.split_once("] MessageSet size ")
            && let Some(Ok(bytes @ 1..)) = after.split(',').next().map(str::parse)
            && let Some(queue) = queue_at_end(before)
        {
            self.0.insert(queue, Wire { bytes, is_compressed: true });
        } else if let Some((before, after)) = line.split_once("] fetch queue (")
            && let Some(wire) = queue_at_end(before).and_then(|queue| self.0.get_mut(&queue))
        {
            wire.is_compressed = !after.ends_with("uncompressed)");
        }
    }

    pub(super) fn take(&mut self, queue: QueueId) -> Option<Wire> {
        self.0.remove(&queue)
    }
}

/// Parses the end of `... orders [3`.
fn queue_at_end(text: &str) -> Option<QueueId> {
    let (before, index) = text.rsplit_once(" [")?;
    Some(QueueId::new(before.rsplit(' ').next()?, index.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::native::{Client, Event};
    use crate::{KafkaProducer, KafkaSource, Record};

    /// Fetches a message of 10 kB, which checks the wording of the linked librdkafka's log.
    fn wire(codec: &str) -> Wire {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let servers = cluster.bootstrap_servers();
        let producer = KafkaProducer::builder(&servers).set("compression.type", codec);
        let producer = producer.set("enable.idempotence", "false").build().unwrap();
        producer.send(Record::to("t").payload(&[7; 10_000])).unwrap();
        producer.flush(Duration::from_secs(60)).unwrap();

        let config = KafkaSource::builder(servers, "g").set("debug", "msg").client_config();
        let client = Client::new(&config, Arc::default(), None).unwrap();
        let (queue, start) = (QueueId::new("t", 0), Instant::now());
        let (mut reader, mut runs) = (client.reader(false).unwrap(), Vec::new());
        client.forward(queue, true);
        client.assign(&[(queue, 0)]).unwrap();
        while runs.is_empty() {
            assert!(start.elapsed() < Duration::from_secs(60));
            std::thread::sleep(Duration::from_millis(5));
            reader.read(1, &mut runs);
        }
        let mut responses = Responses::default();
        while let Some(event) = client.next_event() {
            if let Event::Log { text, .. } = event {
                responses.on_log(&text);
            }
        }
        responses.take(queue).unwrap()
    }

    #[test]
    fn every_codec_is_measured() {
        assert!(matches!(wire("none"), Wire { bytes: 10_000..10_200, is_compressed: false }));
        for codec in ["gzip", "snappy", "lz4", "zstd"] {
            let found = wire(codec);
            assert!(matches!(found, Wire { bytes: ..1_000, is_compressed: true }), "{found:?}");
        }
    }
}
