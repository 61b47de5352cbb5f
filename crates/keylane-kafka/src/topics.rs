//! Reads and produces without joining a consumer group.

mod offsets;
mod publish;
mod readers;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use keylane_source::{
    EndOffset, Fetch, FetchLimits, Message, Position, QueueId, ResetCause, SeekTo, Source,
    SourceError, SourceEvent, SourceStatus, TopicClient, Watermark,
};

use crate::native::Code;
use crate::{ClientProperties, Error, KafkaProducer, KafkaProducerBuilder, KafkaSource, acl};
use offsets::GroupOffsets;
use publish::Publisher;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(60);
const LIMITS: FetchLimits = FetchLimits::new(4_096, 4 << 20);

/// A [`TopicClient`] for Kafka, to sample a topic or [redrive](keylane_source::redrive) dead letters.
///
/// A message that exceeds its topic's size limit is sent again, compressed with zstd.
pub struct KafkaTopics {
    servers: String,
    properties: ClientProperties,
    group: String,
    /// The client for metadata and offset lookups. It needs no write permission.
    lookup: KafkaProducer,
    partitions: HashMap<String, u32>,
    reader: Option<Reader>,
    publisher: Publisher,
}

impl KafkaTopics {
    /// Creates a client for `servers` (`host:port[,host:port...]`), or for the properties'
    /// `bootstrap.servers` if `servers` is empty.
    ///
    /// # Errors
    ///
    /// The servers or a property are invalid.
    pub fn new(servers: impl Into<String>, properties: &ClientProperties) -> Result<Self, Error> {
        let servers = servers.into();
        Ok(Self {
            lookup: producer(&servers, properties).set("enable.idempotence", "false").build()?,
            publisher: Publisher::new(producer(&servers, properties)),
            servers,
            properties: properties.clone(),
            group: properties.group().unwrap_or("keylane-tools").to_owned(),
            partitions: HashMap::new(),
            reader: None,
        })
    }

    /// Sets the `group.id`. The group is never joined, nothing is committed, and it needs no ACL.
    /// Default: that of the properties, or `keylane-tools`.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    fn partition_count(&mut self, topic: &str) -> Result<u32, SourceError> {
        if let Some(count) = self.partitions.get(topic) {
            return Ok(*count);
        }
        let count = self.lookup.partition_count(topic, LOOKUP_TIMEOUT).ok_or_else(|| {
            SourceError::retryable(format!(
                "topic {topic:?}: no metadata within {LOOKUP_TIMEOUT:?}; check the servers and the \
                 security settings"
            ))
        })?;
        let failed =
            |code| fatal(format!("topic {topic:?}: {code}{}", acl::to_look_up(code, topic)));
        let count = count.map_err(failed)?;
        self.partitions.insert(topic.to_owned(), count);
        Ok(count)
    }

    /// Calls the `read` closure with the cached reader if that reader fits the request, and
    /// otherwise with a new reader.
    fn with_reader(
        &mut self,
        topic: &'static str,
        follows: bool,
        read: impl FnOnce(&mut Reader) -> Result<Fetch, SourceError>,
    ) -> Result<Fetch, SourceError> {
        let reader = self.reader.take().filter(|it| it.topic == topic && it.follows == follows);
        let mut reader = reader.map_or_else(|| self.open_reader(topic, follows), Ok)?;
        let fetch = read(&mut reader)?;
        self.reader = Some(reader);
        Ok(fetch)
    }

    fn group_offsets(&self, group: &str, queues: &[QueueId]) -> Result<GroupOffsets, SourceError> {
        let builder = KafkaSource::builder(&self.servers, group).properties(&self.properties);
        GroupOffsets::open(builder, queues)
    }

    fn open_reader(&mut self, topic: &'static str, follows: bool) -> Result<Reader, SourceError> {
        let partitions = (0..self.partition_count(topic)?).map(|index| (topic, index));
        let source = KafkaSource::builder(&self.servers, &self.group)
            .properties(&self.properties)
            // Keep the fetch wait short, because a fetch that waits at the end of one partition
            // delays the next partition. A reader that follows the end needs a longer wait, or it
            // would send 100 requests per second.
            .set("fetch.wait.max.ms", if follows { "250" } else { "10" })
            .assign(partitions)
            .without_committed_offsets()
            .build();
        let source = source.map_err(fatal)?;
        Ok(Reader { source, topic, follows, assigned: HashSet::new(), next: None })
    }
}

