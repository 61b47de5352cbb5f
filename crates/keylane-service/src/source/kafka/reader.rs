//! Reads single partitions with the consumer's own properties, without joining its group.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane::kafka::KafkaSource;
use keylane::kafka::inspect::Inspector;
use keylane::source::{Committed, FetchLimits, Source, SourceError, SourceEvent, SourceStatus};
use keylane::{BoxError, Position, QueueId, SeekTo};

use super::Kafka;
use crate::finding::Finding;
use crate::source::{Broker, Subscription};

const POLL: Duration = Duration::from_millis(50);
const LIMITS: FetchLimits = FetchLimits::new(1, 1);
/// The timeout of an offset lookup. It leaves time for the rest of the admin request.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(7);

/// The result of reading one partition.
enum Reached {
    At(Position),
    Unreadable(SourceError),
    /// The group's committed offset cannot be read.
    NoGroup(SourceError),
}

struct Reader {
    source: KafkaSource,
    reached: BTreeMap<QueueId, Reached>,
    /// The latest error that affected the whole source rather than one partition.
    source_error: Option<SourceError>,
}

impl Reader {
    /// Seeks in each partition, and waits for the first fetch or error of each.
    fn read(
        kafka: &Kafka,
        queues: &[QueueId],
        to: SeekTo,
        deadline: Instant,
    ) -> Result<Self, BoxError> {
        let builder = kafka.consumer.clone().set("allow.auto.create.topics", "false");
        let source = builder.assign(queues.iter().map(|it| (it.topic(), it.index()))).build()?;
        let mut reader = Self { source, reached: BTreeMap::new(), source_error: None };
        let mut events = Vec::new();
        while reader.reached.len() < queues.len() && Instant::now() < deadline {
            let polled = reader.source.poll(LIMITS, POLL, &mut events);
            events.drain(..).for_each(|event| reader.handle(event, to));
            match (polled, reader.source.status()) {
                (Err(error), _) if error.is_fatal() => return Err(error.into()),
                (_, SourceStatus::Trouble(error)) | (Err(error), _) => {
                    reader.source_error = Some(error)
                }
                _ => {}
            }
        }
        Ok(reader)
    }

    fn handle(&mut self, event: SourceEvent, to: SeekTo) {
        let queue = event.queue();
        let reached = match event {
            SourceEvent::Assigned { committed: Committed::Failed(error), .. } => {
                Reached::NoGroup(error)
            }
            SourceEvent::Assigned { .. } => return self.source.seek(queue, to),
            SourceEvent::Fetched(fetch) => {
                Reached::At(fetch.messages.first().map_or(fetch.position, |it| it.offset().into()))
            }
            SourceEvent::QueueError { error, .. }
            | SourceEvent::QueueStatus { problem: Some(error), .. } => Reached::Unreadable(error),
            _ => return,
        };
        self.reached.entry(queue).or_insert(reached);
    }

    fn timeout_reason(&self) -> String {
        self.source_error.as_ref().map_or("no response in time".to_owned(), ToString::to_string)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The reader has no commits or group membership, so a failure to close is harmless.
        _ = self.source.close(Duration::from_millis(200), &mut Vec::new());
    }
}

pub(super) fn locate(
    kafka: &Kafka,
    queue: QueueId,
    timestamp_ms: Option<i64>,
) -> Result<Position, BoxError> {
    let to = timestamp_ms.map_or(SeekTo::Earliest, SeekTo::TimestampMs);
    let mut reader = Reader::read(kafka, &[queue], to, Instant::now() + LOCATE_TIMEOUT)?;
    match reader.reached.remove(&queue) {
        Some(Reached::At(position)) => Ok(position),
        Some(Reached::Unreadable(error) | Reached::NoGroup(error)) => Err(error.into()),
        None => Err(reader.timeout_reason().into()),
    }
}

