//! Masters are killed at different phases of the lock renewal and of a rebalance. No two members
//! may work on a queue at once, and every acknowledged message must be delivered.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use keylane::{Consumer, Mode, Outcome, listen};
use keylane_rocketmq::{Durability, Outgoing, RocketMqSource};
use keylane_source::{Message, QueueId};
use keylane_testkit::guarantee::Scope;

use super::{STOP, Stage, until, until_handled, until_reading};
use crate::apache::Apache;
use crate::real;

const LEASE: Duration = Duration::from_secs(9);
const WORK: Duration = Duration::from_millis(100);
/// A backlog that keeps every queue busy for one lease without a broker, so that a second owner's
/// calls would overlap.
const BACKLOG: usize = 400;

#[derive(Default)]
struct Ledger {
    running: HashMap<QueueId, u32>,
    calls: usize,
    overlaps: usize,
    acknowledged: HashSet<u64>,
    delivered: HashSet<u64>,
}

impl Ledger {
    fn pending(&self) -> usize {
        self.acknowledged.difference(&self.delivered).count()
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn failovers_cause_no_overlap_and_no_loss() {
    let name = "failovers_cause_no_overlap_and_no_loss";
    if real::is_before_5() {
        return keylane_harness::skipped!("{name}: version 4 has no controller");
    }
    let apache = real::is_deep(name).then(|| Apache::replicated(name, 2 * LEASE));
    let Some(mut apache) = apache else { return };
    let stage = &Stage::at(apache.address(), 4, Scope::key());
    let ledger = &Arc::new(Mutex::new(Ledger::default()));
    let first = join(stage, ledger, Mode::KeySharded);
    std::thread::sleep(LEASE * 2 / 5); // The members' timers are out of phase.
    let members = [first, join(stage, ledger, Mode::QueueLocked)];
    // Five rounds cover each phase of the renewal and of a rebalance; 20 cover each combination.
    let failovers = if std::env::var("KEYLANE_FULL").as_deref() == Ok("1") { 20 } else { 5 };
    std::thread::scope(|scope| {
        let (_producing, stopped) = mpsc::channel::<()>();
        scope.spawn(move || produce(stage, ledger, &stopped));
        for round in 0..failovers {
            fail_over(&mut apache, stage, ledger, &members, round);
            let overlaps = ledger.lock().unwrap().overlaps;
            assert_eq!(overlaps, 0, "failover {round}");
        }
    });
    until("every acknowledged message is delivered", || match ledger.lock().unwrap().pending() {
        0 => Ok(()),
        pending => Err(format!("{pending} are missing")),
    });
    let end = |queue: &QueueId| stage.client.max_offset(*queue).unwrap().get();
    stage.until_committed(&stage.queues.iter().map(end).collect::<Vec<_>>());
    drop(members);
    let Ledger { calls, overlaps, delivered, .. } = &*ledger.lock().unwrap();
    println!("{failovers} failovers: {} messages, {calls} calls", delivered.len());
    assert_eq!(*overlaps, 0);
}

fn fail_over(
    apache: &mut Apache,
    stage: &Stage,
    ledger: &Arc<Mutex<Ledger>>,
    members: &[Consumer],
    round: u32,
) {
    until_in_sync(apache, stage);
    // Version 5.3.3 corrupts a replica if a master dies before any of its messages was replicated.
    let acknowledged = || ledger.lock().unwrap().acknowledged.len();
    let wanted = (acknowledged() + 20).max(BACKLOG);
    until("messages are replicated", || {
        (acknowledged() >= wanted).then_some(()).ok_or_else(String::new)
    });
    members.iter().for_each(|member| until_reading(member, 2));
    std::thread::sleep(LEASE * (round % 5) / 7);
    // In odd rounds a third member is joining, or leaves during the failover.
    let mut third = (round % 2 == 1).then(|| join(stage, ledger, Mode::KeySharded));
    match &third {
        Some(third) if round % 4 == 3 => until_handled(third, 1),
        Some(third) => until("it is assigned a queue", || {
            third.metrics().queues.first().map(drop).ok_or_else(String::new)
        }),
        None => {}
    }
    let master = || Some(stage.client.route(&stage.topic).ok()?.masters().next()?.1.to_owned());
    let old = master().unwrap();
    let (process, killed) = (apache.brokers()[&old], Instant::now());
    apache.kill_process(process);
    drop(third.take_if(|_| round % 4 == 3).map(|third| third.stop(STOP)));
    until("a new master", || master().filter(|new| *new != old).map(drop).ok_or_else(String::new));
    let elected = killed.elapsed();
    apache.boot(process);
    std::thread::sleep(LEASE.saturating_sub(killed.elapsed()));
    // Locks from the old master have expired, so this is progress under the new one.
    members.iter().chain(&third).for_each(|member| until_handled(member, 5));
    println!("failover {round}: elected after {elected:.1?}, done after {:.1?}", killed.elapsed());
}

/// Waits until both replicas can be elected, and know the topic.
pub(super) fn until_in_sync(apache: &Apache, stage: &Stage) {
    let contains = |address: &str, code, wanted: &str| {
        let fields = vec![("brokerName", "broker-a".to_owned())];
        let response = stage.client.operate(address, code, fields, Vec::new());
        let body = String::from_utf8(response.map_err(|error| error.to_string())?.1).unwrap();
        if body.contains(wanted) { Ok(()) } else { Err(body) }
    };
    until("both replicas are in sync", || contains(&apache.controller(), 1004, "[1,2]"));
    for address in apache.brokers().keys() {
        until("the topic is replicated", || contains(address, 21, r#""topicName":"t""#));
    }
}

fn join(stage: &Stage, ledger: &Arc<Mutex<Ledger>>, mode: Mode) -> Consumer {
    let config = stage.config().lock_lease(LEASE).route_every(LEASE).state_topic("state");
    let source = RocketMqSource::new(config).unwrap();
    let ledger = Arc::clone(ledger);
    let listener = listen::each(move |message: &Message, _| {
        let mut before = ledger.lock().unwrap();
        let running = before.running.entry(message.queue()).or_default();
        *running += 1;
        before.overlaps += usize::from(*running > 1);
        drop(before);
        std::thread::sleep(WORK);
        let mut after = ledger.lock().unwrap();
        *after.running.entry(message.queue()).or_default() -= 1;
        after.calls += 1;
        after.delivered.insert(std::str::from_utf8(message.payload().unwrap())?.parse()?);
        Ok(Outcome::Done)
    });
    Consumer::in_mode(mode, source).start(listener).unwrap()
}

/// Sends numbered messages, with one key per queue, until the channel is closed.
fn produce(stage: &Stage, ledger: &Mutex<Ledger>, stopped: &mpsc::Receiver<()>) {
    let mut batches = (0..).step_by(10).zip(stage.queues.iter().cycle());
    while stopped.recv_timeout(WORK / 2) == Err(mpsc::RecvTimeoutError::Timeout) {
        if ledger.lock().unwrap().pending() >= BACKLOG {
            continue;
        }
        let (first, queue) = batches.next().unwrap();
        let message =
            |number: u64| Outgoing::new(number.to_string()).sharding_key(queue.to_string());
        let batch: Vec<Outgoing> = (first..first + 10).map(message).collect();
        let receipt = stage.client.send_batch_with_receipt(*queue, &batch);
        if receipt.is_ok_and(|receipt| receipt.durability == Durability::AsConfigured) {
            ledger.lock().unwrap().acknowledged.extend(first..first + 10);
        }
    }
}
