//! The steps of a case in which every request of one type succeeds, but late.
//!
//! No timeout is exceeded, so nothing may fail. Messages arrive for one queue after the other. A
//! client that sends one request per message builds up a backlog of requests, behind which its
//! heartbeats or lock renewals then wait. The case passes if all messages are handled and committed
//! while the fault lasts, none of them twice, and no queue is lost.

use keylane_lab::driver::Goal::{Balanced, Committed, Finished, Stopped};
use keylane_lab::driver::Step::{Grow, Heal, Inject, Live, Quiet, Send, Start, Stop, Until, Wait};
use keylane_lab::driver::Whom::{All, Oldest};
use keylane_lab::judge::Expect::{Required, Skipped};
use keylane_lab::judge::Symptom::{LostQueue, Repeat};
use keylane_lab::links::{Fault, Target};
use keylane_lab::protocol;
use xtask::outcome::Ended;

use super::Coverage;
use super::case::{self, Fixture, Phase};
use crate::stages::play;

/// From a `Start` phase, the fault lasts through the start, this many seconds of steady state, a
/// rebalance and the members' stops. In `Steady`, it lasts only for those seconds. In
/// `Rebalance`, it also exceeds the request timeout, so the rebalance follows its end.
pub(super) fn run(
    fixture: Fixture,
    phase: Phase,
    fault: Option<(&Target, Fault)>,
    seconds: u64,
) -> Ended<Coverage> {
    let Fixture { brokers, mut scenario, .. } = fixture;
    let round = |expect| Send(scenario.traffic.queues as usize, expect);
    let inject = Vec::from_iter(fault.map(|(target, fault)| Inject(All, target.clone(), fault)));
    let mut steps = vec![round(Required)];
    if phase == Phase::Start(case::Start::Latest) {
        scenario.programs[0].tuning.as_mut().unwrap().start = protocol::Start::Latest;
        steps = vec![round(Skipped)];
    }
    if matches!(phase, Phase::Start(_)) {
        steps.extend(inject.clone());
    }
    steps.extend([&[Start, Until(Committed)], &inject[..], &[Live, Wait(seconds)]].concat());
    if let (Phase::Rebalance, Some((_, Fault::Slow(delay)))) = (phase, fault) {
        // A delayed commit can overwrite a newer one. A handover before its repair repeats messages.
        steps.extend([Quiet, Until(Finished), Heal, Wait(2 * delay.as_secs()), Until(Committed)]);
    }
    if phase != Phase::Steady {
        steps.extend([Live, Grow(2), Until(Balanced), Stop(Oldest), Until(Stopped)]);
    }
    steps.extend([Quiet, round(Required), Until(Committed)]);
    scenario.steps = steps;
    let mut coverage = Coverage::default();
    play(&scenario.forbidding(&[Repeat, LostQueue]), &*brokers, |run| {
        coverage = Coverage::take(run);
        Ok(())
    })?;
    Ok(coverage)
}
