//! Maps a response's status and `Retry-After` header to an action for the message.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use keylane_service::keylane::{Handled, Outcome};
use serde::{Deserialize, Deserializer};

mod actions;

pub(super) use actions::Action;

const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// A `Retry-After` value in one of these ranges would be over 30 years, so it is read as a Unix
/// time in seconds or milliseconds.
const EPOCH_SECONDS: Range<f64> = 1e9..1e11;
const EPOCH_MILLIS: Range<f64> = 1e12..1e14;

impl<'de> Deserialize<'de> for Action {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ActionName::deserialize(deserializer)
    }
}

#[derive(Deserialize)]
#[serde(remote = "Action", rename = "Action", rename_all = "kebab-case")]
enum ActionName {
    Done,
    #[serde(alias = "dead_letter")]
    DeadLetter,
    Retry,
    Later,
    Hold,
    Outage,
}

/// The configured actions by status (`409`) or class (`4xx`), which override the defaults.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Statuses(BTreeMap<String, Action>);

impl Statuses {
    /// Returns the first configured key that is neither a status nor a class.
    pub(super) fn invalid_key(&self) -> Option<&String> {
        self.0.keys().find(|key| match key.as_bytes() {
            [b'2'..=b'5', rest @ ..] => !matches!(rest, b"xx" | [b'0'..=b'9', b'0'..=b'9']),
            _ => true,
        })
    }

    pub(super) fn action(&self, status: u16, has_retry_after: bool) -> Action {
        let default = Action::default_for(status, has_retry_after);
        if self.0.is_empty() {
            return default;
        }
        // The action for a whole class does not apply to every status: `4xx=dead-letter` must not
        // turn an expired token or a rate limit into dead letters.
        let class = || self.0.get(&format!("{}xx", status / 100));
        let class = || class().filter(|_| !matches!(default, Action::Outage | Action::Later));
        self.0.get(&status.to_string()).or_else(class).copied().unwrap_or(default)
    }
}

/// Parses `Retry-After`: a number of seconds, an HTTP date, or a Unix time, which some servers
/// send.
pub(super) fn retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    let until = |time: SystemTime| time.duration_since(now).unwrap_or_default();
    let until_epoch = |seconds| until(SystemTime::UNIX_EPOCH + Duration::from_secs_f64(seconds));
    let delay = match value.parse::<f64>() {
        Ok(seconds) if EPOCH_SECONDS.contains(&seconds) => until_epoch(seconds),
        Ok(millis) if EPOCH_MILLIS.contains(&millis) => until_epoch(millis / 1e3),
        Ok(seconds) if seconds >= 0.0 => {
            Duration::try_from_secs_f64(seconds).unwrap_or(RETRY_AFTER_MAX)
        }
        _ => until(httpdate::parse_http_date(value).ok()?),
    };
    Some(delay.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_overrides_its_class_and_a_class_spares_outages() {
        let parse = |text| serde_json::from_str::<Statuses>(text).unwrap();
        let actions = |statuses: Statuses| {
            let all = [204, 302, 400, 401, 404, 409, 418, 429, 500, 503];
            all.map(|status| format!("{:?}", statuses.action(status, false))).join(" ")
        };
        let defaults = "Done Outage DeadLetter Outage Outage Retry Retry Later Retry Later";
        assert_eq!(actions(parse("{}")), defaults);
        assert_eq!(
            actions(parse(r#"{"4xx": "dead-letter", "409": "done", "404": "retry"}"#)),
            "Done Outage DeadLetter Outage Retry Done DeadLetter Later Retry Later"
        );
        assert_eq!(parse(r#"{"4xx": "done", "599": "done"}"#).invalid_key(), None);
        for key in ["", "4", "40x", "600", "4000", "100"] {
            let statuses = Statuses([(key.to_owned(), Action::Done)].into());
            assert_eq!(statuses.invalid_key().unwrap(), key);
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_bounded() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        let millis = |value| retry_after(value, now).map(|delay| delay.as_millis());
        assert_eq!(millis("7"), Some(7_000));
        assert_eq!(millis("Thu, 01 Jan 1970 00:01:30 GMT"), Some(30_000));
        assert_eq!(["0", "Thu, 01 Jan 1970 00:00:30 GMT"].map(millis), [Some(100); 2]);
        assert_eq!(millis("99999999999999999999999999"), Some(3_600_000));
        assert_eq!(["", "-1", "NaN", "soon"].map(millis), [None; 4]);
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let times = ["1800000007", "1800000007000", "1700000000"];
        let millis = times.map(|time| retry_after(time, now).unwrap().as_millis());
        assert_eq!(millis, [7_000, 7_000, 100]);
    }
}
