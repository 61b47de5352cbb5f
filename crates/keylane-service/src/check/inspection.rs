//! The part of the check that needs the broker.
//!
//! Broker clients can block for longer than the check may take. So they run on threads that report
//! each finding immediately, and the check returns the findings collected by its deadline. A topic
//! that has no result by then is reported as inconclusive, which fails the check.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, OnceLock};
use std::thread::Builder;
use std::time::{Duration, Instant};

use keylane::StartFrom;
use keylane::source::DefaultOrder;
use keylane::source::TopicClient;
use parking_lot::Mutex;

use super::reader::Reader;
use super::rehearsal::Rehearsal;
use super::{start, threads};
use crate::finding::Finding;
use crate::intake::Verify;
use crate::keys::Watches;
use crate::plan::EnginePlan;
use crate::route::RoutePlans;
use crate::source::{Broker, Subscription};
use crate::state::plan::StatePlan;

mod topic;

/// The deadlines of the steps, from the start of the check.
const PROBE_DEADLINE: Duration = Duration::from_secs(6);
const SAMPLE_DEADLINE: Duration = Duration::from_secs(8);
const FINAL_DEADLINE: Duration = Duration::from_secs(9);
const CLOSED: Duration = Duration::from_millis(9_500);
/// The maximum number of readers among which the topics are divided. Each has its own connections.
const READERS_MAX: usize = 16;

pub(super) struct Inspection {
    broker: Arc<dyn Broker>,
    state: Mutex<StatePlan>,
    subscription: Subscription,
    /// The subscribed topics, set once the subscription's patterns are expanded.
    topics: Arc<OnceLock<Vec<String>>>,
    start_from: StartFrom,
    routes: RoutePlans,
    watches: Arc<Watches>,
    verify: Verify,
    /// The predicate of `newest_per_key`, or `None` if that setting is off.
    is_state: Option<Arc<crate::plan::States>>,
    rehearsal: Option<Arc<dyn Rehearsal>>,
    /// Whether the forwarder would post payloads undecoded only because `payload_format` is not
    /// set.
    is_raw_by_default: bool,
    /// The source's default order. It applies unless a setting selects the routing key.
    default_order: Option<Arc<dyn DefaultOrder>>,
    concurrency: usize,
    start: Instant,
}

/// A step of the check. Steps run in parallel, and their findings are shown in this order. The
/// `usize` is the index of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Login,
    OwnTopics,
    #[cfg(feature = "kafka")]
    Group,
    Start(usize),
    Sample(usize),
}

type Reports = Sender<(Step, Vec<Finding>)>;

impl Inspection {
    pub(super) fn new(
        broker: Arc<dyn Broker>,
        plan: EnginePlan,
        verify: Verify,
        rehearsal: Option<Arc<dyn Rehearsal>>,
        start: Instant,
    ) -> Self {
        let EnginePlan {
            settings, state, subscription, routes, watches, workers, is_state, ..
        } = plan;
        Self {
            is_raw_by_default: rehearsal.is_some()
                && watches.common().keys().routing.registry.is_none()
                && settings.layer("payload_format").is_none(),
            start_from: settings.get("start_from").ok().flatten().unwrap_or_default(),
            concurrency: settings.get("concurrency_limit").ok().flatten().unwrap_or(workers),
            default_order: broker.default_order(),
            topics: Arc::default(),
            state: Mutex::new(state),
            broker,
            subscription,
            routes,
            watches,
            verify,
            is_state,
            rehearsal,
            start,
        }
    }

    pub(super) fn run_until_deadline(self) -> Vec<Finding> {
        let (name, deadline) = (self.broker.name(), self.start + FINAL_DEADLINE);
        let (topics, closed) = (Arc::clone(&self.topics), self.start + CLOSED);
        let (sender, receiver) = mpsc::channel();
        let inspector = match thread().spawn(move || self.run(&sender)) {
            Ok(inspector) => inspector,
            Err(error) => {
                return vec![Finding::fault("source", error, "allow the process another thread")];
            }
        };
        let next =
            || receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        let mut reports: Vec<_> = std::iter::from_fn(next).collect();
        threads::join(inspector, closed);
        reports.sort_by_key(|(step, _)| *step);
        let finished: BTreeSet<_> = reports.iter().map(|(step, _)| *step).collect();
        let mut findings: Vec<_> = reports.into_iter().flat_map(|(_, found)| found).collect();
        let fix = "repeat the check; if this persists, look at the broker and its address";
        if !finished.contains(&Step::Login) {
            return vec![Finding::fault("login", format!("{name} did not respond in time"), fix)];
        }
        if !finished.contains(&Step::OwnTopics) && !findings.iter().any(Finding::blocks_all) {
            let what = "the state, output and dead-letter topics were not checked in time";
            findings.push(Finding::warning("topic", what, fix));
        }
        for (index, topic) in topics.get().into_iter().flatten().enumerate() {
            if !finished.contains(&Step::Sample(index))
                && !findings.iter().any(|it| it.blocks(topic))
            {
                findings.push(inconclusive(topic, &"the sample was not read in time"));
            }
        }
        findings
    }

