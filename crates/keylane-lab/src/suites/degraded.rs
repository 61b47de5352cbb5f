//! `cargo xtask lab degraded`: runs the README's program and the broker's usual
//! client behind a bad network, or while one broker of a cluster is in trouble.
//!
//! `case` lists the cases, `script` runs one, `measures` evaluates it, and `judge` has the bounds.
//! The cases of one batch run concurrently, each in its own consumer group.

mod case;
mod judge;
mod measures;
mod script;
mod table;
mod traffic;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::OnceLock;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

use xtask::brokers::{Broker, Place};
use xtask::lab_flags::LabRun;
use xtask::outcome::{Ended, Failure, print, say};

use crate::brokers::{self, Brokers, Placement, Route, Size};
use crate::driver::concurrency::{self, join};
use crate::members::{Client, Launcher};
use case::{Batch, Case};
use measures::Measured;
use script::{Script, Stage};
use traffic::Traffic;

/// A case and its result.
struct Run {
    case: Case,
    measured: Ended<Measured>,
}

pub(super) fn run(broker: Broker, run: &LabRun) -> Ended {
    let cases = case::select(broker, &run.flags.cases, run.flags.quick)?;
    let folder = format!("degraded/{}-{}", broker.name(), std::process::id());
    if cases.iter().any(|case| case.client == Client::Java) {
        Launcher::build_java(broker)
            .map_err(|error| Failure::other("prepare the members", error))?;
    }
    let launcher = Launcher::new(&folder, &run.member)?;
    say(&format!("the members' logs are in {}", launcher.logs().display()));
    let needs_one = |case: &Case| {
        case.route == Route::Direct && case.shape().placement == Placement::FirstBroker
    };
    let is_single = broker == Broker::Rocketmq && cases.iter().all(needs_one);
    let brokers = brokers::start(
        Place::usual(broker),
        if is_single { Size::OneBroker } else { Size::SeveralBrokers },
    )?;
    let start = Instant::now();
    let (runs, stall) =
        concurrency::with_longest_stall(|| run_batches(&launcher, &*brokers, &cases));
    print(&table::markdown(&runs))?;
    say(&format!("{} cases in {} s", runs.len(), start.elapsed().as_secs()));
    say(&format!("the machine delayed a timer by up to {stall:.1?}"));
    let mut misses = Vec::new();
    for run in &runs {
        misses.extend(judge::misses(run).iter().map(|miss| format!("{}: {miss}", run.case)));
    }
    super::require_none(&misses, "misses")
}

/// Runs the batches in order. Members that have lost their locks wait for a minute or more at the
/// end of a case, so the next batch starts meanwhile, unless it takes a broker away.
fn run_batches(launcher: &Launcher, brokers: &dyn Brokers, cases: &[Case]) -> Vec<Run> {
    thread::scope(|scope| {
        let mut batches: Vec<ScopedJoinHandle<'_, _>> = Vec::new();
        let mut runs = Vec::new();
        for cases in cases.chunk_by(|a, b| a.condition.batch() == b.condition.batch()) {
            if matches!(cases[0].condition.batch(), Batch::Outage(_)) {
                for batch in batches.drain(..) {
                    runs.extend(join(batch));
                }
            }
            let (busy, until_idle) = mpsc::channel();
            batches.push(scope.spawn(move || {
                run_batch(launcher, brokers, cases, busy).unwrap_or_else(|failure| {
                    let failed = || Err(Failure::other("run its batch", &failure));
                    cases.iter().map(|case| Run { case: *case, measured: failed() }).collect()
                })
            }));
            _ = until_idle.recv();
        }
        for batch in batches {
            runs.extend(join(batch));
        }
        runs
    })
}

/// Runs cases that can share the cluster. `busy` is dropped when all their conditions have ended.
fn run_batch(
    launcher: &Launcher,
    brokers: &dyn Brokers,
    cases: &[Case],
    busy: Sender<()>,
) -> Ended<Vec<Run>> {
    let mut traffic = BTreeMap::new();
    for case in cases {
        if let Entry::Vacant(entry) = traffic.entry(case.shape()) {
            entry.insert(Traffic::create(brokers, case.shape())?);
        }
    }
    let repaired_us = OnceLock::new();
    let stage = |case: &Case| Stage {
        launcher,
        brokers,
        traffic: &traffic[&case.shape()],
        repaired_us: &repaired_us,
    };
    let scripts: Vec<_> = cases.iter().map(|case| Script::new(*case, stage(case))).collect();
    let scripts = scripts.into_iter().collect::<Ended<Vec<_>>>()?;
    traffic::with_live_messages(&traffic.values().collect::<Vec<_>>(), || {
        let scripts = concurrency::each(scripts, |mut script| script.warm_up().map(|()| script));
        let start = Instant::now();
        thread::scope(|scope| {
            let outage = scope.spawn(|| script::run_outage(&cases[0], stage(&cases[0]), start));
            let bursts = scope.spawn(|| concurrency::each(traffic.values(), Traffic::send_burst));
            let scripts = scripts.into_iter().zip(vec![busy; cases.len()]);
            let runs = concurrency::each(cases.iter().zip(scripts), |(case, (script, busy))| {
                let measured = script.and_then(|mut script| {
                    let delay = case.delay_in(cases);
                    thread::sleep(delay);
                    let observed = script.run(start + delay)?;
                    drop(busy);
                    script.finish(observed)
                });
                match &measured {
                    Ok(measured) => say(&format!("{case}: {measured}")),
                    Err(failure) => say(&format!("{case}: {failure}")),
                }
                Run { case: *case, measured }
            });
            join(bursts).into_iter().collect::<Ended>()?;
            join(outage).map(|()| runs)
        })
    })
}
