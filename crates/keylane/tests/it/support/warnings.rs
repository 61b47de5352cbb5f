//! Captures what the calling thread logs.

use log::Level;

use super::logged_by;

/// Returns the warnings and errors that `run` logs on this thread.
pub(crate) fn warnings_of(run: impl FnOnce()) -> Vec<String> {
    let lines = logged_by(std::thread::current().name().unwrap());
    run();
    let warnings = lines.all().into_iter().filter(|(level, _)| *level <= Level::Warn);
    warnings.map(|(_, line)| line).collect()
}
