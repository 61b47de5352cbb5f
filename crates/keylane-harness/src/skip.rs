//! What Keylane's own tests need from their stage, and which of them skip themselves because they do
//! not apply to its broker or its depth.

use std::fs::File;
use std::io::Write;

/// Returns the variable through which a stage provides a broker or a tool. A test that calls this
/// is ignored with the reason `needs VARIABLE`.
///
/// # Panics
///
/// The variable is not set, so that no test passes without what it needs.
#[track_caller]
pub fn required(variable: &str) -> String {
    let Ok(value) = std::env::var(variable) else {
        panic!("this test needs {variable}, which its stage of `cargo xtask ci` sets");
    };
    value
}

/// Prints why the current test is skipped, and records that for CI. Takes the arguments of
/// `format!`.
#[doc(hidden)]
#[macro_export]
macro_rules! skipped {
    ($($reason:tt)+) => {
        $crate::skip::record(
            concat!(env!("CARGO_PKG_NAME"), "::", env!("CARGO_CRATE_NAME")),
            &format!($($reason)+),
        )
    };
}

/// Appends the binary, the test and the reason to the file in `SKIPPED_TESTS_FILE`, if that is set.
///
/// # Panics
///
/// The file cannot be written.
#[expect(clippy::print_stdout, reason = "the test harness captures it")]
pub fn record(binary: &str, reason: &str) {
    println!("skipped: {reason}");
    let Some(path) = std::env::var_os("SKIPPED_TESTS_FILE") else { return };
    let (thread, reason) = (std::thread::current(), reason.replace('\n', " "));
    // A single write, so that the lines of concurrent tests do not interleave.
    let line = format!("{binary}\t{}\t{reason}\n", thread.name().unwrap_or_default());
    let file = File::options().append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("record a skipped test");
}
