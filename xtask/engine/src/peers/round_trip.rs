//! `--what round-trip`: throughput from a RocketMQ broker at its default limits, by round-trip
//! time.
//!
//! Such a broker returns 32 messages per pull, so the round-trip time limits throughput if a client
//! has only one pull per queue in flight. Each client is a process in a new group, and reaches the
//! cluster through a relay.

mod case;
mod producer;
mod results;

use std::collections::HashMap;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::windows::{self, Schedule};
use super::{Entry, PeersFlags, Printed, contest, member, printed, rocketmq, unique_name, write};
use crate::brokers::{Access, Broker};
use crate::outcome::{Ended, Failure, say};
use case::{CALL, Case, Client, Program, Variant};
use keylane_lab::cluster::Cluster;
use keylane_lab::links::{Link, Relay};
use keylane_source::Watermark;
use results::Row;

const SCHEDULE: Schedule = Schedule { warm_up_s: 3, window_s: 1, rounds: 3 };
/// Extra warm-up seconds for Java's unordered client, the only one fast enough to be limited by JIT
/// compilation.
const JAVA_UNORDERED_WARM_UP_S: u32 = 6;
/// Messages that are read through the proxy before the first case, so that the servers' JVMs are
/// warm.
const WARM_UP_MESSAGES: u64 = 1_000_000;

pub(super) fn run(flags: &PeersFlags) -> Ended {
    let selected = case::select(&flags.cases)?;
    let mut bench = Bench {
        class_path: super::class_path(Broker::Rocketmq)?,
        cluster: Cluster::start(Access::Proxy)?,
        schedule: flags.schedule().unwrap_or(Schedule { rounds: flags.rounds(), ..SCHEDULE }),
        backlogs: HashMap::new(),
    };
    bench.warm_up(if flags.quick { WARM_UP_MESSAGES / 100 } else { WARM_UP_MESSAGES })?;
    write(results::HEADER)?;
    let mut bare_rates = HashMap::new();
    let mut rows = Vec::new();
    for (case, clients) in selected {
        let bare_rate = *bare_rates.entry(case.threads).or_insert_with(|| bare_rate(case.threads));
        let previous = bench.cluster.configure(case.variant.broker_settings())?;
        for client in clients {
            let row = bench.measure(case, client, bare_rate)?;
            write(&row.line())?;
            rows.push(row);
        }
        bench.cluster.configure(&previous)?;
    }
    rows.iter().try_for_each(Row::check)?;
    let Some(file) = &flags.chart else { return Ok(()) };
    std::fs::write(file, results::chart(&rows)?)
        .map_err(|error| Failure::other(file.display(), error))
}

struct Bench {
    cluster: Cluster,
    class_path: String,
    schedule: Schedule,
    /// The topics written so far, by queues, selected messages and the filter's ratio.
    backlogs: HashMap<(u32, u64, u64), String>,
}

impl Bench {
    fn warm_up(&mut self, messages: u64) -> Ended {
        say("warming up the broker and the proxy");
        let case = Case { queues: 4, round_trip_ms: 0, threads: 4, variant: Variant::Proxy };
        let mut setting = case.setting(messages);
        setting.work = Duration::ZERO;
        let topic = self.backlog(case, messages)?;
        let group = unique_name("g");
        let within = self.schedule.time_limit();
        let entry = Entry { setting: &setting, topic: &topic, group: &group, within };
        self.create_group(&entry)?;
        let command = self.command(Client::KeySharded, self.cluster.proxy(), &entry);
        entry.run("the warm-up", command).map(drop)
    }

