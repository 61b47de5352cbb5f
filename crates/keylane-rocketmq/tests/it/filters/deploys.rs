//! Deploys that change a filter. Each scenario runs on the in-process broker and on a real one.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_source::QueueId;

use crate::engine::{STOP, until};
use crate::member::cluster;
use crate::real::real;

const QUEUES: u32 = 4;
const WIDE: &str = "paid || refunded";

struct Deploy {
    server: String,
    group: String,
    client: Client,
    queues: Vec<QueueId>,
    sent: AtomicU32,
    /// The bodies that any member has handled.
    handled: Arc<Mutex<Vec<String>>>,
}

impl Deploy {
    fn new(server: &str, group: &str, topic: &str) -> Self {
        let client = Client::new([server]).unwrap();
        let queues = client.route(topic).unwrap().readable().to_vec();
        let (sent, handled) = Default::default();
        Self { server: server.into(), group: group.into(), client, queues, sent, handled }
    }

    fn source(&self, filter: &str) -> RocketMqSource {
        let config = Config::new([&self.server], &self.group).retries(false);
        RocketMqSource::new(config.subscribe(self.queues[0].topic(), filter)).unwrap()
    }

    /// Starts a member, and waits until it reads this many queues.
    fn member(&self, filter: &str, queues: usize) -> Consumer {
        let member = self.start(self.source(filter));
        until("it reads its queues", || {
            let reading = member.metrics().queues.iter().filter(|q| q.epoch.is_some()).count();
            if reading == queues { Ok(()) } else { Err(reading.to_string()) }
        });
        member
    }

    fn start(&self, source: RocketMqSource) -> Consumer {
        let handled = Arc::clone(&self.handled);
        let listener = listen::each(move |message, _| {
            handled.lock().unwrap().push(str::from_utf8(message.payload().unwrap())?.to_owned());
            Ok(Outcome::Done)
        });
        let builder = Consumer::builder(source).shards(2).start_from(StartFrom::Earliest);
        builder.commit_interval(Duration::from_millis(20)).start(listener).unwrap()
    }

    /// Sends 50 messages of each tag to each queue.
    fn send(&self, tags: &[&str]) {
        for queue in &self.queues {
            let message = |tag: &&str| {
                let number = self.sent.fetch_add(1, Ordering::Relaxed);
                Outgoing::new(format!("{tag} {number}")).tag(*tag)
            };
            let batch: Vec<_> = tags.iter().cycle().take(50 * tags.len()).map(message).collect();
            self.client.send_batch(*queue, &batch).unwrap();
        }
    }

    /// Returns the number of distinct messages handled.
    fn count(&self) -> usize {
        self.handled.lock().unwrap().iter().collect::<std::collections::HashSet<_>>().len()
    }

    fn until_handled(&self, count: usize) {
        until("messages are handled", || match self.count() {
            now if now >= count => Ok(()),
            now => Err(format!("{now} of {count}")),
        });
    }

    fn until_committed(&self, end: u64) {
        until("the ends are committed", || {
            let committed = |queue: &QueueId| self.client.committed(&self.group, *queue).unwrap();
            let all: Vec<_> = self.queues.iter().map(|q| committed(q).map(|at| at.get())).collect();
            if all == [Some(end); QUEUES as usize] { Ok(()) } else { Err(format!("{all:?}")) }
        });
    }
}

/// Waits until the member reports a mismatch, and returns its health.
fn mismatch(member: &Consumer) -> String {
    until("the mismatch is reported", || match member.health().to_string() {
        health if health.contains("another member subscribes") => Ok(()),
        health => Err(health),
    });
    member.health().to_string()
}

fn widen(deploy: &Deploy) {
    let old = deploy.member("paid", 4);
    let _new = deploy.member(WIDE, 2);
    let health = mismatch(&old);
    deploy.send(&["paid", "refunded"]);
    deploy.until_handled(200);
    assert!(old.health().ready, "{}", old.health());
    old.stop(STOP).unwrap();
    deploy.until_committed(100);
    assert_eq!(deploy.count(), 400);
    assert!(health.contains("paused"), "{health}");
}

fn narrow(deploy: &Deploy) {
    let old = deploy.member(WIDE, 4);
    let _new = deploy.member("paid", 2);
    let health = mismatch(&old);
    assert!(!health.contains("paused"), "{health}");
    deploy.send(&["paid"]);
    deploy.until_handled(200);
}

fn withdraw_a_canary(deploy: &Deploy) {
    let old = [deploy.member("paid", 4), deploy.member("paid", 2)];
    let canary = deploy.member(WIDE, 1);
    for member in &old {
        mismatch(member);
    }
    deploy.send(&["paid"]);
    canary.stop(STOP).unwrap();
    deploy.until_handled(200);
    deploy.until_committed(50);
}

/// The departing member's filter has the highest version throughout, as that of Java's client does.
fn outlast_a_newer_filter(deploy: &Deploy) {
    let sources = [deploy.source("paid"), deploy.source("paid")];
    // A filter's version is the time of its source's creation, in milliseconds.
    std::thread::sleep(Duration::from_millis(2));
    let departing = deploy.member("*", 4);
    let staying = sources.map(|source| deploy.start(source));
    for member in &staying {
        mismatch(member);
    }
    departing.stop(STOP).unwrap();
    deploy.send(&["paid"]);
    deploy.until_handled(200);
    deploy.until_committed(50);
}

fn in_process(scenario: fn(&Deploy)) {
    let cluster = cluster(QUEUES as usize);
    scenario(&Deploy::new(&cluster.name_server, "g", "t"));
}

#[test]
fn a_widened_filter_loses_nothing() {
    in_process(widen);
}

#[test]
fn a_narrowed_filter_pauses_nothing() {
    in_process(narrow);
}

#[test]
fn a_withdrawn_canary_ends_the_pause() {
    in_process(withdraw_a_canary);
}

#[test]
fn members_whose_filter_was_never_registered_resume_when_the_other_member_leaves() {
    in_process(outlast_a_newer_filter);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_loses_nothing_and_stalls_nothing_when_a_filter_changes() {
    for scenario in [widen, narrow, withdraw_a_canary] {
        let real = real(QUEUES);
        scenario(&Deploy::new(&real.server, &real.group, &real.topic));
    }
}
