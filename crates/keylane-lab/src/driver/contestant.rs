//! One group of a scenario: its members, their relays, and what is known of its progress.

use std::thread;
use std::time::{Duration, Instant};

use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

use super::watch::Watch;
use super::{Goal, Links, Scenario, Step, Stream, Whom};
use crate::brokers::{Brokers, Commits, Placement, Route, unique_name};
use crate::judge::{
    Account, Evidence, Expect, HealthCheck, Sent, Verdict, is_healthy, is_required, without_outputs,
};
use crate::links::{Link, Relay};
use crate::members::{Client, Frozen, Group, Launcher, MemberId, Seat, Setup};
use crate::protocol::{Call, Listener, Locks, Program, now_us};

/// How long a group may finish no message, beyond its calls and its incidents, before its remaining
/// messages count as unfinished.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a broker keeps the queues of a killed member: RocketMQ's locks last 60 s.
const TAKEOVER: Duration = Duration::from_secs(60);

pub(super) struct Contestant<'a> {
    frozen: Vec<Frozen>,
    group: Group<'a>,
    /// The group's relay, or each member's.
    relays: Vec<Relay>,
    links: Links,
    brokers: &'a dyn Brokers,
    stream: &'a Stream<'a>,
    /// `None` unless the members are tuned.
    commits: Option<Commits<'a>>,
    watch: Watch,
}

/// Where a group was when a wait began.
pub(super) struct Mark {
    ends: Vec<u64>,
    required: usize,
    calls: Vec<usize>,
}

