//! Captures what a test's threads log. The process has one logger, so threads are selected by name.

use log::{Level, LevelFilter, Metadata, Record};
use parking_lot::Mutex;

use super::Log;

/// The lines of some threads, each with its level.
pub(crate) type Lines = Log<(Level, String)>;

/// For each capture, the prefix of its threads' names.
static CAPTURES: Mutex<Vec<(String, Lines)>> = Mutex::new(Vec::new());

struct Logger;

fn captures_of_this_thread() -> Vec<Lines> {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    let captures = CAPTURES.lock();
    let own = captures.iter().filter(|(prefix, _)| name.starts_with(prefix));
    own.map(|(_, lines)| lines.clone()).collect()
}

impl log::Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        !captures_of_this_thread().is_empty()
    }

    fn log(&self, record: &Record<'_>) {
        for lines in captures_of_this_thread() {
            lines.push((record.level(), record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

/// Starts to capture the lines of the threads whose names begin with `prefix`.
pub(crate) fn logged_by(prefix: &str) -> Lines {
    // Another test may have installed the logger already.
    _ = log::set_logger(&Logger);
    log::set_max_level(LevelFilter::Debug);
    let lines = Lines::default();
    CAPTURES.lock().push((prefix.to_owned(), lines.clone()));
    lines
}
