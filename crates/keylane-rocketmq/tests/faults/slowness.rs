//! Runs a group with 64 queues while every request of one type is slow, from its first start on.
//!
//! With the default options, consumption must continue, also through a rebalance, without a lost
//! lock, a lost message or a duplicate. `KEYLANE_DEEP=1` covers every type for longer than a lock's
//! lease, also with delays beyond the timeout where consumption does not depend on the request.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use keylane::{Consumer, Event, Message, Outcome, StartFrom, listen};
use keylane_rocketmq::{Config, RocketMqSource};
use keylane_testkit::wait;
use parking_lot::Mutex;

use crate::broker::proxy::{PROXY, Topology};
use crate::broker::{Cluster, Put, What};

const QUEUES: usize = 64;
const PATIENCE: Duration = Duration::from_secs(90);
/// A delay below the default `call_timeout`. `TIMES_OUT` is above it.
const SLOW: Duration = Duration::from_secs(2);
const TIMES_OUT: Duration = Duration::from_secs(7);
/// Longer than the default `lock_lease`.
const OUTLASTS_LEASE: Duration = Duration::from_secs(36);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Pull = 11,
    QueryOffset = 14,
    UpdateOffset = 15,
    MaxOffset = 30,
    MinOffset = 31,
    Heartbeat = 34,
    Unregister = 35,
    Members = 38,
    Lock = 41,
    Unlock = 42,
    Route = 105,
    Subscriptions = 203,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    topology: Topology,
    request: Request,
    delay: Duration,
    /// How long the first member consumes alone.
    lasts: Duration,
}

/// The calls and lock events that the members of a case have recorded.
#[derive(Default)]
struct Seen {
    /// The handled offsets by queue index, in the order of the calls.
    offsets: HashMap<u32, Vec<u64>>,
    lost_locks: usize,
    /// Why lock requests failed.
    lock_errors: BTreeSet<String>,
}

struct Run {
    case: Case,
    cluster: Cluster,
    seen: Arc<Mutex<Seen>>,
    /// The number of messages sent to each queue.
    sent: u64,
}

impl Run {
    fn new(case: Case) -> Self {
        let cluster = case.topology.start(&["a"]);
        cluster.topic("a", "t", QUEUES);
        Self { case, cluster, seen: Arc::default(), sent: 0 }
    }

    fn slow_down(&self) {
        // The name server has an empty name.
        for server in ["", "a", PROXY] {
            let slow = What::Slow(self.case.delay);
            self.cluster.fault(server, self.case.request as i32, usize::MAX, slow);
        }
    }

    fn member(&self) -> Consumer {
        let config = Config::new([&self.cluster.name_server], "g").subscribe("t", "*");
        let source = RocketMqSource::new(config).unwrap();
        let (calls, events) = (Arc::clone(&self.seen), Arc::clone(&self.seen));
        let is_earliest = self.case.request == Request::MinOffset;
        let builder = Consumer::builder(source)
            .shards(2)
            .start_from(if is_earliest { StartFrom::Earliest } else { StartFrom::Latest })
            .observer(move |event: &Event| match event {
                Event::LockLost { .. } => events.lock().lost_locks += 1,
                Event::LockRefused { error: Some(error), .. } => {
                    events.lock().lock_errors.insert(error.to_string());
                }
                _ => {}
            });
        let listener = listen::each(move |message: &Message, _| {
            let (queue, offset) = (message.queue().index(), message.offset().get());
            calls.lock().offsets.entry(queue).or_default().push(offset);
            Ok(Outcome::Done)
        });
        builder.start(listener).unwrap()
    }

    #[track_caller]
    fn until(&self, what: &str, is_so: impl Fn() -> bool) {
        let held = wait::poll(PATIENCE, Duration::from_millis(50), is_so);
        assert!(held, "{:?}: not so: {what}", self.case);
    }

