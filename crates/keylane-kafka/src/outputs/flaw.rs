//! Why a topic refuses an output, and which other outputs it would refuse too.

use std::time::{Duration, Instant, SystemTime};

use keylane_source::Output;
use rdkafka::types::RDKafkaRespErr;

use super::destinations::METADATA_TIMEOUT;
use crate::native::Code;
use crate::producer::KafkaProducer;

/// How long a verdict holds without transactions, if the topic's settings cannot be read. Trying
/// the output again repeats its queue's uncommitted messages.
const UNVERIFIED_FOR: Duration = Duration::from_secs(600);

/// More than the bytes that a batch and its record add to a single output.
const BATCH_OVERHEAD_MAX: u64 = 1_024;

/// The fastest zstd level that uses entropy coding.
const LEVEL: i32 = 1;

/// Why a topic refuses an output each time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    TooLarge,
    /// A compacted topic needs keys.
    NoKey,
    TooNew,
    TooOld,
    /// Any other rule of the broker, such as a schema.
    Invalid,
}

impl Flaw {
    pub(super) fn is_about_size(code: Code) -> bool {
        code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE.into()
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_RECORD_LIST_TOO_LARGE.into()
    }

    /// Returns whether a message that has failed with `code` may have a flaw.
    pub(crate) fn is_suggested_by(code: Code) -> bool {
        Self::is_about_size(code)
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP.into()
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD.into()
    }

    /// Returns the flaw of an output that was refused alone, with a code that suggests one.
    fn of(code: Code, output: &Output) -> Option<Self> {
        Some(if Self::is_about_size(code) {
            Self::TooLarge
        } else if code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP.into() {
            // Without a timestamp of its own, this machine's clock is wrong, which is an outage.
            if lead_ms(output)? > 0 { Self::TooNew } else { Self::TooOld }
        } else if output.key().is_none() {
            Self::NoKey
        } else {
            Self::Invalid
        })
    }

    /// Returns the topic's setting that decides on this flaw.
    fn setting(self) -> Option<&'static str> {
        match self {
            Self::TooLarge => Some("max.message.bytes"),
            Self::NoKey => Some("cleanup.policy"),
            Self::TooOld => Some("message.timestamp.before.max.ms"),
            Self::TooNew => Some("message.timestamp.after.max.ms"),
            Self::Invalid => None,
        }
    }
}

/// Returns how far an output's own timestamp is ahead of this machine's clock.
fn lead_ms(output: &Output) -> Option<i64> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    Some(output.timestamp_ms()?.saturating_sub(i64::try_from(now).ok()?))
}

/// Estimates an output's size after the producer's compression, whatever its codec.
fn compressed_size(output: &Output) -> usize {
    let headers = output.headers().iter().flat_map(|(name, value)| [Some(name), value]);
    let parts = [output.key(), output.payload()].into_iter().chain(headers);
    let bytes = parts.flatten().collect::<Vec<_>>().concat();
    let mut compressed = vec![0; zstd_safe::compress_bound(bytes.len())];
    zstd_safe::compress(&mut compressed[..], &bytes, LEVEL).unwrap_or(bytes.len())
}

fn read_setting(producer: &KafkaProducer, flaw: Flaw, output: &Output) -> Result<String, Code> {
    let name = flaw.setting().ok_or(Code::INVALID)?;
    producer.topic_setting(output.topic(), name, METADATA_TIMEOUT)
}

/// An output that its topic has refused, which stands for those with the same flaw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Verdict {
    flaw: Flaw,
    sample: Output,
    /// The sample's [compressed size](compressed_size), if the topic's limit applies to that.
    compressed: Option<usize>,
    /// The value of the flaw's setting at the refusal. Reading it needs the ACL DescribeConfigs.
    setting: Option<String>,
    since: Instant,
}

