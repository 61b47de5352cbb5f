//! The processes of one consumer group, and what they report.

mod launcher;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use keylane_lab_member::{
    CALLED, Call, HURRY, LOST, Listener, NOT_READY, Program, READY, STARTED, now_us,
};
use parking_lot::{Mutex, MutexGuard};
use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

use crate::brokers::{Brokers, unique_name};
use launcher::Seat;
pub(crate) use launcher::{Client, ClientIds, Launcher, Pace, Setup};

/// The number of shards of the README's program.
pub(crate) const SHARDS: usize = 64;

/// The timeout of each wait. It covers a slow call, followed by the expiry of a RocketMQ lock.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The member processes of one consumer group. Dropping it kills those that still run.
pub(crate) struct Group<'a> {
    launcher: &'a Launcher,
    setup: Setup,
    members: Vec<Process>,
}

/// A member's index in its group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberId(usize);

struct Process {
    child: Child,
    /// The thread that reads the process's output. `None` once the output has been read.
    reader: Option<JoinHandle<()>>,
    report: Arc<Mutex<Report>>,
}

/// What one member has printed.
#[derive(Default)]
pub(crate) struct Report {
    /// When the member started its client, which excludes a JVM's start-up.
    pub(crate) started_us: u64,
    /// When the member was told to stop.
    pub(crate) stopped_us: Option<u64>,
    /// When the member became ready, or not ready.
    pub(crate) readiness: Vec<(u64, bool)>,
    pub(crate) lost_locks: usize,
    pub(crate) has_called: bool,
    pub(crate) calls: Vec<Call>,
    /// The start times of the member's first and last call in each queue.
    pub(crate) queues: BTreeMap<u32, (u64, u64)>,
}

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
            Client::Level | Client::Java | Client::Kafka => {}
        }
        brokers.prepare_group(program)?;
        Ok(Self { launcher, setup, members: Vec::new() })
    }

    pub(crate) fn program(&self) -> &Program {
        &self.setup.program
    }

    /// Returns the oldest member that has been neither stopped nor killed.
    pub(crate) fn oldest(&self) -> Option<MemberId> {
        self.members.iter().position(Process::should_run).map(MemberId)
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
        self.start_at(&self.program().address.clone(), pace)
    }

    /// Starts a member that reaches the cluster through this address.
    pub(crate) fn start_at(&mut self, address: &str, pace: Pace) -> Ended<MemberId> {
        let index = self.members.len();
        let seat = Seat { address, index, pace };
        let child = self.launcher.spawn(&self.setup, &seat);
        let mut child = child.map_err(|error| Failure::other("start a member", error))?;
        let output = child.stdout.take().map(BufReader::new);
        let report = Arc::<Mutex<Report>>::default();
        let shared = Arc::clone(&report);
        let keyed_queues = self.setup.keyed_queues;
        let reader =
            output.map(|output| thread::spawn(move || read(output, keyed_queues, &shared)));
        self.members.push(Process { child, reader, report });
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
        if self.setup.client.is_keylane() {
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

    /// Makes all further calls succeed at once, and then acts as [`wait_for`](Self::wait_for).
    pub(crate) fn drain(&mut self, targets: &[u64]) -> Ended<u64> {
        self.tell(HURRY);
        self.wait_for(targets, WAIT_TIMEOUT)
    }

    /// Waits until all messages below the target offsets are finished, or none has been for the
    /// time `patience`. Returns how many are missing.
    pub(crate) fn wait_for(&mut self, targets: &[u64], patience: Duration) -> Ended<u64> {
        let mut is_missing: Vec<Vec<bool>> =
            targets.iter().map(|target| (0..*target).map(|_| true).collect()).collect();
        let mut missing: u64 = targets.iter().sum();
        let mut seen = vec![0; self.members.len()];
        let mut progress = Instant::now();
        self.until_within("the remaining messages", Duration::MAX, |group| {
            for (report, seen) in group.reports().zip(&mut seen) {
                for call in report.calls[*seen..].iter().filter(|call| !call.has_failed()) {
                    let offset = usize::try_from(call.offset).unwrap_or(usize::MAX);
                    let flag = is_missing[call.queue as usize].get_mut(offset);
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
            let mut running = self.members.iter_mut().filter(|member| member.should_run());
            let why = match running.find_map(|member| member.child.try_wait().ok().flatten()) {
                Some(status) => format!("a member has ended with {status}"),
                None if start.elapsed() > timeout => format!("not within {timeout:?}"),
                None => {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
            };
            return Err(Failure::Broken(format!("wait for {what}: {why}")));
        }
        Ok(())
    }
}

/// Reads a member's output into its report. Ignores unknown lines, which a client library may
/// print.
fn read(output: impl BufRead, keyed_queues: Option<u32>, report: &Mutex<Report>) {
    for line in output.lines().map_while(Result::ok) {
        let mut report = report.lock();
        if let Some(mut call) = Call::parse(&line) {
            if let Some(queues) = keyed_queues {
                call.queue = u32::try_from(call.key % u64::from(queues)).expect("below a u32");
            }
            let (first, last) = report.queues.entry(call.queue).or_insert((u64::MAX, 0));
            (*first, *last) = (call.start_us.min(*first), call.start_us.max(*last));
            report.calls.push(call);
        } else if line == STARTED {
            report.started_us = now_us();
        } else if line == CALLED {
            report.has_called = true;
        } else if line == READY || line == NOT_READY {
            report.readiness.push((now_us(), line == READY));
        } else if line == LOST {
            report.lost_locks += 1;
        }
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
