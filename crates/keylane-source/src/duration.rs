//! Parses the durations of options, settings, commands and the admin API.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Parses a duration such as `250ms` or `1h 30m`. A day has 24 hours. Months and years have no
/// fixed length, so they are refused, as is the ambiguous unit `M`.
pub fn parse(text: &str) -> Option<Duration> {
    let span: Span = match text.trim() {
        "0" => Span::new(),
        text => text.parse().ok()?,
    };
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_a_unit_of_fixed_length() {
        for (text, micros) in [
            ("0", 0),
            ("0s", 0),
            ("500us", 500),
            ("1.5ms", 1_500),
            ("250 msec", 250_000),
            (" 30 seconds ", 30_000_000),
            ("5min", 300_000_000),
            ("1h 30m", 5_400_000_000),
            ("1h30m", 5_400_000_000),
            ("365d", 365 * 86_400_000_000),
            ("2weeks", 14 * 86_400_000_000),
        ] {
            assert_eq!(parse(text), Some(Duration::from_micros(micros)), "{text}");
        }
        for text in ["", "5", "5M", "1 month", "1y", "-1s", "1s ago", "1,000"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