    /// Runs all steps. Send errors are ignored: they mean that the check has returned at its
    /// deadline.
    fn run(&self, reports: &Reports) {
        let (topics, mut probed) =
            self.broker.expand(&self.subscription, self.start + PROBE_DEADLINE);
        let topics = self.topics.get_or_init(|| topics);
        if !probed.iter().any(Finding::blocks_all) {
            probed.extend(self.broker.probe(topics, self.start + PROBE_DEADLINE));
        }
        _ = reports.send((Step::Login, probed.clone()));
        if probed.iter().any(Finding::blocks_all) {
            return;
        }
        let topics = topics.iter().enumerate();
        let open: Vec<_> =
            topics.filter(|(_, it)| !probed.iter().any(|found| found.blocks(it))).collect();
        let batches = open.chunks(open.len().div_ceil(READERS_MAX).max(1));
        let sample = |batch: &[(usize, &String)]| match Reader::open(
            &*self.broker,
            self.start + SAMPLE_DEADLINE,
        ) {
            Ok(mut reader) => self.inspect(&mut reader, batch, reports),
            Err(error) => {
                for (index, topic) in batch {
                    _ = reports.send((Step::Sample(*index), vec![inconclusive(topic, &error)]));
                }
            }
        };
        let own_topics = || _ = reports.send((Step::OwnTopics, self.probe_own_topics()));
        // The embedded log can be open only once at a time, so run the steps sequentially.
        if self.broker.name().kind == "log" {
            own_topics();
            return batches.for_each(sample);
        }
        // If a thread cannot be spawned, its step is reported as unfinished.
        std::thread::scope(|scope| {
            batches.for_each(|batch| _ = thread().spawn_scoped(scope, move || sample(batch)));
            #[cfg(feature = "kafka")]
            drop(thread().spawn_scoped(scope, || {
                reports.send((Step::Group, Vec::from_iter(self.probe_group())))
            }));
            own_topics();
        });
    }

    /// Checks the state, output and dead-letter topics. Write permission is not checked, because
    /// that would require a write.
    fn probe_own_topics(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.state.lock().probe());
        if let Some(rehearsal) = &self.rehearsal
            && let Some(topic) = rehearsal.output_topic()
        {
            let client =
                self.broker.client().and_then(|mut it| Ok(it.queue_ids(topic).map(|_| it)?));
            findings.push(match client {
                Ok(mut client) => output_size(&mut *client, topic, rehearsal.output_bytes_max()),
                Err(error) => {
                    let fix = format!("create {topic}, and allow Write on it");
                    Finding::fault("outputs", format!("the output {error}"), fix)
                }
            });
        }
        for topic in self.subscription.letters.all() {
            if let Some(mut client) = self.kafka_client()
                && client.queue_ids(&topic.name).is_ok()
            {
                findings.extend(start::dead_letters(&mut *client, &topic.name));
            }
        }
        findings
    }

    /// Returns a client if the broker is Kafka, the only one whose topics can be compacted.
    fn kafka_client(&self) -> Option<Box<dyn TopicClient>> {
        (self.broker.name().kind == "kafka").then(|| self.broker.client().ok())?
    }

    /// Warns if the group's members use a different assignor. This is only a warning, because the
    /// broker reports just the assignor in use, and the members may support others.
    #[cfg(feature = "kafka")]
    fn probe_group(&self) -> Option<Finding> {
        let left = (self.start + SAMPLE_DEADLINE).saturating_duration_since(Instant::now());
        let theirs = keylane::kafka::inspect::foreign_assignor(&self.broker.kafka_member()?, left)?;
        Some(Finding::warning(
            "group",
            format!(
                "the group's members use the assignor {theirs}, so this one may be unable to join"
            ),
            format!("stop them first, or set the property partition.assignment.strategy={theirs}"),
        ))
    }
}

/// Checks that the output topic accepts the largest reply. An output that is too large would fail
/// every commit of its input partition.
fn output_size(client: &mut dyn TopicClient, topic: &str, bytes_max: Option<usize>) -> Finding {
    let limit = match client.topic_setting(topic, "max.message.bytes") {
        Ok(limit) => limit.and_then(|it| it.parse::<usize>().ok()),
        Err(error) => {
            return Finding::warning("outputs", error, "make sure that it exceeds reply_bytes_max");
        }
    };
    match limit.zip(bytes_max) {
        Some((limit, bytes_max)) if limit < bytes_max => Finding::fault(
            "outputs",
            format!(
                "the output topic {topic} takes {limit} bytes, and a reply may have {bytes_max}"
            ),
            "raise its max.message.bytes, or lower reply_bytes_max",
        ),
        _ => Finding::passed("outputs", format!("the output topic {topic} exists")),
    }
}

fn thread() -> Builder {
    Builder::new().name("keylane-check".to_owned())
}

fn inconclusive(topic: &str, why: &dyn std::fmt::Display) -> Finding {
    let fix =
        "repeat the check, with fewer topics or with a login that may look up offsets and read";
    Finding::fault("sample", format!("{topic}: the check is inconclusive: {why}"), fix)
}
