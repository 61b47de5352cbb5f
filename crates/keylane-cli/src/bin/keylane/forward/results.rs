//! Finds the status of each event in a successful response to a batch.
//!
//! A 207 always has such results. Under another 2xx, they count too, because web frameworks respond
//! with 200 unless they are told otherwise. There they must be told apart from other arrays, such as
//! the ids of the stored rows.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use super::transport::{Content, Incomplete};

const MULTI_STATUS: u16 = 207;
const STATUSES: Range<u16> = 200..600;
/// From this length, numbers that count up by one are ids. Two can be statuses, as in `[500, 501]`.
const SEQUENCE_MIN: usize = 3;

/// One message's result in the response to a batch: `200`, or `{"status": 422, "error": "..."}`.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Entry {
    Status(u16),
    Detailed { status: u16, error: Option<Value> },
}

impl Entry {
    pub(super) fn status(&self) -> u16 {
        match self {
            Self::Status(status) | Self::Detailed { status, .. } => *status,
        }
    }

    /// Returns the error in the form of a response body.
    pub(super) fn into_body(self) -> Vec<u8> {
        match self {
            Self::Status(_) | Self::Detailed { error: None, .. } => Vec::new(),
            Self::Detailed { error: Some(Value::String(text)), .. } => text.into(),
            Self::Detailed { error: Some(json), .. } => json.to_string().into(),
        }
    }
}

/// The error for a response that reports on single events, but not on each of them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unusable;

/// Reads the responses of one route.
#[derive(Default)]
pub(super) struct ResultReader {
    /// Whether the latest unambiguous array held something other than statuses. An array that could
    /// be either, such as `[404]`, is read in the same way.
    returns_other_arrays: AtomicBool,
}

impl ResultReader {
    /// Returns one result for each of `events`, or `None` if the status covers the whole batch.
    pub(super) fn read(
        &self,
        status: u16,
        content: &Content,
        body: &[u8],
        events: usize,
    ) -> Result<Option<Vec<Entry>>, Unusable> {
        let entries = match serde_json::from_slice::<Vec<Entry>>(body) {
            Ok(entries) => entries,
            Err(_) if status == MULTI_STATUS => return Err(Unusable),
            Err(error) if error.is_eof() && is_cut_off(status, content, body) => {
                return Err(Unusable);
            }
            Err(_) => return Ok(None),
        };
        if entries.len() == events {
            return Ok((status == MULTI_STATUS || self.are_statuses(&entries)).then_some(entries));
        }
        // The endpoint may have stopped at a failure, or listed only the failures.
        let reports_failure =
            classify(&entries) == Some(true) && entries.iter().any(|entry| entry.status() >= 300);
        if status == MULTI_STATUS || reports_failure { Err(Unusable) } else { Ok(None) }
    }

    fn are_statuses(&self, entries: &[Entry]) -> bool {
        let Some(are_statuses) = classify(entries) else {
            return !self.returns_other_arrays.load(Relaxed);
        };
        self.returns_other_arrays.store(!are_statuses, Relaxed);
        are_statuses
    }
}

/// Returns whether a body that starts with these bytes could hold results.
pub(super) fn may_hold_results(status: u16, headers: &HeaderMap, start: &[u8]) -> bool {
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let is_json = || media_type.is_some_and(|text| text.contains("json"));
    status == MULTI_STATUS || start.trim_ascii().first().map_or_else(is_json, |byte| *byte == b'[')
}

fn is_cut_off(status: u16, content: &Content, body: &[u8]) -> bool {
    let has_ended_early = match content.incomplete {
        Some(Incomplete::Unframed) => !body.trim_ascii().is_empty(),
        Some(Incomplete::Interrupted(_) | Incomplete::TooLarge(_)) => true,
        None => false,
    };
    has_ended_early && may_hold_results(status, &content.headers, body)
}

/// Returns whether the entries are statuses, or `None` if they could also be ids.
fn classify(entries: &[Entry]) -> Option<bool> {
    let mut distinct = HashSet::new();
    for entry in entries.iter().filter(|entry| STATUSES.contains(&entry.status())) {
        let is_repeated = !distinct.insert(entry.status());
        if is_repeated || matches!(entry, Entry::Detailed { .. }) {
            return Some(true);
        }
    }
    let counts_up = entries.len() >= SEQUENCE_MIN
        && entries.is_sorted_by(|one, next| one.status().checked_add(1) == Some(next.status()));
    if counts_up || distinct.len() < entries.len() {
        return Some(false);
    }
    if distinct.contains(&200) {
        return Some(true);
    }
    // Proxies use several 5xx codes that are not registered.
    let is_known = |status: u16| {
        status >= 500
            || StatusCode::from_u16(status).is_ok_and(|code| code.canonical_reason().is_some())
    };
    if distinct.into_iter().all(is_known) { None } else { Some(false) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_results(reader: &ResultReader, body: &str) -> bool {
        let events = serde_json::from_str::<Vec<Value>>(body).unwrap().len();
        let content = Content { headers: HeaderMap::new(), incomplete: None };
        reader.read(200, &content, body.as_bytes(), events).unwrap().is_some()
    }

    #[test]
    fn a_first_response_is_told_apart_by_its_numbers() {
        let read = |body| has_results(&ResultReader::default(), body);
        for statuses in ["[500]", "[422,424]", "[200,499]", "[503,503,0]", r#"[{"status":409}]"#] {
            assert!(read(statuses), "{statuses}");
        }
        for other in ["[7]", "[1,1]", "[317]", "[500,501,502]", "[599,600]", r#"[{"status":1}]"#] {
            assert!(!read(other), "{other}");
        }
        assert!(!read("[90000]") && !read(r#"["a"]"#) && !read(r#"[{"status":"new"}]"#));
    }

    #[test]
    fn an_ambiguous_response_follows_the_latest_clear_one() {
        let reader = ResultReader::default();
        let bodies = ["[399]", "[400]", "[404,500]", "[200,200]", "[400]"];
        assert_eq!(
            bodies.map(|body| has_results(&reader, body)),
            [false, false, false, true, true]
        );
    }
}