    fn until_reading(&self, member: &Consumer, count: usize) {
        self.until("the member reads its queues", || {
            let queues = member.metrics().queues;
            queues.iter().filter(|it| it.queue.topic() == "t" && it.epoch.is_some()).count()
                == count
        });
    }

    fn until_committed(&self) {
        self.until("the ends are committed", || {
            let committed = |index| self.cluster.committed("a", "g", "t", index);
            (0..).take(QUEUES).all(|index| committed(index) == Some(self.sent.cast_signed()))
        });
    }

    /// Sends a message to every queue, and waits for their calls.
    fn round(&mut self) {
        self.sent += 1;
        self.cluster.change(|state| {
            let logs = state.brokers.get_mut("a").unwrap().topics.get_mut("t").unwrap();
            for (index, log) in logs.iter_mut().enumerate() {
                log.put(Put::new("x").with("__SHARDINGKEY", &index.to_string()));
            }
        });
        self.until("every queue is consumed", || {
            let seen = self.seen.lock();
            seen.offsets.values().filter(|it| it.last() == Some(&(self.sent - 1))).count() == QUEUES
        });
    }

    fn run(mut self) {
        // A group cannot start or rebalance while its requests time out.
        let times_out = self.case.delay >= TIMES_OUT;
        if !times_out {
            self.slow_down();
        }
        let first = self.member();
        self.until_reading(&first, QUEUES);
        if times_out {
            self.slow_down();
        }
        let start = Instant::now();
        while start.elapsed() < self.case.lasts {
            self.round();
            thread::sleep(Duration::from_secs(1));
        }
        if times_out {
            self.cluster.state().faults.clear();
            // A delayed commit can overwrite a newer one. A handover before its repair repeats
            // messages.
            thread::sleep(self.case.delay * 2);
            self.until_committed();
        }
        let second = self.member();
        self.until_reading(&second, QUEUES / 2);
        self.round();
        self.until_committed();
        for member in [second, first] {
            member.stop(PATIENCE).unwrap();
        }
        let (case, seen) = (self.case, self.seen.lock());
        assert_eq!(seen.lost_locks, 0, "{case:?}: {:?}", seen.lock_errors);
        let expected: Vec<u64> = (0..self.sent).collect();
        for (queue, offsets) in &seen.offsets {
            assert_eq!(*offsets, expected, "{case:?}: queue {queue}");
        }
    }
}

fn all_cases() -> Vec<Case> {
    use Request::*;
    let background = [QueryOffset, UpdateOffset, Heartbeat, Members, Route, Subscriptions];
    let others = [Pull, MaxOffset, MinOffset, Unregister, Lock, Unlock];
    let slow = background.iter().chain(&others).map(|request| (*request, SLOW));
    let all = slow.chain(background.map(|request| (request, TIMES_OUT)));
    let lasts = OUTLASTS_LEASE;
    all.flat_map(|(request, delay)| {
        Topology::ALL.map(|topology| Case { topology, request, delay, lasts })
    })
    .collect()
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn consumption_continues_while_one_request_type_is_slow() {
    let mut cases = if std::env::var_os("KEYLANE_DEEP").is_some_and(|deep| deep == "1") {
        all_cases()
    } else {
        let request = Request::UpdateOffset;
        vec![Case { topology: Topology::Direct, request, delay: SLOW, lasts: SLOW }]
    };
    if let Ok(patterns) = std::env::var("KEYLANE_FAULT_CASES") {
        cases.retain(|case| patterns.split(',').any(|it| format!("{case:?}").contains(it)));
    } else if std::env::var_os("KEYLANE_FULL").is_none_or(|full| full != "1") {
        // Run each combination of request and delay once, on alternating topologies.
        let kinds = cases.chunks(Topology::ALL.len()).enumerate();
        cases = kinds.map(|(index, kind)| kind[index % kind.len()]).collect();
    }
    // More than four cases at a time would starve each other on two cores.
    for cases in cases.chunks(4) {
        thread::scope(|scope| {
            for case in cases {
                scope.spawn(|| Run::new(*case).run());
            }
        });
    }
}
