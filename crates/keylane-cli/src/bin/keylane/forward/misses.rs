//! Evidence that a filter or a route matches nothing. After its first match it costs one atomic load.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use keylane_cli::text::printable;
use keylane_service::rehearsal::replay_advice;
use keylane_source::{Message, QueueId};
use parking_lot::Mutex;

/// A running forwarder reports a selector after this many misses, and collects names until then.
pub(super) const REPORT_AFTER: u64 = 100;
const NAMES_MAX: usize = 1_000;
const NAME_CHARS_MAX: usize = 100;
const SUGGESTIONS: usize = 3;

static IS_LOGGED: AtomicBool = AtomicBool::new(true);

/// A check has mismatches in its report, and leaves nothing to replay.
pub(super) fn disable_log() {
    IS_LOGGED.store(false, Relaxed);
}

/// The topic that a message is evidence about: for one of RocketMQ's retry topic, its original one.
pub(super) fn topic_of(message: &Message) -> &'static str {
    match message.original_topic() {
        topic if topic == message.queue().topic() => message.queue().topic(),
        topic => QueueId::new(topic, 0).topic(),
    }
}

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
    /// The topic whose messages were skipped or misrouted, if any were.
    pub(super) replay: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// The setting `rare_selectors` explains it. The check and the log warn.
    Expected,
    /// A `!=` condition has excluded nothing, so nothing is lost. The check warns, and a run has a
    /// notice.
    Unused,
    /// The selected messages may be rare. The check warns, and a run has a problem.
    Doubt,
    /// A name, a value or the syntax is wrong. The check fails, and a run has a problem.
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

    pub(super) fn has_matched(&self) -> bool {
        self.has_matched.load(Relaxed)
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
    fn at_run_time(&self) -> String {
        let replay = self.replay.map(|topic| format!("; {}", replay_advice(topic)));
        format!("{}; {}{}", self.what, self.fix, replay.unwrap_or_default())
    }

    pub(super) fn problem(self) -> Option<String> {
        matches!(self.level, Level::Doubt | Level::Mistake).then(|| self.at_run_time())
    }

    pub(super) fn notice(self) -> Option<String> {
        (self.level == Level::Unused).then(|| self.at_run_time())
    }

    pub(super) fn log(self) {
        if IS_LOGGED.load(Relaxed) {
            log::warn!("{}", self.at_run_time());
        }
    }
}
