//! `cargo xtask crash`: repeatedly kills (SIGKILL) and restarts a process that appends to the
//! embedded log and consumes from it, then checks the recorded history.
//!
//! The seed decides what is produced, what fails, each process's mode, and roughly when it is
//! killed: while it opens the log, at a random time, during an append, or after it has sent a
//! commit. The exact instruction depends on the OS scheduler, so a seed reproduces a run only
//! approximately.
//!
//! Data that a killed process has written survives in the page cache. This does not test power
//! loss.

mod check;
mod worker;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use clap::Args;
use keylane_harness::process::Process;
use keylane_harness::workload::{Prng, mix};
use keylane_testkit::guarantee::MemberId;
use keylane_testkit::journal::{Journal, Reader};

use crate::interrupt::{self, TemporaryFolder};
use crate::outcome::{EXIT_STATUS, Ended, Failure, say};
use check::Replay;
use worker::{Announced, open_to_check};
pub(crate) use worker::{WorkerFlags, run as work};

const TOPIC: &str = "crash";
const GROUP: &str = "crash";
const QUEUES: u32 = 4;
/// The consumer's `in_flight_max`.
const IN_FLIGHT: usize = 256;
/// The consumer's `in_flight_bytes_max`. Parked messages may use half of it, and each takes more than
/// 128 bytes, which gives `PARKED_MAX`.
const IN_FLIGHT_BYTES: usize = 64 << 10;
const PARKED_MAX: usize = IN_FLIGHT_BYTES / 2 / 128;
const FETCH: usize = 64;

/// Repeatedly kills a process that produces and consumes, and checks that nothing was lost
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct CrashFlags {
    #[arg(long, value_name = "R", default_value_t = 50,
          value_parser = clap::value_parser!(u64).range(1..=100_000))]
    /// The number of kills
    pub(crate) rounds: u64,
    /// The random seed; the exact timing of the kills still varies [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Keeps the log and the history in this folder, which must be empty or missing [default: a
    /// temporary folder, kept only if a check fails]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Commits unfinished messages, to test that the checks detect it
    #[arg(long, hide = true)]
    pub(crate) commit_too_early: bool,
}

/// The folder that holds the files of a run.
struct Folder(PathBuf);

impl Folder {
    fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    fn history(&self) -> PathBuf {
        self.0.join("history")
    }

    /// Returns the path of a marker file that exists only during an append.
    fn appending(&self) -> PathBuf {
        self.0.join("appending")
    }
}

/// Returns the expected prefix of the payload at this queue and offset.
fn payload(queue: u32, offset: u64) -> String {
    format!("queue {queue} offset {offset}")
}

/// Runs `cargo xtask crash`.
pub(crate) fn run(flags: &CrashFlags) -> Ended {
    interrupt::exit_at_closed_pipe();
    let seed = flags.seed.unwrap_or_else(xtask::random_seed);
    let temporary = match &flags.dir {
        Some(dir) => {
            claim(dir)?;
            None
        }
        None => Some(TemporaryFolder::new("keylane-crash-")?),
    };
    let path = temporary.as_ref().map_or_else(
        || flags.dir.clone().unwrap_or_default(),
        |temporary| temporary.path().to_owned(),
    );
    let repeat = format!("cargo xtask crash --rounds {} --seed {seed}", flags.rounds);
    say(&format!("seed {seed}, in {}", path.display()));
    let ended = rounds(&Folder::new(&path), flags, seed);
    if let (Err(_), Some(temporary)) = (&ended, temporary) {
        // Keep the files for inspection.
        temporary.keep();
    }
    say(&format!("to repeat: {repeat}"));
    ended.map_err(|failure| match failure {
        Failure::Broken(why) => {
            Failure::Broken(format!("{why}\nlog and history: {}", path.display()))
        }
        other => other,
    })
}

/// Creates the folder if it is missing, and fails unless it is empty.
fn claim(dir: &Path) -> Ended {
    let failed = |error: std::io::Error| Failure::other(dir.display(), error);
    std::fs::create_dir_all(dir).map_err(failed)?;
    match std::fs::read_dir(dir).map_err(failed)?.next() {
        None => Ok(()),
        Some(_) => Err(Failure::usage(format!(
            "--dir {} is not empty: name an empty folder, or one that does not exist",
            dir.display()
        ))),
    }
}

