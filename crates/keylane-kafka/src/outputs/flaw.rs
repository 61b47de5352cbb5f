//! Why a topic refuses an output, and which other outputs it would refuse too.
//!
//! A broker refuses a whole batch, and librdkafka usually reports its error for every message. The
//! error suggests which of them is to blame. For a batch that is too large, that is not enough. But
//! librdkafka sends a message alone if it exceeds `batch.size`, so that property is lowered until
//! either no batch is refused, or the refused one has only one message.

use std::time::{Duration, Instant, SystemTime};

use keylane_source::Output;
use rdkafka::types::RDKafkaRespErr;

use super::destinations::METADATA_TIMEOUT;
use crate::native::Code;
use crate::producer::{KafkaProducer, KafkaProducerBuilder};

/// How long a verdict holds without transactions, if the topic's settings cannot be read. Trying
/// the output again repeats its queue's uncommitted messages.
const UNVERIFIED_FOR: Duration = Duration::from_secs(600);

/// A timestamp that is less far ahead is put down to the difference between clocks.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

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
    fn is_about_size(code: Code) -> bool {
        code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE.into()
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_RECORD_LIST_TOO_LARGE.into()
    }

    /// Returns whether a message that has failed with `code` may have a flaw.
    pub(crate) fn is_suggested_by(code: Code) -> bool {
        Self::is_about_size(code)
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP.into()
            || code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD.into()
    }

    /// Returns the topic's setting that decides on this flaw.
    fn setting(self) -> Option<&'static str> {
        match self {
            Self::TooLarge => Some("max.message.bytes"),
            Self::NoKey => Some("cleanup.policy"),
            Self::TooOld => Some("message.timestamp.before.max.ms"),
            Self::TooNew | Self::Invalid => None,
        }
    }
}

fn is_in_future(output: &Output) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + CLOCK_SKEW_MAX;
    let now = now.as_millis();
    output.timestamp_ms().is_some_and(|at| u128::try_from(at).is_ok_and(|at| at > now))
}

/// Estimates an output's size after the producer's compression, whatever its codec.
fn compressed_size(output: &Output) -> usize {
    let headers = output.headers().iter().flat_map(|(name, value)| [Some(name), value]);
    let parts = [output.key(), output.payload()].into_iter().chain(headers);
    let bytes = parts.flatten().collect::<Vec<_>>().concat();
    let mut compressed = vec![0; zstd_safe::compress_bound(bytes.len())];
    zstd_safe::compress(&mut compressed[..], &bytes, LEVEL).unwrap_or(bytes.len())
}

/// An output of a refused request, which may be to blame.
#[derive(Debug)]
pub(crate) struct Refused {
    flaw: Flaw,
    output: Output,
}