impl TopicClient for KafkaTopics {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        // Forget the cached partition count, because partitions may have been added.
        self.partitions.remove(topic);
        self.reader = None;
        let count = self.partition_count(topic)?;
        let range = |index| {
            let queue = QueueId::new(topic, index);
            let failed =
                |code| SourceError::retryable(format!("look up the offsets of {queue}: {code}"));
            let (begin, end) = self.lookup.watermarks(queue, LOOKUP_TIMEOUT).map_err(failed)?;
            let position = |offset| Position::from_i64(offset).ok_or_else(|| failed(Code::MISSING));
            Ok((queue, position(begin)?..position(end)?))
        };
        (0..count).map(range).collect()
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        self.with_reader(queue.topic(), false, |reader| reader.read(queue, from, TIMEOUT))
    }

    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError> {
        let count = self.partition_count(topic)?;
        self.reader = None;
        self.publisher.publish(topic, count, messages)
    }

    fn queue_ids(&mut self, topic: &str) -> Result<Vec<QueueId>, SourceError> {
        self.partitions.remove(topic);
        self.reader = None;
        Ok((0..self.partition_count(topic)?).map(|index| QueueId::new(topic, index)).collect())
    }

    fn follow(
        &mut self,
        queue: QueueId,
        from: Position,
        wait: Duration,
    ) -> Result<Fetch, SourceError> {
        self.with_reader(queue.topic(), true, |reader| reader.read(queue, from, wait))
    }

    fn locate(&mut self, queue: QueueId, to: SeekTo) -> Result<Position, SourceError> {
        let failed = |code| SourceError::retryable(format!("look up an offset of {queue}: {code}"));
        let offset = self.lookup.locate(queue, to, LOOKUP_TIMEOUT).map_err(failed)?;
        Position::from_i64(offset).ok_or_else(|| failed(Code::MISSING))
    }

    fn committed(
        &mut self,
        group: &str,
        queues: &[QueueId],
    ) -> Result<Vec<Option<Watermark>>, SourceError> {
        if queues.is_empty() {
            return Ok(Vec::new());
        }
        let offsets = self.group_offsets(group, queues)?;
        Ok(queues.iter().map(|queue| offsets.committed(*queue)).collect())
    }

    fn commit(&mut self, group: &str, offsets: &[(QueueId, Watermark)]) -> Result<(), SourceError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let queues: Vec<_> = offsets.iter().map(|(queue, _)| *queue).collect();
        self.group_offsets(group, &queues)?.commit(offsets)
    }

    fn members(&mut self, group: &str, queue: QueueId) -> Result<Vec<String>, SourceError> {
        let builder = KafkaSource::builder(&self.servers, group).properties(&self.properties);
        crate::inspect::members(&builder.assign([(queue.topic(), queue.index())]), LOOKUP_TIMEOUT)
    }

    fn reading_groups(&mut self, topic: &str) -> Result<Vec<String>, SourceError> {
        let partitions = 0..self.partition_count(topic)?;
        self.readers(&Vec::from_iter(partitions.map(|index| QueueId::new(topic, index))))
    }

    fn topic_setting(&mut self, topic: &str, name: &str) -> Result<Option<String>, SourceError> {
        self.lookup.topic_setting(topic, name, LOOKUP_TIMEOUT).map(Some).map_err(|code| {
            let acl = acl::to_describe_topic_configs(code, topic);
            SourceError::retryable(format!("read {name} of topic {topic:?}: {code}{acl}"))
        })
    }
}

