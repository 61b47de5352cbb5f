//! Opens the embedded log from the `[log]` settings.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use keylane::log::{Fsync, Log, LogDeadLetters, Options, Retention};
use keylane::source::{Source, SourceEvent, TopicClient};
use keylane::{BoxError, Position, QueueId};

use super::{Broker, LetterTopics, Observed, Opened, Sink, SourceName, Subscription};
use crate::finding::Finding;
use crate::settings::Time;
use crate::{Error, Settings};

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Table {
    folder: Option<PathBuf>,
    partitions: Option<u32>,
    fsync: Option<String>,
    retention: Option<RetentionName>,
    existing_only: bool,
    repair: bool,
    upgrade: Option<bool>,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "snake_case")]
enum RetentionName {
    Keep,
    Consumed,
}

impl Table {
    fn options(&self, settings: &Settings) -> Result<Options, Error> {
        let name = self.fsync.as_ref().map(|text| text.to_ascii_lowercase().replace('-', "_"));
        let fsync = match name.as_deref() {
            _ if settings.is_off("log.fsync") => Fsync::Never,
            None => Fsync::default(),
            Some("every_batch") => Fsync::EveryBatch,
            Some("never") => Fsync::Never,
            Some(_) => match Time::try_from(self.fsync.clone().unwrap_or_default()) {
                Ok(Time(interval)) => Fsync::Interval(interval),
                Err(error) => {
                    return Err(
                        settings.invalid("log.fsync", format!("{error}, every_batch or never"))
                    );
                }
            },
        };
        let retention = match self.retention {
            None => Retention::default(),
            Some(RetentionName::Keep) => Retention::Keep,
            Some(RetentionName::Consumed) => Retention::Consumed,
        };
        let options = Options::new().fsync(fsync).retention(retention).repair(self.repair);
        let options = options.existing_only(self.existing_only);
        Ok(self.upgrade.into_iter().fold(options, Options::upgrade))
    }
}

pub(super) struct Embedded {
    folder: PathBuf,
    options: Options,
    is_existing_only: bool,
    partitions: u32,
    topics: Vec<String>,
    group: String,
    letters: LetterTopics,
    /// The open log. The reference is weak so that the folder is unlocked as soon as the consumer
    /// drops its source.
    opened: OnceLock<Weak<Log>>,
}

impl Embedded {
    pub(super) fn read(
        subscription: &Subscription,
        settings: &mut Settings,
    ) -> Result<Self, Error> {
        subscription.require_topic(settings)?;
        let table: Table = settings.take("log")?.unwrap_or_default();
        let group = subscription.group(settings)?;
        Ok(Self {
            options: table.options(settings)?,
            folder: table.folder.unwrap_or_else(|| "keylane-data".into()),
            is_existing_only: table.existing_only,
            partitions: table.partitions.unwrap_or(4),
            topics: subscription.topics.clone(),
            group,
            letters: subscription.letters.clone(),
            opened: OnceLock::new(),
        })
    }

    fn open_log(&self) -> Result<Opened, keylane::log::Error> {
        let log = Arc::new(self.options.open(&self.folder)?);
        let create = |topic: &str, partitions| match log.create_topic(topic, partitions) {
            Err(error) if error.is_already_exists() => Ok(()),
            created => created,
        };
        for topic in &self.topics {
            create(topic, self.partitions)?;
        }
        let sink = self.letters.open(|topic| {
            create(topic, 1)?;
            log.producer(topic).map(|producer| Sink(Box::new(LogDeadLetters::new(producer))))
        })?;
        let source: Box<dyn Source> = match &self.topics[..] {
            [topic] => Box::new(log.source(topic, &self.group)?),
            topics => Box::new(log.topics_source(topics, &self.group)?),
        };
        self.opened.get_or_init(|| Arc::downgrade(&log));
        let keep_open = move |_: &SourceEvent| _ = &log;
        Ok((Box::new(Observed::new(source, keep_open)), sink))
    }

    /// Returns why the topic cannot be sampled, if it cannot.
    fn probe_topic(&self, topic: &str) -> Option<Finding> {
        let fix = "to read a broker, set kafka.servers or rocketmq.servers; otherwise correct \
                   log.folder and topic, or fill the log with `keylane log append`";
        let created =
            |what| Finding::warning("topic", format!("{what}; it would be created empty"), fix);
        let finding = match self.inspect().map(|log| log.topic(topic)) {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => created(error.to_string()),
            Err(error) if error.is_not_found() && !self.is_existing_only => {
                created(format!("the {} does not exist", self.name()))
            }
            Err(error) => {
                let fix = "stop the process that has the log open, or correct log.folder";
                Finding::fault("source", error, fix)
            }
        };
        Some(finding.blocking(topic))
    }

    /// Opens the log without creating, repairing or migrating it.
    fn inspect(&self) -> Result<Log, keylane::log::Error> {
        Options::new().existing_only(true).upgrade(false).open(&self.folder)
    }
}

impl Broker for Embedded {
    fn name(&self) -> SourceName {
        SourceName { kind: "log", address: self.folder.display().to_string() }
    }

    fn open(&self, _: &Settings) -> Result<Opened, Error> {
        let operation = || format!("open the log {}", self.folder.display());
        self.open_log().map_err(|error| Error::start(operation(), error))
    }

    fn probe(&self, topics: &[String], _deadline: Instant) -> Vec<Finding> {
        let mut findings: Vec<_> =
            topics.iter().filter_map(|topic| self.probe_topic(topic)).collect();
        if findings.is_empty() {
            findings.push(Finding::passed("source", format!("{} can be opened", self.name())));
        }
        findings
    }

    fn client(&self) -> Result<Box<dyn TopicClient>, BoxError> {
        Ok(Box::new(self.inspect()?))
    }

    fn locate(&self, queue: QueueId, timestamp_ms: Option<i64>) -> Result<Position, BoxError> {
        let log = self.opened.get().and_then(Weak::upgrade).ok_or("the log is closed")?;
        if let Some(timestamp_ms) = timestamp_ms {
            return Ok(log.position_at(queue, timestamp_ms)?);
        }
        let mut queues = Log::clone(&log).queues(queue.topic())?.into_iter();
        Ok(queues.find(|(it, _)| *it == queue).ok_or("the log has no such partition")?.1.start)
    }
}
