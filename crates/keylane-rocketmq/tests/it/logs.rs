//! Captures the warnings of this process. All tests share them, so each test searches for a unique
//! name.

use keylane_harness::logs;

pub(crate) fn capture() {
    logs::capture(log::LevelFilter::Warn);
}

/// Returns how many warnings contain all of these texts.
pub(crate) fn count(texts: &[&str]) -> usize {
    logs::containing(texts).len()
}
