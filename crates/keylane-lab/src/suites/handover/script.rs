//! Runs one case: a warm-up, the event, and then instant calls until every repeat has been seen.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use crate::protocol::{Call, now_us};
use xtask::outcome::{Ended, Failure};

use super::case::{Case, Event, Traffic};
use super::judge::{KILL_REPEATS, LEVELLING_PAUSE};
use super::topic::{HOT_KEY, Topic};
use crate::brokers::Brokers;
use crate::judge::Symptom::{Overlap, Reordered, Repeat};
use crate::judge::{Findings, between};
use crate::members::{Client, Group, Launcher, MemberId, Pace, SHARDS};

/// How long the group runs undisturbed after each step of a deploy.
const SETTLE: Duration = Duration::from_secs(5);
/// How many messages the group must read past each queue's highest finished offset. Every shard
/// gets some of these messages, so by then every shard has made all its redeliveries.
const MARGIN: u64 = 500;

/// What a case measured.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measured {
    pub(super) faults: Findings,
    /// For a stop, the time from the signal to the exit. For a join, the time from the member's
    /// start to its first call. For a deploy, the longest gap between two owners' calls in a queue.
    pub(super) took: Option<Duration>,
    /// The time from a joining member's start until each of its queues has had a call.
    pub(super) all_queues: Option<Duration>,
    /// The longest time from sending a healthy key's live message to its first call.
    pub(super) wait: Option<Duration>,
    /// The calls that succeeded within [`KILL_REPEATS`] before a kill.
    pub(super) recent: Option<usize>,
}

fn warm_up_time(case: &Case) -> Duration {
    Duration::from_secs(match case.traffic {
        Traffic::Sparse | Traffic::Mixed => 0,
        Traffic::Lagging => 60,
        Traffic::Stuck => 90,
        // Java's client commits for the first time after 10 s.
        _ if !case.client.is_keylane() => 18,
        // The shards' progress diverges with each call, so a shorter warm-up is enough for short
        // calls.
        _ => return (case.call * 200).min(Duration::from_secs(30)),
    })
}

/// Estimates a case's duration, so that the longest cases can start first.
pub(super) fn expected_duration(case: &Case) -> Duration {
    let event = match (case.event, case.traffic) {
        (Event::Kill | Event::Deploy, _) => 70,
        (Event::Steady, _) | (Event::Join, Traffic::Sparse | Traffic::Lagging) => 30,
        // A failing key's backoff is about as long as the key has been failing.
        (Event::Join, Traffic::Failing) => warm_up_time(case).as_secs(),
        _ => 0,
    };
    warm_up_time(case) + Duration::from_secs(event)
}

pub(super) fn run(
    launcher: &Launcher,
    brokers: &dyn Brokers,
    case: &Case,
    topic: &Topic<'_>,
) -> Ended<Measured> {
    let mut group = Group::new(launcher, brokers, case.setup(topic.topics()))?;
    let first = group.join(Pace::OfCase)?;
    let (event_us, mut measured) = with_live_messages(case, topic, || {
        warm_up(&mut group, case, first)?;
        Ok((now_us(), run_event(&mut group, case, first)?))
    })?;
    let targets = group.targets(&topic.topics().ends(), MARGIN);
    if matches!(case.event, Event::Stop | Event::Kill) {
        group.start(Pace::Instant)?;
    }
    let missing = group.drain(&targets)?;
    if missing > 0 {
        return Err(Failure::Broken(format!("{missing} messages are missing")));
    }
    let calls: Vec<_> = group.take_reports().into_iter().flat_map(|report| report.calls).collect();
    if matches!(case.traffic, Traffic::Lagging | Traffic::Mixed) {
        measured.wait = Some(longest_wait(&calls, topic, event_us)?);
    }
    Ok(Measured { faults: Findings::among(calls), ..measured })
}

fn with_live_messages<T>(
    case: &Case,
    topic: &Topic<'_>,
    run: impl FnOnce() -> Ended<T>,
) -> Ended<T> {
    let Some(live) = case.live() else { return run() };
    topic.while_live(live, || {
        let result = run();
        // Keep producing. The next owner must reach these new messages, which shows that it has
        // made all its redeliveries.
        thread::sleep(SETTLE);
        result
    })
}

/// Waits for the warm-up to end. With a backlog it counts calls rather than time, so that a case
/// and its control get equally far on a busy machine.
fn warm_up(group: &mut Group<'_>, case: &Case, member: MemberId) -> Ended {
    let (start, time) = (Instant::now(), warm_up_time(case));
    if case.live().is_some() || !case.client.is_keylane() {
        return group.until("the warm-up", |_| start.elapsed() >= time);
    }
    let calls = time.as_millis() / case.call.as_millis() * SHARDS as u128;
    group.until("the warm-up", |group| group.report(member).calls.len() as u128 >= calls)
}

