//! Captures the log of a process, for Keylane's own tests. Tests that run as threads share it, so
//! each test searches for a unique text.

use std::sync::Once;

use log::{LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Logger;

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    #[expect(clippy::print_stdout, reason = "the test harness captures it")]
    fn log(&self, record: &Record<'_>) {
        let line = record.args().to_string();
        println!("{line}");
        LINES.lock().push(line);
    }

    fn flush(&self) {}
}

/// Starts capturing. Only the first call has an effect, so a test binary must use one level.
///
/// # Panics
///
/// The process has another logger.
pub fn capture(level: LevelFilter) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        log::set_logger(&Logger).expect("install the logger");
        log::set_max_level(level);
    });
}

/// Returns the captured lines that contain all of these texts.
pub fn containing(texts: &[&str]) -> Vec<String> {
    let matches = |line: &&String| texts.iter().all(|text| line.contains(text));
    LINES.lock().iter().filter(matches).cloned().collect()
}