pub(super) fn expand(
    kafka: &Kafka,
    subscription: &Subscription,
    deadline: Instant,
) -> (Vec<String>, Vec<Finding>) {
    let (patterns, mut topics): (Vec<_>, Vec<_>) =
        subscription.topics.iter().cloned().partition(|it| it.starts_with('^'));
    let mut findings = Vec::new();
    for pattern in patterns {
        let inspector = Inspector::new(kafka.member(), deadline);
        let mut matching = match inspector.and_then(|mut it| it.matching(&pattern)) {
            Ok(Some(matching)) => matching,
            Ok(None) => {
                let what = format!("the check is inconclusive: it cannot evaluate {pattern}");
                let fix = "correct the pattern, or check with a list of its topics instead";
                findings.push(Finding::fault("sample", what, fix));
                continue;
            }
            Err(error) => return (topics, no_login(kafka, error)),
        };
        matching.retain(|topic| subscription.excluded().all(|own| own != topic));
        findings.push(match matching.is_empty() {
            true => Finding::warning(
                "topic",
                format!("no topic matches {pattern}"),
                "correct the pattern and allow Read on its topics, unless they are created later",
            ),
            false => Finding::passed("topic", format!("{pattern} matches {}", matching.join(", "))),
        });
        matching.retain(|topic| !topics.contains(topic));
        topics.extend(matching);
    }
    (topics, findings)
}

pub(super) fn probe(kafka: &Kafka, topics: &[String], deadline: Instant) -> Vec<Finding> {
    // The clients are built only to validate their settings. No transactional producer is built,
    // because it would fence the running one.
    let has_producer = !kafka.letter_topics.is_empty() || kafka.transactional_id.is_some();
    let producer = has_producer.then(|| kafka.producer.clone().build()).transpose();
    if let Some(error) = producer.err().or_else(|| kafka.member().build().err()) {
        return vec![
            Finding::fault("settings", error, "correct the settings in [kafka]").blocking_all(),
        ];
    }
    let mut findings = Vec::new();
    let queues: Vec<_> = topics.iter().map(|topic| QueueId::new(topic, 0)).collect();
    if !queues.is_empty() {
        findings.extend(probe_topics(kafka, &queues, deadline));
    }
    if !findings.iter().any(Finding::blocks_all) {
        let letters = kafka.letter_topics.all().into_iter();
        findings.extend(letters.map(|topic| probe_dead_letters(kafka, &topic.name)));
    }
    findings
}

/// Checks that the dead-letter topic exists. Write permission cannot be checked without writing.
fn probe_dead_letters(kafka: &Kafka, topic: &str) -> Finding {
    match kafka.client().and_then(|mut client| Ok(client.queue_ids(topic)?)) {
        Ok(_) => Finding::passed("dead_letters", format!("the dead-letter topic {topic} exists")),
        Err(error) => {
            let fix = format!("create {topic} or correct dead_letter_topic, and allow Write on it");
            Finding::fault("dead_letters", format!("the dead-letter {error}"), fix)
        }
    }
}

fn no_login(kafka: &Kafka, error: impl std::fmt::Display) -> Vec<Finding> {
    let fix = "correct kafka.servers, and the security settings in kafka.properties or \
               kafka.properties_file";
    vec![
        Finding::fault("login", format!("Kafka at {}: {error}", kafka.servers), fix).blocking_all(),
    ]
}

fn probe_topics(kafka: &Kafka, queues: &[QueueId], deadline: Instant) -> Vec<Finding> {
    let reader = match Reader::read(kafka, queues, SeekTo::Latest, deadline) {
        Ok(reader) if reader.reached.is_empty() => return no_login(kafka, reader.timeout_reason()),
        Ok(reader) => reader,
        Err(error) => return no_login(kafka, error),
    };
    let group = &kafka.group;
    let finding = |queue: &QueueId| {
        let topic = queue.topic();
        let error = match reader.reached.get(queue) {
            Some(Reached::At(_)) => {
                return Finding::passed("permissions", format!("group {group} can read {topic}"));
            }
            Some(Reached::NoGroup(error)) => {
                let fix = format!(
                    "allow Read on the topic and on the group {group}, or wait until the group's \
                     coordinator is available"
                );
                return Finding::fault("permissions", format!("{topic}: {error}"), fix)
                    .blocking(topic);
            }
            Some(Reached::Unreadable(error)) => error.to_string(),
            None => reader.timeout_reason(),
        };
        let fix =
            format!("create or correct the topic, and allow Read on it and on the group {group}");
        Finding::fault("topic", format!("{topic}: {error}"), fix).blocking(topic)
    };
    let login = Finding::passed("login", format!("Kafka at {} accepts the login", kafka.servers));
    [login].into_iter().chain(queues.iter().map(finding)).collect()
}
