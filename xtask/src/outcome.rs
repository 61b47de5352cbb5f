//! The result of a task, and its mapping to an exit status.

use std::error::Error;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The description of the exit statuses in `--help`.
pub const EXIT_STATUS: &str = "\
Exit status:
  0  success
  1  a guarantee was violated, or a check failed
  2  invalid options
  3  another error, such as an unreadable file or a missing program";

/// The result of a task.
pub type Ended<T = ()> = Result<T, Failure>;

/// Why a task failed. Each variant holds a message for the user.
#[derive(Debug)]
pub enum Failure {
    /// A guarantee was broken, or a check failed.
    Broken(String),
    /// The command-line options are invalid.
    Usage(String),
    /// Any other error, such as an unreadable file or a missing program.
    Other(String),
}

impl Failure {
    /// Creates a [`Failure::Usage`] with this message.
    pub fn usage(why: impl Into<String>) -> Self {
        Self::Usage(why.into())
    }

    /// Creates a [`Failure::Other`] from the operation that failed and its error.
    pub fn other(doing: impl std::fmt::Display, error: impl std::fmt::Display) -> Self {
        Self::Other(format!("{doing}: {error}"))
    }

    fn status(&self) -> u8 {
        match self {
            Self::Broken(_) => 1,
            Self::Usage(_) => 2,
            Self::Other(_) => 3,
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Broken(what) | Self::Usage(what) | Self::Other(what) => f.write_str(what),
        }
    }
}

impl Error for Failure {}

/// Whether output goes straight to the standard streams. Otherwise it uses the print macros,
/// because the test harness captures nothing else. `cfg!(test)` cannot decide this: it is false in
/// this library when a program's tests use it.
static WRITES_DIRECTLY: AtomicBool = AtomicBool::new(false);

/// Makes [`say`] and [`print()`] write straight to the standard streams, so that a closed pipe
/// causes no panic. A program calls it before its first output, usually through [`run`].
pub fn write_directly() {
    WRITES_DIRECTLY.store(true, Ordering::Relaxed);
}

static ON_CLOSED_PIPE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that [`say`] calls if standard error is a closed pipe. Without one, the task
/// continues, so that it still stops the processes that it has started.
pub fn on_closed_pipe(handler: fn()) {
    ON_CLOSED_PIPE.get_or_init(|| handler);
}

/// Prints a progress or error message to standard error. After [`write_directly`], it never panics.
#[expect(clippy::print_stderr, reason = "only in tests")]
pub fn say(line: &str) {
    if !WRITES_DIRECTLY.load(Ordering::Relaxed) {
        eprintln!("{line}");
        return;
    }
    let written = writeln!(io::stderr(), "{line}");
    let is_closed = written.is_err_and(|error| error.kind() == ErrorKind::BrokenPipe);
    if is_closed && let Some(handler) = ON_CLOSED_PIPE.get() {
        handler();
    }
}

/// Writes a result to standard output. A closed pipe is not an error, so that the exit status
/// still reports the task's checks.
#[expect(clippy::print_stdout, reason = "only in tests")]
pub fn print(text: &str) -> Ended {
    if !WRITES_DIRECTLY.load(Ordering::Relaxed) {
        print!("{text}");
        return Ok(());
    }
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::other("write the result", error))
        }
        _ => Ok(()),
    }
}

/// Runs a program's task, prints any failure to standard error, and returns the exit status.
pub fn run(task: impl FnOnce() -> Ended) -> ExitCode {
    write_directly();
    match task() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            say(&format!("error: {failure}"));
            ExitCode::from(failure.status())
        }
    }
}