impl Refused {
    /// Returns the likeliest culprit among outputs that have failed with these errors.
    pub(crate) fn among<'a>(failed: impl Iterator<Item = (Code, &'a Output)>) -> Option<Self> {
        let mut failed = failed.peekable();
        let code = failed.peek()?.0;
        let suspects: Vec<_> = failed.filter(|one| one.0 == code).map(|one| one.1).collect();
        let all = || suspects.iter().copied();
        let dated = || all().filter(|output| output.timestamp_ms().is_some());
        let newest = dated().max_by_key(|output| output.timestamp_ms());
        let (flaw, output) = if Flaw::is_about_size(code) {
            (Flaw::TooLarge, all().max_by_key(|output| output.size())?)
        } else if let Some(newest) = newest.filter(|output| is_in_future(output)) {
            // With several flawed messages in a batch, the error is always INVALID_RECORD.
            (Flaw::TooNew, newest)
        } else if code == RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP.into() {
            (Flaw::TooOld, dated().min_by_key(|output| output.timestamp_ms())?)
        } else if let Some(keyless) = all().find(|output| output.key().is_none()) {
            (Flaw::NoKey, keyless)
        } else if let [only] = suspects[..] {
            (Flaw::Invalid, only)
        } else {
            return None;
        };
        Some(Self { flaw, output: output.clone() })
    }

    /// Returns the verdict on the output. If its batch may be to blame instead, lowers the batch
    /// size in `config`, which must be that of the refused request.
    pub(crate) fn judge(
        self,
        config: &mut KafkaProducerBuilder,
        producer: Option<&KafkaProducer>,
    ) -> Option<Verdict> {
        let Self { flaw, output } = self;
        if flaw == Flaw::TooLarge && output.size() < config.batch_bytes() {
            let bytes = config.shrink_batches();
            log::info!(
                "kafka: {} refuses large batches; batch.size is now {bytes}",
                output.topic()
            );
            return None;
        }
        let setting = producer.and_then(|producer| read_setting(producer, flaw, &output).ok());
        if flaw == Flaw::NoKey && setting.as_ref().is_some_and(|policy| !policy.contains("compact"))
        {
            return None;
        }
        let is_compressed = flaw == Flaw::TooLarge && config.compresses();
        let compressed = is_compressed.then(|| compressed_size(&output));
        Some(Verdict { flaw, sample: output, compressed, setting, since: Instant::now() })
    }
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
            Flaw::TooNew => output.timestamp_ms() >= sample.timestamp_ms() && is_in_future(output),
            Flaw::TooOld => {
                output.timestamp_ms().is_some_and(|at| Some(at) <= sample.timestamp_ms())
            }
            Flaw::Invalid => output.key() == sample.key() && output.payload() == sample.payload(),
        }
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
        let Some(before) = &self.setting else { return self.since.elapsed() < UNVERIFIED_FOR };
        read_setting(producer, self.flaw, &self.sample).ok().is_none_or(|now| now == *before)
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

    fn judged(code: RDKafkaRespErr, output: Output, codec: &str) -> Verdict {
        let config = KafkaProducer::builder("localhost:1").set("batch.size", "1");
        let refused = Refused::among([(code.into(), &output)].into_iter()).unwrap();
        refused.judge(&mut config.set("compression.type", codec), None).unwrap()
    }

    pub(in crate::outputs) fn too_large(output: Output) -> Verdict {
        judged(TOO_LARGE, output, "none")
    }

    fn noise(words: u64) -> Output {
        let bytes = (0..words).flat_map(|word| xxh3_64(&word.to_le_bytes()).to_le_bytes());
        Output::to("t").with_payload(bytes.collect::<Vec<_>>())
    }

    #[test]
    fn an_output_is_blamed_only_once_it_exceeds_the_batch_size() {
        let mut config = KafkaProducer::builder("localhost:1");
        let batch = [noise(1), noise(10_000), noise(2)];
        let failed = || batch.iter().map(|output| (TOO_LARGE.into(), output));
        let mut judge = || Refused::among(failed())?.judge(&mut config, None);
        assert_eq!([judge(), judge(), judge()].map(|one| one.is_some()), [false, false, true]);
        assert_eq!(config.batch_bytes(), 62_500);
    }

    #[test]
    fn a_healthy_output_is_not_blamed_for_its_batch() {
        let healthy = Output::to("t").with_key("a").with_timestamp_ms(7);
        let at = |timestamp| healthy.clone().with_timestamp_ms(timestamp);
        for (code, culprit, expected) in [
            (INVALID_RECORD, Output::to("t"), Some(Flaw::NoKey)),
            (INVALID_RECORD, at(i64::MAX), Some(Flaw::TooNew)),
            (INVALID_TIMESTAMP, at(6), Some(Flaw::TooOld)),
            (INVALID_RECORD, healthy.clone().with_payload("against the schema"), None),
        ] {
            let batch = [&healthy, &culprit, &healthy].map(|output| (code.into(), output));
            let blamed = Refused::among(batch.into_iter()).map(|found| (found.flaw, found.output));
            assert_eq!(blamed, expected.map(|flaw| (flaw, culprit)));
        }
    }

    #[test]
    fn with_compression_a_larger_text_is_not_too_large() {
        let text = Output::to("t").with_payload("text ".repeat(10_000));
        for (codec, expected) in [("none", [false, true, true]), ("lz4", [false, true, false])] {
            let verdict = judged(TOO_LARGE, noise(1_000), codec);
            let covered = [&noise(999), &noise(1_001), &text].map(|output| verdict.covers(output));
            assert_eq!(covered, expected, "{codec}");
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
            (INVALID_RECORD, at(far), at(far + 1), at(far - 1)),
            (INVALID_TIMESTAMP, at(far), at(far), keyed.clone()),
            (INVALID_TIMESTAMP, at(7), at(6), at(8)),
            (INVALID_TIMESTAMP, at(7), at(7), keyed.clone()),
        ] {
            let verdict = judged(code, sample, "none");
            assert!(verdict.covers(&covered) && !verdict.covers(&other), "{verdict:?}");
        }
    }
}
