//! The guide's program for long calls: a call per key, under a limit for the whole group.

use std::time::Duration;

use keylane_lab::driver::Goal::{Balanced, Calls, Progress, Stopped};
use keylane_lab::driver::Step::{Grow, Kill, Live, Start, Stop, Tell, Until, Wait};
use keylane_lab::driver::Whom::{All, Oldest};
use keylane_lab::driver::{Scenario, Traffic};
use keylane_lab::protocol::{
    Call, FAIL, GROUP_CALLS, HURRY, Listener, Program, Protocol, RECOVER, Tuning, Work, now_us,
};
use xtask::brokers::Broker;

use crate::programs::properties;
use crate::stages::{assert_ok, assert_passes, on_both_brokers, play, shared, skips_long_form};

on_both_brokers!(
    a_call_per_key_passes_an_outage_a_bad_message_a_kill_and_a_deploy,
    a_group_keeps_its_limit_while_members_join_and_are_replaced,
);

/// Calls take between 2/11 and 20/11 of this time.
fn chat(call: Duration) -> Program {
    let work = Work { call, has_varied_calls: true, ..Work::default() };
    Program {
        listener: Listener::Chat,
        work,
        tuning: Some(Tuning::default()),
        ..Program::default()
    }
}

fn a_call_per_key_passes_an_outage_a_bad_message_a_kill_and_a_deploy(broker: Broker) {
    let mut program = chat(Duration::from_millis(550));
    program.work.poison_offset = Some(25);
    program.give_up_after = Some(Duration::from_secs(2));
    let consumer_properties = properties(&[("session.timeout.ms", "6000")]);
    program.tuning = Some(Tuning { consumer_properties, ..Tuning::default() });
    let steps = [
        &[Live, Grow(2), Until(Balanced), Until(Calls(All, 60))][..],
        &[Tell(FAIL), Wait(5), Tell(RECOVER), Until(Progress)],
        &[Start, Stop(Oldest), Until(Balanced), Until(Calls(All, 10))],
        &[Kill(Oldest), Until(Balanced), Until(Progress)],
    ];
    let scenario = Scenario::new("chat", Traffic::live(4, 24, 30.0), [program], steps.concat());
    assert_passes(&scenario, &*shared(broker));
}

/// Calls take 2 to 20 s. It prints how much of the limit each protocol uses.
fn a_group_keeps_its_limit_while_members_join_and_are_replaced(broker: Broker) {
    if skips_long_form() {
        return;
    }
    let programs = [None, Some(Protocol::Cooperative), Some(Protocol::Kip848)]
        .map(|protocol| Program { protocol, ..chat(Duration::from_secs(11)) });
    let traffic = Traffic { backlog: 3_000, ..Traffic::live(4, 3_000, 0.0) };
    let scenario = Scenario::new("group-calls", traffic, programs, []);
    let steady = |members| vec![Grow(members), Until(Balanced), Wait(20)];
    let deploy = [Start, Until(Balanced), Stop(Oldest), Until(Stopped)];
    assert_ok(play(&scenario, &*shared(broker), |run| {
        let mut phases = Vec::new();
        for (name, before, during) in [
            ("one member", steady(1), vec![Wait(30)]),
            ("two members", steady(2), vec![Wait(30)]),
            ("three members", steady(3), vec![Wait(30)]),
            ("a deploy", Vec::new(), [&deploy[..], &deploy, &deploy].concat()),
        ] {
            run.take(before)?;
            let start_us = now_us();
            run.take(during)?;
            phases.push((name, start_us..now_us()));
        }
        run.take([Wait(21)])?;
        for (program, mut calls) in run.calls() {
            calls.dedup_by_key(|call| (call.key, call.start_us));
            let running_at =
                |at_us| calls.iter().filter(move |call| is_running(call, at_us)).count();
            let most = calls.iter().map(|call| running_at(call.start_us)).max();
            assert_eq!(most, Some(GROUP_CALLS as usize), "{:?}", program.protocol);
            for (name, phase) in &phases {
                let samples: Vec<_> = phase.clone().step_by(100_000).map(running_at).collect();
                let mean = samples.iter().sum::<usize>() as f64 / samples.len() as f64;
                let used = mean / f64::from(GROUP_CALLS);
                let seconds = samples.len() / 10;
                println!("{broker:?} {:?}, {name}: {used:.2} for {seconds} s", program.protocol);
            }
        }
        run.take([Tell(HURRY)])
    }));
}

fn is_running(call: &Call, at_us: u64) -> bool {
    (call.start_us..call.end_us).contains(&at_us)
}