/// A source that is assigned all partitions of a topic, and fetches from one partition at a time.
struct Reader {
    source: KafkaSource,
    topic: &'static str,
    /// Whether the reader follows the partition's end, so that a read without messages is not an
    /// error.
    follows: bool,
    assigned: HashSet<QueueId>,
    /// The partition and position at which reading continues without a seek.
    next: Option<(QueueId, Position)>,
}

impl Reader {
    fn read(
        &mut self,
        queue: QueueId,
        from: Position,
        wait: Duration,
    ) -> Result<Fetch, SourceError> {
        let mut fetch = Fetch::new(queue, Vec::new(), from, EndOffset::Unknown);
        let (start, mut events, mut last_error) = (Instant::now(), Vec::new(), None);
        while fetch.position <= from {
            if start.elapsed() > wait {
                return if self.follows {
                    Ok(fetch)
                } else {
                    Err(self.timed_out(&fetch, last_error))
                };
            }
            if self.assigned.contains(&queue) && self.next != Some((queue, from)) {
                if let Some((previous, _)) = self.next.replace((queue, from)) {
                    self.source.pause(previous);
                }
                self.source.seek(queue, SeekTo::Position(from));
                self.source.resume(queue);
            }
            let polled =
                self.source.poll(LIMITS, wait.saturating_sub(start.elapsed()), &mut events);
            let handled = events.drain(..).map(|event| self.handle(event, &mut fetch));
            for error in handled.chain([polled]).filter_map(Result::err) {
                if error.is_fatal() {
                    return Err(error);
                }
                last_error = Some(error);
            }
        }
        Ok(fetch)
    }

    fn handle(&mut self, event: SourceEvent, fetch: &mut Fetch) -> Result<(), SourceError> {
        match event {
            SourceEvent::Assigned { queue, .. } => _ = self.assigned.insert(queue),
            _ if event.queue() != fetch.queue => {}
            SourceEvent::Fetched(more) if more.position > fetch.position => {
                let from = fetch.position;
                let is_new = |message: &Message| Position::from(message.offset()) >= from;
                fetch.messages.extend(more.messages.into_iter().filter(is_new));
                (fetch.position, fetch.end) = (more.position, more.end);
                self.next = Some((fetch.queue, fetch.position));
            }
            SourceEvent::Reset { cause: ResetCause::OutOfRange { begin, .. }, .. }
                if begin > fetch.position =>
            {
                (fetch.position, self.next) = (begin, None);
            }
            SourceEvent::Reset { queue, cause, .. } => {
                return Err(fatal(format!("{queue} changed while it was read: {cause:?}")));
            }
            SourceEvent::QueueError { error, .. } if acl::is_named_by(&error) => {
                return Err(fatal(error));
            }
            SourceEvent::QueueError { error, .. }
            | SourceEvent::QueueStatus { problem: Some(error), .. } => return Err(error),
            _ => {}
        }
        Ok(())
    }

    fn timed_out(&self, fetch: &Fetch, last_error: Option<SourceError>) -> SourceError {
        let Fetch { queue, position, .. } = fetch;
        let text = format!("read {queue} at offset {position}: timed out after {TIMEOUT:?}");
        match (self.source.status(), last_error) {
            (SourceStatus::Trouble(cause), _) | (_, Some(cause)) => {
                SourceError::retryable(text).caused_by(cause)
            }
            _ => SourceError::retryable(text),
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // Ignore errors: this source has no commits and no group membership.
        _ = self.source.close(Duration::from_secs(5), &mut Vec::new());
    }
}

fn producer(servers: &str, properties: &ClientProperties) -> KafkaProducerBuilder {
    KafkaProducer::builder(servers).properties(properties).set("allow.auto.create.topics", "false")
}

fn fatal(error: impl fmt::Display) -> SourceError {
    SourceError::fatal(error.to_string())
}

impl fmt::Debug for KafkaTopics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaTopics").field("servers", &self.servers).finish_non_exhaustive()
    }
}
