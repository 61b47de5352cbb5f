//! What the transaction thread has learnt about outputs that cannot be stored. The engine checks
//! each new output against it, so that only the message with such an output fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{Output, OutputCheck};
use parking_lot::RwLock;
use rdkafka::types::RDKafkaRespErr;

use super::destinations::{GRACE, Partitions, RECHECK_EVERY, check, check_name};
use crate::native::Code;

/// How long a refused probe counts. Probing again interrupts all outputs for a moment.
const FLAW_VALID_FOR: Duration = Duration::from_secs(10);

/// Why a topic refuses an output each time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    TooLarge,
    /// A compacted topic needs keys.
    NoKey,
}

impl Flaw {
    /// Returns the flaw that one message of a batch may have, if the batch has failed with `code`.
    pub(crate) fn of(code: Code) -> Option<Self> {
        let flaws = [
            (RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE, Self::TooLarge),
            (RDKafkaRespErr::RD_KAFKA_RESP_ERR_RECORD_LIST_TOO_LARGE, Self::TooLarge),
            (RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD, Self::NoKey),
        ];
        flaws.into_iter().find(|(known, _)| Code::from(*known) == code).map(|(_, flaw)| flaw)
    }
}

/// The topics with a known problem.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    topics: RwLock<BTreeMap<String, Problems>>,
    /// Whether `topics` has an entry. It saves every shard a contended lock per output.
    has_problems: AtomicBool,
}

#[derive(Debug, Default)]
struct Problems {
    missing: Option<Missing>,
    flaws: BTreeMap<Flaw, Refused>,
}

/// A topic is missing, or lacks a partition.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) found: Partitions,
    /// Whether the problem has lasted for [`GRACE`].
    pub(super) is_confirmed: bool,
}

/// The smallest output that a topic has refused for a flaw.
#[derive(Debug)]
struct Refused {
    sample: Output,
    at: Instant,
    /// Whether a message waits for the sample to be probed again.
    is_due: AtomicBool,
}

impl Problems {
    fn flaw_of(&self, output: &Output) -> Option<(Flaw, &Refused)> {
        let mut flaws = self.flaws.iter().map(|(flaw, refused)| (*flaw, refused));
        flaws.find(|(flaw, refused)| match flaw {
            Flaw::TooLarge => output.size() >= refused.sample.size(),
            Flaw::NoKey => output.key().is_none(),
        })
    }

    fn check_flaws(&self, output: &Output) -> Result<(), String> {
        let topic = output.topic();
        match self.flaw_of(output) {
            None => Ok(()),
            Some((Flaw::TooLarge, _)) => Err(format!(
                "an output of {} bytes is too large for the max.message.bytes of {topic:?}",
                output.size()
            )),
            Some((Flaw::NoKey, _)) => Err(format!("output topic {topic:?} needs a key")),
        }
    }

    fn retry_after(&self, output: &Output, now: Instant) -> Option<Duration> {
        if let Some(missing) = &self.missing
            && check(output, missing.found).is_err()
        {
            return (!missing.is_confirmed).then_some(GRACE / 2);
        }
        let (_, refused) = self.flaw_of(output)?;
        if now < refused.at + FLAW_VALID_FOR {
            return None;
        }
        refused.is_due.store(true, Ordering::Relaxed);
        Some(RECHECK_EVERY * 2)
    }
}

impl Rejections {
    pub(super) fn set_missing(&self, topic: &str, missing: Option<Missing>) {
        self.update(topic, |problems| problems.missing = missing);
    }

    /// Rejects `sample`, and the other outputs for its topic that share its flaw.
    pub(super) fn add_flaw(&self, flaw: Flaw, sample: &Output, now: Instant) {
        let refused = Refused { sample: sample.clone(), at: now, is_due: AtomicBool::new(false) };
        self.update(sample.topic(), |problems| _ = problems.flaws.insert(flaw, refused));
    }

    pub(super) fn remove_flaw(&self, flaw: Flaw, topic: &str) {
        self.update(topic, |problems| _ = problems.flaws.remove(&flaw));
    }

    /// Returns the samples that have to be probed again.
    pub(super) fn take_due_flaws(&self) -> Vec<(Flaw, Output)> {
        let mut due = Vec::new();
        for (flaw, refused) in self.topics.read().values().flat_map(|problems| &problems.flaws) {
            if refused.is_due.swap(false, Ordering::Relaxed) {
                due.push((*flaw, refused.sample.clone()));
            }
        }
        due
    }

