//! Runs the engine on Apache's broker. The test kit's checkers verify every guarantee while
//! members, locks, offsets and brokers change under load.
//!
//! | file | what happens |
//! | --- | --- |
//! | `controller.rs` | a controller replaces masters that are killed |
//! | `crashes.rs` | a message aborts the process |
//! | `flow.rs` | many keys, failures, panics, dead letters; 300,000 real messages |
//! | `handover.rs` | queues change their owner: locks and handover time, in any topology |
//! | `operator.rs` | offsets are reset, a lock expires, the broker hangs |
//! | `outages.rs` | one of two brokers or their proxy fails |
//! | `restarts.rs` | a member starts before its topic, past its end, or beside a twin |
//! | `stuck_key.rs` | servers fail while a state topic lists finished messages |
//!
//! A run ends when the broker has the group's offset at the end of every queue. Only then are the
//! members stopped, and the checkers' verdict must be clean.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane::{Consumer, ConsumerBuilder, Mode, Outcome, listen};
use keylane_rocketmq::{Client, Config, Outgoing};
use keylane_source::{Message, Offset, QueueId, Source, Watermark};
use keylane_testkit::guarantee::{self, Scope};
use keylane_testkit::recorder::{Recorded, Recorder};
use keylane_testkit::wait;

use crate::member::at;
use crate::real::{self, real};

mod control;
mod controller;
mod crashes;
mod flow;
mod handover;
mod lossy;
mod operator;
mod outages;
mod restarts;
mod stuck_key;

/// The timeout of each wait.
const PATIENCE: Duration = Duration::from_secs(150);
const LOOK: Duration = Duration::from_millis(20);
/// A queue's end offset counts as final once it has not changed for this long.
const COUNTED: Duration = Duration::from_secs(5);
pub(crate) const STOP: Duration = Duration::from_secs(20);
/// The most messages that the producer may be ahead of the consumers.
const AHEAD: u64 = 1_000;
/// The number of messages per send request.
const BATCH: u64 = 50;

/// The topic and group of one test run, and the recorder of their events.
struct Stage {
    server: String,
    client: Client,
    topic: String,
    group: String,
    queues: Vec<QueueId>,
    recorder: Recorder,
}

impl Stage {
    /// Creates a stage on the broker that all tests share.
    fn shared(queues: u32, scope: Scope) -> Self {
        let real = real(queues);
        let queues = real.route.readable().to_vec();
        let real::Real { server, client, topic, group, .. } = real;
        Self { server, client, topic, group, queues, recorder: Recorder::new(scope) }
    }

    /// Creates a stage on the test's own broker.
    fn at(server: String, queues: u32, scope: Scope) -> Self {
        let client = Client::new([server.clone()]).unwrap();
        let (topic, group) = ("t".to_owned(), "g".to_owned());
        let route = real::create_topic(&client, &topic, queues);
        let queues = route.readable().to_vec();
        Self { server, client, topic, group, queues, recorder: Recorder::new(scope) }
    }

    fn config(&self) -> Config {
        Config::new([self.server.clone()], self.group.clone())
            .subscribe(self.topic.clone(), "*")
            .retries(false)
    }

    fn committed(&self) -> Vec<Option<u64>> {
        let committed = |queue: &QueueId| self.client.committed(&self.group, *queue);
        let value = |queue| committed(queue).ok().flatten().map(Watermark::get);
        self.queues.iter().map(value).collect()
    }

    /// Waits until the broker has the group's offset of each queue at these ends.
    fn until_committed(&self, ends: &[u64]) {
        until("everything is committed", || {
            let committed = self.committed();
            let is_so = committed.iter().zip(ends).all(|(at, end)| at.unwrap_or(0) == *end);
            if is_so { Ok(()) } else { Err(format!("{committed:?} of {ends:?}")) }
        });
    }

    /// Stops every member, and asserts that the stops were clean and no guarantee was violated.
    fn end(self, members: Vec<Consumer>, delivered: u64) -> guarantee::Verdict {
        for member in members {
            let report = member.stop(STOP).unwrap();
            assert!(report.all_committed() && report.unfinished == 0, "{report}");
        }
        let verdict = self.recorder.verdict();
        verdict.assert_clean();
        assert_eq!(verdict.delivered, delivered, "{verdict}");
        verdict
    }
}

/// Starts a member whose listener takes `work` per message.
fn start(
    source: impl Source + 'static,
    recorder: &Recorder,
    mode: Mode,
    work: Duration,
) -> Consumer {
    let builder = builder(source, recorder, mode);
    let recorder = recorder.clone();
    let listener = listen::each(move |message: &Message, context| {
        let call = recorder.begin(message, context.shard(), context.attempt());
        std::thread::sleep(work);
        call.settle(guarantee::Outcome::Done);
        Ok(Outcome::Done)
    });
    builder.start(listener).unwrap()
}

fn builder(source: impl Source + 'static, recorder: &Recorder, mode: Mode) -> ConsumerBuilder {
    Consumer::in_mode(mode, Recorded::new(source, recorder))
        .shards(8)
        .commit_interval(Duration::from_millis(200))
}