impl Verdict {
    /// Judges an output that was refused alone. `reader` reads its topic's settings.
    pub(super) fn new(
        code: Code,
        output: &Output,
        is_compressed: bool,
        reader: Option<&KafkaProducer>,
    ) -> Option<Self> {
        let mut flaw = Flaw::of(code, output)?;
        let mut setting = reader.and_then(|reader| read_setting(reader, flaw, output).ok());
        if setting.take_if(|policy| flaw == Flaw::NoKey && !policy.contains("compact")).is_some() {
            flaw = Flaw::Invalid;
        }
        let compressed = (is_compressed && flaw == Flaw::TooLarge).then(|| compressed_size(output));
        Some(Self { flaw, sample: output.clone(), compressed, setting, since: Instant::now() })
    }

    pub(crate) fn sample(&self) -> &Output {
        &self.sample
    }

    /// Returns whether the sample's topic would refuse `output` too.
    pub(super) fn covers(&self, output: &Output) -> bool {
        let sample = &self.sample;
        match self.flaw {
            Flaw::TooLarge => {
                output.size() >= sample.size()
                    && self.compressed.is_none_or(|size| compressed_size(output) >= size)
            }
            Flaw::NoKey => output.key().is_none(),
            Flaw::TooNew => lead_ms(output).is_some_and(|lead| match self.limit_ms() {
                Some(limit) => lead > limit,
                None => lead > 0 && output.timestamp_ms() >= sample.timestamp_ms(),
            }),
            Flaw::TooOld => lead_ms(output).is_some_and(|lead| {
                output.timestamp_ms() <= sample.timestamp_ms()
                    || self.limit_ms().is_some_and(|limit| lead.saturating_neg() > limit)
            }),
            Flaw::Invalid => output.key() == sample.key() && output.payload() == sample.payload(),
        }
    }

    /// Returns the topic's limit for a timestamp's distance from the broker's clock, if it is known.
    fn limit_ms(&self) -> Option<i64> {
        self.setting.as_ref()?.parse().ok()
    }

    /// Says why a covered output cannot be stored.
    pub(super) fn describe(&self, output: &Output) -> String {
        let topic = output.topic();
        let timestamp = output.timestamp_ms().unwrap_or_default();
        match self.flaw {
            Flaw::TooLarge => format!(
                "an output of {} bytes is too large for the max.message.bytes of {topic:?}",
                output.size()
            ),
            Flaw::NoKey => format!("output topic {topic:?} needs a key"),
            Flaw::TooNew => format!(
                "an output's timestamp {timestamp} is too far in the future for the \
                 message.timestamp.after.max.ms of {topic:?}"
            ),
            Flaw::TooOld => format!(
                "an output's timestamp {timestamp} is too old for the \
                 message.timestamp.before.max.ms of {topic:?}"
            ),
            Flaw::Invalid => format!("output topic {topic:?} has refused this output as invalid"),
        }
    }

    /// Returns whether the topic is unchanged, as far as can be seen without sending the sample.
    pub(super) fn still_holds(&self, producer: &KafkaProducer) -> bool {
        let current = read_setting(producer, self.flaw, &self.sample).ok();
        self.holds_under(current.as_deref(), self.since.elapsed())
    }

    /// Decides on a verdict of this `age`, given the `current` value of its setting.
    fn holds_under(&self, current: Option<&str>, age: Duration) -> bool {
        match (self.setting.as_deref(), current) {
            (Some(before), Some(current)) if before != current => false,
            (Some(before), _) if !self.is_allowed_by(before) => true,
            (None, Some(current)) if self.is_allowed_by(current) => false,
            // The setting is unknown, or does not explain the refusal. It is read after the refusal,
            // so it may have been corrected in between.
            _ => age < UNVERIFIED_FOR,
        }
    }