fn run_event(group: &mut Group<'_>, case: &Case, first: MemberId) -> Ended<Measured> {
    let mut measured = Measured::default();
    match case.event {
        Event::Stop => measured.took = Some(group.stop(first)?),
        Event::Join => return join(group, case),
        Event::Deploy => measured.took = deploy(group, case, first)?,
        Event::Steady => thread::sleep(Duration::from_secs(25)),
        Event::Kill => {
            let killed_us = now_us();
            group.kill(first);
            let is_recent = |call: &&Call| between(call.end_us, killed_us) <= KILL_REPEATS;
            let calls = &group.report(first).calls;
            measured.recent =
                Some(calls.iter().filter(is_recent).filter(|it| !it.has_failed()).count());
        }
    }
    Ok(measured)
}

fn join(group: &mut Group<'_>, case: &Case) -> Ended<Measured> {
    let pace = if case.traffic == Traffic::Sparse { Pace::Instant } else { Pace::OfCase };
    let (member, moved) = (group.start(pace)?, case.backlog().queues as usize / 2);
    group
        .until("a call in each moved queue", |group| group.report(member).queues.len() >= moved)?;
    if case.live().is_some() {
        // Run long enough to exceed the latency bound if new messages wait behind redelivered
        // messages.
        thread::sleep(LEVELLING_PAUSE);
    }
    let report = group.report(member);
    let waits = report.queues.values().map(|(first_us, _)| between(report.started_us, *first_us));
    Ok(Measured { took: waits.clone().min(), all_queues: waits.max(), ..Measured::default() })
}

fn deploy(group: &mut Group<'_>, case: &Case, first: MemberId) -> Ended<Option<Duration>> {
    // The plain loop is not timed, because it handles one partition's whole fetch before the next.
    let is_timed = case.client != Client::Loop;
    let settle = |group: &mut Group<'_>| {
        thread::sleep(SETTLE);
        let since_us = now_us();
        group.until("a call in each queue", |group| {
            !is_timed
                || (0..case.backlog().queues).all(|queue| group.has_called_since(queue, since_us))
        })
    };
    let second = group.join(Pace::OfCase)?;
    settle(group)?;
    for old in [first, second] {
        group.join(Pace::OfCase)?;
        thread::sleep(SETTLE);
        group.stop(old)?;
        settle(group)?;
    }
    let calls: Vec<_> = group.reports().map(|report| report.calls.clone()).collect();
    Ok(is_timed.then(|| longest_move(&calls)))
}

/// The longest time from the end of one member's last call in a queue to the next member's first.
fn longest_move(by_member: &[Vec<Call>]) -> Duration {
    let mut calls = Vec::new();
    for (member, own) in by_member.iter().enumerate() {
        calls.extend(own.iter().map(|call| (member, call)));
    }
    calls.sort_by_key(|(_, call)| (call.queue, call.start_us));
    let moves = calls.windows(2).filter_map(|pair| match pair {
        [(old, last), (new, first)] if old != new && last.queue == first.queue => {
            Some(between(last.end_us, first.start_us))
        }
        _ => None,
    });
    moves.max().unwrap_or_default()
}

fn longest_wait(calls: &[Call], topic: &Topic<'_>, since_us: u64) -> Ended<Duration> {
    let mut waits = HashMap::new();
    let sent_us = topic.topics().sent_us();
    for call in calls.iter().filter(|call| call.key != HOT_KEY) {
        let offset = usize::try_from(call.offset).unwrap_or(usize::MAX);
        if let Some(&sent_us) = sent_us[call.queue as usize].get(offset)
            && sent_us >= since_us
        {
            let wait = waits.entry((call.queue, call.offset)).or_insert(Duration::MAX);
            *wait = between(sent_us, call.start_us).min(*wait);
        }
    }
    waits.into_values().max().ok_or_else(|| Failure::Broken("no live message arrived".to_owned()))
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [repeats, overlaps, reordered] = [Repeat, Overlap, Reordered].map(|it| self.faults[it]);
        write!(f, "{repeats} repeats, {overlaps} overlaps, {reordered} out of order")?;
        for (what, time) in [
            ("took", self.took),
            ("the last queue took", self.all_queues),
            ("live messages waited", self.wait),
        ] {
            if let Some(time) = time {
                write!(f, "; {what} {:.1} s", time.as_secs_f64())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_owner_within_a_queue_is_a_move() {
        let calls = |lines: &[&str]| lines.iter().map(|it| Call::parse(it).unwrap()).collect();
        let old = calls(&["0 0 0 10 7", "0 1 500 510 7", "1 0 900 910 8"]);
        assert_eq!(longest_move(&[old, calls(&["0 2 540 550 7"])]), Duration::from_micros(30));
    }
}
