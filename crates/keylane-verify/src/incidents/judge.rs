//! Checks four properties of a run against its *control*, the same run without incidents.
//!
//! | property | holds if |
//! | --- | --- |
//! | *Kept* | no healthy message is dead-lettered, except as [`impasse`] allows, and hopeless messages are |
//! | *Served* | healthy messages keep their throughput and their latency |
//! | *Explained* | the health report names the reason for a long wait, and what ends it |
//! | *Recovered* | breakers and holds have ended a minute after the incident |
//!
//! An incident that affects the whole consumer leaves no message healthy. Its duration and the
//! minute after it count as *disturbed*, and *Served* applies only outside such periods.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::impasse;
use super::options::Options;
use super::sample::Sample;
use super::scenario::{Incident, RECOVERY, SECOND, Scenario, What, Who};
use super::world::{Record, TAIL, World};
use crate::health::ProblemKind;
use crate::pipeline::shard::retry::MALFORMED_CHECK_MAX;

pub(super) const BURST: usize = 20;
const WINDOW: Duration = Duration::from_secs(30);
/// The longest pause for crash isolation, and the time to catch up afterwards.
const PAUSE: Duration = Duration::from_secs(15 + 3);
/// The wait that the health report must explain: 10 s, plus time to detect it.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(10 + 2);
/// The default of `revoke_timeout`.
const REVOKE: Duration = Duration::from_secs(10);

type Verdict = Result<(), String>;

struct Judge<'a> {
    scenario: &'a Scenario,
    run: &'a World,
    control: &'a World,
    /// The messages that no incident of a tenant or key affects. Each is paired with the time of
    /// its success in the run without incidents.
    healthy: Vec<(&'a Record, Duration)>,
    disturbed: Vec<Range<Duration>>,
}

pub(super) fn compare(scenario: &Scenario, run: &World, control: &World) -> Verdict {
    if let Some(violation) = run.violation.as_ref().or(control.violation.as_ref()) {
        return Err(violation.clone());
    }
    let fatal_key = run.records.iter().find(|it| it.is_fatal).map(|it| (it.tenant, it.key));
    let stragglers = tenants_that_count_as_slow(scenario, run);
    let delayed = run.records.iter().filter(|record| record.was_in_slow_batch);
    let delayed_keys: BTreeSet<_> = delayed.map(|record| (record.tenant, record.key)).collect();
    let is_healthy = |record: &Record| {
        let is_concerned = scenario.has(|incident| concerns(incident, record))
            || stragglers.contains(&record.tenant)
            || delayed_keys.contains(&(record.tenant, record.key));
        !record.is_invalid() && !is_concerned && Some((record.tenant, record.key)) != fatal_key
    };
    let pairs = run.records.iter().zip(&control.records).filter(|(record, _)| is_healthy(record));
    let healthy = pairs.filter_map(|(record, other)| Some((record, other.succeeded_at?))).collect();
    let disturbed = scenario.incidents.iter().filter_map(|it| disturbs(it, scenario)).collect();
    let judge = Judge { scenario, run, control, healthy, disturbed };
    judge.reports_only_real_crashes()?;
    judge.repeats_nothing_after_a_long_rebalance()?;
    judge.keeps_healthy_messages().map_err(|what| format!("Kept: {what}"))?;
    judge.gives_up_one_burst().map_err(|what| format!("Kept: {what}"))?;
    judge.gives_up_stray_malformed_messages().map_err(|what| format!("Kept: {what}"))?;
    judge.clears_invalid_messages().map_err(|what| format!("Kept: {what}"))?;
    judge.gives_up_on_who_has_left().map_err(|what| format!("Kept: {what}"))?;
    judge.sets_the_fatal_message_aside().map_err(|what| format!("Kept: {what}"))?;
    judge.keeps_the_throughput().map_err(|what| format!("Served: {what}"))?;
    judge.keeps_the_latency().map_err(|what| format!("Served: {what}"))?;
    judge.pauses_briefly().map_err(|what| format!("Served: {what}"))?;
    judge.explains_long_waits().map_err(|what| format!("Explained: {what}"))?;
    judge.recovers().map_err(|what| format!("Recovered: {what}"))
}

