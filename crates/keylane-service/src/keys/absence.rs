//! Detects a configured header or field that messages lack, and suggests similar names that exist.

use std::collections::BTreeSet;

use keylane::Message;
use serde_json::Value;

use crate::field::{Field, pointer};
use crate::routing::Routing;

/// The number of messages from which suggested names are collected.
const EXAMINED_MAX: usize = 20;
/// A field that most messages used to have counts as absent once this many in a row lack it.
const RUN_MIN: usize = 100;
const NAMES_MAX: usize = 500;
const NAME_BYTES_MAX: usize = 200;
const PAYLOAD_BYTES_MAX: usize = 256 << 10;

/// Tracks whether one configured header or field occurs in one topic.
#[derive(Default)]
pub(crate) struct Absence {
    found: usize,
    /// The number of messages without the field before the latest one that had it.
    lacking_before: usize,
    /// The number of messages without the field since then.
    lacking: usize,
    /// Whether some message has a name that differs from the configured name only in case, in
    /// separators, or by being nested in an envelope.
    has_variant: bool,
    /// The most similar existing names with their scores, best first.
    nearest: Vec<(f64, String)>,
}

impl Absence {
    pub(crate) fn add(&mut self, field: Option<&Field>, routing: &Routing, message: &Message) {
        let (Some(field), Some(_)) = (field, message.payload()) else { return };
        let Ok(found) = routing.find(field, message) else { return };
        if found.is_some() {
            self.found += 1;
            self.lacking_before += std::mem::take(&mut self.lacking);
            return self.nearest.clear();
        }
        self.lacking += 1;
        if self.messages().is_none() || (self.lacking > EXAMINED_MAX && self.lacking != RUN_MIN) {
            return;
        }
        let (wanted, mut names) = match field {
            Field::Key => return,
            Field::Header(name) => {
                let names = message.headers().iter().map(|it| String::from_utf8_lossy(it.0).into());
                (name.clone(), names.take(NAMES_MAX).collect())
            }
            Field::Json(alternatives) => {
                let names = pointers(routing, message);
                let missing =
                    alternatives[0].iter().map(|it| pointer(it)).find(|it| !names.contains(it));
                (missing.unwrap_or_default(), names)
            }
        };
        let plain = |name: &str| {
            format!("/{}", name.trim_start_matches('/')).to_lowercase().replace('.', "/")
        };
        self.has_variant |= names.iter().any(|name| plain(name).ends_with(&plain(&wanted)));
        names.extend(self.nearest.drain(..).map(|(_, name)| name));
        let names = names.into_iter().filter(|name| name.len() <= NAME_BYTES_MAX);
        self.nearest.extend(names.map(|name| (similarity(&wanted, &name), name)));
        self.nearest.sort_by(|one, other| other.0.total_cmp(&one.0));
        self.nearest.truncate(3);
    }

    /// Returns the number of the latest messages that lack the field, if no message has had it, or
    /// if it was usual and has disappeared.
    pub(crate) fn messages(&self) -> Option<usize> {
        let has_disappeared = self.found > self.lacking_before && self.lacking >= RUN_MIN;
        (self.lacking > 0 && (self.found == 0 || has_disappeared)).then_some(self.lacking)
    }

    pub(crate) fn is_misspelled(&self) -> bool {
        self.found == 0 && self.has_variant
    }

    /// Returns a hint such as ` (nearest: /payload/op)`, or an empty string.
    pub(crate) fn hint(&self) -> String {
        let names: Vec<_> = self.nearest.iter().map(|it| it.1.escape_debug().to_string()).collect();
        match names.is_empty() {
            true => String::new(),
            false => format!(" (nearest: {})", names.join(", ")),
        }
    }
}

/// Scores how similar two names are. The last segment dominates, because the usual mistake is a
/// missing envelope. The full name only breaks ties.
fn similarity(wanted: &str, name: &str) -> f64 {
    let last = |text: &str| text.rsplit(['/', '.']).next().unwrap_or_default().to_lowercase();
    let compare = strsim::normalized_damerau_levenshtein;
    compare(&last(wanted), &last(name)) + compare(wanted, name) / 100.0
}

fn pointers(routing: &Routing, message: &Message) -> BTreeSet<String> {
    let decoded = routing.registry.as_ref().and_then(|it| it.for_serde(message).ok()?);
    let json = decoded.as_deref().or(message.payload()).filter(|it| it.len() <= PAYLOAD_BYTES_MAX);
    let root: Value = json.and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default();
    let (mut unvisited, mut found) = (vec![(String::new(), root)], BTreeSet::new());
    while let Some((path, value)) = unvisited.pop().filter(|_| found.len() < NAMES_MAX) {
        match value {
            _ if path.len() > NAME_BYTES_MAX => {}
            Value::Object(members) => {
                unvisited.extend(
                    members.into_iter().map(|(name, it)| (path.clone() + &pointer(&[name]), it)),
                );
            }
            Value::Null => {}
            _ => found.extend(Some(path).filter(|it| !it.is_empty())),
        }
    }
    found
}
