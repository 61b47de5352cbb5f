//! The consumer under test.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use keylane::{Consumer, Event, Outcome, StartFrom, listen};
use keylane_harness::faults::{HealthSample, Hook, Member, Proxy};
use keylane_kafka::{KafkaDeadLetters, KafkaProducer, KafkaSource, KafkaSourceBuilder};
use keylane_source::{Message, Output};
use parking_lot::Mutex;

use crate::topics::output_topic;

/// One call per interval is slow, so that faults meet running calls and out-of-order completions.
const SLOW_CALL: Duration = Duration::from_millis(400);
const SLOW_CALL_INTERVAL: Duration = Duration::from_millis(900);

/// How a consumer gets its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assignment {
    Assign,
    Eager,
    Cooperative,
    Kip848,
    StaticEager,
    StaticCooperative,
    StaticKip848,
}

/// The session timeout of brokers and of librdkafka, unless it is configured.
pub(crate) const DEFAULT_SESSION: Duration = Duration::from_secs(45);
pub(crate) const SHARDS: usize = 2;

impl Assignment {
    fn is_classic(self) -> bool {
        !matches!(self, Self::Kip848 | Self::StaticKip848)
    }

    pub(crate) fn heartbeat(self) -> &'static str {
        if self.is_classic() { "Heartbeat" } else { "ConsumerGroupHeartbeat" }
    }

    /// Selects the protocol. With [`DEFAULT_SESSION`], no timeout is set.
    pub(crate) fn configure(
        self,
        mut source: KafkaSourceBuilder,
        session: Duration,
        broker_session: Duration,
        instance: &str,
    ) -> KafkaSourceBuilder {
        source = match self {
            Self::Kip848 | Self::StaticKip848 => source.set("group.protocol", "consumer"),
            Self::Cooperative | Self::StaticCooperative => {
                source.set("partition.assignment.strategy", "cooperative-sticky")
            }
            _ => source.set("partition.assignment.strategy", "range"),
        };
        if matches!(self, Self::StaticEager | Self::StaticCooperative | Self::StaticKip848) {
            source = source.set("group.instance.id", instance);
        }
        let millis = |time: Duration| time.as_millis().to_string();
        let short = source.clone().set("max.poll.interval.ms", millis(session * 3 / 2));
        match session {
            DEFAULT_SESSION => source,
            _ if self.is_classic() => short
                .set("session.timeout.ms", millis(session))
                .set("heartbeat.interval.ms", millis(session / 10)),
            _ => short.broker_session_timeout(broker_session),
        }
    }
}

pub(crate) fn servers_of(proxy: &Proxy) -> String {
    proxy.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// What the listener does with each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    Plain(Assignment),
    /// Copies it to the group's output topic, exactly once.
    Outputs(Assignment),
    /// Like `Outputs`, but pads the first outputs so that they need several transactions.
    LargeOutputs(Assignment),
    /// Fails it, so that it is dead-lettered to the group's output topic.
    DeadLetters(Assignment),
}

impl Setup {
    pub(crate) fn assignment(self) -> Assignment {
        let (Self::Plain(it) | Self::Outputs(it) | Self::LargeOutputs(it) | Self::DeadLetters(it)) =
            self;
        it
    }
}

pub(crate) struct Options<'a> {
    pub(crate) setup: Setup,
    pub(crate) servers: &'a str,
    pub(crate) group: &'a str,
    pub(crate) topics: &'a [&'a str],
    /// How many partitions of each topic a fixed assignment has.
    pub(crate) partitions: u32,
    pub(crate) member: u32,
    /// Identifies a static member, and stays the same across restarts.
    pub(crate) instance: u32,
    pub(crate) from: StartFrom,
    pub(crate) session: Duration,
    /// The session timeout of KIP-848 groups.
    pub(crate) broker_session: Duration,
    /// The maximum number of messages in a call, which passes the lease check as a whole. `None`
    /// selects the default.
    pub(crate) batch_max: Option<usize>,
    /// The commit interval. `None` selects the default.
    pub(crate) commit_interval: Option<Duration>,
    /// Whether to print the events that explain a redelivery.
    pub(crate) logs_handovers: bool,
    /// Properties for both the consumer and its producer.
    pub(crate) properties: &'a [(&'a str, &'a str)],
}

