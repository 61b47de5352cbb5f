//! The `until` bound of a skip or dead-letter rule, in the form that users write.

use std::collections::BTreeMap;
use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use keylane::{Offset, Position, QueueId};
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// The years 2001 to 2103, in seconds since 1970.
const THIS_CENTURY: Range<i64> = 1_000_000_000..4_200_000_000;

/// The key of the `offsets` entry that records when the offsets were read. It is disguised as a
/// partition, because earlier releases reject the whole rules file if a rule has an unknown field.
const AS_OF: &str = "(as_of_ms)/0";

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Until(End);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum End {
    TimestampMs(i64),
    Offsets(BTreeMap<String, u64>),
}

impl Until {
    pub fn time(timestamp_ms: i64) -> Self {
        Self(End::TimestampMs(timestamp_ms))
    }

    /// Creates a bound from the partitions' end offsets at the time `as_of_ms`.
    pub fn ends(mut offsets: BTreeMap<String, u64>, as_of_ms: i64) -> Self {
        offsets.insert(AS_OF.to_owned(), as_of_ms.max(0).unsigned_abs());
        Self(End::Offsets(offsets))
    }

    pub fn timestamp_ms(&self) -> Option<i64> {
        if let End::TimestampMs(timestamp) = self.0 { Some(timestamp) } else { None }
    }

    /// The names of the partitions that have an offset.
    pub fn partitions(&self) -> impl Iterator<Item = &String> {
        let offsets = if let End::Offsets(offsets) = &self.0 { Some(offsets) } else { None };
        offsets.into_iter().flat_map(BTreeMap::keys).filter(|name| *name != AS_OF)
    }

    /// The latest timestamp that a bound with offsets covers.
    pub fn as_of_ms(&self) -> Option<i64> {
        let End::Offsets(offsets) = &self.0 else { return None };
        i64::try_from(*offsets.get(AS_OF)?).ok()
    }

    pub(crate) fn to_engine(&self) -> Result<keylane::Until, String> {
        match &self.0 {
            End::TimestampMs(timestamp) => {
                // Reject a timestamp that appears to be in microseconds or nanoseconds. Read as
                // milliseconds, it would drop every message for thousands of years.
                for (unit, per_second) in
                    [("microseconds", 1_000_000), ("nanoseconds", 1_000_000_000)]
                {
                    if THIS_CENTURY.contains(&(timestamp / per_second)) {
                        let meant = timestamp / (per_second / 1_000);
                        return Err(format!(
                            "timestamp_ms {timestamp} is in {unit}; write {meant}"
                        ));
                    }
                }
                Ok(keylane::Until::TimestampMs(*timestamp))
            }
            End::Offsets(offsets) => ends(offsets).map(keylane::Until::Offsets),
        }
    }

    /// Returns whether the timestamp looks like seconds. Such a rule matches nothing, which is
    /// harmless but unintended.
    pub(crate) fn is_in_seconds(&self) -> bool {
        matches!(self.0, End::TimestampMs(timestamp) if THIS_CENTURY.contains(&timestamp))
    }
}

fn ends(offsets: &BTreeMap<String, u64>) -> Result<Vec<(QueueId, Position)>, String> {
    let mut ends = Vec::new();
    for (name, offset) in offsets.iter().filter(|(name, _)| *name != AS_OF) {
        let end = Position::from(Offset::new(*offset).ok_or("an offset is too large")?);
        let parts = name.rsplit_once('/').and_then(|(topic, it)| Some((topic, it.parse().ok()?)));
        let (topic, index) = parts.ok_or_else(|| format!("{name:?} is not topic/partition"))?;
        ends.push((QueueId::new(topic, index), end));
        // RocketMQ's queues are named topic@broker/index, but a topic of the embedded log may
        // contain an @ too. So add both interpretations.
        let on_broker = |(topic, broker)| (QueueId::on_broker(topic, broker, index), end);
        ends.extend(topic.split_once('@').map(on_broker));
    }
    Ok(ends)
}

impl<'de> Deserialize<'de> for Until {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UntilVisitor).map(Self)
    }
}

struct UntilVisitor;

impl<'de> Visitor<'de> for UntilVisitor {
    type Value = End;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(
            "a time with an offset (2026-03-01T14:30:00Z), a UTC date (2026-03-01), or a table \
             with timestamp_ms or offsets",
        )
    }

    /// Parses a date or a timestamp. A time of day needs a UTC offset, because members may run in
    /// different time zones.
    fn visit_str<E: de::Error>(self, text: &str) -> Result<End, E> {
        let date = text.parse::<Date>().ok().filter(|date| date.to_string() == text);
        let midnight = date.and_then(|date| date.to_zoned_datetime(TimeZone::UTC).ok());
        let time = midnight.map(|it| it.timestamp()).or_else(|| text.parse::<Timestamp>().ok());
        let time = time.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))?;
        Ok(End::TimestampMs(time.as_millisecond()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<End, A::Error> {
        let end = End::deserialize(MapAccessDeserializer::new(&mut map))?;
        match map.next_key::<String>()? {
            None => Ok(end),
            Some(_) => Err(de::Error::custom("expected one of timestamp_ms, offsets")),
        }
    }
}
