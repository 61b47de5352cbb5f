//! The check before the first message: settings, login, topics, and a sample of their messages.
//!
//! The broker's clients block for longer than the check may take. So a thread talks to the broker and
//! reports each finding at once, and the check returns what it has at the deadline.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use keylane::{BoxError, Message};

use crate::keys::KeyWatch;
use crate::launch::{Concurrency, Origin, Parts, Plan};
use crate::schema::{Frame, Part};
use crate::source::{Broker, Sink};
use crate::{Call, Error, Settings};
use rehearsal::{Fate, Fates, Rehearsal};
pub use report::Check;
pub(crate) use report::{Finding, Format};
use sample::Tally;

mod inert;
pub mod rehearsal;
mod report;
mod sample;

/// The deadlines of the steps, from the start of the check.
const PROBED: Duration = Duration::from_secs(6);
const SAMPLED: Duration = Duration::from_secs(8);
const FINISHED: Duration = Duration::from_secs(9);
/// The messages that are read of each topic.
const SAMPLE_MAX: u32 = 10_000;

/// Decodes a message, and drops the value.
pub(crate) type Verify = Box<dyn Fn(&Message) -> Result<(), BoxError> + Send + Sync>;

/// Reads the setting `check`.
pub(crate) fn requested(settings: &mut Settings) -> Result<Option<Format>, Error> {
    let Some(text) = settings.take_unclaimed::<String>("check")? else { return Ok(None) };
    match settings.get::<bool>("check") {
        Ok(is_on) => Ok((is_on == Some(true)).then_some(Format::Text)),
        Err(_) if text.eq_ignore_ascii_case("json") => Ok(Some(Format::Json)),
        Err(_) => Err(settings.invalid("check", "expected true, false or json")),
    }
}

pub(crate) fn run(parts: Parts, concurrency: Concurrency, verify: Verify) -> Check {
    run_with(parts, concurrency, verify, None)
}

fn run_with(
    parts: Parts,
    concurrency: Concurrency,
    verify: Verify,
    rehearsal: Option<Arc<dyn Rehearsal>>,
) -> Check {
    let start = Instant::now();
    let warning = |text: &String| Finding::warning("settings", text, "correct the variable");
    let mut findings: Vec<_> = parts.settings.warnings().iter().map(warning).collect();
    let plan = Plan::read(parts, concurrency).and_then(|mut plan| {
        let sink = plan.engine.has_sink.then(|| Sink(Box::new(inert::Inert)));
        plan.engine.builder(Box::new(inert::Inert), sink).map(|_| plan)
    });
    let Plan { origin, engine, .. } = match plan {
        Ok(plan) => plan,
        Err(error) => {
            findings.push(Finding::fault("settings", error, "correct that, and repeat the check"));
            return Check::new(None, findings);
        }
    };
    if !engine.has_sink {
        let what =
            "there is no dead-letter topic, so a failing or malformed message blocks its key";
        findings.push(Finding::warning("dead_letters", what, "set dead_letter_topic"));
    }
    let Origin::Settings(broker) = origin else {
        let what = "the program provides its own source, so only the settings were checked";
        findings.push(Finding::warning("source", what, "select the source in the settings"));
        return Check::new(None, findings);
    };
    let name = broker.name();
    let limit = engine.settings.get::<usize>("concurrency_limit").ok().flatten();
    let inspection = Inspection {
        broker,
        state: engine.state,
        topics: engine.subscription.topics,
        watch: engine.watch,
        verify,
        rehearsal,
        concurrency: limit.unwrap_or(engine.workers),
        start,
    };
    findings.extend(inspection.run_until_deadline());
    Check::new(Some(name), findings)
}

/// The part of the check that needs the broker.
struct Inspection {
    broker: Arc<dyn Broker>,
    state: crate::state::plan::StatePlan,
    topics: Vec<String>,
    watch: Arc<KeyWatch>,
    verify: Verify,
    rehearsal: Option<Arc<dyn Rehearsal>>,
    concurrency: usize,
    start: Instant,
}

/// What the inspection's thread reports.
enum Progress {
    Found(Finding),
    /// The thread only has its client left to close.
    Complete,
}