/// Returns whether this incident may delay the message. Always false unless the incident targets
/// particular tenants, keys or a topic.
fn concerns(incident: &Incident, record: &Record) -> bool {
    matches!(incident.who, Who::Tenants(_) | Who::Keys(_) | Who::OtherTopic)
        && incident.who.covers(record)
        && record.arrival < incident.time.end + RECOVERY
}

/// Returns the tenants that count as slow because one of their keys hangs. The engine cannot
/// distinguish them from tenants whose calls are all slow, so both kinds share the limit on slow
/// tenants.
fn tenants_that_count_as_slow(scenario: &Scenario, run: &World) -> BTreeSet<u32> {
    let is_slow = |incident: &&Incident| matches!(incident.what, What::Hangs(_) | What::Slow(_));
    let slow = || scenario.incidents.iter().filter(is_slow);
    if !slow().any(|incident| matches!(incident.who, Who::Tenants(_))) {
        return BTreeSet::new();
    }
    let hangs =
        |record: &&Record| slow().any(|it| matches!(it.who, Who::Keys(_)) && it.who.covers(record));
    run.records.iter().filter(hangs).map(|record| record.tenant).collect()
}

fn disturbs(incident: &Incident, scenario: &Scenario) -> Option<Range<Duration>> {
    let Range { start, end } = incident.time;
    match (&incident.who, incident.what) {
        (Who::All, _) => Some(start..end + RECOVERY),
        // The engine cannot know that a tenant is slow before its first slow call. So if many
        // tenants become slow at once, their first calls occupy threads and disturb all messages.
        (Who::Tenants(tenants), What::Hangs(time) | What::Slow(time)) if !scenario.is_async() => {
            (tenants.len() > 3).then(|| start..start + 2 * time + LONG_WAIT)
        }
        _ => None,
    }
}

/// Returns whether the health report names this incident as a reason for delayed messages.
fn names(sample: &Sample, incident: &Incident) -> bool {
    let kinds: &[ProblemKind] = match incident.what {
        What::Pause => &[ProblemKind::Paused],
        What::Kill | What::Fatal { .. } => &[ProblemKind::CrashIsolation],
        What::CutOff | What::LongRebalance => &[ProblemKind::Queue],
        What::Handover => &[ProblemKind::Queue, ProblemKind::Handover],
        What::Undecodable | What::LacksColumn | What::Invalid { .. } => {
            &[ProblemKind::DeadLetterBudget]
        }
        _ => &[],
    };
    incident.time.start <= sample.time && kinds.iter().any(|kind| sample.has(*kind))
}

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation()) }
}

