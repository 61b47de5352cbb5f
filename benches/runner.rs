//! Helpers that the listener benchmarks share: argument parsing, baselines, and checked consumer
//! runs.
#![allow(dead_code, reason = "each benchmark uses a part")]
#![allow(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::collections::HashMap;
use std::thread;
use std::time::Duration;

use benches::{interleave, measure};
use keylane::{Consumer, IntoListener, Message, Outcome, listen};
use keylane_harness::memory::MemoryTopic;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

pub(crate) const MS: Duration = Duration::from_millis(1);

/// Returns the first argument under `cargo bench`, and the second under `cargo test`, which runs
/// benchmarks as smoke tests.
pub(crate) fn measured_or<T>(measured: T, smoke: T) -> T {
    if has_argument("--bench") { measured } else { smoke }
}

pub(crate) fn has_argument(name: &str) -> bool {
    std::env::args().any(|argument| argument == name)
}

/// Returns whether this row should run. All rows run if the command line names no row.
pub(crate) fn is_selected<T: ToString>(row: T, rows: impl IntoIterator<Item = T>) -> bool {
    has_argument(&row.to_string()) || !rows.into_iter().any(|it| has_argument(&it.to_string()))
}

/// Returns the percentiles given by `per_mille` (990 means p99), each divided by `nanos_per_unit`.
pub(crate) fn percentiles<const N: usize>(
    mut nanos: Vec<u64>,
    per_mille: [usize; N],
    nanos_per_unit: f64,
) -> [f64; N] {
    nanos.sort_unstable();
    per_mille.map(|at| nanos[nanos.len() * at / 1_000] as f64 / nanos_per_unit)
}

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn wait_until(is_done: impl Fn() -> bool) {
    while !is_done() {
        thread::sleep(MS);
    }
}

/// Stops a consumer, and checks that everything was finished and committed.
pub(crate) fn finish(consumer: &Consumer) {
    let report = consumer.stop(10_000 * MS).expect("it stops");
    assert_eq!((report.unfinished, report.all_committed()), (0, true));
}

/// Consumes a whole topic and waits for the last commit. That wait is part of the measured time, so
/// the commit interval is short.
pub(crate) fn consume(topic: &MemoryTopic, shards: Option<usize>, listener: impl IntoListener) {
    let mut builder = Consumer::builder(topic.source()).commit_interval(10 * MS);
    if let Some(shards) = shards {
        builder = builder.shards(shards);
    }
    let consumer = builder.start(listener).expect("the options are valid");
    wait_until(|| topic.is_committed());
    finish(&consumer);
}

/// Runs the unordered baseline, in which all threads receive from one channel. The `feed` callback
/// sends the messages.
pub(crate) fn share(
    threads: usize,
    channel: (crossbeam_channel::Sender<Message>, crossbeam_channel::Receiver<Message>),
    handle: impl Fn(Message) + Sync,
    feed: impl FnOnce(&dyn Fn(Message)),
) {
    let (sender, receiver) = channel;
    thread::scope(|scope| {
        (0..threads).for_each(|_| drop(scope.spawn(|| receiver.iter().for_each(&handle))));
        feed(&move |message| sender.send(message).expect("the threads are running"));
    });
}

pub(crate) fn runtime() -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_time().build();
    runtime.expect("threads for the runtime")
}

/// Creates an async listener on this runtime, with at most `open_max` concurrent futures.
pub(crate) fn async_listener<F: Future<Output = ()> + Send + 'static>(
    runtime: &Runtime,
    open_max: usize,
    handle: impl Fn(Message) -> F + Copy + Send + Sync + 'static,
) -> impl IntoListener {
    let listener = listen::async_each_on(runtime.handle().clone(), move |message, _| async move {
        handle(message).await;
        Ok(Outcome::Done)
    });
    listener.open_max(open_max)
}

/// The ordered baseline: a task per key behind an unbounded channel, without retries or commits.
pub(crate) struct TaskPerKey<M> {
    keys: HashMap<Vec<u8>, UnboundedSender<M>>,
    tasks: JoinSet<()>,
}

impl<M: Send + 'static> TaskPerKey<M> {
    pub(crate) fn new() -> Self {
        Self { keys: HashMap::new(), tasks: JoinSet::new() }
    }

    pub(crate) fn send<F: Future<Output = ()> + Send>(
        &mut self,
        message: M,
        key: impl Fn(&M) -> Option<&[u8]>,
        handle: impl Fn(M) -> F + Send + 'static,
    ) {
        let key = key(&message).unwrap_or_default();
        if let Some(sender) = self.keys.get(key) {
            return assert!(sender.send(message).is_ok(), "the task is running");
        }
        let (sender, mut receiver) = unbounded_channel();
        self.keys.insert(key.to_vec(), sender);
        self.tasks.spawn(async move {
            handle(message).await;
            while let Some(message) = receiver.recv().await {
                handle(message).await;
            }
        });
    }

    pub(crate) async fn join(self) {
        drop(self.keys);
        self.tasks.join_all().await;
    }
}

pub(crate) const COMPARED: &str =
    "              | msg/s: baseline   keylane  ratio | CPU µs: baseline keylane  ratio";

/// Measures the baseline and Keylane in interleaved runs, and prints their medians as a row of the
/// table whose header is [`COMPARED`].
pub(crate) fn compare(name: &str, messages: u64, baseline: impl Fn(), mut keylane: impl FnMut()) {
    let [base, ours, ratio, base_cpu, cpu, cpu_ratio] = interleave(measured_or(5, 1), || {
        let ([base, base_cpu], [ours, cpu]) =
            (measure(messages, &baseline), measure(messages, &mut keylane));
        [base, ours, ours / base, base_cpu, cpu, cpu / base_cpu]
    });
    print!("{name:13} | {base:15.0} {ours:9.0} {ratio:6.2} | ");
    println!("{base_cpu:16.2} {cpu:7.2} {cpu_ratio:6.2}");
}
