//! The processes of one consumer group, and what they report.

mod launcher;
mod report;

use std::io::{BufReader, Write};
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

use crate::brokers::{Brokers, unique_name};
use crate::protocol::{HURRY, Health, Listener, Program, now_us};
pub(crate) use launcher::{Client, ClientIds, Launcher, Pace, Seat, Setup};
pub(crate) use report::Report;

/// The number of shards of the README's program.
pub(crate) const SHARDS: usize = 64;

/// The timeout of each wait. It covers a slow call, followed by the expiry of a RocketMQ lock.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The member processes of one consumer group. Dropping it kills those that still run.
pub(crate) struct Group<'a> {
    launcher: &'a Launcher,
    setup: Setup,
    members: Vec<Process>,
}

/// A member's index in its group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberId(pub(crate) usize);

struct Process {
    child: Child,
    client: Client,
    seat: usize,
    /// The thread that reads the process's output. `None` once the output has been read.
    reader: Option<JoinHandle<()>>,
    report: Arc<Mutex<Report>>,
}

/// A process that has received SIGSTOP, and continues when this is dropped.
pub(crate) struct Frozen(u32);

impl<'a> Group<'a> {
    /// Prepares a new group on the brokers.
    pub(crate) fn new(
        launcher: &'a Launcher,
        brokers: &dyn Brokers,
        mut setup: Setup,
    ) -> Ended<Self> {
        let program = &mut setup.program;
        program.is_kafka = brokers.kind() == Broker::Kafka;
        program.address = brokers.address();
        program.group = unique_name(&setup.name);
        match setup.client {
            Client::State => program.state_topic = Some(format!("{}-state", program.group)),
            Client::Control => program.stops_at_once = true,
            Client::Loop => program.listener = Listener::PlainLoop,
            Client::Level | Client::Java | Client::Kafka | Client::Parallel => {}
        }
        brokers.prepare_group(program)?;
        Ok(Self { launcher, setup, members: Vec::new() })
    }

    pub(crate) fn program(&self) -> &Program {
        &self.setup.program
    }

    /// Returns the members that have been neither stopped nor killed, oldest first.
    pub(crate) fn staying(&self) -> Vec<MemberId> {
        (0..self.members.len()).filter(|it| self.members[*it].should_run()).map(MemberId).collect()
    }

    /// Returns whether a member that was told to stop still runs.
    pub(crate) fn is_anyone_leaving(&self) -> bool {
        let runs = |member: &Process| member.reader.as_ref().is_some_and(|it| !it.is_finished());
        self.members.iter().any(|member| !member.should_run() && runs(member))
    }

    /// Returns the health of the staying members.
    pub(crate) fn health(&self) -> Vec<Health> {
        self.staying().into_iter().map(|member| self.report(member).health.clone()).collect()
    }

    /// Returns the seat of the next member.
    pub(crate) fn next_seat(&self) -> Seat {
        let (address, client) = (self.program().address.clone(), self.setup.client);
        Seat { address, client, number: self.members.len(), pace: Pace::OfCase }
    }

    pub(crate) fn seat_of(&self, member: MemberId) -> usize {
        self.members[member.0].seat
    }

    pub(crate) fn has_called(&self) -> bool {
        self.reports().any(|report| report.has_called)
    }

    /// Starts a member, and waits until its first call begins.
    pub(crate) fn join(&mut self, pace: Pace) -> Ended<MemberId> {
        let member = self.start(pace)?;
        self.until("a new member's first call", |group| group.report(member).has_called)?;
        Ok(member)
    }

    pub(crate) fn start(&mut self, pace: Pace) -> Ended<MemberId> {
        self.start_in(&Seat { pace, ..self.next_seat() })
    }