impl Inspection {
    fn run_until_deadline(self) -> Vec<Finding> {
        let (name, deadline) = (self.broker.name(), self.start + FINISHED);
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("keylane-check".to_owned());
        if let Err(error) = thread.spawn(move || self.run(&sender)) {
            return vec![Finding::fault("source", error, "allow the process another thread")];
        }
        let mut findings = Vec::new();
        let mut is_complete = false;
        let end = loop {
            match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Progress::Found(finding)) => findings.push(finding),
                Ok(Progress::Complete) => is_complete = true,
                Err(end) => break end,
            }
        };
        let fix = "repeat the check; if this persists, look at the broker and its address";
        match end {
            _ if is_complete => {}
            RecvTimeoutError::Timeout if !findings.is_empty() => {
                let what = "the sample was not read in time, so keys and payloads are not checked";
                findings.push(Finding::warning("sample", what, fix));
            }
            _ => findings.push(Finding::fault(
                "login",
                format!("{name} did not respond in time"),
                fix,
            )),
        }
        findings
    }

    fn run(&self, sender: &Sender<Progress>) {
        // The check may have returned at its deadline.
        let report = |finding| _ = sender.send(Progress::Found(finding));
        let probed = self.broker.probe(self.start + PROBED);
        let is_open = |topic: &&String| !probed.iter().any(|finding| finding.blocks(topic));
        let topics: Vec<_> = self.topics.iter().filter(is_open).collect();
        let is_reachable = !probed.iter().any(Finding::blocks_all);
        probed.into_iter().for_each(report);
        let output = self.rehearsal.as_deref().and_then(Rehearsal::output_topic);
        output.filter(|_| is_reachable).into_iter().for_each(|it| report(self.probe_output(it)));
        self.state.probe().into_iter().for_each(report);

        let mut client = None;
        for (index, topic) in topics.iter().enumerate() {
            // Each topic gets its share of the time that is left.
            let now = Instant::now();
            let left = (self.start + SAMPLED).saturating_duration_since(now);
            let deadline = now + left / u32::try_from(topics.len() - index).unwrap_or(u32::MAX);
            match client.get_or_insert_with(|| self.broker.client()) {
                Ok(client) => {
                    self.sample(&mut **client, topic, deadline).into_iter().for_each(report)
                }
                Err(error) => report(unsampled(topic, error)),
            }
        }
        _ = sender.send(Progress::Complete);
    }

    /// Whether the producer may write would show only by writing.
    fn probe_output(&self, topic: &str) -> Finding {
        match self.broker.client().and_then(|mut client| Ok(client.queues(topic)?)) {
            Ok(_) => Finding::passed("outputs", format!("the output topic {topic} exists")),
            Err(error) => {
                let fix = format!("create {topic}, and allow Write on it");
                Finding::fault("outputs", format!("the output {error}"), fix)
            }
        }
    }

    fn rehearse(&self, message: &Message) -> Option<Fate> {
        let (rehearsal, routing) = (self.rehearsal.as_ref()?, &self.watch.keys().routing);
        if routing.check(message).is_err() || (self.verify)(message).is_err() {
            return Some(Fate::Rejected("it is malformed".to_owned()));
        }
        let call = Call::new(()).with_message(message.clone());
        let mut call = call.with_key(routing.key(message).unwrap_or_default());
        if let Some(name) = routing.registry.as_ref().and_then(|it| it.type_name(message))
            && let Some(frame) = Frame::of(message, Part::Payload)
        {
            call = call.with_schema(frame.id.to_string(), name);
        }
        Some(rehearsal.fate(&routing.tenant(message).into_iter().fold(call, Call::with_tenant)))
    }

    fn sample(
        &self,
        client: &mut dyn keylane::source::TopicClient,
        topic: &str,
        deadline: Instant,
    ) -> Vec<Finding> {
        use std::ops::ControlFlow;

        let mut tally = Tally::new(topic, self.watch.keys(), &self.verify);
        let mut fates = Fates::default();
        let mut registry_error = None;
        let read = client.queues(topic).and_then(|queues| {
            let visit = |partition, message| {
                if let Some(registry) = &self.watch.keys().routing.registry
                    && let Err(error) = registry.fetch(&message)
                {
                    registry_error = Some(error);
                    return ControlFlow::Break(());
                }
                let fate = self.rehearse(&message);
                if fate != Some(Fate::Filtered) {
                    tally.add(partition, &message);
                }
                fate.into_iter().for_each(|fate| fates.add(fate));
                if Instant::now() < deadline {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            };
            keylane::source::analysis::read_sample(client, queues, SAMPLE_MAX, false, visit)
        });
        let mut findings = Vec::from_iter(read.err().map(|error| unsampled(topic, &error)));
        findings.extend(registry_error.map(|error| {
            let fix = "correct the settings in schema_registry";
            Finding::fault("schema_registry", format!("{topic}: {error}"), fix)
        }));
        findings.extend(fates.finding(topic));
        if findings.is_empty() || !tally.is_empty() {
            findings.extend(tally.findings(self.concurrency));
        }
        if self.broker.has_filter() {
            let why = "the sample includes messages that the filter excludes";
            findings = findings.into_iter().map(|finding| finding.in_doubt(why)).collect();
        }
        findings
    }
}

/// Sampling may need permissions that consuming does not, so this is no fault.
fn unsampled(topic: &str, error: &dyn std::fmt::Display) -> Finding {
    let what = format!("{topic}: the sample cannot be read: {error}");
    Finding::warning(
        "sample",
        what,
        "repeat the check with a login that may look up offsets and read",
    )
}
