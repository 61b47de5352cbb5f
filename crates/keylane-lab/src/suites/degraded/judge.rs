//! The bounds that Keylane must meet. The other clients are only shown.
//!
//! The bounds are absolute, because a single run of another client varies too much to serve as one.

use std::time::Duration;

use super::Run;
use super::case::{Bottleneck, Case, Condition, Incident};
use crate::brokers::Route;
use crate::judge::Symptom::{Overlap, Reordered, Repeat};
use xtask::brokers::Broker;

const SHARE_MIN: f64 = 0.85;
/// The quick form shares the machine with other stages, which can delay a member's first pulls by
/// seconds. A collapse leaves less than half.
const QUICK_SHARE_MIN: f64 = 0.7;
/// A burst's time includes its sending, and its last pulls, which do not fill the link.
const BURST_SHARE_MIN: f64 = 0.7;
/// A proxy discards most long polls of a burst. The link is idle until they time out, and then each
/// queue's last message may be read again to rule out a failover.
const PROXY_BURST_SHARE_MIN: f64 = 0.4;

/// A case's upper bounds, with times in seconds. `None` is no bound.
#[derive(Debug, Clone, Copy, Default)]
struct Bounds {
    repeats: Option<usize>,
    early_repeats: Option<usize>,
    lost_locks: Option<usize>,
    log_lines: Option<usize>,
    stall: Option<u64>,
    recovery: Option<u64>,
    live_wait: Option<u64>,
    not_ready: Option<u64>,
}

fn bounds(case: &Case) -> Bounds {
    let none = Bounds::default();
    let clean = Bounds { repeats: Some(0), lost_locks: Some(0), ..none };
    let is_kafka = case.client.broker() == Broker::Kafka;
    let incident = match case.condition {
        Condition::Bottleneck(_) if case.is_quick => return clean,
        // A partition waits until the others have had their turns, which takes minutes.
        Condition::Bottleneck(_) if is_kafka => return clean,
        // The responses to long polls arrive in order, and take 26 s without any other traffic.
        Condition::Bottleneck(Bottleneck::Burst { .. }) => {
            let wait = Some(if case.route == Route::Proxy { 90 } else { 60 });
            return Bounds { stall: wait, live_wait: wait, ..clean };
        }
        Condition::Bottleneck(_) => {
            return Bounds { stall: Some(45), live_wait: Some(20), ..clean };
        }
        Condition::Incident(incident) => incident,
    };
    match incident {
        Incident::Healthy => Bounds { stall: Some(15), log_lines: Some(0), ..clean },
        Incident::RoundTrip { millis: ..1_000 } => Bounds { stall: Some(15), ..clean },
        Incident::RoundTrip { .. } => Bounds { stall: Some(30), ..clean },
        // The member works on until its session expires, and the next owner repeats that work.
        Incident::Cut if is_kafka => Bounds { early_repeats: Some(0), stall: Some(90), ..none },
        Incident::Cut => Bounds { stall: Some(30), ..none },
        Incident::Hole => Bounds { recovery: Some(15), ..none },
        Incident::Hung | Incident::Killed => {
            Bounds { stall: Some(30), not_ready: Some(30), log_lines: Some(400), ..none }
        }
        Incident::Restarted => Bounds { early_repeats: Some(0), stall: Some(30), ..none },
    }
}

/// Returns the bounds that a run has missed.
pub(super) fn misses(run: &Run) -> Vec<String> {
    let measured = match &run.measured {
        _ if !run.case.client.is_keylane() => return Vec::new(),
        Err(failure) => return vec![failure.to_string()],
        Ok(measured) => measured,
    };
    let bounds = bounds(&run.case);
    let mut misses = Vec::new();
    for (what, count, bound) in [
        ("lost messages", usize::try_from(measured.lost).unwrap_or(usize::MAX), Some(0)),
        ("overlaps", measured.faults[Overlap], Some(0)),
        ("calls out of order", measured.faults[Reordered], Some(0)),
        ("repeats", measured.faults[Repeat], bounds.repeats),
        (
            "repeats of healthy queues before the deploy",
            measured.early_repeats,
            bounds.early_repeats,
        ),
        ("lost locks", measured.lost_locks.unwrap_or(0), bounds.lost_locks),
        ("log lines", measured.log_lines, bounds.log_lines),
    ] {
        if let Some(bound) = bound.filter(|bound| count > *bound) {
            misses.push(format!("{count} {what}, but the bound is {bound}"));
        }
    }
    for (what, time, bound) in [
        ("a stall of", Some(measured.stall.length), bounds.stall),
        ("a stall after the repair of", measured.recovery.map(|it| it.length), bounds.recovery),
        ("a live message waited", Some(measured.live_wait), bounds.live_wait),
        ("a member was not ready for", measured.not_ready, bounds.not_ready),
    ] {
        let bound = bound.map(Duration::from_secs);
        if let Some((time, bound)) = time.zip(bound).filter(|(time, bound)| time > bound) {
            misses.push(format!("{what} {time:.1?}, but the bound is {bound:?}"));
        }
    }
    let share_min = match run.case {
        case if case.shape().is_burst && case.route == Route::Proxy => PROXY_BURST_SHARE_MIN,
        case if case.shape().is_burst => BURST_SHARE_MIN,
        case if case.is_quick => QUICK_SHARE_MIN,
        _ => SHARE_MIN,
    };
    if let Some(share) = measured.share.filter(|share| *share < share_min) {
        misses.push(format!("a useful share of {share:.2}, but the bound is {share_min}"));
    }
    misses
}

#[cfg(test)]
mod tests {
    use super::super::case::select;
    use super::super::measures::Measured;
    use super::*;
    use crate::judge::Findings;

    fn misses_of(pattern: &str, measured: Measured) -> Vec<String> {
        let case = select(Broker::Rocketmq, &[pattern.to_owned()], false).unwrap()[0];
        misses(&Run { case, measured: Ok(measured) })
    }

    #[test]
    fn a_collapse_fails_keylane_and_not_the_other_client() {
        let faults = Findings::of(&[(Repeat, 1)]);
        let collapse =
            Measured { share: Some(0.84), lost_locks: Some(2), faults, ..Measured::default() };
        let expected = [
            "1 repeats, but the bound is 0",
            "2 lost locks, but the bound is 0",
            "a useful share of 0.84, but the bound is 0.85",
        ];
        assert_eq!(misses_of("narrow-keylane", collapse), expected);
        assert_eq!(misses_of("narrow-java", collapse), [""; 0]);
        let enough = Measured { share: Some(0.85), ..Measured::default() };
        assert_eq!(misses_of("narrow-keylane", enough), [""; 0]);
    }

    #[test]
    fn a_kill_excuses_repeats_but_no_loss_disorder_or_unreadiness() {
        let faults = Findings::of(&[(Repeat, 9_000), (Overlap, 1), (Reordered, 2)]);
        let not_ready = Some(Duration::from_secs(31));
        let expected = [
            "3 lost messages, but the bound is 0",
            "1 overlaps, but the bound is 0",
            "2 calls out of order, but the bound is 0",
            "a member was not ready for 31.0s, but the bound is 30s",
        ];
        let measured = Measured { lost: 3, faults, not_ready, ..Measured::default() };
        assert_eq!(misses_of("killed-keylane", measured), expected);
    }
}
