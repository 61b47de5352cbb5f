//! The README's configuration with a stuck key in each queue, while Apache's servers fail.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, listen};
use keylane_rocketmq::{Config, KeyFrom, Outgoing, RocketMqSource};
use keylane_source::Message;
use keylane_testkit::guarantee::Scope;

use super::controller::until_in_sync;
use super::{STOP, Stage, until, until_reading};
use crate::apache::Apache;
use crate::real;

/// A crash may redeliver the messages that were handled within this time before it.
const RECENT: Duration = Duration::from_secs(10);

struct Group {
    stage: Stage,
    /// When each message was handled, by its body.
    calls: Arc<Mutex<HashMap<u64, Vec<Instant>>>>,
    sent: u64,
    acknowledged: Vec<u64>,
}

impl Group {
    fn new(apache: &Apache) -> Self {
        let stage = Stage::at(apache.address(), 2, Scope::key());
        let mut group = Self { stage, calls: Arc::default(), sent: 0, acknowledged: Vec::new() };
        group.send(1);
        for queue in &group.stage.queues {
            let stuck = Outgoing::new("stuck").sharding_key(format!("stuck-{queue}"));
            let send = || group.stage.client.send(*queue, &stuck);
            until("it is sent", || send().map(drop).map_err(|error| error.to_string()));
        }
        group.send(500);
        group
    }

    fn start(&self) -> Consumer {
        let Stage { server, group, topic, .. } = &self.stage;
        let config = Config::new([server], group).subscribe(topic, "*").state_topic("state");
        let calls = Arc::clone(&self.calls);
        let listener = listen::each(move |message: &Message, _| {
            let number = str::from_utf8(message.payload().unwrap())?.parse()?;
            calls.lock().unwrap().entry(number).or_default().push(Instant::now());
            Ok(Outcome::Done)
        });
        let source = RocketMqSource::new(config.key(KeyFrom::ShardingKeyOrQueue)).unwrap();
        Consumer::builder(source).start(listener).unwrap()
    }

    /// A failed send is retried with new numbers, because it may have been stored.
    fn send(&mut self, count: u64) {
        for queue in &self.stage.queues {
            until("a batch is stored", || {
                let numbers = self.sent..self.sent + count;
                self.sent = numbers.end;
                let batch = Vec::from_iter(numbers.clone().map(|it| Outgoing::new(it.to_string())));
                self.stage.client.send_batch(*queue, &batch).map_err(|error| error.to_string())?;
                self.acknowledged.extend(numbers);
                Ok(())
            });
        }
    }

    /// Sends a message to each queue, and waits until all are handled. A queue's healthy messages
    /// share one key, so any redelivery precedes the new message.
    fn catch_up(&mut self) {
        self.send(1);
        until("every message is handled", || {
            let calls = self.calls.lock().unwrap();
            let missing = self.acknowledged.iter().find(|it| !calls.contains_key(it));
            missing.map_or(Ok(()), |number| Err(format!("{number} is missing")))
        });
    }

    /// Handles messages until the earlier ones are no longer recent, and returns that time.
    fn work(&mut self) -> Instant {
        self.catch_up();
        let start = Instant::now();
        while start.elapsed() <= RECENT {
            std::thread::sleep(Duration::from_millis(100));
            self.catch_up();
        }
        Instant::now()
    }

    fn deploy(&mut self, old: Consumer) -> Consumer {
        assert_eq!(old.stop_gracefully(STOP).unwrap().redelivered, 0);
        self.start()
    }

    /// Asserts that only messages first handled after `since` were redelivered.
    fn assert_repeats_since(&mut self, since: Instant, fault: &str) {
        self.catch_up();
        let mut calls = self.calls.lock().unwrap();
        let repeated = Vec::from_iter(calls.values().filter(|it| it.len() > 1).map(|it| it[0]));
        println!("{fault}: {} of {} messages were repeated", repeated.len(), calls.len());
        assert_eq!(repeated.iter().filter(|first| **first < since).count(), 0, "{fault}");
        calls.values_mut().for_each(|times| times.truncate(1));
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_silent_or_killed_broker_repeats_only_recent_work() {
    let name = "a_silent_or_killed_broker_repeats_only_recent_work";
    let default_flush = "flushConsumerOffsetInterval=5000\n";
    let apache = real::is_deep(name).then(|| Apache::with_settings(name, default_flush));
    let Some(mut apache) = apache else { return };
    let mut group = Group::new(&apache);
    let member = group.start();

    let failed_at = group.work();
    apache.hang();
    std::thread::sleep(2 * RECENT);
    apache.go_on();
    group.assert_repeats_since(failed_at - RECENT, "a silent broker");
    println!("20 s of silence paused the member for {:.0?}", failed_at.elapsed());

    let failed_at = group.work();
    apache.kill();
    until_reading(&member, 0);
    apache.restart();
    group.assert_repeats_since(failed_at - RECENT, "a killed broker");

    let successor = group.start();
    until_reading(&successor, 1);
    group.catch_up();
    apache.kill_process("namesrv");
    assert_eq!(member.stop_gracefully(STOP).unwrap().redelivered, 0);
    group.assert_repeats_since(Instant::now(), "a stop without name servers");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_new_master_repeats_only_recent_work() {
    let name = "a_new_master_repeats_only_recent_work";
    let runs = !real::is_before_5() && real::is_deep(name);
    let apache = runs.then(|| Apache::replicated(name, Duration::from_secs(60)));
    let Some(mut apache) = apache else { return };
    let mut group = Group::new(&apache);
    let (member, client) = (group.start(), group.stage.client.clone());
    let master = || Some(client.route("t").ok()?.masters().next()?.1.to_owned());
    let until_replaced = |old: &str| {
        until("a new master", || master().filter(|it| it != old).map(drop).ok_or_else(String::new));
    };
    until_in_sync(&apache, &group.stage);

    group.work();
    let old = master().unwrap();
    let id = if apache.brokers()[&old] == "first" { "2" } else { "1" };
    let fields = [
        ("clusterName", "DefaultCluster"),
        ("brokerName", "broker-a"),
        ("brokerId", id),
        ("designateElect", "true"),
    ];
    let fields = fields.map(|(name, value)| (name, value.to_owned())).to_vec();
    assert_eq!(client.operate(&apache.controller(), 1002, fields, Vec::new()).unwrap().0, 0);
    until_replaced(&old);
    let deployed_at = group.work();
    let member = group.deploy(member);
    group.assert_repeats_since(deployed_at, "a deploy after a switch");

    until_in_sync(&apache, &group.stage);
    let (failed_at, old) = (group.work(), master().unwrap());
    apache.kill_process(apache.brokers()[&old]);
    until_replaced(&old);
    group.catch_up();
    // The new master was the master before the switch, so it may still hold the first member's
    // locks, and refuse to restore this member's. A pull can overtake that refusal. The stop then
    // finds its locks lost, and cannot commit.
    let report = member.stop_gracefully(STOP).unwrap();
    let mut locked = report.queues.iter().filter(|queue| queue.not_read.is_none());
    assert!(locked.all(|queue| queue.redelivered == 0), "{report}");
    let _member = group.start();
    group.assert_repeats_since(failed_at - RECENT, "a deploy after a failover");
}