    fn measure(&mut self, case: Case, client: Client, bare_rate: f64) -> Ended<Row> {
        let name = format!("{}-{}", case.name(), client.name());
        let mut longest = self.schedule;
        longest.warm_up_s += JAVA_UNORDERED_WARM_UP_S;
        let schedule = if client == Client::JavaUnordered { longest } else { self.schedule };
        let within = schedule.time_limit();
        let (topic, messages, live_queue) = if case.variant == Variant::Live {
            let (topic, queues) = self.create_topic(case)?;
            (topic, u64::from(producer::LIVE_RATE) * within.as_secs(), queues.first().copied())
        } else {
            let messages = longest.backlog(&case.setting(0), f64::INFINITY);
            (self.backlog(case, messages)?, messages, None)
        };
        let setting = case.setting(messages);
        let entry = Entry { setting: &setting, topic: &topic, group: &unique_name("g"), within };
        self.create_group(&entry)?;

        let link = Link::unlimited(Duration::from_millis(case.round_trip_ms.into()));
        let relay = self.relay(case, &link)?;
        let mut command = self.command(client, &relay.address(), &entry);
        command.env(windows::VARIABLE, schedule.encode());
        if case.variant == Variant::Tag {
            command.env(member::TAG_VARIABLE, producer::SELECTED);
        }
        let consume = || printed(&name, &entry.run(&name, command)?.stdout);
        let printed = match live_queue {
            Some(queue) => self.while_producing(queue, consume)?,
            None => consume()?,
        };
        let Some(windows) = &printed.windows else {
            return Err(Failure::other(name, "it received no message"));
        };
        if link.bytes() < printed.delivered * producer::BODY_BYTES as u64 {
            return Err(Failure::other(name, "it bypassed the relay"));
        }
        Ok(Row::new(case, client, bare_rate, &printed, windows))
    }

    fn create_topic(&self, case: Case) -> Ended<(String, Vec<QueueId>)> {
        let topic = unique_name("t");
        let route = self.cluster.create_topic(&topic, case.queues, "NORMAL")?;
        Ok((topic, route.readable().to_vec()))
    }

    /// Returns a topic from which the case's subscription selects this many messages.
    fn backlog(&mut self, case: Case, messages: u64) -> Ended<String> {
        let one_in = if case.variant == Variant::Tag { 10 } else { 1 };
        let shape = (case.queues, messages, one_in);
        if let Some(topic) = self.backlogs.get(&shape) {
            return Ok(topic.clone());
        }
        let (topic, queues) = self.create_topic(case)?;
        let per_queue = messages / u64::from(case.queues);
        producer::write_backlog(self.cluster.client(), &queues, per_queue, one_in)?;
        self.backlogs.insert(shape, topic.clone());
        Ok(topic)
    }

    fn relay(&self, case: Case, link: &Arc<Link>) -> Ended<Relay> {
        let servers = match case.variant {
            Variant::Proxy => vec![self.cluster.proxy()],
            _ => [self.cluster.name_server()].into_iter().chain(self.cluster.brokers()).collect(),
        };
        Relay::start(Broker::Rocketmq, &servers, link)
            .map_err(|error| Failure::other("start the relay", error))
    }

    /// Creates a group that starts at the first message.
    fn create_group(&self, entry: &Entry<'_>) -> Ended {
        self.cluster.register_group(entry.group)?;
        let client = self.cluster.client();
        let route = client.route(entry.topic).map_err(rocketmq::failed("find the topic"))?;
        let commit = |queue: &_| client.commit(entry.group, *queue, Watermark::ZERO);
        route.readable().iter().try_for_each(commit).map_err(rocketmq::failed("store the start"))
    }

    fn command(&self, client: Client, address: &str, entry: &Entry<'_>) -> Command {
        match client.program() {
            Program::Keylane(mode) => contest::keylane(Broker::Rocketmq, address, mode, entry),
            Program::Java { class } => rocketmq::java(&self.class_path, class, address, entry),
        }
    }

    fn while_producing(
        &self,
        queue: QueueId,
        consume: impl FnOnce() -> Ended<Printed>,
    ) -> Ended<Printed> {
        let client = self.cluster.client();
        let warm_up = Duration::from_secs(self.schedule.warm_up_s.into());
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let producer = scope.spawn(|| producer::write_live(client, queue, warm_up, &is_over));
            let printed = consume();
            is_over.store(true, Ordering::Relaxed);
            producer.join().map_err(|_| Failure::other("produce", "the thread panicked"))??;
            printed
        })
    }
}

/// Calls per second of threads that only sleep, once all of them have started.
fn bare_rate(threads: u32) -> f64 {
    let calls = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    thread::sleep(CALL);
                    calls.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut rates = [(); 3].map(|()| {
            let start = Instant::now();
            calls.store(0, Ordering::Relaxed);
            thread::sleep(Duration::from_secs(1));
            calls.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64()
        });
        is_over.store(true, Ordering::Relaxed);
        benches::median(&mut rates)
    })
}
