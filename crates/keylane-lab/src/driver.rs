//! Runs a scenario: a list of steps over traffic and a listener.
//!
//! Each launcher gets a group of its own. All groups read the same topics, and take each step at the
//! same time, so that a busy machine affects them alike.

pub(crate) mod concurrency;
mod traffic;

use std::thread;
use std::time::{Duration, Instant};

use keylane_lab_member::{Call, FAIL, Listener, Program, RECOVER};
use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

use crate::brokers::{Brokers, Placement, Route, unique_name};
use crate::judge::{Evidence, Verdict, lost_outputs};
use crate::links::{Link, Relay};
use crate::members::{Client, Group, Launcher, Pace, Setup};
pub(crate) use traffic::{Keys, QUEUES, Stream, Traffic};

/// How long a group may finish no message, beyond its calls and its incidents, before its remaining
/// messages count as unfinished.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a broker keeps the queues of a killed member: RocketMQ's locks last 60 s.
const TAKEOVER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) name: String,
    pub(crate) traffic: Traffic,
    /// The members' listener, work and options. The driver fills in the broker, topics and group.
    pub(crate) program: Program,
    /// The round trip between the members and the brokers. If it is zero, there is no relay.
    pub(crate) distance: Duration,
    /// What happens after the first member has begun its first call.
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Lets this many seconds pass.
    Run(u64),
    /// Starts a member.
    Start,
    /// Sends SIGTERM to the oldest running member.
    Stop,
    /// Sends SIGKILL to the oldest running member.
    Kill,
    /// Sends the traffic's backlog again.
    Burst,
    /// Makes all calls of the running members fail.
    Fail,
    /// Ends `Fail`.
    Recover,
}

/// One launcher's group. The first failure ends its part in the scenario.
struct Contestant<'a> {
    group: Ended<Group<'a>>,
    relay: Option<Relay>,
}

impl Scenario {
    /// Returns a verdict for each launcher.
    pub(crate) fn run(
        &self,
        brokers: &dyn Brokers,
        launchers: &[&Launcher],
    ) -> Ended<Vec<Ended<Verdict>>> {
        self.run_on(brokers, &self.fill(brokers)?, launchers)
    }

    /// Creates the scenario's topics, and sends its backlog.
    pub(crate) fn fill<'a>(&self, brokers: &'a dyn Brokers) -> Ended<Stream<'a>> {
        Stream::create(brokers, self.traffic)
    }

    /// Like [`run`](Self::run), on topics that earlier runs may have read.
    pub(crate) fn run_on(
        &self,
        brokers: &dyn Brokers,
        stream: &Stream<'_>,
        launchers: &[&Launcher],
    ) -> Ended<Vec<Ended<Verdict>>> {
        let prepared = launchers.iter().map(|launcher| self.prepare(brokers, stream, launcher));
        let mut contestants = prepared.collect::<Ended<Vec<_>>>()?;
        for contestant in &mut contestants {
            contestant.take(Step::Start);
        }
        for contestant in &mut contestants {
            contestant.attempt(|group, _| group.until("the first call", Group::has_called));
        }
        stream.while_live(|| {
            for step in &self.steps {
                match step {
                    Step::Run(seconds) => thread::sleep(Duration::from_secs(*seconds)),
                    Step::Burst => stream.send_backlog()?,
                    _ => contestants.iter_mut().for_each(|contestant| contestant.take(*step)),
                }
            }
            Ok(())
        })?;
        Ok(concurrency::each(contestants, |Contestant { group, relay: _relay }| {
            self.finish(brokers, stream, group?)
        }))
    }

    fn prepare<'a>(
        &self,
        brokers: &dyn Brokers,
        stream: &Stream<'_>,
        launcher: &'a Launcher,
    ) -> Ended<Contestant<'a>> {
        let topics = stream.topics().names();
        let mut program = Program { topics, queues: QUEUES, ..self.program.clone() };
        if program.listener == Listener::Outputs {
            program.output_topic = unique_name("outputs");
            brokers.create_topic(&program.output_topic, 1, Placement::FirstBroker)?;
        }
        let mut relay = None;
        if !self.distance.is_zero() {
            let link = Link::unlimited(self.distance);
            let started = Relay::start(brokers.kind(), &brokers.servers(Route::Direct), &link);
            relay = Some(started.map_err(|error| Failure::other("start a relay", error))?);
        }
        let client = if brokers.kind() == Broker::Kafka { Client::Kafka } else { Client::Level };
        let name = format!("{}-{}", self.name, brokers.kind().name());
        let group = Group::new(launcher, brokers, Setup::new(name, client, program))?;
        Ok(Contestant { group: Ok(group), relay })
    }

    fn finish(
        &self,
        brokers: &dyn Brokers,
        stream: &Stream<'_>,
        mut group: Group<'_>,
    ) -> Ended<Verdict> {
        let takeover = if self.steps.contains(&Step::Kill) { TAKEOVER } else { Duration::ZERO };
        let patience = PATIENCE + takeover + 2 * self.program.work.call;
        group.wait_for(&stream.topics().ends(), patience)?;
        if group.wait_for_stops()? > 0 {
            return Err(Failure::Broken("a member's stop ended with an error".to_owned()));
        }
        let has_outputs = self.program.listener == Listener::Outputs;
        let outputs = has_outputs.then(|| read_outputs(brokers, &group, patience)).transpose()?;
        let calls = group.take_reports().into_iter().flat_map(|report| report.calls).collect();
        let sent_us = &stream.topics().sent_us();
        let poison_offset = self.program.work.poison_offset;
        Ok(Evidence { sent_us, poison_offset, calls, outputs }.judge())
    }
}

/// Returns the stored outputs once every successful call has one, or after the time `patience`. The
/// outputs that a killed member had not stored appear only when its successor repeats their calls.
fn read_outputs(brokers: &dyn Brokers, group: &Group<'_>, patience: Duration) -> Ended<Vec<Call>> {
    let start = Instant::now();
    loop {
        let stored = brokers.read(&group.program().output_topic)?;
        let outputs: Vec<_> = stored.iter().filter_map(|payload| Call::parse(payload)).collect();
        let calls: Vec<_> = group.reports().flat_map(|report| report.calls.clone()).collect();
        if lost_outputs(&calls, &outputs) == 0 || start.elapsed() > patience {
            return Ok(outputs);
        }
        thread::sleep(Duration::from_secs(2));
    }
}

impl Contestant<'_> {
    fn take(&mut self, step: Step) {
        self.attempt(|group, relay| {
            let oldest = || Failure::usage(format!("{step:?} needs a running member"));
            match step {
                Step::Start => match relay {
                    Some(relay) => _ = group.start_at(&relay.address(), Pace::OfCase)?,
                    None => _ = group.start(Pace::OfCase)?,
                },
                Step::Stop => group.begin_stop(group.oldest().ok_or_else(oldest)?)?,
                Step::Kill => group.kill(group.oldest().ok_or_else(oldest)?),
                Step::Fail => group.tell(FAIL),
                Step::Recover => group.tell(RECOVER),
                Step::Run(_) | Step::Burst => {}
            }
            Ok(())
        });
    }

    fn attempt(&mut self, action: impl FnOnce(&mut Group<'_>, Option<&Relay>) -> Ended) {
        if let Ok(group) = &mut self.group
            && let Err(failure) = action(group, self.relay.as_ref())
        {
            self.group = Err(failure);
        }
    }
}