    pub(crate) fn start_in(&mut self, seat: &Seat) -> Ended<MemberId> {
        let index = self.members.len();
        let child = self.launcher.spawn(&self.setup, index, seat);
        let mut child = child.map_err(|error| Failure::other("start a member", error))?;
        let output = child.stdout.take().map(BufReader::new);
        let report = Arc::<Mutex<Report>>::default();
        let shared = Arc::clone(&report);
        let (client, keyed_queues) = (seat.client, self.setup.keyed_queues);
        let reader = output.map(|output| {
            thread::spawn(move || report::read(output, client.is_java(), keyed_queues, &shared))
        });
        self.members.push(Process { child, client, seat: seat.number, reader, report });
        Ok(MemberId(index))
    }

    pub(crate) fn report(&self, member: MemberId) -> MutexGuard<'_, Report> {
        self.members[member.0].report.lock()
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = MutexGuard<'_, Report>> {
        self.members.iter().map(|member| member.report.lock())
    }

    /// The number of calls that the members have reported.
    pub(crate) fn calls(&self) -> usize {
        self.reports().map(|report| report.calls.len()).sum()
    }

    pub(crate) fn has_called_since(&self, queue: u32, since_us: u64) -> bool {
        let last_us = |report: &Report| report.queues.get(&queue).map(|(_, last_us)| *last_us);
        self.reports().any(|report| last_us(&report) > Some(since_us))
    }

    /// The number of warnings and errors that the members have logged.
    pub(crate) fn log_lines(&self) -> Ended<usize> {
        let lines = (0..self.members.len()).map(|it| self.launcher.log_lines(&self.setup, it));
        lines.sum::<Result<_, _>>().map_err(|error| Failure::other("read a member's log", error))
    }

    /// Stops a member cleanly, and returns the time until its exit.
    pub(crate) fn stop(&mut self, member: MemberId) -> Ended<Duration> {
        self.begin_stop(member)?;
        let start = Instant::now();
        match self.wait_for_exit(member)? {
            status if status.success() => Ok(start.elapsed()),
            status => Err(Failure::Broken(format!("a stop ended with {status}"))),
        }
    }

    /// Tells a member to stop cleanly.
    pub(crate) fn begin_stop(&mut self, member: MemberId) -> Ended {
        let process = &mut self.members[member.0];
        process.report.lock().stopped_us = Some(now_us());
        if process.client.is_keylane() && self.setup.program.tuning.is_none() {
            return signal("TERM", process.child.id());
        }
        drop(process.child.stdin.take());
        Ok(())
    }

    /// Waits for the members that were told to stop, and returns how many exited with an error.
    pub(crate) fn wait_for_stops(&mut self) -> Ended<usize> {
        let mut failed = 0;
        for member in (0..self.members.len()).map(MemberId) {
            if self.report(member).stopped_us.is_some() {
                failed += usize::from(!self.wait_for_exit(member)?.success());
            }
        }
        Ok(failed)
    }

    fn wait_for_exit(&mut self, member: MemberId) -> Ended<ExitStatus> {
        let reader = self.members[member.0].reader.take();
        self.until("a member's exit", |_| reader.as_ref().is_none_or(JoinHandle::is_finished))?;
        self.members[member.0].child.wait().map_err(|error| Failure::other("stop a member", error))
    }

    /// Sends SIGKILL, and reads the rest of the member's output.
    pub(crate) fn kill(&mut self, member: MemberId) {
        self.members[member.0].kill();
        self.report(member).was_killed = true;
    }

    pub(crate) fn freeze(&self, member: MemberId) -> Ended<Frozen> {
        let frozen = Frozen::new(self.members[member.0].child.id())?;
        self.report(member).frozen_us.push(now_us());
        Ok(frozen)
    }

    /// Returns whether each member is one of Keylane's.
    pub(crate) fn are_keylane(&self) -> Vec<bool> {
        self.members.iter().map(|member| member.client.is_keylane()).collect()
    }

    /// The offset in each queue below which the group has to finish every message: `margin` past
    /// the highest one that it has called, unless the queue ends before.
    pub(crate) fn targets(&self, ends: &[u64], margin: u64) -> Vec<u64> {
        let mut targets = vec![margin; ends.len()];
        for report in self.reports() {
            for call in &report.calls {
                let target = &mut targets[call.queue as usize];
                *target = (call.offset + 1 + margin).max(*target);
            }
        }
        ends.iter().zip(targets).map(|(end, target)| target.min(*end)).collect()
    }

    /// Sends a line to every running member.
    pub(crate) fn tell(&mut self, line: &str) {
        for input in self.members.iter_mut().filter_map(|member| member.child.stdin.as_mut()) {
            // The write fails for members that have exited. Ignore that here, because `until`
            // reports unexpected exits.
            _ = input.write_all(format!("{line}\n").as_bytes());
        }
    }

    /// Makes all further calls succeed at once, and [waits for](Self::wait_for) the messages below the
    /// target offsets.
    pub(crate) fn drain(&mut self, targets: &[u64]) -> Ended<u64> {
        self.tell(HURRY);
        self.wait_for(
            targets.iter().map(|end| (0..*end).map(|_| true).collect()).collect(),
            WAIT_TIMEOUT,
        )
    }

    /// Waits until the messages that are marked by their queue and offset are finished, or none has
    /// been for the time `patience`. Returns how many are missing.
    pub(crate) fn wait_for(
        &mut self,
        mut is_missing: Vec<Vec<bool>>,
        patience: Duration,
    ) -> Ended<u64> {
        let mut missing = is_missing.iter().flatten().filter(|it| **it).count() as u64;
        let mut seen = vec![0; self.members.len()];
        let mut progress = Instant::now();
        self.until_within("the remaining messages", Duration::MAX, |group| {
            for (report, seen) in group.reports().zip(&mut seen) {
                for call in report.calls[*seen..].iter().filter(|call| !call.has_failed()) {
                    let offset = usize::try_from(call.offset).unwrap_or(usize::MAX);
                    let flag =
                        is_missing.get_mut(call.queue as usize).and_then(|it| it.get_mut(offset));
                    if flag.is_some_and(std::mem::take) {
                        missing -= 1;
                        progress = Instant::now();
                    }
                }
                *seen = report.calls.len();
            }
            missing == 0 || progress.elapsed() > patience
        })?;
        Ok(missing)
    }

    /// Kills the members, and returns what each has reported.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        self.members.iter_mut().for_each(Process::kill);
        self.reports().map(|mut report| std::mem::take(&mut *report)).collect()
    }

    /// Waits for a condition. Fails if a member ends by itself.
    pub(crate) fn until(&mut self, what: &str, holds: impl FnMut(&Self) -> bool) -> Ended {
        self.until_within(what, WAIT_TIMEOUT, holds)
    }

    fn until_within(
        &mut self,
        what: &str,
        timeout: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Ended {
        let start = Instant::now();
        while !holds(self) {
            self.require_running()
                .map_err(|it| Failure::Broken(format!("wait for {what}: {it}")))?;
            if start.elapsed() > timeout {
                return Err(Failure::Broken(format!("wait for {what}: not within {timeout:?}")));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails if a member has ended by itself.
    pub(crate) fn require_running(&mut self) -> Ended {
        for (index, member) in self.members.iter_mut().enumerate().filter(|it| it.1.should_run()) {
            if let Ok(Some(status)) = member.child.try_wait() {
                let log = self.launcher.last_log_line(&self.setup, index);
                return Err(Failure::Broken(format!(
                    "member {index} has ended with {status}: {log}"
                )));
            }
        }
        Ok(())
    }
}

impl Frozen {
    pub(crate) fn new(pid: u32) -> Ended<Self> {
        signal("STOP", pid).map(|()| Self(pid))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        _ = signal("CONT", self.0);
    }
}

/// Sends a signal, such as `TERM`, to a process that this program has started.
pub(crate) fn signal(name: &str, pid: u32) -> Ended {
    keylane_harness::process::signal(pid, name).map_err(|error| Failure::other("signal", error))
}

impl Process {
    /// Returns whether the member has been neither stopped nor killed.
    fn should_run(&self) -> bool {
        self.reader.is_some() && self.report.lock().stopped_us.is_none()
    }

    fn kill(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            _ = reader.join();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
