//! What the sending thread has learnt about outputs that cannot be stored. The engine checks each
//! new output against it, so that only the message with such an output fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{Output, OutputCheck};
use parking_lot::RwLock;

use super::destinations::{GRACE, Partitions, RECHECK_EVERY, check, check_name};
use super::flaw::Verdict;

/// How long a verdict counts before it is checked again. With transactions, that check interrupts
/// all outputs for a moment.
const VERDICT_VALID_FOR: Duration = Duration::from_secs(10);

/// The most verdicts for one topic. Each keeps an output in memory, and is compared with every new
/// output for the topic.
const VERDICTS_MAX: usize = 64;

/// The topics with a known problem.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    topics: RwLock<BTreeMap<String, Problems>>,
    /// Whether `topics` has an entry. It saves every shard a contended lock per output.
    has_problems: AtomicBool,
}

#[derive(Debug, Default)]
struct Problems {
    missing: Option<Missing>,
    /// The least recently confirmed one is first.
    verdicts: Vec<Confirmed>,
}

/// A topic is missing, or lacks a partition.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) found: Partitions,
    /// Whether the problem has lasted for [`GRACE`].
    pub(super) is_confirmed: bool,
}

#[derive(Debug)]
struct Confirmed {
    verdict: Verdict,
    at: Instant,
    /// Whether a message waits for the verdict to be checked again.
    is_due: AtomicBool,
}

impl Problems {
    fn verdict_on(&self, output: &Output) -> Option<&Confirmed> {
        self.verdicts.iter().rev().find(|confirmed| confirmed.verdict.covers(output))
    }

    fn check_flaws(&self, output: &Output) -> Result<(), String> {
        self.verdict_on(output).map_or(Ok(()), |confirmed| Err(confirmed.verdict.describe(output)))
    }

    fn retry_after(&self, output: &Output, now: Instant) -> Option<Duration> {
        if let Some(missing) = &self.missing
            && check(output, missing.found).is_err()
        {
            return (!missing.is_confirmed).then_some(GRACE / 2);
        }
        let confirmed = self.verdict_on(output)?;
        if now < confirmed.at + VERDICT_VALID_FOR {
            return None;
        }
        confirmed.is_due.store(true, Ordering::Relaxed);
        Some(RECHECK_EVERY * 2)
    }
}

impl Rejections {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_problems.load(Ordering::Acquire)
    }

    pub(super) fn set_missing(&self, topic: &str, missing: Option<Missing>) {
        self.update(topic, |problems| problems.missing = missing);
    }

    /// Rejects the outputs that a new or confirmed verdict covers.
    pub(crate) fn add(&self, verdict: Verdict, now: Instant) {
        let topic = verdict.sample().topic().to_owned();
        self.update(&topic, |problems| {
            problems.verdicts.retain(|known| known.verdict != verdict);
            if problems.verdicts.len() == VERDICTS_MAX {
                problems.verdicts.remove(0);
            }
            problems.verdicts.push(Confirmed { verdict, at: now, is_due: AtomicBool::new(false) });
        });
    }

    pub(crate) fn remove(&self, verdict: &Verdict) {
        self.update(verdict.sample().topic(), |problems| {
            problems.verdicts.retain(|known| known.verdict != *verdict);
        });
    }

    /// Returns the verdicts that have to be checked again.
    pub(crate) fn take_due(&self) -> Vec<Verdict> {
        let mut due = Vec::new();
        for confirmed in self.topics.read().values().flat_map(|problems| &problems.verdicts) {
            if confirmed.is_due.swap(false, Ordering::Relaxed) {
                due.push(confirmed.verdict.clone());
            }
        }
        due
    }

    /// Fails if one of the outputs has a known flaw.
    pub(crate) fn check_flaws(&self, outputs: &[Output]) -> Result<(), String> {
        if self.is_empty() {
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
        if problems.missing.is_none() && problems.verdicts.is_empty() {
            topics.remove(topic);
        }
        self.has_problems.store(!topics.is_empty(), Ordering::Release);
    }

    fn inspect<T>(&self, topic: &str, read: impl FnOnce(&Problems) -> T) -> Option<T> {
        if self.is_empty() {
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
    use super::super::flaw::tests::too_large;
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
    fn a_verdict_rejects_outputs_of_its_topic_until_it_is_removed() {
        let rejections = Rejections::default();
        let verdict = too_large(sized("small", 100));
        rejections.add(verdict.clone(), Instant::now());
        for (output, is_accepted) in
            [(sized("small", 99), true), (sized("small", 100), false), (sized("other", 100), true)]
        {
            assert_eq!(rejections.check(&output).is_ok(), is_accepted, "{output:?}");
        }
        rejections.remove(&verdict);
        assert_eq!(rejections.check(&sized("small", 100)), Ok(()));
    }

    #[test]
    fn an_old_verdict_is_checked_again_only_for_a_message_that_waits() {
        let rejections = Rejections::default();
        let start = Instant::now();
        let verdict = too_large(sized("t", 100));
        rejections.add(verdict.clone(), start);
        let waits = |bytes, age| {
            rejections.topics.read()["t"].retry_after(&sized("t", bytes), start + age).is_some()
        };
        assert!(!waits(200, VERDICT_VALID_FOR / 2) && !waits(99, VERDICT_VALID_FOR));
        assert_eq!(rejections.take_due(), []);
        assert!(waits(200, VERDICT_VALID_FOR));
        assert_eq!(rejections.take_due(), [verdict]);
        assert_eq!(rejections.take_due(), []);
    }
}
