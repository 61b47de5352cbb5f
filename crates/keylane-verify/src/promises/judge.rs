//! Checks the safety promise, and that a message is given up while nothing succeeds. It sees only
//! the calls, their results and the dead letters, and never the engine's state. Times count from the
//! start of the history.

use std::time::Duration;

use super::history::{Fault, Listener, Rebalance, Setup};
use super::member::{BREAKER_FAILURES, BURST, GIVE_UP_AFTER, OTHER_TOPIC, QUEUES};
use crate::allowance::Allowance;
use crate::impasse::Waits;

pub(super) type Checked = Result<(), String>;

/// A margin for the time at which the breaker opens.
const DETECTION: Duration = Duration::from_secs(1);
/// The longest time from a message's last failure to its dead letter. An exhausted message waits
/// for a second, in case an outage is beginning.
const GRACE: Duration = Duration::from_millis(1_100);
/// After this wait, a queue's malformed messages take turns, one per `TURN`.
const LONG_WAIT: Duration = Duration::from_secs(10);
const TURN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Healthy,
    /// It always fails with an ordinary error.
    Poison,
    /// It is always malformed, or always rejected.
    Invalid,
}

/// A message, and what has happened to it.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) key: &'static str,
    pub(super) content: Content,
    pub(super) queue: usize,
    pub(super) timestamp: i64,
    pub(super) is_finished: bool,
    /// The first and the last failure that the message has caused itself.
    failures: Option<(Duration, Duration)>,
    /// The value of [`Judge::outage_time`] at the first failure.
    outage_time: Duration,
    /// The first and the last ordinary failure in a call of its own.
    lone_failures: Option<(Duration, Duration)>,
    was_unavailable: bool,
}

impl Record {
    pub(super) fn new(queue: usize, key: &'static str, content: Content, timestamp: i64) -> Self {
        Self {
            key,
            content,
            queue,
            timestamp,
            is_finished: false,
            failures: None,
            outage_time: Duration::ZERO,
            lone_failures: None,
            was_unavailable: false,
        }
    }

    /// Returns whether these waits let the message be given up at its last ordinary failure.
    fn is_overdue(&self, waits: &Waits) -> bool {
        !self.was_unavailable
            && self.lone_failures.is_some_and(|(first, last)| waits.allows(first, last))
    }
}

pub(super) struct Judge {
    setup: Setup,
    last_success: Option<Duration>,
    /// The healthy messages that were dead-lettered since the last success.
    lost: u32,
    /// `None` once an operator has lifted the budget.
    allowance: Option<Allowance>,
    /// The last success of the first topic.
    topic_success: Option<Duration>,
    /// The first key that has begun to fail since then, and since when a second one fails too.
    topic_failures: Option<(&'static str, Option<Duration>)>,
    /// When that first key began to fail.
    first_topic_failure: Option<Duration>,
    /// The key of each failed call of a message that has first failed since the last success.
    failed_calls: Vec<&'static str>,
    /// Since when enough such calls, of several keys, show an outage.
    outage_since: Option<Duration>,
    past_outages: Duration,
    last_turn: [Option<Duration>; QUEUES],
    /// The earliest and the latest time for the next dead letter while nothing succeeds. They differ
    /// after a letter that an outage may or may not have allowed, or after a malformed message.
    earliest: Waits,
    latest: Waits,
}

impl Judge {
    pub(super) fn new(setup: Setup) -> Self {
        Self {
            setup,
            last_success: None,
            lost: 0,
            allowance: Some(Allowance::new(BURST as usize)),
            topic_success: None,
            topic_failures: None,
            first_topic_failure: None,
            failed_calls: Vec::new(),
            outage_since: None,
            past_outages: Duration::ZERO,
            last_turn: [None; QUEUES],
            earliest: Waits::new(GIVE_UP_AFTER),
            latest: Waits::new(GIVE_UP_AFTER),
        }
    }

    /// Returns the total time of the outages that a breaker can detect.
    fn outage_time(&self, now: Duration) -> Duration {
        let detected = self.outage_since.map_or(now, |since| since + DETECTION);
        self.past_outages + now.saturating_sub(detected)
    }

    fn detect_outage(&mut self, now: Duration) {
        let is_outage = self.failed_calls.len() >= BREAKER_FAILURES as usize
            && self.failed_calls.iter().any(|key| *key != self.failed_calls[0]);
        self.outage_since = is_outage.then(|| self.outage_since.unwrap_or(now));
    }

    pub(super) fn record_success(&mut self, record: &Record, now: Duration) {
        self.past_outages = self.outage_time(now);
        self.outage_since = None;
        self.failed_calls.clear();
        self.last_success = Some(now);
        self.lost = 0;
        self.earliest.record_success();
        self.latest.record_success();
        if let Some(allowance) = &mut self.allowance {
            allowance.record_success(usize::from(record.queue == OTHER_TOPIC));
        }
        if record.queue != OTHER_TOPIC {
            self.topic_success = Some(now);
            self.topic_failures = None;
            self.first_topic_failure = None;
        }
    }

    fn is_outage(&self, now: Duration) -> bool {
        self.outage_since.is_some_and(|since| now > since + DETECTION)
    }

