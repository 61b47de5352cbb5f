//! Child processes that do not outlive their test.
//!
//! A test that needs a real crash runs its consumer in a copy of the test binary, with
//! [`test_command`]. The child stops when its standard input closes, which also happens if the
//! parent is killed.

use std::io;
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};

/// Returns a command that runs one test of the current test binary, even if that test is ignored.
/// `test` is the test's full path. The command's standard output is discarded.
///
/// # Errors
///
/// The path of the current program is unknown.
pub fn test_command(test: &str) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", test, "--include-ignored", "--nocapture"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    Ok(command)
}

/// In a child, blocks until the parent calls [`Process::request_stop`] or exits.
pub fn wait_for_stop_request() {
    // A read error also means that the parent is gone.
    _ = io::copy(&mut io::stdin(), &mut io::sink());
}

/// Sends a signal, such as `TERM` or `STOP`, to a process. It needs a POSIX shell.
///
/// # Errors
///
/// There is no such process or signal.
pub fn signal(pid: u32, name: &str) -> io::Result<()> {
    // Use the shell's builtin, because minimal systems have no `kill` program.
    let arguments = ["-c", r#"kill -s "$1" "$2""#, "sh", name, &pid.to_string()];
    let output = Command::new("sh").args(arguments).output()?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("send {name} to process {pid}: {}", reason.trim())))
}

/// A child process. Dropping it sends SIGKILL and waits for the exit.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts the command.
    ///
    /// # Errors
    ///
    /// The program cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Self)
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Takes the standard output, if it is a pipe.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.0.stdout.take()
    }

    /// Takes the standard error, if it is a pipe.
    pub fn take_stderr(&mut self) -> Option<ChildStderr> {
        self.0.stderr.take()
    }

    /// Closes the standard input, which ends the child's [`wait_for_stop_request`].
    pub fn request_stop(&mut self) {
        self.0.stdin = None;
    }

    /// Sends SIGKILL, unless the process has exited, and waits for the exit.
    pub fn kill(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }

    /// The exit status, or `None` while the process runs.
    ///
    /// # Errors
    ///
    /// If [`Child::try_wait`] fails.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }

    /// [Requests a stop](Self::request_stop), and waits for the exit.
    ///
    /// # Errors
    ///
    /// If [`Child::wait`] fails.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        self.0.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    fn cat() -> Process {
        Process::spawn(Command::new("cat").stdin(Stdio::piped())).unwrap()
    }

    #[test]
    fn a_process_ends_on_request_by_a_signal_or_when_dropped() {
        let mut stopped = cat();
        assert_eq!(stopped.try_wait().unwrap(), None);
        stopped.request_stop();
        keylane_testkit::wait::until("the exit", || stopped.try_wait().unwrap().is_some());
        assert!(stopped.wait().unwrap().success());

        let mut terminated = cat();
        assert!(signal(terminated.id(), "NO_SUCH_SIGNAL").is_err());
        signal(terminated.id(), "TERM").unwrap();
        assert_eq!(terminated.wait().unwrap().signal(), Some(15));

        let dropped = cat().id();
        assert!(signal(dropped, "0").is_err(), "process {dropped} still exists");
    }
}
