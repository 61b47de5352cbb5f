//! Runs a scenario: a list of [`Step`]s over traffic and the programs of one or more groups.
//!
//! All groups read the same topics, and take each step at the same time, so that a busy machine
//! affects them alike. A group's first failure ends its part in the scenario.

pub(crate) mod concurrency;
mod contestant;
mod run;
mod steps;
mod traffic;
mod watch;

use std::path::Path;
use std::time::Duration;

use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

use crate::brokers::{Brokers, Placement, unique_name};
use crate::judge::{Symptom, Verdict};
use crate::members::Launcher;
use crate::protocol::{Listener, Program};
pub use run::Run;
pub use steps::{Goal, Stalls, Step, Whom};
pub(crate) use traffic::Stream;
pub use traffic::{Keys, Traffic};

/// What delivery at least once allows: repeats, and their causes.
const REPEATS: [Symptom; 7] = {
    use Symptom::{CallBelowCommit, LostQueue, LowerCommit, Repeat, RepeatedOutput, Reset, Rewind};
    [Repeat, Rewind, CallBelowCommit, LowerCommit, Reset, LostQueue, RepeatedOutput]
};

/// Traffic, the groups that consume it, and what happens to them.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The names of the groups and their logs begin with it.
    pub name: String,
    /// The messages.
    pub traffic: Traffic,
    /// Each group's listener, work and options. The driver fills in the broker, topics and group.
    /// Programs with a rebalance protocol or with transactions run only on Kafka.
    pub programs: Vec<Program>,
    /// What is between the members and the brokers.
    pub links: Links,
    /// The size and the place of each group's output topic.
    pub outputs: (u32, Placement),
    /// What happens.
    pub steps: Vec<Step>,
    /// What [`check`](Self::check) accepts. With transactions, it accepts no repeated output.
    pub tolerated: Vec<Symptom>,
}

/// What is between the members and the brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Nothing.
    Direct,
    /// One relay for each group, with this round trip.
    Shared(Duration),
    /// One relay for each member.
    Separate,
}

impl Scenario {
    /// Returns a scenario with direct links that tolerates nothing but repeats and their causes.
    pub fn new(
        name: &str,
        traffic: Traffic,
        programs: impl Into<Vec<Program>>,
        steps: impl Into<Vec<Step>>,
    ) -> Self {
        Self {
            name: name.replace(|it: char| !it.is_ascii_alphanumeric(), "-"),
            traffic,
            programs: programs.into(),
            links: Links::Direct,
            outputs: (1, Placement::FirstBroker),
            steps: steps.into(),
            tolerated: REPEATS.to_vec(),
        }
    }

    /// Puts relays between the members and the brokers.
    #[must_use]
    pub fn behind(self, links: Links) -> Self {
        Self { links, ..self }
    }

    /// Accepts these symptoms too.
    #[must_use]
    pub fn tolerating(mut self, symptoms: &[Symptom]) -> Self {
        self.tolerated.extend(symptoms);
        self
    }

    /// No longer accepts these symptoms.
    #[must_use]
    pub fn forbidding(mut self, symptoms: &[Symptom]) -> Self {
        self.tolerated.retain(|symptom| !symptoms.contains(symptom));
        self
    }

    /// Takes the steps and then those of `script`, with tuned members that run the program `member`.
    /// Each group must then commit everything, stop as its tuning requires, and satisfy the judge.
    ///
    /// # Errors
    ///
    /// Describes what went wrong in each group, or in the lab.
    pub fn check(
        &self,
        brokers: &dyn Brokers,
        member: &Path,
        script: impl FnOnce(&mut Run<'_>) -> Ended,
    ) -> Ended {
        let launcher = Launcher::new(&format!("tests/{}", unique_name(&self.name)), member)?;
        let stream = Stream::create(brokers, self.traffic)?;
        let verdicts = Run::new(self, brokers, &stream, &[&launcher])?.play(|run| {
            script(run)?;
            run.take([Step::Quiet, Step::Until(Goal::Committed)])
        })?;
        let mut failures = Vec::new();
        for (program, verdict) in verdicts {
            match verdict {
                Ok(verdict) => failures.extend(self.violations(&program, &verdict)),
                Err(failure) => failures.push(format!("{}: {failure}", program.group)),
            }
        }
        if failures.is_empty() {
            _ = std::fs::remove_dir_all(launcher.logs());
            return Ok(());
        }
        let logs = launcher.logs().display();
        Err(Failure::Broken(format!("{}\nThe members' logs are in {logs}", failures.join("\n"))))
    }

    /// Returns a verdict for each launcher, whose group runs the only program. Earlier runs may have
    /// read the stream.
    pub(crate) fn compare(
        &self,
        brokers: &dyn Brokers,
        stream: &Stream<'_>,
        launchers: &[&Launcher],
    ) -> Ended<Vec<Ended<Verdict>>> {
        let verdicts = Run::new(self, brokers, stream, launchers)?.play(|_| Ok(()))?;
        Ok(verdicts.into_iter().map(|(_, verdict)| verdict).collect())
    }

    fn programs_on(&self, broker: Broker) -> impl Iterator<Item = &Program> {
        let needs_kafka =
            |program: &Program| program.protocol.is_some() || is_exactly_once(program);
        self.programs.iter().filter(move |it| broker == Broker::Kafka || !needs_kafka(it))
    }

    fn violations(&self, program: &Program, verdict: &Verdict) -> Vec<String> {
        let is_tolerated = |symptom| match symptom {
            Symptom::RepeatedOutput if is_exactly_once(program) => false,
            // Dead letters have to be stored, in any order.
            Symptom::OutputOvertake | Symptom::ReorderedOutput | Symptom::StaleOutput
                if program.listener == Listener::Letters =>
            {
                true
            }
            _ => self.tolerated.contains(&symptom),
        };
        let found = verdict.findings.found().filter(|(symptom, ..)| !is_tolerated(*symptom));
        found
            .map(|(it, count, first)| format!("{}: {count} {it}, first {first:?}", program.group))
            .collect()
    }
}

fn is_exactly_once(program: &Program) -> bool {
    program.tuning.as_ref().is_some_and(|tuning| tuning.is_exactly_once)
}
