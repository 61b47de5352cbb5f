//! Member processes copy a topic on one broker to a topic on another, while they join, leave, are
//! killed and are cut off, and while the destination is killed and frozen.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_harness::faults::{Fault, Proxy, Target};
use keylane_harness::members::{Member, Members};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_source::{QueueId, Watermark};

use super::{STOP, until};
use crate::apache::Apache;
use crate::outputs::{copy, read_all};
use crate::real;

#[path = "../../faults/wire.rs"]
mod wire;

const QUEUES: u32 = 4;
/// How many messages each key has. Keys are short-lived, so that some end during each fault.
const PER_KEY: u64 = 40;
const KEYS_PER_QUEUE: u64 = 5;
/// The members' lock lease, and the broker's.
const LEASE: Duration = Duration::from_secs(6);
const BROKER_LEASE: Duration = Duration::from_secs(12);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The entry point of a member's child process, not a test.
#[test]
fn a_member() {
    let Some(member) = Member::of_this_process() else { return };
    let config = Config::new([&member.spec], "g").subscribe("in", "*").retries(false);
    let source = RocketMqSource::new(config.lock_lease(LEASE).call_timeout(CALL_TIMEOUT)).unwrap();
    let listener =
        listen::handler(|message: &Message| Outcome::DoneWith(vec![copy(message, "out")]));
    let consumer = Consumer::builder(source).start(listener).unwrap();
    member.wait();
    consumer.stop(STOP).unwrap();
}

/// Creates a topic on one broker, and returns its queues.
fn create_topic(client: &Client, broker: &str, topic: &str) -> Vec<QueueId> {
    let queues = QUEUES.to_string();
    let fields = [
        ("topic", topic),
        ("defaultTopic", "TBW102"),
        ("readQueueNums", &queues),
        ("writeQueueNums", &queues),
        ("perm", "6"),
        ("topicFilterType", "SINGLE_TAG"),
        ("order", "false"),
    ];
    until("the topic has a route", || {
        let cluster = client.route("DefaultCluster").map_err(|error| error.to_string())?;
        let address = cluster.master(broker).ok_or("the broker is not registered")?;
        let fields = fields.map(|(name, value)| (name, value.to_owned())).to_vec();
        let created = client.operate(address, 17, fields, Vec::new());
        created.and_then(|_| client.route(topic)).map(drop).map_err(|error| error.to_string())
    });
    client.route(topic).unwrap().writable().to_vec()
}

/// The input topic, to each of whose queues `rounds` messages per key slot have been sent.
struct Input {
    client: Client,
    queues: Vec<QueueId>,
    rounds: AtomicU64,
    is_over: AtomicBool,
}

