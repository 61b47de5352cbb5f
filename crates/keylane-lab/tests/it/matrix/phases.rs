//! The steps of one case: reach the phase, inject the fault, heal it, and require a full recovery.

use std::time::{Duration, Instant};

use keylane_lab::driver::Goal::{
    Balanced, Committed, Explained, Finished, Healthy, Injected, Progress, Revoking, Stopped,
};
use keylane_lab::driver::Step::{
    Disconnect, Explain, Grow, Heal, Inject, Live, MoveLeaders, Quiet, Send, Start, Stop, Tell,
    Until, UntilEither, Wait,
};
use keylane_lab::driver::Whom::All;
use keylane_lab::driver::{Run, Stalls, Traffic};
use keylane_lab::judge::Diagnosis;
use keylane_lab::judge::Expect::{Required, Skipped};
use keylane_lab::links::{DELAY, Fault, Target};
use keylane_lab::protocol::{self, GO_ON, HOLD, now_us};
use xtask::outcome::{Ended, Failure};

use super::Coverage;
use super::case::{self, Fixture, Names, Phase};
use crate::stages::play;

pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// How far a stop may overrun its timeout on a loaded machine. A stop that waits for a delayed
/// response exceeds this slack.
const STOP_SLACK: Duration = Duration::from_secs(7);
/// The minimum duration of a phase, long enough to include periodic requests.
const PHASE_SECONDS: u64 = 4;
/// The messages of each queue before the group starts.
const BACKLOG: usize = 20;

/// Returns the matrix's traffic: three keys in each queue, and two live messages every 400 ms.
pub(super) fn traffic(queues: u32) -> Traffic {
    let traffic = Traffic::live(queues, 3 * u64::from(queues), 5.0 * f64::from(queues));
    Traffic { interval: Duration::from_millis(400), ..traffic }
}

pub(super) fn run(
    fixture: Fixture,
    phase: Phase,
    fault: Option<(&Target, Fault)>,
) -> Ended<Coverage> {
    let Fixture { brokers, mut scenario, diagnosis } = fixture;
    let queues = scenario.traffic.queues as usize;
    let backlog = |expect| Send(BACKLOG * queues, expect);
    let now_ms = (now_us() / 1_000).cast_signed();
    scenario.traffic.timestamp_ms = Some(now_ms);
    let start = &mut scenario.programs[0].tuning.as_mut().unwrap().start;
    scenario.steps = match phase {
        Phase::Start(case::Start::Earliest) => vec![backlog(Required)],
        Phase::Start(case::Start::Latest) => {
            *start = protocol::Start::Latest;
            vec![backlog(Skipped)]
        }
        Phase::Start(case::Start::Timestamp) => {
            *start = protocol::Start::TimestampMs(now_ms);
            let later = brokers.indexes_timestamps().then(|| backlog(Required));
            [backlog(Skipped)].into_iter().chain(later).collect()
        }
        _ => vec![backlog(Required), Start, Until(Committed)],
    };
    if phase == Phase::Stop {
        // Stop right after a delivery, so that the stop has something to commit.
        scenario.steps.extend([backlog(Required), Until(Finished)]);
    }
    let mut coverage = Coverage::default();
    play(&scenario, &*brokers, |run| {
        let sustained = fault.filter(|(target, _)| !matches!(target, Target::Next(_)));
        let diagnosis =
            Names::of(run).zip(sustained).map(|(names, it)| diagnosis(&names, it.0, it.1));
        enter(run, phase, fault, diagnosis)?;
        run.take([Heal])?;
        coverage = Coverage::take(run);
        run.take([Explain(Stalls::Unobservable, Diagnosis::default()), Quiet, Grow(1)])?;
        run.take([
            Until(Balanced),
            Until(Committed),
            Send(3 * queues, Required),
            Until(Committed),
        ])?;
        run.take([Until(Healthy)])
    })?;
    Ok(coverage)
}

/// Runs the phase until it is over, or until the fault has had its effect. Only a sustained fault has
/// a diagnosis.
fn enter(
    run: &mut Run<'_>,
    phase: Phase,
    fault: Option<(&Target, Fault)>,
    diagnosis: Option<Diagnosis>,
) -> Ended {
    // Every request timeout passes, and then each stall must have a matching problem.
    let sustain = |run: &mut Run<'_>| {
        let Some(diagnosis) = diagnosis.clone() else { return Ok(()) };
        let explain = Explain(Stalls::WithBacklog(Duration::ZERO), diagnosis);
        run.take([explain, Wait(DELAY.as_secs()), Until(Explained)])
    };
    if phase == Phase::Revoke {
        run.take([Live, Tell(HOLD), Start, UntilEither(Revoking, Balanced)])?;
        // A member that has lost its queues has no revocation.
        if !run.is(Revoking) {
            return run.take([Tell(GO_ON)]);
        }
    }
    Coverage::take(run);
    run.take(fault.map(|(target, fault)| Inject(All, target.clone(), fault)))?;
    let began = Instant::now();
    match phase {
        Phase::Stop => {
            run.take([Stop(All), Until(Stopped)])?;
            let took = began.elapsed();
            let text = format!("a stop with a timeout of {STOP_TIMEOUT:?} took {took:?}");
            return if took > STOP_TIMEOUT + STOP_SLACK {
                Err(Failure::Broken(text))
            } else {
                Ok(())
            };
        }
        // The problem precedes the rebalance, and a new owner has to report it too.
        Phase::Rebalance if matches!(fault, Some((Target::Broker, _))) => {
            run.take([Live])?;
            sustain(run)?;
            run.take([Start, Start])?;
        }
        Phase::Start(_) | Phase::Rebalance => run.take([Live, Start])?,
        Phase::Steady => run.take([Live])?,
        Phase::Reconnect => run.take([Live, MoveLeaders(run.queues()), Disconnect(All)])?,
        Phase::Revoke => run.take([Tell(GO_ON)])?,
    }
    run.take([UntilEither(Balanced, Injected), UntilEither(Progress, Injected)])?;
    if !run.is(Injected) {
        run.take([Wait(PHASE_SECONDS.saturating_sub(began.elapsed().as_secs()))])?;
    }
    if run.is(Injected) { sustain(run) } else { Ok(()) }
}