impl Options<'_> {
    /// Starts a consumer whose listener reports each call's epoch, message and start time.
    pub(crate) fn start(
        &self,
        report: impl Fn(u64, &Message, SystemTime) + Send + Sync + 'static,
    ) -> Running {
        let (setup, topic) = (self.setup, output_topic(self.group));
        let (mut source, mut producer) = (self.source(), KafkaProducer::builder(self.servers));
        for (name, value) in self.properties {
            (source, producer) = (source.set(*name, *value), producer.set(*name, *value));
        }
        if let Setup::LargeOutputs(_) | Setup::DeadLetters(_) = setup {
            // librdkafka pipelines a partition's batches only if they have few messages.
            producer = producer.set("batch.num.messages", "1");
        }
        if let Setup::Outputs(Assignment::Cooperative) = setup {
            // Recovery must not depend on a connection that happens to close.
            producer = producer.set("connections.max.idle.ms", "0");
        }
        if let Setup::Outputs(_) | Setup::LargeOutputs(_) = setup {
            source = source.outputs(producer.clone(), ""); // The id is generated.
        }
        let mut builder =
            Consumer::builder(source.build().unwrap()).shards(SHARDS).start_from(self.from);
        if let Some(batch_max) = self.batch_max {
            builder = builder.batch_max(batch_max);
        }
        if let Some(interval) = self.commit_interval {
            builder = builder.commit_interval(interval);
        }
        if let Setup::DeadLetters(_) = setup {
            let sink = KafkaDeadLetters::new(producer.build().unwrap(), &topic);
            builder = builder.dead_letters(sink);
        }
        let next_slow_call = Mutex::new(Some(Instant::now()));
        let listener = listen::each(move |message: &Message, context| {
            let began = SystemTime::now();
            if next_slow_call.lock().take_if(|at| *at <= Instant::now()).is_some() {
                *next_slow_call.lock() = Some(Instant::now() + SLOW_CALL_INTERVAL);
                std::thread::sleep(SLOW_CALL);
            }
            report(context.epoch(), message, began);
            match setup {
                Setup::Plain(_) => Ok(Outcome::Done),
                Setup::DeadLetters(_) => Ok(Outcome::DeadLetter("rejected by the listener".into())),
                Setup::Outputs(_) | Setup::LargeOutputs(_) => {
                    let output = Output::to(&*topic).with_key(message.key_bytes().unwrap().clone());
                    let mut payload = message.payload().unwrap().to_vec();
                    if matches!(setup, Setup::LargeOutputs(_)) && message.offset().get() < 20 {
                        payload.extend(b" ".repeat(150_000));
                    }
                    Ok(Outcome::DoneWith(vec![output.with_payload(payload)]))
                }
            }
        });
        let on_revoke = Arc::<Mutex<Option<Hook>>>::default();
        let hook = Arc::clone(&on_revoke);
        let (name, started) = (format!("{} member {}", self.group, self.member), Instant::now());
        let logs_handovers = self.logs_handovers;
        let builder = builder.observer(move |event: &Event| {
            if logs_handovers && can_cause_redelivery(event) {
                println!("{name} after {:.1?}: {event}", started.elapsed());
            }
            if let Some(hook) = hook.lock().take_if(|_| matches!(event, Event::Revoking { .. })) {
                hook();
            }
        });
        Running { consumer: builder.start(listener).unwrap(), on_revoke }
    }

    fn source(&self) -> KafkaSourceBuilder {
        let source = KafkaSource::builder(self.servers, self.group).set("fetch.wait.max.ms", "500");
        let (assignment, instance) =
            (self.setup.assignment(), format!("instance-{}", self.instance));
        let source = assignment.configure(source, self.session, self.broker_session, &instance);
        let topics = self.topics.iter().copied();
        match assignment {
            Assignment::Assign => source
                .assign(topics.flat_map(|topic| (0..self.partitions).map(move |it| (topic, it)))),
            _ => source.subscribe(topics),
        }
    }
}

fn can_cause_redelivery(event: &Event) -> bool {
    match event {
        Event::Revoked { watermark, committed, .. } => watermark != committed,
        _ => matches!(event, Event::CommitFailed { .. } | Event::Lost { .. }),
    }
}

pub(crate) struct Running {
    pub(crate) consumer: Consumer,
    on_revoke: Arc<Mutex<Option<Hook>>>,
}

impl Member for Running {
    fn health(&self) -> HealthSample {
        let mut health = self.consumer.health();
        // A slow handover is an effect of the fault, and health must name the cause.
        health.problems.retain(|problem| problem.kind != keylane::ProblemKind::Handover);
        HealthSample::new(
            health.live && health.ready,
            self.consumer.metrics().queues.iter().map(|queue| queue.queue),
            health.problems.into_iter().map(|problem| (problem.queue, problem.what)),
        )
    }

    fn on_next_revoke(&self, hook: Hook) {
        *self.on_revoke.lock() = Some(hook);
    }

    fn stop(self, timeout: Duration) {
        // A stop during a fault may report an error; the ledger checks the consequences.
        _ = self.consumer.stop(timeout);
    }
}
