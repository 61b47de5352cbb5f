//! Helpers that run other programs, and include the command line in errors.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::folders::root;
use crate::outcome::{Ended, Failure, say};

/// Environment variables that speed up a build whose programs are never run. Use them with a
/// separate build folder. The C flags are needed because librdkafka ignores the profile and would
/// be optimized.
pub(super) const COMPILE_ONLY: [(&str, &str); 3] =
    [("CARGO_PROFILE_DEV_DEBUG", "false"), ("CFLAGS", "-g0 -O0"), ("CXXFLAGS", "-g0 -O0")];

/// Returns a [`program`] command for the cargo that started this process.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    program(Path::new(&cargo), arguments)
}

/// Returns a command that runs in the repository's root, without standard input.
pub(crate) fn program(program: &Path, arguments: &[&str]) -> Command {
    let mut command = xtask::engine::command(program);
    command.args(arguments).current_dir(root()).stdin(Stdio::null());
    command
}

/// Runs the command to completion. An unsuccessful exit status is a failed check.
pub(crate) fn must_pass(mut command: Command) -> Ended {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    let status = status(&mut command).map_err(|error| Failure::other(&shown, error))?;
    if status.success() { Ok(()) } else { Err(Failure::Broken(format!("{shown}: {status}"))) }
}

/// Like [`Command::status`]. In a test, streams that are not redirected go through [`say`], because
/// the test harness does not capture what a child process writes.
fn status(command: &mut Command) -> io::Result<ExitStatus> {
    if !cfg!(test) {
        return command.status();
    }
    let output = command.output()?;
    say(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(output.status)
}

/// Holds a child's standard error in a test, and passes it to [`say`] when dropped.
struct CapturedErrors(tempfile::NamedTempFile);

impl CapturedErrors {
    /// Redirects the command's standard error. Outside of tests, does nothing and returns `None`.
    fn in_test(command: &mut Command) -> Ended<Option<Self>> {
        if !cfg!(test) {
            return Ok(None);
        }
        let failed = |error| Failure::other("capture the errors", error);
        let file = tempfile::NamedTempFile::new().map_err(failed)?;
        command.stderr(file.reopen().map_err(failed)?);
        Ok(Some(Self(file)))
    }
}

impl Drop for CapturedErrors {
    fn drop(&mut self) {
        say(&String::from_utf8_lossy(&fs::read(&self.0).unwrap_or_default()));
    }
}

/// Like [`must_pass`], but kills the command and fails if it runs longer than `limit`.
pub(crate) fn must_pass_within(mut command: Command, limit: Duration) -> Ended {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    let _errors = CapturedErrors::in_test(&mut command)?;
    let mut child = command.spawn().map_err(|error| Failure::other(&shown, error))?;
    let deadline = Instant::now() + limit;
    loop {
        match child.try_wait().map_err(|error| Failure::other(&shown, error))? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(Failure::Broken(format!("{shown}: {status}"))),
            None if Instant::now() >= deadline => {
                drop(child.kill());
                drop(child.wait());
                return Err(Failure::Broken(format!("{shown}: still running after {limit:?}")));
            }
            None => thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Like [`must_pass_within`], and returns the standard output.
pub(crate) fn output_within(mut command: Command, limit: Duration) -> Ended<String> {
    let failed = |error| Failure::other("capture the output", error);
    let mut file = tempfile::tempfile().map_err(failed)?;
    command.stdout(file.try_clone().map_err(failed)?);
    must_pass_within(command, limit)?;
    let mut printed = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut printed)).map_err(failed)?;
    Ok(printed)
}

/// Like [`must_pass`], but the error quotes the last lines of output, so that the cause appears at
/// the end of a long log.
pub(super) fn must_pass_or_quote(mut command: Command) -> Ended {
    const LINES: usize = 80;
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    let failed = |error| Failure::other(&shown, error);
    // Use a file, because a pipe would stay open as long as any process leaked by a test holds it.
    let file = tempfile::NamedTempFile::new().map_err(failed)?;
    let writer = || file.as_file().try_clone().map_err(failed);
    let mut child = command.stdout(writer()?).stderr(writer()?).spawn().map_err(failed)?;
    let (mut reader, mut line) = (BufReader::new(file.reopen().map_err(failed)?), Vec::new());
    let mut last = VecDeque::new();
    loop {
        let status = child.try_wait().map_err(failed)?;
        while reader.read_until(b'\n', &mut line).map_err(failed)? > 0 {
            if line.ends_with(b"\n") || status.is_some() {
                let text = String::from_utf8_lossy(&line);
                say(text.trim_end());
                last.push_back(format!("\n  {:.300}", text.trim_end()));
                last.drain(..last.len().saturating_sub(LINES));
                line.clear();
            }
        }
        match status {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                return Err(Failure::Broken(format!(
                    "{shown}: {status}{}",
                    String::from_iter(last)
                )));
            }
            None => thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Runs the command and returns its standard output.
pub(crate) fn output(mut command: Command) -> Ended<String> {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    command.stderr(Stdio::inherit());
    let _errors = CapturedErrors::in_test(&mut command)?;
    let output = command.output().map_err(|error| Failure::other(&shown, error))?;
    if !output.status.success() {
        return Err(Failure::Broken(format!("{shown}: {}", output.status)));
    }
    String::from_utf8(output.stdout).map_err(|error| Failure::other(&shown, error))
}

/// Formats the command as a shell line, including the environment variables set on it.
fn shown(command: &Command) -> String {
    let name = Path::new(command.get_program()).file_name().unwrap_or_default();
    let variables = command.get_envs().filter_map(|(name, value)| {
        Some(format!("{}={} ", name.to_string_lossy(), value?.to_string_lossy()))
    });
    let arguments = command.get_args().map(|argument| format!(" {}", argument.to_string_lossy()));
    let variables: String = variables.collect();
    let arguments: String = arguments.collect();
    format!("{variables}{}{arguments}", name.to_string_lossy())
}

/// Returns a reason to skip the stage if valgrind is missing, or `None` if it is installed. With
/// `CI=true`, a missing valgrind is an error.
pub(crate) fn no_valgrind() -> Ended<Option<String>> {
    let found = output(program(Path::new("valgrind"), &["--version"]));
    let why = found.err().map(|failure| format!("there is no valgrind: {failure}"));
    match why {
        Some(why) if super::is_gate() => Err(Failure::Other(why)),
        why => Ok(why),
    }
}

/// Copies the running executable to `to`, where a rebuild cannot replace the copy. Prefers
/// `/proc/PID/exe`, which stays readable even if a build has already replaced the file.
pub(crate) fn copy_this_program(to: &Path) -> Ended {
    // Copy with `cp`: if this process opened the file, a concurrently forked child would inherit
    // the descriptor, and Linux refuses to execute a file that is open for writing.
    let running = format!("/proc/{}/exe", std::process::id());
    if Command::new("cp").arg(running).arg(to).output().is_ok_and(|it| it.status.success()) {
        return Ok(());
    }
    let copied = std::env::current_exe().and_then(|program| fs::copy(program, to));
    copied.map(drop).map_err(|error| Failure::other(format!("copy it to {}", to.display()), error))
}