    /// Fails if one of the outputs has a known flaw.
    pub(super) fn check_flaws(&self, outputs: &[Output]) -> Result<(), String> {
        if !self.has_problems.load(Ordering::Acquire) {
            return Ok(());
        }
        let topics = self.topics.read();
        outputs.iter().try_for_each(|output| {
            topics.get(output.topic()).map_or(Ok(()), |problems| problems.check_flaws(output))
        })
    }

    fn update(&self, topic: &str, change: impl FnOnce(&mut Problems)) {
        let mut topics = self.topics.write();
        let problems = topics.entry(topic.to_owned()).or_default();
        change(problems);
        if problems.missing.is_none() && problems.flaws.is_empty() {
            topics.remove(topic);
        }
        self.has_problems.store(!topics.is_empty(), Ordering::Release);
    }

    fn inspect<T>(&self, topic: &str, read: impl FnOnce(&Problems) -> T) -> Option<T> {
        if !self.has_problems.load(Ordering::Acquire) {
            return None;
        }
        self.topics.read().get(topic).map(read)
    }
}

impl OutputCheck for Rejections {
    fn check(&self, output: &Output) -> Result<(), String> {
        check_name(output.topic())?;
        let checked = self.inspect(output.topic(), |problems| {
            if let Some(missing) = &problems.missing {
                check(output, missing.found)?;
            }
            problems.check_flaws(output)
        });
        checked.unwrap_or(Ok(()))
    }

    fn retry_after(&self, output: &Output) -> Option<Duration> {
        self.inspect(output.topic(), |problems| problems.retry_after(output, Instant::now()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(topic: &str, bytes: usize) -> Output {
        Output::to(topic).with_payload(vec![0; bytes])
    }

    #[test]
    fn only_invalid_names_and_missing_partitions_are_rejected() {
        let rejections = Rejections::default();
        rejections.set_missing("two", Some(Missing { found: Ok(2), is_confirmed: false }));
        let delay = |topic: &str, at| rejections.retry_after(&Output::to(topic).with_partition(at));
        assert_eq!(
            [delay("two", 1), delay("other", 9), delay("two", 2)],
            [None, None, Some(GRACE / 2)]
        );
        let check = |topic: &str, at| rejections.check(&Output::to(topic).with_partition(at));
        assert_eq!((check("two", 1), check("other", 9)), (Ok(()), Ok(())));
        assert_eq!(check("two", 2).unwrap_err(), "output topic \"two\" has no partition 2");
        assert!(["", "a\0b", &"x".repeat(600)].iter().all(|name| check(name, 0).is_err()));
    }

    #[test]
    fn a_flaw_rejects_only_the_outputs_that_share_it() {
        let rejections = Rejections::default();
        rejections.add_flaw(Flaw::TooLarge, &sized("small", 100), Instant::now());
        rejections.add_flaw(Flaw::NoKey, &sized("compacted", 1), Instant::now());
        for (output, is_accepted) in [
            (sized("small", 99), true),
            (sized("small", 100), false),
            (sized("other", 100), true),
            (sized("compacted", 100).with_key(""), true),
            (sized("compacted", 0), false),
        ] {
            assert_eq!(rejections.check(&output).is_ok(), is_accepted, "{output:?}");
        }
        rejections.remove_flaw(Flaw::TooLarge, "small");
        assert_eq!(rejections.check(&sized("small", 100)), Ok(()));
    }

    #[test]
    fn an_old_flaw_is_probed_again_only_for_a_message_that_waits() {
        let rejections = Rejections::default();
        let start = Instant::now();
        rejections.add_flaw(Flaw::TooLarge, &sized("t", 100), start);
        let waits = |bytes, age| {
            rejections.topics.read()["t"].retry_after(&sized("t", bytes), start + age).is_some()
        };
        assert!(!waits(200, FLAW_VALID_FOR / 2) && !waits(99, FLAW_VALID_FOR));
        assert_eq!(rejections.take_due_flaws(), []);
        assert!(waits(200, FLAW_VALID_FOR));
        assert_eq!(rejections.take_due_flaws(), [(Flaw::TooLarge, sized("t", 100))]);
        assert_eq!(rejections.take_due_flaws(), []);
    }
}
