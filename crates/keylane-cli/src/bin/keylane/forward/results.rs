//! Finds the status of each event in a successful response to a batch.
//!
//! A 207 always has such results. Under another 2xx, they count too, because web frameworks respond
//! with 200 unless they are told otherwise. There they must be told apart from other arrays, such as
//! the ids of the stored rows. In doubt, an array with a status in it counts as results, because a
//! repeat is better than a loss.

use std::collections::HashSet;
use std::ops::{Range, RangeInclusive};

use hyper::HeaderMap;
use hyper::header::CONTENT_TYPE;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use super::transport::{Content, Incomplete};

const MULTI_STATUS: u16 = 207;
const STATUSES: Range<u64> = 200..600;
/// The successful statuses that are in common use.
const SUCCESSES: RangeInclusive<u64> = 200..=204;
/// This many numbers without a repetition are ids, because endpoints use only a few statuses.
const UNIQUE_IDS_MIN: usize = 10;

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

/// The error for a response that reports on single events, but not validly on each of them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unusable;

/// What a route's arrays have held so far.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Known {
    #[default]
    Nothing,
    Ids,
    /// This is final, so that one odd response cannot hide later failures.
    Statuses,
}

/// Reads the responses of one route.
#[derive(Default)]
pub(super) struct ResultReader {
    known: Mutex<Known>,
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
        let array = match serde_json::from_slice::<Vec<Value>>(body) {
            Ok(array) => array,
            Err(_) if status == MULTI_STATUS => return Err(Unusable),
            Err(error) if error.is_eof() && is_cut_off(status, content, body) => {
                return Err(Unusable);
            }
            Err(_)
                if body.trim_ascii().starts_with(b"[") && *self.known.lock() == Known::Statuses =>
            {
                return Err(Unusable);
            }
            Err(_) => return Ok(None),
        };
        if status != MULTI_STATUS {
            if array.is_empty() || !self.holds_results(&array) {
                return Ok(None);
            }
            if array.iter().any(|entry| status_of(entry).is_none()) {
                return Err(Unusable);
            }
        }
        if array.len() != events {
            return Err(Unusable);
        }
        serde_json::from_value(Value::Array(array)).map(Some).map_err(|_| Unusable)
    }

    /// Returns whether the array is meant as results, valid or not, and records what it shows
    /// about the route.
    fn holds_results(&self, array: &[Value]) -> bool {
        let numbers: HashSet<_> = array.iter().filter_map(Value::as_u64).collect();
        let statuses: Vec<_> = array.iter().filter_map(status_of).collect();
        let has_id = numbers.iter().any(|number| *number > 0 && !STATUSES.contains(number));
        let has_only_ids = has_id && statuses.is_empty();
        let is_all_unique = numbers.len() == array.len() && array.len() >= UNIQUE_IDS_MIN;
        let has_success = !has_id && statuses.iter().any(|status| SUCCESSES.contains(status));
        let has_object = array.iter().any(|entry| entry.is_object() && status_of(entry).is_some());
        let repeats = |success| statuses.iter().filter(|status| **status == success).count() > 1;
        let cannot_be_ids = has_object || (has_success && SUCCESSES.into_iter().any(repeats));

        let mut known = self.known.lock();
        *known = match *known {
            Known::Nothing if has_only_ids || is_all_unique => Known::Ids,
            Known::Nothing if has_success => Known::Statuses,
            Known::Ids if has_success && cannot_be_ids => Known::Statuses,
            unchanged => unchanged,
        };
        match *known {
            Known::Nothing => !statuses.is_empty(),
            Known::Ids => cannot_be_ids,
            // The first id that the route returned may have been 200.
            Known::Statuses => !has_only_ids,
        }
    }
}