impl Input {
    fn produce(&self) {
        while !self.is_over.load(Ordering::Acquire) {
            let round = self.rounds.load(Ordering::Acquire);
            for queue in &self.queues {
                let message = |slot| {
                    let key = format!("{}-{slot}-{}", queue.index(), round / PER_KEY);
                    Outgoing::new((round % PER_KEY).to_string()).sharding_key(key)
                };
                let batch: Vec<_> = (0..KEYS_PER_QUEUE).map(message).collect();
                // A repeat after a timeout only makes a key's message appear twice in a row.
                let send = || self.client.send_batch(*queue, &batch).map(drop);
                until("a batch is stored", || send().map_err(|error| error.to_string()));
            }
            self.rounds.fetch_add(1, Ordering::AcqRel);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until the group has committed all messages so far.
    fn until_copied(&self, what: &str) {
        let ends: Vec<_> = self.queues.iter().map(|queue| self.client.max_offset(*queue)).collect();
        until(what, || {
            for (queue, end) in self.queues.iter().zip(&ends) {
                let end = end.as_ref().unwrap().get();
                let committed =
                    self.client.committed("g", *queue).ok().flatten().map(Watermark::get);
                if committed < Some(end) {
                    return Err(format!("{queue} is at {committed:?} of {end}"));
                }
            }
            Ok(())
        });
    }

    fn until_members(&self, count: usize) {
        until("the group's size", || match self.client.members("g", self.queues[0]) {
            Ok(members) if members.len() == count => Ok(()),
            other => Err(format!("{other:?}")),
        });
        self.until_copied("all members copy");
        self.until_copied("all members have their queues");
    }
}

/// Ends the production when it is dropped, also if the test panics.
struct Production<'a>(&'a Input);

impl Drop for Production<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Release);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn no_output_is_missing_and_each_key_ends_on_its_last() {
    let name = "no_output_is_missing_and_each_key_ends_on_its_last";
    let apache = real::is_deep(name).then(|| Apache::with_two_brokers(name, BROKER_LEASE));
    let Some(mut apache) = apache else { return };
    let client = Client::new([apache.address()]).unwrap();
    let queues = create_topic(&client, "broker-a", "in");
    create_topic(&client, "broker-b", "out");
    let input =
        Input { client, queues, rounds: AtomicU64::new(0), is_over: AtomicBool::new(false) };
    let servers = std::iter::once(apache.address()).chain(apache.brokers().keys().cloned());
    let servers: Vec<_> = servers.map(|address| address.parse().unwrap()).collect();
    let proxy = Proxy::start(&servers, wire::Remoting).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let group = |server: &str, journal| {
        Members::new("engine::outputs::a_member", server, &folder.path().join(journal)).unwrap()
    };
    let mut direct = group(&apache.address(), "direct");
    let mut proxied = group(&proxy.addresses()[0].to_string(), "proxied");
    std::thread::scope(|scope| {
        scope.spawn(|| input.produce());
        let _production = Production(&input);
        let first = direct.join().unwrap();
        input.until_members(1);
        let second = direct.join().unwrap();
        input.until_members(2);
        direct.kill(first).unwrap();
        input.until_members(1);
        proxied.join().unwrap();
        input.until_members(2);
        // Its sends vanish first, so that it has outputs to repeat when its locks expire.
        proxy.inject(Target::Every("Code320".to_owned()), Fault::Drop);
        until("a send has vanished", || (proxy.injected() > 0).then_some(()).ok_or(String::new()));
        proxy.inject(Target::Cluster, Fault::Drop);
        proxy.disconnect_all();
        input.until_members(1);
        proxy.heal();
        input.until_members(2);
        apache.signal("second", "-STOP");
        std::thread::sleep(3 * CALL_TIMEOUT);
        apache.signal("second", "-CONT");
        input.until_copied("the destination has resumed");
        apache.kill_process("second");
        direct.join().unwrap();
        apache.boot("second");
        input.until_members(3);
        direct.leave(second).unwrap();
        input.until_members(2);
    });
    input.until_copied("everything is committed");
    for group in [&mut direct, &mut proxied] {
        for member in group.running() {
            group.leave(member).unwrap();
        }
    }
    until("the outputs are complete", || judge(&input));
}

/// Checks the outputs. An error means that they may not all be readable yet.
fn judge(input: &Input) -> Result<(), String> {
    let numbers = |topic| {
        let mut by_key = BTreeMap::<_, Vec<u64>>::new();
        for message in read_all(&input.client, topic) {
            let key = String::from_utf8(message.key().unwrap().to_vec()).unwrap();
            let number = str::from_utf8(message.payload().unwrap()).unwrap().parse().unwrap();
            by_key.entry(key).or_default().push(number);
        }
        by_key
    };
    let inputs = numbers("in");
    let outputs = numbers("out");
    for (key, sent) in &inputs {
        let stored = outputs.get(key).ok_or(format!("{key} has no output"))?;
        let mut next = 0;
        for number in stored {
            assert!(*number <= next, "{key} skips {next}: {stored:?}");
            next = next.max(number + 1);
        }
        if stored.last() != sent.last() {
            return Err(format!("{key} ends on {:?}, not on {:?}", stored.last(), sent.last()));
        }
    }
    let count = |all: &BTreeMap<String, Vec<u64>>| all.values().map(Vec::len).sum::<usize>();
    println!("{} keys, {} messages, {} outputs", inputs.len(), count(&inputs), count(&outputs));
    Ok(())
}