fn rounds(folder: &Folder, flags: &CrashFlags, seed: u64) -> Ended {
    let path = folder.history();
    let failed = |error: std::io::Error| Failure::other(path.display(), error);
    let journal = Journal::open(&path).map_err(failed)?;
    let (mut reader, mut replay) = (Reader::open(&path).map_err(failed)?, Replay::new());
    for round in 0..flags.rounds {
        let moment = Moment::draw(&mut Prng::new(mix(&[seed, round, 1])));
        interrupt::defer_during(|| {
            let child = start(folder, flags, seed, round, moment.announced())?;
            moment.kill(child)
        })?;
        journal.crashed(member(round));
        reader.read(|_, event| replay.take(event)).map_err(failed)?;
        replay.kills.append += u64::from(std::fs::remove_file(folder.appending()).is_ok());
        say(&format!("round {} of {}: killed {moment}", round + 1, flags.rounds));
    }
    say("consuming what is left");
    let status = interrupt::defer_during(|| {
        let last = start(folder, flags, seed, flags.rounds, (Announced::End, 0))?;
        wait(last)
    })?;
    if !status.success() {
        return Err(Failure::Broken(format!("the last consumer, which was not killed: {status}")));
    }
    reader.read(|_, event| replay.take(event)).map_err(failed)?;
    let checked = replay.finish(&open_to_check(&folder.log())?)?;
    say(&checked.to_string());
    match checked.is_clean() {
        true => Ok(()),
        false => Err(Failure::Broken("a guarantee did not survive the kills".to_owned())),
    }
}

/// Returns the member id of a round's process. Each round has a new one.
fn member(round: u64) -> MemberId {
    MemberId(u32::try_from(round).unwrap_or(u32::MAX))
}

/// When a process is killed.
#[derive(Debug, Clone, Copy)]
struct Moment {
    /// The announcement after which `delay` begins, or `None` if it begins at the process's start.
    after: Option<(Announced, u64)>,
    delay: Duration,
}

impl Moment {
    fn draw(prng: &mut Prng) -> Self {
        let kind = prng.below(10);
        let nth = prng.below(40);
        let mut micros = |end| Duration::from_micros(prng.below(end));
        match kind {
            0 => Self { after: None, delay: micros(20_000) },
            1..=3 => Self { after: Some((Announced::Open, 0)), delay: micros(400_000) },
            4..=6 => Self { after: Some((Announced::Append, nth)), delay: micros(300) },
            _ => Self { after: Some((Announced::Commit, nth)), delay: micros(300) },
        }
    }

    /// Returns the event that the process must announce on its standard output.
    fn announced(self) -> (Announced, u64) {
        self.after.unwrap_or((Announced::Open, 0))
    }

    /// Waits for this moment, and kills the process.
    fn kill(self, mut child: Process) -> Ended {
        let failed = |error: std::io::Error| Failure::other("kill the consumer", error);
        // Keep the pipe open until the kill, so that the consumer cannot fail on a write first.
        let mut stdout = child.take_stdout();
        if self.after.is_some() {
            let mut said = String::new();
            let pipe = stdout.as_mut();
            let read = pipe.map_or(Ok(0), |pipe| BufReader::new(pipe).read_line(&mut said));
            if read.map_err(failed)? == 0 {
                let status = child.wait().map_err(failed)?;
                return Err(Failure::Broken(format!("a consumer exited unexpectedly: {status}")));
            }
        }
        // The random delay makes the kill hit a different instruction each time.
        thread::sleep(self.delay);
        child.kill();
        Ok(())
    }
}

impl std::fmt::Display for Moment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { after, delay } = self;
        match after {
            None => write!(f, "{delay:?} after its start"),
            Some((Announced::Append, nth)) => write!(f, "{delay:?} into append {}", nth + 1),
            Some((Announced::Commit, nth)) => write!(f, "{delay:?} after commit {}", nth + 1),
            Some(_) => write!(f, "{delay:?} after it had opened the log"),
        }
    }
}

/// Starts a round's worker, which is this program in a child process.
fn start(
    folder: &Folder,
    flags: &CrashFlags,
    seed: u64,
    round: u64,
    (announced, nth): (Announced, u64),
) -> Ended<Process> {
    let program = std::env::current_exe();
    let program = program.map_err(|error| Failure::other("find this program", error))?;
    let mut command = Command::new(program);
    command.arg("crash-worker").arg("--dir").arg(&folder.0);
    let seed = mix(&[seed, round, 2]);
    command.args(["--round", &round.to_string()]);
    command.args(["--seed", &seed.to_string(), "--nth", &nth.to_string(), "--announce"]);
    command.arg(match announced {
        Announced::Open => "open",
        Announced::Append => "append",
        Announced::Commit => "commit",
        Announced::End => "end",
    });
    if flags.commit_too_early {
        command.arg("--commit-too-early");
    }
    // Turn logging off, because failed attempts are expected.
    command.env("RUST_LOG", "off").stdin(Stdio::null()).stdout(Stdio::piped());
    Process::spawn(&mut command).map_err(|error| Failure::other("start the consumer", error))
}

fn wait(mut child: Process) -> Ended<ExitStatus> {
    child.wait().map_err(|error| Failure::other("wait for the last consumer", error))
}