impl Judge<'_> {
    fn is_disturbed(&self, time: Range<Duration>) -> bool {
        self.disturbed.iter().any(|it| it.start <= time.end && time.start < it.end)
    }

    /// Returns how much later a message has succeeded than in the run without incidents.
    fn delay(&self, (record, usual): (&Record, Duration)) -> Duration {
        record.succeeded_at.unwrap_or(self.scenario.length).saturating_sub(usual)
    }

    fn has_kills(&self) -> bool {
        self.scenario.has(|incident| incident.what == What::Kill)
    }

    fn reports_only_real_crashes(&self) -> Verdict {
        let has_crashed = self.has_kills() || self.run.first_abort.is_some();
        let reports = self.run.crashes_detected.len();
        ensure(has_crashed || reports == 0, || {
            format!("{reports} crashes are reported, and there was none")
        })
    }

    fn repeats_nothing_after_a_long_rebalance(&self) -> Verdict {
        let applies =
            matches!(self.scenario.incidents[..], [Incident { what: What::LongRebalance, .. }]);
        // The simulation runs a blocking listener only at the end of its call, and only if the
        // epoch is still open. So a blocking call without a result never reached the listener, and
        // does not count as a repeated delivery.
        let is_repeated =
            |it: &&Record| it.successes > 1 || (self.scenario.is_async() && it.calls.len() > 1);
        let repeated = self.run.records.iter().find(is_repeated);
        ensure(!applies || repeated.is_none(), || {
            format!("{repeated:?} is repeated, although no other member had its queue")
        })
    }

    fn keeps_healthy_messages(&self) -> Verdict {
        let may_go = |record: &Record| {
            let was_rejected =
                self.scenario.has(|it| matches!(it.what, What::Rejects | What::LacksColumn))
                    && record.failures > 0;
            // If the scenario has a short `give_up_after`, an ordinary incident can last longer
            // than that, so a message that has failed may be dead-lettered.
            let has_outlasted = self.scenario.give_up_after.is_some()
                && record.failures > 0
                && !self.scenario.has_gradual_outage();
            let is_gone = self.scenario.has(|it| it.is_permanent() && it.who.covers(record));
            record.is_invalid() || record.is_fatal || was_rejected || has_outlasted || is_gone
        };
        let overdue = impasse::allowed(self.scenario, self.run);
        impasse::check_count(self.scenario, overdue.len())?;
        let lost = self.run.records.iter().find(|record| {
            record.dead_lettered_at.is_some()
                && !may_go(record)
                && !overdue.contains(&record.number)
        });
        ensure(lost.is_none(), || format!("{lost:?} is dead-lettered"))
    }

    /// Checks that, while all messages are rejected or malformed, each process dead-letters at
    /// most the burst size of the dead-letter budget.
    fn gives_up_one_burst(&self) -> Verdict {
        let is_general = |it: &&Incident| {
            it.who == Who::All
                && matches!(
                    it.what,
                    What::Rejects | What::Undecodable | What::LacksColumn | What::Invalid { .. }
                )
        };
        for incident in self.scenario.incidents.iter().filter(is_general) {
            let successes = self.run.records.iter().filter_map(|record| record.succeeded_at);
            let last_success =
                successes.filter(|at| *at < incident.time.end).max().unwrap_or_default();
            let quiet = last_success.max(incident.time.start)..incident.time.end;
            let gone = self.run.records.iter().filter(|record| {
                // Do not count an undecodable message if a later message has succeeded, because the
                // engine may then dead-letter it beyond the burst.
                let is_stray = record.is_invalid() && record.arrival <= quiet.start;
                !is_stray
                    && !self.is_shown_outdated(record)
                    && !record.is_fatal
                    && record.dead_lettered_at.is_some_and(|at| quiet.contains(&at))
            });
            let gone = gone.count();
            let starts = 1 + self.run.starts.iter().filter(|start| quiet.contains(start)).count();
            ensure(gone <= BURST * starts, || {
                let repeated = self.run.repeated_successes.iter().filter(|at| quiet.contains(at));
                format!(
                    "{gone} messages are dead-lettered in {quiet:.1?}, while only {} redelivered messages succeed",
                    repeated.count()
                )
            })?;
        }
        Ok(())
    }

    /// Returns whether a later message of the queue was decodable when this undecodable one was
    /// dead-lettered. The safety promise does not limit such dead letters.
    fn is_shown_outdated(&self, record: &Record) -> bool {
        let proves = |later: &Record| {
            later.queue == record.queue
                && later.offset > record.offset
                && !later.is_undecodable
                && Some(later.arrival) <= record.dead_lettered_at
        };
        self.scenario.has_decodable && record.is_undecodable && self.run.records.iter().any(proves)
    }

    /// Checks that malformed messages among good ones are dead-lettered soon. Beyond the budget's
    /// burst, they may have to wait until `decodable` has accepted a later message.
    fn gives_up_stray_malformed_messages(&self) -> Verdict {
        if self.scenario.exceeds_the_budget() {
            return Ok(());
        }
        let mut letters: Vec<_> =
            self.run.records.iter().filter_map(|record| record.dead_lettered_at).collect();
        letters.sort_unstable();
        let burst_end = letters.get(BURST - 1).filter(|_| self.scenario.has_decodable);
        let most = 5 * SECOND + 4 * self.scenario.latency;
        for (record, other) in self.run.records.iter().zip(&self.control.records) {
            let mut due = other.succeeded_at.unwrap_or(self.scenario.length) + most;
            if burst_end.is_some_and(|end| *end <= due) {
                due += 2 * MALFORMED_CHECK_MAX;
            }
            let is_stray = record.is_invalid() && !self.is_disturbed(record.arrival..due);
            let is_late =
                due < self.scenario.length && record.dead_lettered_at.is_none_or(|at| at > due);
            ensure(!(is_stray && is_late), || {
                format!("{record:?} is malformed, and still there at {due:.1?}")
            })?;
        }
        Ok(())
    }

    /// Checks that a run of invalid messages is gone by the end, if every incident ends. An operator
    /// acts only where the run [exceeds the budget](Scenario::exceeds_the_budget).
    fn clears_invalid_messages(&self) -> Verdict {
        let left = self.run.records.iter().find(|it| it.is_invalid() && it.finished_at().is_none());
        ensure(left.is_none() || self.scenario.has(Incident::is_permanent), || {
            format!("{left:?} is invalid, and still there at the end")
        })
    }

    /// Checks that the messages of a tenant or key are dead-lettered after `give_up_after`, if that
    /// tenant or key stays down while others succeed.
    fn gives_up_on_who_has_left(&self) -> Verdict {
        if !self.disturbed.is_empty() {
            return Ok(()); // Restarts and outages set the time back.
        }
        let config = Options::of(self.scenario, 0).config;
        let limit = config.failure.give_up_after.expect("a service has one") + 40 * SECOND;
        let has_left = |it: &&Incident| {
            it.is_permanent() && matches!(it.what, What::Fails | What::Unavailable(_))
        };
        for incident in self.scenario.incidents.iter().filter(has_left) {
            let is_due = |record: &&Record| {
                let is_failing = incident.who.covers(record)
                    && record.succeeded_at.is_none()
                    && !record.is_invalid();
                is_failing && record.arrival.max(incident.time.start) + limit < self.scenario.length
            };
            let due = self.run.records.iter().filter(is_due);
            let gone = due.clone().filter(|record| record.dead_lettered_at.is_some()).count();
            let due = due.count();
            // With a dead-letter budget, require only one dead letter. The budget limits the rate
            // of dead letters, and each message of a failing key is retried for its own
            // `give_up_after`.
            let least =
                if config.flow.dead_letter_budget.is_some() { due.min(1) } else { due * 9 / 10 };
            ensure(gone >= least, || {
                format!("{gone} of {due} messages of {:?} reach give_up_after", incident.who)
            })?;
        }
        Ok(())
    }

    /// Checks that crash isolation blames the fatal message within a few restarts. Skipped if
    /// another incident affects all messages, because that incident can hide the evidence or
    /// prevent all successes.
    fn sets_the_fatal_message_aside(&self) -> Verdict {
        let Some((record, first)) =
            self.run.records.iter().find(|it| it.is_fatal).zip(self.run.first_abort)
        else {
            return Ok(());
        };
        if self.scenario.incidents.iter().filter(|it| it.who == Who::All).count() > 1 {
            return Ok(());
        }
        let start =
            |of: &BTreeMap<u32, usize>| of.get(&record.number).map(|start| start + 1 - first);
        let (named, blamed) = (start(&self.run.named), start(&self.run.blamed));
        ensure(
            named.is_some_and(|start| start <= 5) && blamed.is_some_and(|start| start <= 6),
            || {
                format!(
                    "the fatal message is named at start {named:?} and blamed at start {blamed:?}"
                )
            },
        )
    }

    fn keeps_the_throughput(&self) -> Verdict {
        let starts = (0..)
            .map(|step| 10 * SECOND * step)
            .take_while(|at| *at + WINDOW <= self.scenario.length);
        for window in
            starts.map(|start| start..start + WINDOW).filter(|it| !self.is_disturbed(it.clone()))
        {
            let usual = self.healthy.iter().filter(|(_, usual)| window.contains(usual)).count();
            let is_served = |(record, _): &&(&Record, _)| {
                record.succeeded_at.is_some_and(|at| window.contains(&at))
            };
            let served = self.healthy.iter().filter(is_served).count();
            // Require 80 % of the usual count. Allow three messages fewer, because a few may finish
            // just after the window by chance.
            ensure(5 * (served + 3) >= 4 * usual, || {
                format!("{served} healthy messages in {window:?} instead of {usual}")
            })?;
        }
        Ok(())
    }

    /// Returns whether the message arrives while its tenant's calls fail in the other topic. The
    /// tenant's breaker covers both topics, which is a limit of G7.
    fn shares_breaker_with_failing_topic(&self, record: &Record) -> bool {
        let mut outages = self.scenario.incidents.iter().filter(|incident| {
            incident.who == Who::OtherTopic && incident.time.contains(&record.arrival)
        });
        let has_failed = |other: &Record| {
            other.tenant == record.tenant && other.topic != record.topic && other.failures > 0
        };
        self.scenario.tenants > 0
            && outages.next().is_some()
            && self.run.records.iter().any(has_failed)
    }

    /// Checks the p99 latency from arrival to success, of messages whose own calls succeed.
    fn keeps_the_latency(&self) -> Verdict {
        if !self.scenario.is_async() {
            return Ok(());
        }
        let failed_keys: BTreeSet<_> = self
            .run
            .records
            .iter()
            .filter(|it| it.failures > 0)
            .map(|it| (it.tenant, it.key))
            .collect();
        let has_flaky_instance =
            self.scenario.has(|incident| matches!(incident.who, Who::Calls(_)));
        let measured = self.healthy.iter().filter(|(record, usual)| {
            let has_failed =
                has_flaky_instance && failed_keys.contains(&(record.tenant, record.key));
            !has_failed
                && !self.shares_breaker_with_failing_topic(record)
                && !self.is_disturbed(record.arrival..*usual + 2 * self.scenario.latency + SECOND)
        });
        let latencies = |end: &dyn Fn(&Record, Duration) -> Duration| {
            let mut all: Vec<_> =
                measured.clone().map(|(it, usual)| end(it, *usual) - it.arrival).collect();
            all.sort_unstable();
            // Exclude at least two outliers, so that one message cannot decide the percentile.
            all.len().checked_sub((all.len() / 100).max(2) + 1).map(|index| all[index])
        };
        let usual = latencies(&|_, usual| usual);
        let now = latencies(&|record, _| record.succeeded_at.unwrap_or(self.scenario.length));
        // Add a margin, because the two runs have different random call durations.
        let most = usual.map(|usual| usual + SECOND + self.scenario.latency);
        ensure(now <= most, || {
            format!("the healthy messages' p99 delay is {now:.1?} instead of {usual:.1?}")
        })
    }

    /// Checks that, after the last crash, new messages wait no longer than crash isolation may
    /// pause the consumer once.
    fn pauses_briefly(&self) -> Verdict {
        let is_crash =
            |it: &Incident| matches!(it.what, What::Kill | What::Fatal { is_barrier: false });
        let only_crashes =
            self.scenario.incidents.iter().all(|it| is_crash(it) || it.who != Who::All);
        let Some(&start) =
            self.run.starts.last().filter(|_| only_crashes && self.scenario.is_async())
        else {
            return Ok(());
        };
        let new = self
            .healthy
            .iter()
            .filter(|(record, _)| record.arrival >= start && record.failures == 0);
        let most = PAUSE + 4 * self.scenario.latency;
        let late = new.clone().filter(|pair| self.delay(**pair) > most).count();
        // Allow a few late messages, because a key waits longer if one of its messages is suspected
        // of causing the crash.
        let all = new.count();
        ensure(late <= 2 + all / 20, || {
            format!(
                "after the start at {start:.1?}, {late} of {all} healthy messages wait for over {most:.1?}"
            )
        })
    }

    fn explains_long_waits(&self) -> Verdict {
        let mut by_key = BTreeMap::<_, Vec<&Record>>::new();
        for number in self.run.queues.iter().flatten() {
            let record = &self.run.records[*number as usize];
            by_key.entry((record.tenant, record.key)).or_default().push(record);
        }
        for sample in self.run.samples.iter().filter(|sample| self.is_explicable(sample)) {
            let is_unfinished_at =
                |record: &Record, time| record.finished_at().is_none_or(|at| at > time);
            let is_first_of_key = |record: &Record| {
                let mut of_key = by_key[&(record.tenant, record.key)].iter();
                of_key
                    .find(|it| is_unfinished_at(it, sample.time))
                    .is_some_and(|it| it.number == record.number)
            };
            // A message is not waiting unduly while any message of its key is in a call. After a
            // crash, that may be an earlier message that is redelivered.
            let is_called = |record: &Record| {
                by_key[&(record.tenant, record.key)].iter().flat_map(|it| &it.calls).any(|call| {
                    call.start <= sample.time + 2 * SECOND && sample.time <= call.end + SECOND
                })
            };
            let waiting = self.healthy.iter().find(|(record, usual)| {
                *usual + LONG_WAIT < sample.time
                    && is_unfinished_at(record, sample.time)
                    && !is_called(record)
                    && is_first_of_key(record)
            });
            let Some((record, _)) = waiting else { continue };
            let of_key = &by_key[&(record.tenant, record.key)];
            let has_failed = of_key.iter().any(|it| it.failures > 0 || it.calls.len() > 1);
            let is_explained = sample.explains(record.tenant, has_failed)
                || sample.names_route(record.topic)
                || self.scenario.has(|incident| names(sample, incident));
            ensure(is_explained, || {
                format!("at {:?}, {record:?} waits; health has {:?}", sample.time, sample.problems)
            })?;
        }
        Ok(())
    }

    /// Returns whether the health report must explain a wait at this time. No explanation is needed
    /// if the workers are busy, or if the cause is too recent.
    fn is_explicable(&self, sample: &Sample) -> bool {
        let is_new = |since: Duration| (since..since + LONG_WAIT).contains(&sample.time);
        let is_unclear = self.scenario.has(|Incident { what, time, .. }| match what {
            What::Pause => is_new(time.start) || is_new(time.end),
            What::Handover => is_new(time.start) || is_new(time.start + REVOKE),
            What::CutOff | What::LongRebalance => is_new(time.end),
            _ => false,
        });
        // Require that more than half of the workers have been idle for a while, because a brief
        // idle moment can also follow a backlog.
        let is_recent =
            |it: &&Sample| it.time <= sample.time && sample.time < it.time + LONG_WAIT / 2;
        self.run.samples.iter().filter(is_recent).all(|it| 2 * it.running < it.limit)
            && !is_unclear
            // At the instant of a rebalance, the consumer has no messages to report on.
            && !self.run.rebalances.contains(&sample.time)
            && !self.run.starts.iter().copied().any(is_new)
    }

    fn recovers(&self) -> Verdict {
        let ends =
            self.scenario.incidents.iter().filter(|it| !it.is_permanent()).map(|it| it.time.end);
        let normal_from = ends.max().unwrap_or_default() + RECOVERY;
        let permanent = || self.scenario.incidents.iter().filter(|it| it.is_permanent());
        let is_permanent = |tenant: &u32| {
            permanent().any(|incident| match &incident.who {
                Who::Tenants(tenants) => tenants.contains(tenant),
                _ => true,
            })
        };
        let normal = normal_from..self.scenario.length - TAIL;
        for sample in self.run.samples.iter().filter(|sample| normal.contains(&sample.time)) {
            let time = sample.time;
            // Accept an open breaker if some messages fail permanently: on a quiet topic, those
            // failures keep the breaker open until the next healthy message arrives.
            ensure(!sample.is_restricted() || permanent().count() > 0, || {
                format!("at {time:?} all calls are still restricted")
            })?;
            let tenant = sample.restricted_tenants.iter().find(|tenant| !is_permanent(tenant));
            ensure(tenant.is_none(), || {
                format!("at {time:?} tenant {tenant:?} is still restricted")
            })?;
        }
        let has_settled = self
            .run
            .starts
            .last()
            .is_some_and(|start| *start + 140 * SECOND < self.scenario.length);
        if let Some(crashes) = self.run.crashes_at_end.as_ref().filter(|_| has_settled) {
            return Err(format!("the mark {crashes} still counts crashes at the end"));
        }
        let stuck = self.run.records.iter().find(|record| {
            let is_over = |incident: &Incident| {
                !incident.who.covers(record) || incident.time.end + RECOVERY < self.scenario.length
            };
            record.failures > 0
                && record.finished_at().is_none()
                && !record.is_invalid()
                && self.scenario.incidents.iter().all(is_over)
        });
        ensure(stuck.is_none(), || format!("{stuck:?} has failed, and is never finished"))?;
        // Exempt the keys of messages that may be suspected of a crash. These keys stay blocked
        // until the process has run for long enough.
        let mut problems = self.run.samples.last().into_iter().flat_map(|it| &it.problems);
        let is_isolating = problems.any(|it| it.kind == ProblemKind::CrashIsolation);
        let last_start = self.run.starts.last().filter(|_| is_isolating && !has_settled);
        let is_suspect = |it: &&Record| last_start.is_some_and(|start| it.arrival < *start);
        let suspects: BTreeSet<_> =
            self.run.records.iter().filter(is_suspect).map(|it| (it.tenant, it.key)).collect();
        let is_left = |(record, usual): &&(&Record, Duration)| {
            record.finished_at().is_none()
                && !suspects.contains(&(record.tenant, record.key))
                && *usual < normal_from.min(self.scenario.length - 2 * TAIL)
        };
        let left =
            self.healthy.iter().find(is_left).filter(|_| permanent().all(|it| it.who != Who::All));
        ensure(left.is_none(), || format!("{left:?} is never finished"))
    }
}
