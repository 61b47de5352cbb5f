//! A scenario in progress. Whenever it waits, it keeps checking its groups.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use keylane_source::QueueId;
use xtask::outcome::{Ended, Failure};

use super::concurrency::{self, join};
use super::contestant::Contestant;
use super::{Goal, Scenario, Step, Stream};
use crate::brokers::Brokers;
use crate::judge::Verdict;
use crate::links::Relay;
use crate::members::{Frozen, Launcher, WAIT_TIMEOUT};
use crate::protocol::{Call, Program};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the groups' commits and health are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// A scenario in progress, which a script can inspect and continue.
pub struct Run<'a> {
    frozen: Vec<Frozen>,
    /// The groups that have neither failed nor retired, oldest first.
    groups: Vec<Entry<'a>>,
    /// The results of the others, each with its number.
    results: Vec<(usize, Program, Ended<Verdict>)>,
    scenario: &'a Scenario,
    brokers: &'a dyn Brokers,
    stream: &'a Stream<'a>,
    wants_live: bool,
    has_ended_broker: bool,
    checked: Instant,
}

struct Entry<'a> {
    number: usize,
    program: &'a Program,
    launcher: &'a Launcher,
    contestant: Contestant<'a>,
}

impl<'a> Run<'a> {
    /// Prepares a group for each program of each launcher.
    pub(super) fn new(
        scenario: &'a Scenario,
        brokers: &'a dyn Brokers,
        stream: &'a Stream<'a>,
        launchers: &[&'a Launcher],
    ) -> Ended<Self> {
        let mut run = Self {
            frozen: Vec::new(),
            groups: Vec::new(),
            results: Vec::new(),
            scenario,
            brokers,
            stream,
            wants_live: false,
            has_ended_broker: false,
            checked: Instant::now(),
        };
        for launcher in launchers {
            scenario.programs_on(brokers.kind()).try_for_each(|it| run.add_group(it, launcher))?;
        }
        if run.groups.is_empty() {
            return Err(Failure::usage(format!(
                "{} has no program for this broker",
                scenario.name
            )));
        }
        Ok(run)
    }

    /// Takes the scenario's steps and those of `script`, and returns each group's result.
    pub(super) fn play(
        mut self,
        script: impl FnOnce(&mut Self) -> Ended,
    ) -> Ended<Vec<(Program, Ended<Verdict>)>> {
        let stream = self.stream;
        let played = stream.while_live(|| {
            let played = self.take(self.scenario.steps.clone()).and_then(|()| script(&mut self));
            // The producer may be waiting for a broker.
            self.frozen.clear();
            played.and(if self.has_ended_broker { self.brokers.up() } else { Ok(()) })
        });
        // A group's failure can be the cause of the script's.
        if let Err(failure) = played {
            let failed = self.results.iter().filter_map(|(.., verdict)| verdict.as_ref().err());
            let texts: Vec<_> = failed.chain([&failure]).map(Failure::to_string).collect();
            return Err(Failure::Broken(texts.join("\n")));
        }
        self.results.extend(concurrency::each(self.groups, Entry::finish));
        self.results.sort_by_key(|(number, ..)| *number);
        Ok(self.results.into_iter().map(|(_, program, verdict)| (program, verdict)).collect())
    }

    /// Takes these steps, unless all groups have failed.
    ///
    /// # Errors
    ///
    /// The lab or a broker has failed. A group's failure is part of its result instead.
    pub fn take(&mut self, steps: impl IntoIterator<Item = Step>) -> Ended {
        steps
            .into_iter()
            .try_for_each(|step| if self.groups.is_empty() { Ok(()) } else { self.step(&step) })
    }

    /// Ends the part of all groups with this failure.
    pub fn fail(&mut self, what: &str) {
        self.attempt(|entry| Err(entry.contestant.failure(what)));
    }

    /// Returns whether every group is in this state now.
    pub fn is(&self, goal: Goal) -> bool {
        self.groups.iter().all(|it| it.contestant.has_reached(goal, &it.contestant.mark()))
    }

    /// The queues with messages.
    pub fn queues(&self) -> Vec<QueueId> {
        self.stream.topics().queues()
    }

    /// The program of the oldest group that has not failed, with its topics and its name.
    pub fn program(&self) -> Option<&Program> {
        self.groups.first().map(|entry| entry.contestant.program())
    }

    /// The program of each group that has not failed, with the calls that have returned.
    pub fn calls(&self) -> Vec<(Program, Vec<Call>)> {
        let groups = self.groups.iter().map(|entry| &entry.contestant);
        groups.map(|group| (group.program().clone(), group.calls())).collect()
    }

    /// The relays of the groups that have not failed.
    pub fn relays(&self) -> impl Iterator<Item = &Relay> {
        self.groups.iter().flat_map(|entry| entry.contestant.relays())
    }

    fn step(&mut self, step: &Step) -> Ended {
        let brokers = self.brokers;
        match step {
            Step::Wait(seconds) => {
                let end = Instant::now() + Duration::from_secs(*seconds);
                self.check_until(|_| Instant::now() >= end);
            }
            Step::Until(goal) => self.wait_for(&[*goal]),
            Step::UntilEither(one, other) => self.wait_for(&[*one, *other]),
            Step::Live | Step::Quiet => {
                self.wants_live = *step == Step::Live;
                self.update_traffic();
                if !self.wants_live {
                    self.stream.flush();
                }
            }
            Step::Send(count, expect) => self.stream.send(*count, *expect)?,
            Step::AddGroup => self.add_group(self.groups[0].program, self.groups[0].launcher)?,
            Step::RetireGroup => self.results.push(self.groups.remove(0).finish()),
            Step::KillBroker(node) | Step::StopBroker(node) => {
                let signal = if matches!(step, Step::KillBroker(_)) { "KILL" } else { "TERM" };
                self.has_ended_broker = true;
                self.check_during(|| brokers.end(*node, signal))?;
            }
            Step::StartBrokers => {
                self.check_during(|| brokers.up())?;
                self.has_ended_broker = false;
            }
            Step::FreezeBroker(node) => {
                for pid in brokers.pids(*node)? {
                    self.frozen.push(Frozen::new(pid)?);
                }
            }
            Step::MoveLeaders(queues) => brokers.move_leaders(queues)?,
            _ => {
                self.frozen.retain(|_| *step != Step::Thaw);
                self.attempt(|entry| entry.contestant.take(step));
            }
        }
        Ok(())
    }

    fn add_group(&mut self, program: &'a Program, launcher: &'a Launcher) -> Ended {
        let number = self.groups.len() + self.results.len();
        let name = format!("{}-{}-{number}", self.scenario.name, self.brokers.kind().name());
        let stage = (self.brokers, self.stream);
        let contestant = Contestant::new(self.scenario, program, launcher, stage, name)?;
        self.groups.push(Entry { number, program, launcher, contestant });
        Ok(())
    }

    /// Ends the part of each group for which `action` fails.
    fn attempt(&mut self, mut action: impl FnMut(&mut Entry<'a>) -> Ended) {
        self.groups.retain_mut(|entry| match action(entry) {
            Ok(()) => true,
            Err(failure) => {
                self.results.push((entry.number, entry.contestant.program().clone(), Err(failure)));
                false
            }
        });
    }

    /// Waits until each group has reached one of the goals.
    fn wait_for(&mut self, goals: &[Goal]) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut marks: Vec<_> =
            self.groups.iter().map(|it| (it.number, it.contestant.mark())).collect();
        self.check_until(|run| {
            run.attempt(|Entry { number, contestant, .. }| {
                let Some(at) = marks.iter().position(|mark| mark.0 == *number) else {
                    return Ok(());
                };
                if goals.iter().any(|goal| contestant.has_reached(*goal, &marks[at].1)) {
                    marks.remove(at);
                } else if Instant::now() >= deadline {
                    return Err(
                        contestant.failure(&format!("no {goals:?} within {WAIT_TIMEOUT:?}"))
                    );
                }
                Ok(())
            });
            !run.groups.iter().any(|entry| marks.iter().any(|mark| mark.0 == entry.number))
        });
    }

    fn check_during(&mut self, action: impl FnOnce() -> Ended + Send) -> Ended {
        thread::scope(|scope| {
            let running = scope.spawn(action);
            self.check_until(|_| running.is_finished());
            join(running)
        })
    }

    fn check_until(&mut self, mut is_over: impl FnMut(&mut Self) -> bool) {
        while !self.groups.is_empty() && !is_over(self) {
            thread::sleep(POLL_INTERVAL);
            if self.checked.elapsed() >= CHECK_INTERVAL {
                let elapsed = std::mem::replace(&mut self.checked, Instant::now()).elapsed();
                let are_brokers_up = self.frozen.is_empty() && !self.has_ended_broker;
                self.attempt(|entry| entry.contestant.observe(elapsed, are_brokers_up));
                self.update_traffic();
            }
        }
    }

    fn update_traffic(&self) {
        let skipped = self.stream.skipped();
        let has_begun = |entry: &Entry<'_>| entry.contestant.has_committed(&skipped);
        self.stream.set_live(self.wants_live && self.groups.iter().all(has_begun));
    }
}

impl Entry<'_> {
    fn finish(self) -> (usize, Program, Ended<Verdict>) {
        (self.number, self.contestant.program().clone(), self.contestant.finish())
    }
}

impl fmt::Debug for Run<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Run").field(&self.scenario.name).finish()
    }
}
