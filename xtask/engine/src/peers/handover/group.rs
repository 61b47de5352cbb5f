//! The processes of one consumer group, and what they report.

use std::collections::HashSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::calls::{Call, Faults};
use super::member::{CALLED, Protocol, STARTED};
use super::topic::Topic;
use super::{Contestant, Measured, session};
use crate::outcome::{Ended, Failure};
use crate::peers::unique_name;

/// Covers a slow call and then the expiry of a RocketMQ lock.
const PATIENCE: Duration = Duration::from_secs(180);
const LOOK: Duration = Duration::from_millis(20);

/// Dropping it kills the members that still run.
pub(super) struct Group<'a> {
    contestant: &'a Contestant<'a>,
    topic: &'a Topic,
    name: String,
    members: Vec<Process>,
    reports: Arc<Mutex<Reports>>,
    joins: Vec<Duration>,
    stops: Vec<Duration>,
}

/// A member's index in its group.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberId(usize);

struct Process {
    child: Child,
    /// Reads the process's output. `None` once the member has stopped.
    reader: Option<JoinHandle<()>>,
    /// From the start of its client to its first call.
    first_call: Arc<Mutex<Option<Duration>>>,
}

#[derive(Default)]
struct Reports {
    calls: Vec<Call>,
    handled: HashSet<(u32, u64)>,
}

impl<'a> Group<'a> {
    pub(super) fn new(
        contestant: &'a Contestant<'a>,
        topic: &'a Topic,
        script: &str,
    ) -> Ended<Self> {
        let client = contestant.name().replace(|c: char| !c.is_ascii_alphanumeric(), "");
        let name = unique_name(&format!("{script}-{client}"));
        if contestant.protocol == Some(Protocol::Kip848) {
            session::use_defaults(contestant.address, &name)
                .map_err(|error| Failure::other(format!("configure group {name}"), error))?;
        }
        let (members, joins, stops) = Default::default();
        Ok(Self { contestant, topic, name, members, reports: Arc::default(), joins, stops })
    }

    /// Starts a member whose calls take this long.
    pub(super) fn start(&mut self, call: Duration) -> Ended<MemberId> {
        let mut command = self.contestant.member(&self.topic.name, &self.name, call);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| self.failed("start a member", error))?;
        let output = child.stdout.take().map(BufReader::new);
        let first_call = Arc::<Mutex<_>>::default();
        let (reports, first) = (Arc::clone(&self.reports), Arc::clone(&first_call));
        let reader = output.map(|output| thread::spawn(move || read(output, &reports, &first)));
        self.members.push(Process { child, reader, first_call });
        Ok(MemberId(self.members.len() - 1))
    }

    /// Waits for a member's first call, and returns how long after its start that began.
    pub(super) fn until_called(&mut self, member: MemberId) -> Ended<Duration> {
        self.until("a new member's first call", |group| *group.members[member.0].first_call.lock())
    }

    /// Starts a member, and measures how long it waits for its first call.
    pub(super) fn join(&mut self, call: Duration) -> Ended<MemberId> {
        let member = self.start(call)?;
        let took = self.until_called(member)?;
        self.joins.push(took);
        Ok(member)
    }

    /// Stops a member cleanly, and measures how long that takes.
    pub(super) fn stop(&mut self, member: MemberId) -> Ended {
        let took = self.end(member)?;
        self.stops.push(took);
        Ok(())
    }

    /// Waits until every message has had a call, and stops the remaining members.
    pub(super) fn finish(mut self) -> Ended<Measured> {
        let messages = self.topic.messages;
        let is_all = |group: &mut Self| group.reports.lock().handled.len() >= messages;
        self.until("a call for every message", |group| is_all(group).then_some(()))?;
        for index in 0..self.members.len() {
            if self.members[index].reader.is_some() {
                self.end(MemberId(index))?;
            }
        }
        let faults = Faults::among(std::mem::take(&mut self.reports.lock().calls));
        Ok(Measured { faults, joins: self.joins, stops: self.stops })
    }

    fn end(&mut self, member: MemberId) -> Ended<Duration> {
        let (start, process) = (Instant::now(), &mut self.members[member.0]);
        drop(process.child.stdin.take());
        let reader = process.reader.take();
        let exit = |group: &mut Self| group.members[member.0].child.try_wait().ok().flatten();
        let status = self.until("a member's exit", exit)?;
        let took = start.elapsed();
        if reader.is_some_and(|reader| reader.join().is_err()) || !status.success() {
            return Err(self.failed("stop a member", status));
        }
        Ok(took)
    }

    fn until<T>(&mut self, what: &str, look: impl Fn(&mut Self) -> Option<T>) -> Ended<T> {
        let start = Instant::now();
        loop {
            if let Some(found) = look(self) {
                return Ok(found);
            }
            let mut running = self.members.iter_mut().filter(|member| member.reader.is_some());
            let why = match running.find_map(|member| member.child.try_wait().ok().flatten()) {
                Some(status) => format!("a member has ended with {status}"),
                None if start.elapsed() > PATIENCE => format!("not within {PATIENCE:?}"),
                None => {
                    thread::sleep(LOOK);
                    continue;
                }
            };
            let (handled, all) = (self.reports.lock().handled.len(), self.topic.messages);
            let why = format!("{why}; {handled} of {all} messages are handled");
            return Err(self.failed(&format!("wait for {what}"), why));
        }
    }

    fn failed(&self, doing: &str, error: impl std::fmt::Display) -> Failure {
        Failure::Broken(format!("{}: {doing}: {error}", self.name))
    }
}

/// Ignores other lines, which a client library may print.
fn read(output: impl BufRead, reports: &Mutex<Reports>, first_call: &Mutex<Option<Duration>>) {
    let mut started = Instant::now();
    for line in output.lines().map_while(Result::ok) {
        if line == STARTED {
            started = Instant::now();
        } else if line == CALLED {
            *first_call.lock() = Some(started.elapsed());
        } else if let Some(call) = Call::parse(&line) {
            let mut reports = reports.lock();
            reports.handled.insert((call.queue, call.offset));
            reports.calls.push(call);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It has usually exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