/// A producer that chooses each message's queue by its key, and reports the messages to the
/// recorder. It is the only writer, so it knows each offset before it sends.
struct Filler<'a> {
    stage: &'a Stage,
    keys: u64,
    /// Sets a message's key.
    set_key: fn(Outgoing, String) -> Outgoing,
    ends: Vec<u64>,
    sent: u64,
}

impl<'a> Filler<'a> {
    fn new(stage: &'a Stage, keys: u64) -> Self {
        let ends = vec![0; stage.queues.len()];
        Self { stage, keys, set_key: Outgoing::sharding_key, ends, sent: 0 }
    }

    /// Sets only `KEYS`, as with Java's queue selector.
    fn without_sharding_keys(self) -> Self {
        Self { set_key: Outgoing::key, ..self }
    }

    /// Sends at least this many more messages.
    fn send(&mut self, messages: u64) {
        let end = self.sent + messages;
        while self.sent < end {
            self.round();
        }
    }

    /// Sends until `over` is set. It stays close to the consumers, so that the final backlog is
    /// small.
    fn send_until(&mut self, over: &AtomicBool, handled: impl Fn() -> u64) {
        while !over.load(Ordering::Acquire) {
            if self.sent < handled() + AHEAD {
                self.round();
            } else {
                std::thread::sleep(LOOK);
            }
        }
    }

    /// Sends one batch to each queue, with the keys in scrambled order.
    fn round(&mut self) {
        let queues = self.ends.len() as u64;
        for index in 0..queues {
            let keys_of_queue = self.keys / queues;
            let key = |n: u64| index + queues * ((self.sent + n) * 7_919 % keys_of_queue);
            let batch: Vec<Outgoing> = (0..BATCH)
                .map(|n| {
                    (self.set_key)(Outgoing::new(format!("{n:040}")), format!("key-{}", key(n)))
                })
                .collect();
            self.put(usize::try_from(index).unwrap(), &batch);
        }
    }

    /// Retries a batch until each message is stored exactly once. After a failure, the broker may
    /// have stored all of the batch, or a part if it was killed, so the queue's end decides what to
    /// resend.
    fn put(&mut self, index: usize, batch: &[Outgoing]) {
        let (queue, first) = (self.stage.queues[index], self.ends[index]);
        let end = first + batch.len() as u64;
        self.stage.recorder.produced_range(queue, Offset::new(first).unwrap(), at(end));
        let mut rest = batch;
        until("a batch is stored", || {
            let Err(error) = self.stage.client.send_batch(queue, rest) else { return Ok(()) };
            let stored = self.stored(queue) - first;
            rest = &batch[usize::try_from(stored).unwrap()..];
            if rest.is_empty() { Ok(()) } else { Err(error.to_string()) }
        });
        self.ends[index] = end;
        self.sent += batch.len() as u64;
    }

    /// Returns the queue's end offset, once it has been stable for `COUNTED`.
    fn stored(&self, queue: QueueId) -> u64 {
        let mut known = None;
        until("the broker has counted what it has stored", || {
            let end = self.stage.client.max_offset(queue).map_err(|error| error.to_string())?.get();
            match known {
                Some((before, since)) if before == end => {
                    if Instant::elapsed(&since) < COUNTED {
                        Err(end.to_string())
                    } else {
                        Ok(())
                    }
                }
                _ => {
                    known = Some((end, Instant::now()));
                    Err(end.to_string())
                }
            }
        });
        known.map_or(0, |(end, _)| end)
    }
}

/// Produces messages while `what` runs. `handled` returns the number handled so far.
fn under_load<T>(
    filler: &mut Filler<'_>,
    handled: impl Fn() -> u64 + Send,
    what: impl FnOnce() -> T,
) -> T {
    /// Stops the filler when dropped, so that it also stops if the test panics.
    struct Over<'a>(&'a AtomicBool);
    impl Drop for Over<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let filling = scope.spawn(|| filler.send_until(&is_over, handled));
        let over = Over(&is_over);
        let done = what();
        drop(over);
        filling.join().unwrap();
        done
    })
}

/// Polls until `is_so` returns `Ok`. On a timeout, panics with its last error.
#[track_caller]
pub(crate) fn until(what: &str, is_so: impl FnMut() -> Result<(), String>) {
    until_within(PATIENCE, what, is_so);
}

#[track_caller]
fn until_within(patience: Duration, what: &str, is_so: impl FnMut() -> Result<(), String>) {
    if let Err(state) = wait::retry(patience, LOOK, is_so) {
        panic!("not so after {patience:?}: {what}: {state}");
    }
}

/// Waits until the member has handled `more` further messages.
#[track_caller]
fn until_handled(member: &Consumer, more: u64) {
    let before = member.metrics().succeeded;
    until("messages flow", || {
        let now = member.metrics().succeeded;
        if now >= before + more { Ok(()) } else { Err(format!("{now}, {before} before")) }
    });
}

/// Returns how many of the topic's queues a member reads, not counting the retry topic.
fn reading(member: &Consumer) -> usize {
    let queues = member.metrics().queues;
    queues.iter().filter(|q| q.epoch.is_some() && !q.queue.topic().starts_with('%')).count()
}

/// Waits until a member reads this many queues.
#[track_caller]
fn until_reading(member: &Consumer, queues: usize) {
    until("it reads its queues", || {
        let reading = reading(member);
        if reading == queues { Ok(()) } else { Err(format!("{reading}, not {queues}")) }
    });
}
