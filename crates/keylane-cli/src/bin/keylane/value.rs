//! Parsers of option values.

use std::time::Duration;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

pub(crate) fn handler_time(text: &str) -> Result<Duration, &'static str> {
    let time = keylane_source::duration::parse(text);
    time.filter(|time| !time.is_zero())
        .ok_or("expected a positive duration such as 500us, 20ms, 1.5s, 2h or 1d")
}

pub(crate) fn count(text: &str) -> Result<u32, &'static str> {
    let count = text.replace('_', "").parse().ok();
    count.filter(|count| *count > 0).ok_or("expected a whole number from 1 to 4_294_967_295")
}

/// Parses a time into milliseconds since 1970. A time of day must have a UTC offset, because
/// guessing the time zone could select the wrong messages.
pub(crate) fn time_ms(text: &str) -> Result<i64, &'static str> {
    if text == "now" {
        // Add one, so that `now` as an exclusive end includes the current millisecond.
        return Ok(Timestamp::now().as_millisecond() + 1);
    }
    let date = || {
        let date = text.parse::<Date>().ok().filter(|date| date.to_string() == text)?;
        date.to_zoned_datetime(TimeZone::UTC).ok()
    };
    let age = || {
        let span = text.parse::<Span>().ok().filter(|_| !text.starts_with('+'))?.abs();
        Timestamp::now().to_zoned_datetime(TimeZone::UTC).checked_sub(span).ok()
    };
    let time = text.parse::<Timestamp>().ok().or_else(|| Some(date().or_else(age)?.timestamp()));
    time.map(|time| time.as_millisecond()).ok_or(
        "expected now, a time with an offset (2026-03-01T14:30Z), a UTC date (2026-03-01) or an age (2h, 7d)",
    )
}

pub(crate) fn hex(text: &str) -> Result<Box<[u8]>, &'static str> {
    hex::decode(text).map(Vec::into_boxed_slice).map_err(|_| "expected pairs of hex digits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_unambiguous() {
        assert_eq!(time_ms("1970-01-02"), Ok(86_400_000));
        assert_eq!(time_ms("1970-01-01T02:00+01:00"), Ok(3_600_000));
        let week_ago = time_ms("7d").unwrap();
        assert_eq!((Timestamp::now().as_millisecond() - week_ago + 1_000) / 3_600_000, 168);
        for ambiguous in ["2026-03-01T14:30", "01/02/2026", "1700000000", "+2h", ""] {
            assert!(time_ms(ambiguous).is_err(), "{ambiguous}");
        }
    }

    #[test]
    fn durations_and_hex_keys_are_validated() {
        assert_eq!(handler_time("1.5ms"), Ok(Duration::from_micros(1_500)));
        assert_eq!(handler_time("1d"), Ok(Duration::from_secs(86_400)));
        assert!(["0s", "-1s", "5"].iter().all(|text| handler_time(text).is_err()));
        assert_eq!(hex("00fF"), Ok([0, 255].into()));
        assert!(["f", "+1", "é"].iter().all(|text| hex(text).is_err()));
    }
}