impl<'a> Contestant<'a> {
    pub(super) fn new(
        scenario: &Scenario,
        program: &Program,
        launcher: &'a Launcher,
        (brokers, stream): (&'a dyn Brokers, &'a Stream<'a>),
        name: String,
    ) -> Ended<Self> {
        let mut program = stream.subscribe(program.clone());
        let is_kafka = brokers.kind() == Broker::Kafka;
        if program.listener == Listener::Chat {
            let topic = program.state_topic.insert(unique_name("state"));
            if is_kafka {
                brokers.create_topic(topic, 1, Placement::Compacted)?;
            }
        }
        if matches!(program.listener, Listener::Outputs | Listener::Chat)
            || (program.listener == Listener::Letters && is_kafka)
        {
            program.output_topic = unique_name("outputs");
            brokers.create_topic(&program.output_topic, scenario.outputs.0, scenario.outputs.1)?;
        }
        let client = if is_kafka { Client::Kafka } else { Client::Level };
        let group = Group::new(launcher, brokers, Setup::new(name, client, program))?;
        let Program { tuning, group: name, .. } = group.program();
        let commits = tuning.as_ref().map(|_| brokers.commits(name, &stream.topics().queues()));
        let mut contestant = Self {
            frozen: Vec::new(),
            commits: commits.transpose()?,
            group,
            relays: Vec::new(),
            links: scenario.links,
            brokers,
            stream,
            watch: Watch::default(),
        };
        if let Links::Shared(round_trip) = scenario.links {
            contestant.add_relay(round_trip)?;
        }
        Ok(contestant)
    }

    pub(super) fn program(&self) -> &Program {
        self.group.program()
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        self.group.reports().flat_map(|report| report.calls.clone()).collect()
    }

    pub(super) fn relays(&self) -> &[Relay] {
        &self.relays
    }

    /// Takes a step if it concerns the members or their relays.
    pub(super) fn take(&mut self, step: &Step) -> Ended {
        let staying = self.group.staying().len();
        match step {
            Step::Start => self.start(self.group.next_seat())?,
            Step::StartJava => {
                self.start(Seat { client: Client::Java, ..self.group.next_seat() })?
            }
            Step::Grow(size) => (staying..*size).try_for_each(|_| self.take(&Step::Start))?,
            Step::Toggle if staying < 2 => self.take(&Step::Start)?,
            Step::Toggle => self.take(&Step::Stop(Whom::Oldest))?,
            Step::Stop(whom) | Step::Kill(whom) => {
                for member in self.members(*whom) {
                    self.watch.on_departure(&self.group.report(member).health);
                    match step {
                        Step::Stop(_) => self.group.begin_stop(member)?,
                        _ => self.group.kill(member),
                    }
                }
            }
            Step::Replace => {
                for number in self
                    .members(Whom::Oldest)
                    .into_iter()
                    .map(|it| self.group.seat_of(it))
                    .collect::<Vec<_>>()
                {
                    self.take(&Step::Kill(Whom::Oldest))?;
                    self.start(Seat { number, ..self.group.next_seat() })?;
                }
            }
            Step::Freeze(whom) => {
                for member in self.members(*whom) {
                    self.frozen.push(self.group.freeze(member)?);
                }
            }
            Step::Thaw => self.frozen.clear(),
            Step::Tell(line) => self.group.tell(line),
            Step::Inject(..) | Step::Disconnect(_) if self.links == Links::Direct => {
                return Err(Failure::usage(format!("{step:?} needs a relay")));
            }
            Step::Inject(whom, target, fault) => {
                self.relays_of(*whom).iter().for_each(|relay| relay.inject(target.clone(), *fault));
            }
            Step::Disconnect(whom) => {
                self.relays_of(*whom).into_iter().for_each(Relay::disconnect_all)
            }
            Step::Heal => self.relays.iter().for_each(Relay::heal),
            Step::Explain(stalls, diagnosis) => {
                let check = HealthCheck::new(diagnosis.clone(), &self.stream.topics().queues());
                self.watch.explain(*stalls, check);
            }
            _ => {}
        }
        Ok(())
    }

    fn members(&self, whom: Whom) -> Vec<MemberId> {
        let staying = self.group.staying();
        match whom {
            Whom::Oldest => staying.first().copied().into_iter().collect(),
            Whom::Newest => staying.last().copied().into_iter().collect(),
            Whom::All => staying,
        }
    }

    /// `Whom::All` includes the members that are leaving.
    fn relays_of(&self, whom: Whom) -> Vec<&Relay> {
        match (self.links, whom) {
            (Links::Separate, Whom::Oldest | Whom::Newest) => {
                self.members(whom).into_iter().map(|member| &self.relays[member.0]).collect()
            }
            _ => self.relays.iter().collect(),
        }
    }

    fn start(&mut self, mut seat: Seat) -> Ended {
        if self.links == Links::Separate {
            self.add_relay(Duration::ZERO)?;
        }
        seat.address = self.relays.last().map_or(seat.address, Relay::address);
        self.group.start_in(&seat).map(drop)
    }

    fn add_relay(&mut self, round_trip: Duration) -> Ended {
        let (servers, link) = (self.brokers.servers(Route::Direct), Link::unlimited(round_trip));
        let names = (&*self.program().group, &*self.program().topics[0]);
        let relay = Relay::for_group(self.brokers.kind(), &servers, &link, names);
        self.relays.push(relay.map_err(|error| Failure::other("start a relay", error))?);
        Ok(())
    }

    /// Checks that the members run, and that their health explains their stalls. Looks up the
    /// commits too, unless a broker is down.
    pub(super) fn observe(&mut self, elapsed: Duration, are_brokers_up: bool) -> Ended {
        self.group.require_running()?;
        let Some(commits) = &self.commits else { return Ok(()) };
        if let Some(offsets) = are_brokers_up.then(commits).flatten() {
            self.watch.on_commits(&offsets, now_us());
        }
        let observed =
            self.watch.observe(elapsed, &self.stream.topics().ends(), &self.group.health());
        observed.map_err(|violation| self.failure(&violation))
    }

    /// Adds the group's state to the description of a failure. Recent calls point to a saturated
    /// member rather than a fault.
    pub(super) fn failure(&self, what: &str) -> Failure {
        let ends = self.stream.topics().ends();
        let committed: Vec<_> =
            (0..).zip(&ends).map(|(queue, _)| self.watch.committed(queue)).collect();
        let last_calls = self.group.reports().map(|it| it.calls.last().map(|call| call.end_us));
        let idle: Vec<_> =
            last_calls.map(|at| Some(Duration::from_micros(now_us() - at?))).collect();
        let health = self.group.health();
        Failure::Broken(format!(
            "{what}\n    committed {committed:?} of {ends:?}; last calls {idle:.1?} ago\n    {health:?}"
        ))
    }

    pub(super) fn mark(&self) -> Mark {
        let calls = self.group.reports().map(|report| report.calls.len()).collect();
        Mark { ends: self.stream.topics().ends(), required: self.stream.required(), calls }
    }

    pub(super) fn has_committed(&self, ends: &[u64]) -> bool {
        (0..).zip(ends).all(|(queue, end)| self.watch.committed(queue) >= *end)
    }

    pub(super) fn has_reached(&self, goal: Goal, mark: &Mark) -> bool {
        match goal {
            Goal::Called => self.group.has_called(),
            Goal::Calls(whom, count) => self.members(whom).into_iter().all(|member| {
                self.group.report(member).calls.len() >= mark.calls[member.0] + count
            }),
            Goal::Finished => self.group.calls() >= mark.required,
            Goal::Committed => self.has_committed(&mark.ends),
            Goal::Progress => {
                self.has_committed(&Vec::from_iter(mark.ends.iter().map(|end| end + 1)))
            }
            Goal::Stopped => !self.group.is_anyone_leaving(),
            Goal::Balanced => self.is_balanced(),
            Goal::Revoking => self.group.reports().any(|it| it.has_held_a_revocation),
            Goal::Injected => self.relays.iter().any(|relay| relay.injected() > 0),
            Goal::Explained => self.watch.explains_all_stalls(),
            Goal::Healthy => self.group.health().iter().all(is_healthy),
            Goal::InSync => self.brokers.is_in_sync(),
        }
    }

    fn is_balanced(&self) -> bool {
        let mut shares: Vec<_> = self.group.health().iter().map(|it| it.queues.len()).collect();
        shares.sort_unstable();
        let (Some(least), Some(most)) = (shares.first(), shares.last()) else { return true };
        let Program { topics, queues, .. } = self.program();
        let is_even = *least > 0 && (topics.len() > 1 || most - least <= 1);
        is_even && shares.iter().sum::<usize>() == queues.len() && !self.group.is_anyone_leaving()
    }

    /// Waits for the remaining messages or, if the members are tuned, stops them. Then judges the
    /// messages that were sent, or in the second case those that were committed.
    pub(super) fn finish(mut self) -> Ended<Verdict> {
        let was_killed = self.group.reports().any(|report| report.was_killed);
        let takeover = if was_killed { TAKEOVER } else { Duration::ZERO };
        let patience = PATIENCE + takeover + 2 * self.program().work.call;
        if self.commits.is_some() {
            self.take(&Step::Stop(Whom::All))?;
        } else {
            let ends = self.stream.topics().ends().into_iter();
            self.group
                .wait_for(ends.map(|end| (0..end).map(|_| true).collect()).collect(), patience)?;
        }
        if self.group.wait_for_stops()? > 0 {
            return Err(Failure::Broken("a member's stop ended with an error".to_owned()));
        }
        self.observe(Duration::ZERO, true)?;
        let mut sent = self.stream.sent();
        for (queue, sent) in (0..).zip(&mut sent).filter(|_| self.commits.is_some()) {
            let uncommitted =
                (0..).zip(sent).filter(|(offset, _)| *offset >= self.watch.committed(queue));
            uncommitted.for_each(|(_, sent)| sent.expect = Expect::Optional);
        }
        let outputs = self.read_outputs(&sent, patience)?;
        let Program { work, tuning, shards, .. } = self.program().clone();
        let reports = self.group.take_reports().into_iter().zip(self.group.are_keylane());
        let members = reports.map(|(report, is_keylane)| Account {
            calls: report.calls,
            lost_queues: report.lost_locks,
            resets: report.resets,
            hands_over: is_keylane && !report.was_killed,
            frozen_us: report.frozen_us,
            threads: shards.unwrap_or_default(),
        });
        let evidence = Evidence {
            sent,
            poison_offset: work.poison_offset,
            is_queue_locked: tuning.is_some_and(|tuning| tuning.locks == Locks::QueueLocked),
            members: members.collect(),
            outputs,
            ..self.watch.into_evidence()
        };
        Ok(evidence.judge())
    }

    /// Returns the stored outputs or letters once each required message has one, or after the time
    /// `patience`. The outputs that a killed member had not stored appear only when its successor
    /// repeats their calls, and readers wait for its open transaction.
    fn read_outputs(&self, sent: &[Vec<Sent>], patience: Duration) -> Ended<Option<Vec<Call>>> {
        let Program { listener, output_topic, group, is_kafka, .. } = self.program();
        let topic = match listener {
            Listener::Letters if !is_kafka => &format!("%DLQ%{group}"),
            Listener::Letters | Listener::Outputs | Listener::Chat => output_topic,
            _ => return Ok(None),
        };
        let start = Instant::now();
        loop {
            let stored = self.brokers.read(topic)?;
            let outputs: Vec<_> =
                stored.iter().flat_map(|payload| payload.lines()).filter_map(Call::parse).collect();
            let mut calls = self.calls();
            calls.retain(|call| is_required(sent, call));
            if without_outputs(&calls, &outputs).is_empty() || start.elapsed() > patience {
                self.brokers.discard_topics(&[topic]);
                return Ok(Some(outputs));
            }
            thread::sleep(Duration::from_secs(1));
        }
    }
}