/// Returns the status of an entry that is a valid result.
fn status_of(entry: &Value) -> Option<u64> {
    entry.get("status").unwrap_or(entry).as_u64().filter(|number| STATUSES.contains(number))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Eq)]
    enum Read {
        Results,
        Ignored,
        Failed,
    }

    fn read_for(reader: &ResultReader, body: &str, events: usize) -> Read {
        let content = Content { headers: HeaderMap::new(), incomplete: None };
        match reader.read(200, &content, body.as_bytes(), events) {
            Ok(Some(_)) => Read::Results,
            Ok(None) => Read::Ignored,
            Err(Unusable) => Read::Failed,
        }
    }

    fn read(reader: &ResultReader, body: &str) -> Read {
        read_for(reader, body, serde_json::from_str::<Vec<Value>>(body).unwrap().len())
    }

    /// Returns the reader of a route that has responded with `body`.
    fn after(body: &str) -> ResultReader {
        let reader = ResultReader::default();
        read(&reader, body);
        reader
    }

    #[test]
    fn statuses_of_the_wrong_length_fail_the_batch() {
        for body in ["[500]", "[200]", "[200,200]", r#"[{"status":201}]"#] {
            assert_eq!(read_for(&ResultReader::default(), body, 20), Read::Failed, "{body}");
        }
        assert_eq!(read_for(&ResultReader::default(), "[200,200]", 1), Read::Failed);
        for body in ["[]", "[7]", r#"["ok"]"#] {
            assert_eq!(read_for(&ResultReader::default(), body, 20), Read::Ignored, "{body}");
        }
    }

    #[test]
    fn an_invalid_entry_fails_the_batch_and_then_its_own_retry() {
        for entry in ["null", "0", r#"{"error":"x"}"#, r#"{"status":"500"}"#, r#"{"status":7}"#] {
            let reader = ResultReader::default();
            assert_eq!(read(&reader, &format!("[200,{entry}]")), Read::Failed, "{entry}");
            assert_eq!(read(&reader, &format!("[{entry}]")), Read::Failed, "{entry}");
        }
        for body in [r#"[200,{"status":500},null]"#, "[200,200,999]", "[503,503,0]"] {
            assert_eq!(read(&ResultReader::default(), body), Read::Failed, "{body}");
        }
        assert_eq!(read_for(&after("[200]"), "[200,NaN]", 2), Read::Failed);
    }

    #[test]
    fn an_unusual_status_is_a_status() {
        for body in ["[499]", "[201,499]", "[502,503,504]", r#"[{"status":409}]"#] {
            for reader in [ResultReader::default(), after("[200]")] {
                assert_eq!(read(&reader, body), Read::Results, "{body}");
                assert_eq!(read(&reader, "[500]"), Read::Results, "{body}");
            }
        }
    }

    #[test]
    fn a_route_that_has_returned_statuses_does_not_revert() {
        for odd in ["[7]", "[null]", "[17,404,404]", "[500,501,502,503,504,505,506,507,508,509]"] {
            let reader = after("[200]");
            read(&reader, odd);
            assert_eq!(read(&reader, "[500]"), Read::Results, "{odd}");
        }
    }

    #[test]
    fn a_route_returns_ids_until_an_array_cannot_be_ids() {
        for first in ["[17]", "[90000]", "[400,401,402,403,404,405,406,407,408,409]"] {
            let reader = after(first);
            for ids in [first, "[200]", "[200,201]", "[17,404,404]", "[17,200,200]", "[250,null]"] {
                assert_eq!(read(&reader, ids), Read::Ignored, "{first} {ids}");
            }
            for statuses in ["[200,200]", "[500]"] {
                assert_eq!(read(&reader, statuses), Read::Results, "{first} {statuses}");
            }
        }
    }

    #[test]
    fn ids_that_begin_like_statuses_make_progress() {
        let reader = ResultReader::default();
        let reads = ["[17,404,404]", "[17]", "[404]"].map(|body| read(&reader, body));
        assert_eq!(reads, [Read::Failed, Read::Ignored, Read::Ignored]);
        assert_eq!(read(&after("[200]"), "[600]"), Read::Ignored);
    }

    #[test]
    fn rows_are_ignored_also_after_a_failure() {
        for rows in [r#"["a"]"#, r#"[{"status":1}]"#, r#"[{"status":"new"},null]"#] {
            assert_eq!(read(&ResultReader::default(), rows), Read::Ignored, "{rows}");
            assert_eq!(read(&after(r#"[{"status":422}]"#), rows), Read::Ignored, "{rows}");
        }
    }
}
