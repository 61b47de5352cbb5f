//! Runs group members as child processes, which can join, leave or be killed.
//!
//! A member is a new process of the test binary that runs one named test. In an ordinary test run,
//! that test finds no [`Member`] and returns at once. All members write to one
//! [journal](keylane_testkit::journal).
//!
//! ```no_run
//! use keylane_testkit::guarantee::Scope;
//! use keylane_testkit::journal::Reader;
//! use keylane_harness::members::{Member, Members};
//! use keylane_testkit::recorder::{Recorded, Recorder};
//!
//! #[test]
//! fn a_member_that_is_killed_has_a_successor() {
//!     let folder = tempfile::tempdir().unwrap();
//!     let journal = folder.path().join("journal");
//!     let mut members = Members::new("tests::a_member", "localhost:9092", &journal).unwrap();
//!     let first = members.join().unwrap();
//!     // ... wait until a `Reader` says that it takes part
//!     members.kill(first).unwrap();
//!     let second = members.join().unwrap();
//!     // ... wait until everything is committed
//!     members.leave(second).unwrap();
//!     let judge = Recorder::new(Scope::key());
//!     // ... say what was produced
//!     Reader::open(&journal).unwrap().read(|_, event| judge.note(event)).unwrap();
//!     judge.verdict().assert_clean();
//! }
//!
//! #[test]
//! fn a_member() {
//!     let Some(member) = Member::of_this_process() else { return };
//!     let recorder = member.recorder(Scope::key());
//!     // ... start a consumer: its source is `Recorded`, its listener tells the recorder
//!     member.wait();
//!     // ... stop the consumer
//! }
//! ```

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use crate::process::{Process, test_command, wait_for_stop_request};
use keylane_testkit::guarantee::{MemberId, Scope};
use keylane_testkit::journal::Journal;
use keylane_testkit::recorder::Recorder;

#[cfg(test)]
mod tests;

/// The environment variables that pass a member its number, the journal's path and the test's
/// `spec`.
const VARIABLES: [&str; 3] = ["KEYLANE_MEMBER", "KEYLANE_MEMBER_JOURNAL", "KEYLANE_MEMBER_SPEC"];

/// The child processes of one group. Dropping it kills those that still run.
#[derive(Debug)]
pub struct Members {
    test: String,
    spec: String,
    path: PathBuf,
    journal: Journal,
    /// The members' processes, indexed by member number. An entry is `None` once the member has
    /// ended.
    running: Vec<Option<Process>>,
}

impl Members {
    /// Creates an empty group and its journal. Each member runs the test with this full path, and
    /// receives `spec`.
    ///
    /// # Errors
    ///
    /// The journal cannot be opened.
    pub fn new(test: &str, spec: &str, journal: &Path) -> io::Result<Self> {
        let (test, spec, path) = (test.to_owned(), spec.to_owned(), journal.to_owned());
        let journal = Journal::open(&path)?;
        Ok(Self { test, spec, path, journal, running: Vec::new() })
    }

    /// Starts another member without waiting for it. Members are numbered from 0.
    ///
    /// # Errors
    ///
    /// The process cannot be started.
    pub fn join(&mut self) -> io::Result<MemberId> {
        let number = u32::try_from(self.running.len()).map_err(io::Error::other)?;
        let mut program = test_command(&self.test)?;
        let values: [OsString; 3] =
            [number.to_string().into(), self.path.clone().into(), self.spec.clone().into()];
        program.envs(VARIABLES.into_iter().zip(values));
        self.running.push(Some(Process::spawn(&mut program)?));
        Ok(MemberId(number))
    }

    /// Kills a member with SIGKILL, and records that in the journal.
    ///
    /// # Errors
    ///
    /// The member is not running.
    pub fn kill(&mut self, member: MemberId) -> io::Result<()> {
        drop(self.take(member)?);
        self.journal.crashed(member);
        Ok(())
    }

    /// Stops a member gracefully, and waits for its process to exit.
    ///
    /// # Errors
    ///
    /// The member is not running, or its test failed.
    pub fn leave(&mut self, member: MemberId) -> io::Result<()> {
        let status = self.take(member)?.wait()?;
        let failed = || io::Error::other(format!("member {} has failed: {status}", member.0));
        if status.success() { Ok(()) } else { Err(failed()) }
    }

    /// The members that were started, and neither killed nor stopped.
    pub fn running(&self) -> Vec<MemberId> {
        let running = (0..).zip(&self.running).filter(|(_, running)| running.is_some());
        running.map(|(number, _)| MemberId(number)).collect()
    }

    fn take(&mut self, member: MemberId) -> io::Result<Process> {
        let running = self.running.get_mut(member.0 as usize).and_then(Option::take);
        running.ok_or_else(|| io::Error::other(format!("member {} does not run", member.0)))
    }
}

/// A member's configuration, as seen from inside its child process.
#[derive(Debug)]
pub struct Member {
    /// The member's number.
    pub id: MemberId,
    /// The `spec` that the test passed.
    pub spec: String,
    /// The group's journal.
    pub journal: Journal,
}

impl Member {
    /// Returns this process's member configuration, or `None` if [`Members`] did not start the
    /// process.
    ///
    /// # Panics
    ///
    /// When the journal cannot be opened.
    pub fn of_this_process() -> Option<Self> {
        let [number, journal, spec] = VARIABLES.map(std::env::var_os);
        let (journal, spec) = (journal?, spec?.into_string().ok()?);
        let id = MemberId(number?.to_str()?.parse().ok()?);
        let journal = Journal::open(&journal)
            .unwrap_or_else(|error| panic!("open the journal {}: {error}", journal.display()));
        Some(Self { id, spec, journal })
    }

    /// Creates a recorder that writes this member's events to the journal.
    pub fn recorder(&self, scope: Scope) -> Recorder {
        Recorder::journaled(scope, self.id, &self.journal)
    }

    /// Blocks until the parent requests a stop or exits.
    pub fn wait(&self) {
        wait_for_stop_request();
    }
}