    /// Records a failure in the waits, and checks that the message's previous failure was not the
    /// one at which it had to be given up.
    fn check_waits(
        &mut self,
        record: &mut Record,
        fault: Fault,
        is_alone: bool,
        now: Duration,
    ) -> Checked {
        let was_outage = record.lone_failures.is_some_and(|(_, last)| self.is_outage(last));
        // The promise excludes a topic that was down while the other one worked.
        let down_since = self.topic_failures.and_then(|(_, since)| since);
        let is_topic_down = down_since.is_some() && self.last_success > self.first_topic_failure;
        let must_give_up = was_outage && !is_topic_down && self.allowance.is_some();
        if must_give_up && record.is_overdue(&self.latest) {
            return Err(format!(
                "Liveness: {record:?} is still retried, although nothing succeeds"
            ));
        }
        self.earliest.record_failure(now);
        match fault {
            Fault::Error | Fault::Unroutable if is_alone => {
                let first = record.lone_failures.map_or(now, |(first, _)| first);
                record.lone_failures = Some((first, now));
                self.latest.record_failure(now);
            }
            Fault::Unavailable => record.was_unavailable = true,
            _ => {}
        }
        Ok(())
    }

    /// Records a failure. `is_alone` means that the call had no other message.
    pub(super) fn record_failure(
        &mut self,
        record: &mut Record,
        fault: Fault,
        is_alone: bool,
        now: Duration,
    ) -> Checked {
        self.check_waits(record, fault, is_alone, now)?;
        let is_permanent = fault == Fault::Permanent;
        if record.failures.is_none() {
            record.outage_time = self.outage_time(now);
        }
        let first = record.failures.map_or(now, |(first, _)| first);
        record.failures = Some((first, now));
        let has_failed_before_success = self.last_success > Some(first);
        if !is_permanent {
            self.failed_calls.extend((!has_failed_before_success).then_some(record.key));
            self.detect_outage(now);
            if self.topic_success <= Some(first) && record.content != Content::Invalid {
                self.first_topic_failure.get_or_insert(now);
                let (key, since) = self.topic_failures.get_or_insert((record.key, None));
                *since = since.or((*key != record.key).then_some(now));
            }
            return Ok(());
        }
        let is_idle = now > self.last_success.unwrap_or_default().max(first) + 2 * LONG_WAIT;
        let Setup { listener, rebalance, .. } = self.setup;
        if self.is_outage(now) {
            // The call is a probe, which can come long after the message's turn.
            self.last_turn[record.queue] = None;
        } else if is_idle && listener == Listener::Each && rebalance == Rebalance::None {
            let before = self.last_turn[record.queue].replace(now);
            if before.is_some_and(|before| now < before + TURN) {
                return Err(format!("Liveness: {record:?} takes a worker out of turn"));
            }
        }
        Ok(())
    }

    /// Forgets the turns, because an operator has asked for all waiting messages to be called.
    pub(super) fn record_lift(&mut self, now: Duration) {
        self.allowance = None;
        self.last_success = Some(now);
    }

    fn spend(&mut self) -> Checked {
        let spent = self.allowance.as_mut().map_or(Ok(()), |allowance| allowance.spend(0));
        spent.map_err(|why| format!("although {why}"))
    }

    pub(super) fn record_dead_letter(&mut self, record: &Record, now: Duration) -> Checked {
        let broken = |why: &str| Err(format!("Safety: {record:?} is dead-lettered {why}"));
        if self.setup.fault == Fault::Unroutable && record.content == Content::Invalid {
            return self.spend().or_else(|why| broken(&why));
        }
        let Some((first, last)) = record.failures else {
            return broken("although it has never failed");
        };
        // A rejection that the budget admits at once is not a failure of the service.
        if first == now && self.failed_calls.pop_if(|key| *key == record.key).is_some() {
            self.detect_outage(now);
        }
        if now > last + GRACE {
            return broken("without another call");
        }
        let is_refused = match record.content {
            Content::Healthy => matches!(self.setup.fault, Fault::Permanent | Fault::Reject),
            Content::Poison => false,
            Content::Invalid => true,
        };
        if is_refused {
            self.lost += u32::from(record.content == Content::Healthy);
            if self.lost > BURST {
                return broken("beyond the burst");
            }
            return self.spend().or_else(|why| broken(&why));
        }
        self.latest.record_given_up(now);
        let Some(objection) = self.objection(record, first, now) else { return Ok(()) };
        if !record.is_overdue(&self.earliest) {
            return broken(&objection);
        }
        self.earliest.record_given_up(now);
        Ok(())
    }

    /// Returns why a message has not used up its retries outside outages, if it has not.
    fn objection(&self, record: &Record, first: Duration, now: Duration) -> Option<String> {
        let down_since = self.topic_failures.and_then(|(_, since)| since);
        let is_down = down_since.is_some_and(|at| now > at + GRACE && self.last_success > Some(at));
        if record.content == Content::Healthy && is_down {
            return Some("while its topic is down, and the other one works".to_owned());
        }
        if self.is_outage(now) && self.allowance.is_some() {
            return Some("during an outage, before the wait has ended".to_owned());
        }
        let counted = (now - first).saturating_sub(self.outage_time(now) - record.outage_time);
        let is_timed = self.setup.listener != Listener::OrderlyWithoutRetries;
        (is_timed && counted < GIVE_UP_AFTER)
            .then(|| format!("after {counted:.1?} outside outages"))
    }
}
