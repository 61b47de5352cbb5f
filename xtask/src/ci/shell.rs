//! Running other programs, with their names in what goes wrong.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::folders::root;
use crate::outcome::{Ended, Failure, say};

/// The variables for a build in a folder of its own, whose programs are never run. librdkafka ignores
/// the profile, and would be optimized.
pub(super) const COMPILE_ONLY: [(&str, &str); 3] =
    [("CARGO_PROFILE_DEV_DEBUG", "false"), ("CFLAGS", "-g0 -O0"), ("CXXFLAGS", "-g0 -O0")];

/// Cargo, the one that runs us, at the repository's root.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    program(Path::new(&cargo), arguments)
}

/// Any program, at the repository's root, without standard input.
pub(crate) fn program(program: &Path, arguments: &[&str]) -> Command {
    let mut command = xtask::engine::command(program);
    command.args(arguments).current_dir(root()).stdin(Stdio::null());
    command
}

/// Runs it to its end; anything but success is a failed check.
pub(crate) fn must_pass(mut command: Command) -> Ended {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    let status = command.status().map_err(|error| Failure::other(&shown, error))?;
    if status.success() { Ok(()) } else { Err(Failure::Broken(format!("{shown}: {status}"))) }
}

/// Runs it for at most so long, then ends it, which is a failed check too.
pub(crate) fn must_pass_within(mut command: Command, limit: Duration) -> Ended {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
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

/// Like [`must_pass`]. A failure quotes the last lines, so that the end of a long log says why.
pub(super) fn must_pass_or_quote(mut command: Command) -> Ended {
    const LINES: usize = 80;
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    let failed = |error| Failure::other(&shown, error);
    // A pipe would not end while a process that a test left behind holds it.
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

/// Runs it and gives what it printed on standard output.
pub(crate) fn output(mut command: Command) -> Ended<String> {
    let shown = shown(&command);
    say(&format!("$ {shown}"));
    command.stderr(Stdio::inherit());
    let output = command.output().map_err(|error| Failure::other(&shown, error))?;
    if !output.status.success() {
        return Err(Failure::Broken(format!("{shown}: {}", output.status)));
    }
    String::from_utf8(output.stdout).map_err(|error| Failure::other(&shown, error))
}

/// As one would type it, with the variables that were set.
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

/// The reason why a stage that needs valgrind is skipped, where there is none. The gate has to have it.
pub(crate) fn no_valgrind() -> Ended<Option<String>> {
    let found = output(program(Path::new("valgrind"), &["--version"]));
    let why = found.err().map(|failure| format!("there is no valgrind: {failure}"));
    match why {
        Some(why) if super::is_gate() => Err(Failure::Other(why)),
        why => Ok(why),
    }
}

/// This very program, under a name that it keeps: a build meanwhile replaces the one that runs, which
/// is still to be had under the first of these names.
pub(crate) fn copy_this_program(to: &Path) -> Ended {
    // In another process: a child that is forked here meanwhile would inherit the open file, and Linux
    // does not run a file that is open for writing.
    let running = format!("/proc/{}/exe", std::process::id());
    if Command::new("cp").arg(running).arg(to).output().is_ok_and(|it| it.status.success()) {
        return Ok(());
    }
    let copied = std::env::current_exe().and_then(|program| fs::copy(program, to));
    copied.map(drop).map_err(|error| Failure::other(format!("copy it to {}", to.display()), error))
}
