//! Detects a filter or route that matches no message. After the first match, the detection costs
//! one atomic load per message.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use keylane_cli::text::printable;
use keylane_service::problem::{Problem, Severity};
use keylane_service::rehearsal::replay_advice;
use keylane_source::{Message, QueueId};
use parking_lot::Mutex;

/// A running forwarder reports a filter or route once this many messages have failed to match it
/// and none has matched. Until then, the forwarder collects the names in those messages, to suggest
/// a correction.
pub(super) const REPORT_AFTER: u64 = 100;
const NAMES_MAX: usize = 1_000;
const NAME_CHARS_MAX: usize = 100;
const SUGGESTIONS: usize = 3;

/// Returns the topic under which a message is counted. For a message from RocketMQ's retry topic,
/// this is its original topic.
pub(super) fn topic_of(message: &Message) -> &'static str {
    match message.topic() {
        topic if topic == message.queue().topic() => message.queue().topic(),
        topic => QueueId::new(topic, 0).topic(),
    }
}

#[derive(Default)]
pub(super) struct Misses {
    has_matched: AtomicBool,
    count: AtomicU64,
    /// The names seen in the messages that did not match, from which suggestions are chosen.
    names: Mutex<BTreeSet<String>>,
}

/// A report about a filter condition or route that has matched no message.
pub(super) struct Mismatch {
    /// Identifies the condition and its topic, or the routes, while `what` changes.
    pub(super) subject: String,
    pub(super) what: String,
    /// Replaces `what` in the log, if that names tenants.
    pub(super) logged: Option<String>,
    pub(super) fix: &'static str,
    pub(super) level: Level,
    /// The topic whose messages were skipped or misrouted, if any were.
    pub(super) replay: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// Missing matches are expected, because `rare_selectors` is set, or the matches have resumed.
    /// `--check` and the log only warn.
    Expected,
    /// A `!=` condition has not excluded any message. It may be mistyped, but it loses no message.
    /// `--check` warns, and a running forwarder reports a notice.
    Unused,
    /// The selector may be wrong, or its messages may just be rare. `--check` warns, and a running
    /// forwarder reports a problem.
    Suspicious,
    /// A name, a value or the syntax is wrong. `--check` fails, and a running forwarder reports a
    /// problem.
    Mistake,
}

impl Misses {
    /// Records a match or a miss.
    pub(super) fn record(&self, is_match: bool, names: impl FnOnce() -> Vec<Vec<u8>>) {
        if self.has_matched.load(Relaxed) {
            return;
        }
        if is_match {
            self.has_matched.store(true, Relaxed);
        } else if self.count.fetch_add(1, Relaxed) < REPORT_AFTER {
            let (names, mut known) = (names(), self.names.lock());
            let room = NAMES_MAX - known.len();
            known.extend(names.iter().take(room).map(|name| printable(name, NAME_CHARS_MAX)));
        }
    }

    /// Returns the number of misses, if there are at least `min` and nothing has matched.
    pub(super) fn at_least(&self, min: u64) -> Option<u64> {
        Some(self.count.load(Relaxed))
            .filter(|count| *count >= min && !self.has_matched.load(Relaxed))
    }

    pub(super) fn has_matched(&self) -> bool {
        self.has_matched.load(Relaxed)
    }

    /// Returns a suffix for a report that lists the seen names closest to `wanted`.
    pub(super) fn suggest(&self, wanted: &str) -> String {
        let known = self.names.lock();
        let mut names: Vec<_> = known.iter().map(String::as_str).collect();
        // Prefer names that end with `wanted`: the field name is often right, but nested in an
        // envelope.
        names.sort_by_cached_key(|name| {
            (!name.ends_with(wanted), strsim::levenshtein(name, wanted))
        });
        names.truncate(SUGGESTIONS);
        if names.is_empty() { String::new() } else { format!(" (nearest: {})", names.join(", ")) }
    }
}

impl Mismatch {
    /// Converts the mismatch for a running forwarder, with advice on replaying the messages that it
    /// has already consumed.
    pub(super) fn into_problem(self) -> Problem {
        let Self { subject, what, logged, fix, level, replay } = self;
        let (severity, kind) = match level {
            Level::Expected => (Severity::Advice, "selector"),
            Level::Unused => (Severity::Notice, "unused_filter"),
            Level::Suspicious | Level::Mistake => (Severity::Error, "selector"),
        };
        let replay = replay.map(|topic| format!("; {}", replay_advice(topic))).unwrap_or_default();
        let with_fix = |what: &str| format!("{what}; {fix}{replay}");
        Problem::new(severity, kind, subject, with_fix(&what))
            .logged_as(with_fix(logged.as_ref().unwrap_or(&what)))
    }
}
