//! Runs one case of waiting on two new topics.

use std::thread::sleep;
use std::time::Duration;

use keylane_harness::workload::mix;
use xtask::outcome::Ended;

use super::case::{Case, Situation};
use crate::brokers::{Brokers, Placement, Record, Topics};
use crate::driver::concurrency::while_repeating;
use crate::judge::{Account, Evidence, Expect, Sent, Verdict, between};
use crate::members::{Group, Launcher, Pace, SHARDS, Setup};
use crate::protocol::{Listener, Program, Work, now_us};

/// The number of queues of each topic.
const QUEUES: u32 = 4;
const KEYS: u64 = 10_000;
const PAYLOAD_BYTES: usize = 200;
/// From the first call to the first message that counts. A JVM compiles its code meanwhile.
const WARM_UP: Duration = Duration::from_secs(5);
/// How long messages arrive beside a backlog, and the time between the steps of a deploy.
const PERIOD: Duration = Duration::from_secs(10);
/// How long the second topic may make no progress afterwards, before it counts as starved.
const PATIENCE: Duration = Duration::from_secs(30);
/// The concurrency limit of [`Situation::Limit`].
const LIMIT: usize = 30;

/// Returns the verdict on the second topic's messages. Its rate counts the calls of both topics while
/// those messages arrived.
pub(super) fn run(launcher: &Launcher, brokers: &dyn Brokers, case: Case) -> Ended<Verdict> {
    let Case { situation, client, .. } = case;
    let topics = Topics::create(brokers, &[(QUEUES, Placement::FirstBroker); 2])?;
    // The first message of each queue in the second topic has a key of its own.
    send(&topics, 1, (0..QUEUES).map(|queue| 2 * KEYS + u64::from(queue)), Expect::Optional)?;
    send(&topics, 0, unrelated_keys(situation), Expect::Optional)?;
    let setup = Setup::new(case.to_string(), client, topics.subscribe(program(case)));
    let mut group = Group::new(launcher, brokers, setup)?;
    let first = group.join(Pace::OfCase)?;
    sleep(WARM_UP);

    let start_us = now_us();
    let mut keys = (0..).map(|nth| KEYS + mix(&[nth]) % KEYS);
    let mut live = |count| send(&topics, 1, keys.by_ref().take(count), Expect::Required);
    let pause = |time| {
        sleep(time);
        Ok(())
    };
    match situation {
        Situation::Backlog(call) => {
            // The rate is half of what one call per queue could handle.
            let interval = (call / 2).max(Duration::from_millis(50));
            while_repeating(interval, || live(1), || pause(PERIOD))?;
        }
        Situation::SharedKey => {
            send(&topics, 1, [0; 10], Expect::Required)?;
            sleep(PERIOD / 5);
        }
        Situation::Limit(_) => {
            live(4 * LIMIT)?;
            while_repeating(Duration::from_millis(39), || live(1), || pause(3 * PERIOD))?;
        }
        Situation::Hang => while_repeating(
            Duration::from_millis(100),
            || live(1),
            || {
                group.start(Pace::OfCase)?;
                sleep(PERIOD);
                group.begin_stop(first)?;
                pause(PERIOD)
            },
        )?,
    }
    let end_us = now_us();

    let sent = topics.sent();
    let is_required = |queue: &Vec<_>| Vec::from_iter(queue.iter().map(Sent::is_required));
    group.wait_for(sent.iter().map(is_required).collect(), PATIENCE)?;
    let account = |calls| Account { calls, ..Account::default() };
    let members: Vec<_> = group.take_reports().into_iter().map(|it| account(it.calls)).collect();
    let calls = members.iter().flat_map(|member| &member.calls);
    let calls = calls.filter(|call| (start_us..end_us).contains(&call.start_us)).count();
    let rate = calls as f64 / between(start_us, end_us).as_secs_f64();
    Ok(Verdict { rate, ..Evidence { sent, members, ..Evidence::default() }.judge() })
}

/// Every client gets as many concurrent calls as the README's program has threads.
fn program(Case { situation, listener, .. }: Case) -> Program {
    let work = Work {
        call: situation.call(),
        has_varied_calls: matches!(situation, Situation::Limit(_)),
        hanging_queues: if situation == Situation::Hang { QUEUES } else { 0 },
        ..Work::default()
    };
    let (shards, concurrency_limit) = match (situation, listener) {
        (Situation::Limit(shards), _) => (Some(shards), Some(LIMIT)),
        (_, Listener::Async) => (None, Some(SHARDS)),
        (_, Listener::Routes) => (None, None),
        _ => (Some(SHARDS), None),
    };
    Program { listener, work, shards, concurrency_limit, ..Program::default() }
}

fn unrelated_keys(situation: Situation) -> Vec<u64> {
    let even = |count: u128| (0..).zip(0..count).map(|(nth, _)| mix(&[nth]) % KEYS).collect();
    match situation {
        // The backlog lasts twice as long as the warm-up and the live messages.
        Situation::Backlog(call) => {
            even(2 * SHARDS as u128 * (WARM_UP + PERIOD).as_millis() / call.as_millis())
        }
        // The warm-up uses up the first 250.
        Situation::SharedKey => vec![0; 1_250],
        Situation::Limit(_) => Vec::new(),
        Situation::Hang => (0..u64::from(2 * QUEUES)).collect(),
    }
}

fn send(
    topics: &Topics<'_>,
    topic: u32,
    keys: impl IntoIterator<Item = u64>,
    expect: Expect,
) -> Ended {
    let record = |key: u64| {
        let queue = u32::try_from(key % u64::from(QUEUES)).expect("it is below a u32");
        let payload = Some(" ".repeat(PAYLOAD_BYTES).into());
        let record = Record { key: Some(key.to_string()), payload, timestamp_ms: None };
        (topic * QUEUES + queue, record, expect)
    };
    topics.append(keys.into_iter().map(record))
}
