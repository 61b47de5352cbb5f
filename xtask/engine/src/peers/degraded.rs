//! `cargo xtask peers BROKER --what degraded`: runs the README's program and the broker's usual
//! client behind a bad network, or while one broker of a cluster is in trouble.
//!
//! `case` lists the cases, `script` runs one, `measures` evaluates it, and `judge` has the bounds.
//! The members and the checks of order are those of `handover`. The cases of one batch run
//! concurrently, each in its own consumer group.

mod brokers;
mod case;
mod judge;
mod measures;
mod script;
mod table;
mod traffic;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

use super::handover::launcher::Launcher;
use super::handover::machine;
use super::{PeersFlags, write};
use crate::outcome::{Ended, Failure, say};
use brokers::Brokers;
use case::{Batch, Case};
use measures::Measured;
use script::{Script, Stage};
use traffic::Traffic;

/// A case and its result.
struct Run {
    case: Case,
    measured: Ended<Measured>,
}

pub(super) fn run(flags: &PeersFlags) -> Ended {
    let cases = case::select(flags.broker, &flags.cases, flags.quick)?;
    let folder = format!("degraded/{}-{}", flags.broker.name(), std::process::id());
    let clients = cases.iter().map(|case| case.client);
    let launcher = Launcher::new(&folder, clients, flags.members.as_deref())?;
    say(&format!("the members' logs are in {}", launcher.logs().display()));
    let brokers = brokers::start(flags.broker, &cases)?;
    let start = Instant::now();
    let (runs, stall) = machine::with_longest_stall(|| run_batches(&launcher, &*brokers, &cases));
    write(&table::markdown(&runs))?;
    say(&format!("{} cases in {} s", runs.len(), start.elapsed().as_secs()));
    say(&format!("the machine delayed a timer by up to {stall:.1?}"));
    let mut misses = Vec::new();
    for run in &runs {
        misses.extend(judge::misses(run).iter().map(|miss| format!("{}: {miss}", run.case)));
    }
    if misses.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!("{} misses\n  {}", misses.len(), misses.join("\n  "))))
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

/// Runs cases that can share the cluster. Their conditions begin at the same moment, and `busy` is
/// dropped when all have ended.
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
    // One at a time, because a name server can miss a topic while another one is being created.
    let scripts: Vec<_> = cases.iter().map(|case| Script::new(*case, stage(case))).collect();
    let scripts = scripts.into_iter().collect::<Ended<Vec<_>>>()?;
    traffic::with_live_messages(traffic.values(), || {
        let scripts = concurrently(scripts, |mut script| script.warm_up().map(|()| script));
        let start = Instant::now();
        thread::scope(|scope| {
            let outage = scope.spawn(|| script::run_outage(&cases[0], stage(&cases[0]), start));
            let bursts = scope.spawn(|| concurrently(traffic.values(), Traffic::send_burst));
            let scripts = scripts.into_iter().zip(vec![busy; cases.len()]);
            let runs = concurrently(cases.iter().zip(scripts), |(case, (script, busy))| {
                let measured = script.and_then(|mut script| {
                    let observed = script.run(start)?;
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

fn concurrently<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    run: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let run = &run;
        let running: Vec<_> =
            items.into_iter().map(|item| scope.spawn(move || run(item))).collect();
        running.into_iter().map(join).collect()
    })
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
