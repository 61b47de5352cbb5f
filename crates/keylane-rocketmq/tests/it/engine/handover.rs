//! Two properties of every topology, on busy and on idle queues:
//!
//! 1. No call starts without the lock of its queue's own broker, as that broker reports it.
//! 2. A clean stop or a rebalance hands every queue over promptly.
//!
//! A broken handover waits for the lease (60 s) or the rebalance interval, so the ordinary limit is
//! generous. `KEYLANE_HANDOVER_MS` sets a strict one for a machine that runs nothing else.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keylane::{Consumer, OrderlyStatus, listen};
use keylane_rocketmq::{Client, RocketMqSource, Route};
use keylane_source::QueueId;
use keylane_testkit::guarantee::{self, Scope};
use keylane_testkit::recorder::Recorded;
use serde_json::{Value, json};

use super::{Filler, STOP, Stage, under_load, until_handled, until_reading};

const QUEUES: u32 = 8;
/// Long enough for the engine to repeat a queue's last commit when it closes the queue.
const IDLE: Duration = Duration::from_secs(6);

/// Requests locks directly from each queue's broker, never through a proxy.
#[derive(Clone)]
struct Probe {
    client: Client,
    route: Arc<Route>,
    group: String,
}

impl Probe {
    fn request(&self, code: i32, client_id: &str, queue: QueueId) -> Vec<u8> {
        let broker = queue.broker().unwrap();
        let set = [json!({"topic": queue.topic(), "brokerName": broker, "queueId": queue.index()})];
        let body = json!({"consumerGroup": self.group, "clientId": client_id, "mqSet": set});
        let address = self.route.master(broker).unwrap();
        let mut response = Vec::new();
        super::until("the broker responds", || {
            let result = self.client.operate(address, code, Vec::new(), body.to_string().into());
            response = result.map_err(|error| error.to_string())?.1;
            Ok(())
        });
        response
    }

    fn is_granted(&self, client_id: &str, queue: QueueId) -> bool {
        let response: Value = serde_json::from_slice(&self.request(41, client_id, queue)).unwrap();
        response["lockOKMQSet"] != json!([])
    }

    fn is_free(&self, queue: QueueId) -> bool {
        let is_free = self.is_granted("probe", queue);
        if is_free {
            self.request(42, "probe", queue);
        }
        is_free
    }

    /// Returns whether `client_id` holds the lock. A broker grants a held lock only to its holder.
    fn is_held_by(&self, client_id: &str, queue: QueueId) -> bool {
        !self.is_free(queue) && self.is_granted(client_id, queue)
    }
}

struct Group<'a> {
    stage: &'a Stage,
    probe: Probe,
    /// The queues whose messages reached the listener without their lock.
    unlocked: Arc<Mutex<Vec<QueueId>>>,
}

impl<'a> Group<'a> {
    fn new(stage: &'a Stage) -> Self {
        let route = stage.client.route(&stage.topic).unwrap();
        let probe = Probe { client: stage.client.clone(), route, group: stage.group.clone() };
        Self { stage, probe, unlocked: Arc::default() }
    }

    /// Starts the migration guide's program.
    fn join(&self, id: &'static str) -> Consumer {
        let config = self.stage.config().client_id(id);
        let config = config.retries(true).rebalance_every(Duration::from_secs(600));
        let recorder = self.stage.recorder.another_member();
        let source = Recorded::new(RocketMqSource::new(config).unwrap(), &recorder);
        let (probe, unlocked) = (self.probe.clone(), Arc::clone(&self.unlocked));
        let listener = listen::orderly(move |messages, context| {
            let call = recorder.begin(&messages[0], 0, context.attempt());
            if !probe.is_held_by(id, context.queue()) {
                unlocked.lock().unwrap().push(context.queue());
            }
            std::thread::sleep(Duration::from_millis(5));
            call.settle(guarantee::Outcome::Done);
            OrderlyStatus::Success
        });
        let listener = listener.rollback_acknowledges(true);
        Consumer::builder(source).shards(20).batch_max(1).start(listener).unwrap()
    }

    /// Starts a second member and stops the first, and calls `between` before each step.
    fn hand_over(&self, first: Consumer, between: impl Fn(&Consumer)) -> Consumer {
        between(&first);
        self.assert_locked();
        let start = Instant::now();
        let second = self.join("m2");
        [&first, &second].into_iter().for_each(|member| until_reading(member, 4));
        assert_prompt("a rebalance", start);
        between(&second);
        let start = Instant::now();
        first.stop(STOP).unwrap();
        until_reading(&second, 8);
        assert_prompt("a stop", start);
        second
    }

    fn assert_locked(&self) {
        let unlocked = std::mem::take(&mut *self.unlocked.lock().unwrap());
        assert!(unlocked.is_empty(), "{} calls without a lock: {}", unlocked.len(), unlocked[0]);
    }

    fn finish(&self, last: Consumer, filler: &Filler<'_>) {
        self.stage.until_committed(&filler.ends);
        last.stop(STOP).unwrap();
        self.assert_locked();
        let held = self.stage.queues.iter().filter(|queue| !self.probe.is_free(**queue));
        assert_eq!(held.collect::<Vec<_>>(), [] as [&QueueId; 0], "locks outlive a clean stop");
        let verdict = self.stage.recorder.verdict();
        verdict.assert_clean();
        assert_eq!((verdict.delivered, verdict.duplicates), (filler.sent, 0), "{verdict}");
    }
}

fn assert_prompt(cause: &str, start: Instant) {
    let took = start.elapsed();
    let limit = std::env::var("KEYLANE_HANDOVER_MS").map_or(45_000, |ms| ms.parse().unwrap());
    println!("the handover after {cause} took {took:.2?}");
    assert!(took <= Duration::from_millis(limit), "the handover after {cause} took {took:?}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn busy_queues() {
    let stage = Stage::shared(QUEUES, Scope::key());
    let group = Group::new(&stage);
    let mut filler = Filler::new(&stage, 400).without_sharding_keys();
    let first = group.join("m1");
    until_reading(&first, 8);
    let handled = || stage.recorder.verdict_so_far().delivered;
    let last = under_load(&mut filler, handled, || {
        let last = group.hand_over(first, |member| until_handled(member, 200));
        until_handled(&last, 200);
        last
    });
    group.finish(last, &filler);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn idle_queues() {
    let stage = Stage::shared(QUEUES, Scope::key());
    let group = Group::new(&stage);
    let mut filler = Filler::new(&stage, 400).without_sharding_keys();
    let first = group.join("m1");
    filler.send(1);
    stage.until_committed(&filler.ends);
    let last = group.hand_over(first, |_| std::thread::sleep(IDLE));
    filler.send(1);
    stage.until_committed(&filler.ends);
    std::thread::sleep(IDLE);
    group.finish(last, &filler);
}