    /// Returns whether this value of the flaw's setting certainly allows the sample.
    fn is_allowed_by(&self, setting: &str) -> bool {
        let limit = setting.parse::<u64>().ok();
        match self.flaw {
            Flaw::TooLarge => limit >= Some(self.sample.size() as u64 + BATCH_OVERHEAD_MAX),
            Flaw::NoKey => !setting.contains("compact"),
            Flaw::TooNew | Flaw::TooOld => {
                lead_ms(&self.sample).is_some_and(|lead| limit >= Some(lead.unsigned_abs()))
            }
            Flaw::Invalid => false,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use RDKafkaRespErr::{
        RD_KAFKA_RESP_ERR_INVALID_RECORD as INVALID_RECORD,
        RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP as INVALID_TIMESTAMP,
        RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE as TOO_LARGE,
    };
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    fn judged(code: RDKafkaRespErr, output: Output, is_compressed: bool) -> Verdict {
        Verdict::new(code.into(), &output, is_compressed, None).unwrap()
    }

    pub(in crate::outputs) fn too_large(output: Output) -> Verdict {
        judged(TOO_LARGE, output, false)
    }

    fn noise(words: u64) -> Output {
        let bytes = (0..words).flat_map(|word| xxh3_64(&word.to_le_bytes()).to_le_bytes());
        Output::to("t").with_payload(bytes.collect::<Vec<_>>())
    }

    #[test]
    fn a_known_limit_decides_on_timestamps() {
        let now = i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
        let in_hours = |hours: i64| Output::to("t").with_timestamp_ms(now + hours * 3_600_000);
        for sign in [1, -1] {
            let mut verdict = judged(INVALID_TIMESTAMP, in_hours(9 * sign), false);
            verdict.setting = Some("7200000".to_owned());
            let covered = [-3, 1, 3].map(|hours| verdict.covers(&in_hours(hours * sign)));
            assert_eq!(covered, [false, false, true], "{verdict:?}");
        }
    }

    #[test]
    fn with_compression_a_larger_text_is_not_too_large() {
        let text = Output::to("t").with_payload("text ".repeat(10_000));
        for (is_compressed, expected) in
            [(false, [false, true, true]), (true, [false, true, false])]
        {
            let verdict = judged(TOO_LARGE, noise(1_000), is_compressed);
            let covered = [&noise(999), &noise(1_001), &text].map(|output| verdict.covers(output));
            assert_eq!(covered, expected);
        }
    }

    #[test]
    fn a_verdict_covers_only_the_outputs_that_share_the_flaw() {
        let keyed = Output::to("t").with_key("a");
        let at = |timestamp| keyed.clone().with_timestamp_ms(timestamp);
        let far = i64::MAX / 2;
        for (code, sample, covered, other) in [
            (INVALID_RECORD, Output::to("t"), noise(1), Output::to("t").with_key("")),
            (INVALID_RECORD, at(7), keyed.clone(), keyed.clone().with_payload("")),
            (INVALID_TIMESTAMP, at(far), at(far + 1), at(far - 1)),
            (INVALID_TIMESTAMP, at(far), at(far), keyed.clone()),
            (INVALID_TIMESTAMP, at(7), at(6), at(8)),
            (INVALID_TIMESTAMP, at(7), at(7), keyed.clone()),
        ] {
            let verdict = judged(code, sample, false);
            assert!(verdict.covers(&covered) && !verdict.covers(&other), "{verdict:?}");
        }
    }

    #[test]
    fn a_raised_limit_ends_a_verdict_whose_setting_was_unread_or_read_too_late() {
        let output = Output::to("t").with_payload(vec![0; 80_000]);
        let code = RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE.into();
        let verdict = Verdict::new(code, &output, false, None).unwrap();
        let low = Some("70000");
        let high = Some("1000000");
        // Columns: the setting at the refusal and now, and whether the verdict holds at first and
        // after `UNVERIFIED_FOR`.
        let rows = [
            (low, low, [true, true]),
            (low, None, [true, true]),
            (low, high, [false, false]),
            (None, high, [false, false]),
            (None, low, [true, false]),
            (None, None, [true, false]),
            (high, high, [true, false]),
        ];
        for (before, current, expected) in rows {
            let verdict = Verdict { setting: before.map(str::to_owned), ..verdict.clone() };
            let holds =
                [Duration::ZERO, UNVERIFIED_FOR].map(|age| verdict.holds_under(current, age));
            assert_eq!(holds, expected, "{before:?}, {current:?}");
        }
    }
}
