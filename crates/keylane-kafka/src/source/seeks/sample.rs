//! Measures how far a topic's responses expand, with a temporary client outside the group.
//!
//! Only librdkafka's debug log has the compressed size and the codec. That log cannot be switched on a
//! running client, and has a line for every partition of every response, so the consumer does without.

use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

use super::turns::Density;
use crate::Error;
use crate::native::{Client, Event, Reader};
use crate::source::clients::Clients;

/// The first response can begin in the middle of a batch, and then seems less dense than it is.
const RESPONSES: u32 = 2;
const TIMEOUT: Duration = Duration::from_secs(15);

/// A running measurement.
pub(super) struct Sample {
    queue: QueueId,
    client: Client,
    reader: Reader,
    responses: Responses,
    deadline: Instant,
}

impl Sample {
    /// `fetch_size` is the name and value of the consumer's limit for one partition.
    pub(super) fn start(
        clients: &Clients,
        (queue, from): (QueueId, Position),
        fetch_size: (&str, u64),
        now: Instant,
    ) -> Result<Self, Error> {
        let client = clients.create_with([
            ("debug", "msg"),
            ("queued.min.messages", "1"),
            (fetch_size.0, &fetch_size.1.div_ceil(4).to_string()),
        ])?;
        let reader = client.reader(false).map_err(|error| Error::new(error.to_string()))?;
        client.forward(queue, true);
        client.assign(&[(queue, from.to_i64())]).map_err(|code| Error::new(code.to_string()))?;
        let responses = Responses::new(fetch_size.1);
        Ok(Self { queue, client, reader, responses, deadline: now + TIMEOUT })
    }

    pub(super) fn topic(&self) -> &'static str {
        self.queue.topic()
    }

    /// Returns the result once there is one. Never waits.
    pub(super) fn poll(&mut self, now: Instant) -> Option<(QueueId, Density)> {
        let mut runs = Vec::new();
        loop {
            // A response is logged before its messages can be read.
            self.reader.read(usize::MAX, &mut runs);
            while let Some(event) = self.client.next_event() {
                match event {
                    Event::Log { text, .. } => self.responses.on_log(&text),
                    Event::TokenWanted => self.client.refresh_token(),
                    _ => {}
                }
            }
            let has_ended = runs.iter().any(|run| run.tail.is_some() || self.responses.count == 0);
            if has_ended || self.responses.count >= RESPONSES || now >= self.deadline {
                return Some((self.queue, self.responses.density()));
            }
            if runs.drain(..).count() == 0 {
                return None;
            }
        }
    }
}

/// What the log has said of the responses so far.
#[derive(Default)]
struct Responses {
    fetch_size: u64,
    /// Of the response that is being parsed.
    wire_bytes: u64,
    count: u32,
    per_fetch: u64,
    is_compressed: bool,
}

impl Responses {
    fn new(fetch_size: u64) -> Self {
        Self { fetch_size, ..Self::default() }
    }

    fn on_log(&mut self, text: &str) {
        let number = |before, after| text.split_once(before)?.1.split_once(after)?.0.parse().ok();
        if let Some(bytes) = number("] MessageSet size ", ",") {
            self.wire_bytes = bytes;
        } else if let Some(messages @ 1..) = number("Enqueue ", " message(s)")
            && self.wire_bytes > 0
        {
            // A batch that exceeds the limit arrives whole.
            let scaled = messages.saturating_mul(self.fetch_size) / self.wire_bytes;
            self.per_fetch = self.per_fetch.max(scaled).max(messages);
            self.is_compressed |= !text.ends_with("uncompressed)");
            self.count += 1;
        }
    }

    fn density(&self) -> Density {
        match (self.count, self.is_compressed) {
            (0, _) => Density::Unknown,
            (_, false) => Density::Uncompressed,
            (_, true) => Density::Compressed { per_fetch: self.per_fetch },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::{KafkaProducer, KafkaSource, Record};

    /// Samples messages of 10 kB, which also checks the wording of the linked librdkafka's log.
    fn density(codec: &str, messages: usize) -> Density {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let servers = cluster.bootstrap_servers();
        let producer = KafkaProducer::builder(&servers).set("compression.type", codec);
        let producer = producer.set("enable.idempotence", "false").build().unwrap();
        (0..messages).for_each(|_| producer.send(Record::to("t").payload(&[7; 10_000])).unwrap());
        producer.flush(Duration::from_secs(60)).unwrap();

        let config = KafkaSource::builder(servers, "g").client_config();
        let (clients, now) = (Clients::new(&config, None, Arc::default()), Instant::now());
        let from = (QueueId::new("t", 0), Position::ZERO);
        let size = ("fetch.message.max.bytes", 1_000_000);
        let mut sample = Sample::start(&clients, from, size, now).unwrap();
        loop {
            assert!(now.elapsed() < Duration::from_secs(60));
            match sample.poll(now) {
                Some((_, density)) => return density,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    #[test]
    fn every_codec_is_measured() {
        assert_eq!(density("none", 50), Density::Uncompressed);
        assert_eq!(density("zstd", 0), Density::Unknown);
        for codec in ["gzip", "snappy", "lz4", "zstd"] {
            let found = density(codec, 50);
            assert!(matches!(found, Density::Compressed { per_fetch: 1_000.. }), "{found:?}");
        }
    }
}
