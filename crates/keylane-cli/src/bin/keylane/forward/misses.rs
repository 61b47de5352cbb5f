//! Evidence that a filter or a route matches nothing. After its first match it costs one atomic load.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use keylane_cli::text::printable;
use parking_lot::Mutex;

/// A running forwarder reports a selector after this many misses, and collects names until then.
pub(super) const REPORT_AFTER: u64 = 100;
const NAMES_MAX: usize = 1_000;
const NAME_CHARS_MAX: usize = 100;
const SUGGESTIONS: usize = 3;

#[derive(Default)]
pub(super) struct Misses {
    has_matched: AtomicBool,
    count: AtomicU64,
    /// The names that the messages have instead.
    names: Mutex<BTreeSet<String>>,
}

/// A selector that has matched nothing.
pub(super) struct Mismatch {
    pub(super) what: String,
    pub(super) fix: &'static str,
    pub(super) level: Level,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// No message is lost.
    Harmless,
    /// Every message is skipped, which is right if the wanted ones are rare.
    Doubt,
    /// Every message is skipped, because of a wrong name or syntax.
    Mistake,
}

impl Misses {
    /// Returns `true` once, when the misses become enough for a report.
    pub(super) fn record(&self, is_match: bool, names: impl FnOnce() -> Vec<Vec<u8>>) -> bool {
        if self.has_matched.load(Relaxed) {
            return false;
        }
        if is_match {
            self.has_matched.store(true, Relaxed);
            return false;
        }
        let count = self.count.fetch_add(1, Relaxed) + 1;
        if count <= REPORT_AFTER {
            let (names, mut known) = (names(), self.names.lock());
            let room = NAMES_MAX - known.len();
            known.extend(names.iter().take(room).map(|name| printable(name, NAME_CHARS_MAX)));
        }
        count == REPORT_AFTER
    }

    /// The number of misses, if there are at least `min` and nothing has matched.
    pub(super) fn at_least(&self, min: u64) -> Option<u64> {
        Some(self.count.load(Relaxed))
            .filter(|count| *count >= min && !self.has_matched.load(Relaxed))
    }

    /// Text to append to a report, with the names that are most like `wanted`.
    pub(super) fn suggest(&self, wanted: &str) -> String {
        let known = self.names.lock();
        let mut names: Vec<_> = known.iter().map(String::as_str).collect();
        // A field is often right, but inside an envelope.
        names.sort_by_cached_key(|name| {
            (!name.ends_with(wanted), strsim::levenshtein(name, wanted))
        });
        names.truncate(SUGGESTIONS);
        if names.is_empty() { String::new() } else { format!(" (nearest: {})", names.join(", ")) }
    }
}

impl Mismatch {
    /// The text for a forwarder that has consumed the messages.
    pub(super) fn at_run_time(&self) -> String {
        let replay = "; to replay the skipped messages, stop the group and run `keylane reset --topic \
                      TOPIC --to TIME` with its broker and group";
        format!(
            "{}; {}{}",
            self.what,
            self.fix,
            if self.level == Level::Harmless { "" } else { replay }
        )
    }

    pub(super) fn log(self) {
        log::warn!("{}", self.at_run_time());
    }
}
