//! Starts and joins the consumer's threads. No other module of the engine spawns threads.
//!
//! The *source thread* polls the broker client (the *source*), routes messages and commits offsets.
//! Each *shard*, which owns a share of the keys, has a thread that calls the user's *listener*; in
//! queue-locked mode the shards run on a pool instead. With an async listener, each shard still has
//! its thread, which spawns the tasks that call the listener. The dead-letter sink, the spill file
//! and parallel routing get their own threads if they are configured.
//!
//! Every thread is named and exits by itself. Stopping the consumer waits for all of them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use keylane_source::{Ack, DeadLetterSink, Source, SourceWaker};
use parking_lot::Mutex;
use rayon::{ThreadPool, ThreadPoolBuilder};

use super::execute::pool::{Submit, submit_to};
use super::execute::thread::ShardThread;
use super::execute::worker::Worker;
use super::flow::admission::Flow;
use super::pull::crashes::Isolation;
use super::pull::source_loop::{SourceLoop, Step};
use super::route::order::{Order, lay_out, needs_pool};
use super::shared::gate::GateState;
use super::shared::scratch::{Job, Scratch};
use super::shared::user_code::mark_own_thread;
use super::shared::user_code::panic_text;
use super::shared::{PendingLetter, Shared};
use crate::config::Config;
use crate::error::Error;
use crate::listener::Factory;
use crate::report::StopReport;
use crate::telemetry::Exporter;
use crate::time::Clock;

/// The running parts of a consumer.
pub(crate) struct Threads {
    pub(crate) shared: Arc<Shared>,
    pub(crate) source_loop: Arc<Mutex<SourceLoop>>,
    pub(crate) handles: Handles,
    pub(crate) flow: Arc<Flow>,
    pub(crate) config: Arc<Config>,
}

/// The join handles of a consumer's threads.
pub(crate) struct Handles {
    handles: Mutex<Vec<JoinHandle<()>>>,
    /// Disconnects once all threads have exited, because each thread owns a sender. Unlike a join,
    /// waiting for the disconnection supports a timeout.
    ended: Receiver<Never>,
}

/// The item type of a channel that is only used to detect disconnection.
enum Never {}

/// Spawns threads, and collects their join handles for [`Handles`].
struct Spawner {
    handles: Vec<JoinHandle<()>>,
    alive: Sender<Never>,
}

impl Threads {
    /// Starts all threads of a consumer. On an error, the threads that have already started are
    /// told to exit.
    pub(crate) fn start(
        source: Box<dyn Source>,
        mut config: Config,
        sink: Option<Box<dyn DeadLetterSink>>,
        factory: &Factory,
    ) -> Result<Self, Error> {
        if let Some(settings) = &config.isolate_crashes {
            config.isolation = Isolation::open(settings, source.info().metadata_max)?;
        }
        let config = Arc::new(config);
        let scratch = create_scratch(&config)?;
        let (alive, ended) = bounded(0);
        let mut spawner = Spawner { handles: Vec::new(), alive };
        let threads = match (needs_pool(config.mode), config.route_threads) {
            (true, _) => Some(spawner.make_pool("pool", config.shards, &config)?),
            (false, Some(threads)) => Some(spawner.make_pool("route", threads, &config)?),
            (false, None) => None,
        };
        let pool = if needs_pool(config.mode) { threads.as_ref().map(submit_to) } else { None };
        let parts = Parts::new(&config, source.waker(), sink.is_some(), factory, pool);
        let Parts { shared, mut source_loop, shard_threads, pending_letters } = parts;
        if let Some(pool) = &threads
            && config.route_threads.is_some()
        {
            pool.broadcast(|_| mark_own_thread(shared.id));
            source_loop.order.route_on(pool);
        }
        let handles = Handles { handles: Mutex::default(), ended };
        let flow = Arc::clone(source_loop.flow());
        let source_loop = Arc::new(Mutex::new(source_loop));
        let started = Self { shared, source_loop, handles, flow, config: Arc::clone(&config) };
        let all = started.start_spill(&mut spawner, scratch, &config).and_then(|()| {
            started.start_all(
                &mut spawner,
                source,
                &config,
                threads,
                sink.zip(pending_letters),
                shard_threads,
            )
        });
        *started.handles.handles.lock() = spawner.handles;
        if let Err(error) = all {
            // The threads that have already started see the closed gate, and exit.
            started.shared.gate.move_to(GateState::Closed);
            started.shared.close_worker_channels();
            for cell in started.source_loop.lock().shards().iter() {
                cell.notify();
            }
            return Err(error);
        }
        Ok(started)
    }

    fn start_spill(
        &self,
        spawner: &mut Spawner,
        scratch: Option<Scratch>,
        config: &Config,
    ) -> Result<(), Error> {
        let Some(scratch) = scratch else { return Ok(()) };
        let jobs = self.shared.scratch.open();
        let shared = Arc::clone(&self.shared);
        spawner.spawn(format!("{}-spill", config.thread_name), None, move || {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run_spill(scratch, &jobs))) {
                shared.fail(&format!("the spill thread panicked: {}", panic_text(panic)));
            }
        })
    }

    fn start_all(
        &self,
        spawner: &mut Spawner,
        source: Box<dyn Source>,
        config: &Config,
        pool: Option<Arc<ThreadPool>>,
        sink: Option<(Box<dyn DeadLetterSink>, Receiver<PendingLetter>)>,
        shard_threads: Vec<ShardThread>,
    ) -> Result<(), Error> {
        for thread in shard_threads {
            let cell = Arc::clone(thread.home());
            let shared = Arc::clone(&self.shared);
            let name = format!("{}-shard-{}", config.thread_name, cell.index);
            spawner.spawn(name, Some(config.stack_size), move || {
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| thread.run())) {
                    cell.panicked(&shared, panic);
                }
            })?;
        }
        if let Some((sink, pending_letters)) = sink {
            let shared = Arc::clone(&self.shared);
            let name = format!("{}-dead-letters", config.thread_name);
            spawner.spawn(name, None, move || run_sink(sink, &pending_letters, &shared))?;
        }
        let source_loop = Arc::clone(&self.source_loop);
        let shared = Arc::clone(&self.shared);
        // Crash isolation, which finds a message that kills the process, keeps a record (a *mark*)
        // per queue. If the marks have their own store, close that store when the thread ends.
        let marks = config.isolation.as_ref().and_then(|isolation| isolation.store.clone());
        spawner.spawn(format!("{}-source", config.thread_name), None, move || {
            mark_own_thread(shared.id);
            shared.signals.set_source_thread(std::thread::current());
            let ran = catch_unwind(AssertUnwindSafe(|| run_source(source, &source_loop, &shared)));
            let result = ran.unwrap_or_else(|panic| {
                shared.gate.move_to(GateState::Closed);
                shared.close_worker_channels();
                for cell in source_loop.lock().shards().iter() {
                    cell.notify();
                }
                let what = format!("the source's thread panicked: {}", panic_text(panic));
                log::error!(target: "keylane", "{what}");
                Err(Error::internal(what, StopReport::default()))
            });
            shared.timers.close();
            if let Some(marks) = marks {
                marks.close();
            }
            // The pool's threads exit after the tasks submitted so far. No further tasks follow.
            drop(pool);
            shared.ending.end(result);
        })
    }
}

impl Handles {
    /// Waits up to `timeout` for all threads to exit, and joins them if they have.
    pub(crate) fn wait(&self, timeout: Duration) {
        // Wait without the lock, because concurrent callers each have their own timeout.
        if matches!(self.ended.recv_timeout(timeout), Err(RecvTimeoutError::Disconnected)) {
            // The threads are exiting, so the joins are brief. Any panic has already been logged.
            for handle in self.handles.lock().drain(..) {
                drop(handle.join());
            }
        }
    }
}

impl Spawner {
    fn spawn(
        &mut self,
        name: String,
        stack_size: Option<usize>,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        self.try_spawn(name.clone(), stack_size, run).map_err(|cause| Error::thread(name, cause))
    }

    fn try_spawn(
        &mut self,
        name: String,
        stack_size: Option<usize>,
        run: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<()> {
        let mut builder = Builder::new().name(name);
        if let Some(bytes) = stack_size {
            builder = builder.stack_size(bytes);
        }
        let runs = self.alive.clone();
        let handle = builder.spawn(move || {
            run();
            drop(runs);
        })?;
        self.handles.push(handle);
        Ok(())
    }

    /// Builds a thread pool, for queue-locked mode or for the option `route_threads`.
    fn make_pool(
        &mut self,
        job: &str,
        threads: usize,
        config: &Config,
    ) -> Result<Arc<ThreadPool>, Error> {
        let name = format!("{}-{job}", config.thread_name);
        let pool = ThreadPoolBuilder::new().num_threads(threads).spawn_handler(|thread| {
            let name = format!("{name}-{}", thread.index());
            self.try_spawn(name, Some(config.stack_size), || thread.run())
        });
        pool.build()
            .map(Arc::new)
            .map_err(|error| Error::thread(name.clone(), std::io::Error::other(error)))
    }
}

/// Runs a blocking function on a new, detached thread, so that async code can wait for the
/// consumer.
#[cfg(any(feature = "signals", feature = "tokio"))]
pub(crate) fn spawn_detached(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    let spawned = Builder::new().name(name.to_owned()).spawn(run);
    spawned.map(drop).map_err(|cause| Error::thread(name.to_owned(), cause))
}

/// A consumer's components, before any thread is spawned to run them.
pub(crate) struct Parts {
    pub(crate) shared: Arc<Shared>,
    pub(crate) source_loop: SourceLoop,
    /// The state of each shard's thread. A shard with an async listener also has a thread, which
    /// spawns the shard's tasks. Empty in queue-locked mode, where shards run on a pool.
    pub(crate) shard_threads: Vec<ShardThread>,
    /// The receiver of dead letters for the sink. `None` if there is no sink.
    pub(crate) pending_letters: Option<Receiver<PendingLetter>>,
}

impl Parts {
    pub(crate) fn new(
        config: &Arc<Config>,
        waker: SourceWaker,
        has_sink: bool,
        factory: &Factory,
        pool: Option<Submit>,
    ) -> Self {
        let flow = &factory.flow_control(config, &waker);
        let mut layout = lay_out(config, has_sink, factory, flow);
        let order = Order::new(config, pool, has_sink, factory, flow);
        // The channel needs no bound: there is at most one dead letter per message in flight.
        let (letters, pending_letters) = has_sink.then(unbounded).unzip();
        let observer = config.observer.clone();
        let mut shared = Shared::new(Clock, waker, letters, observer, config.stop_timeout);
        shared.reports.set_log_keys(config.log_keys);
        let shared = Arc::new(shared);
        if let Some(tenants) = &flow.tenants {
            tenants.connect(layout.cells.iter().cloned());
        }
        let threads = layout.cells.iter().zip(layout.sharing.drain(..));
        let shard_threads = threads.filter_map(|(cell, sharing)| {
            let worker = Worker::new(Arc::clone(&shared), factory.clone(), Arc::clone(flow));
            ShardThread::new(Arc::clone(cell), sharing, worker)
        });
        let shard_threads = shard_threads.collect();
        let now = Clock.now();
        let source_loop = SourceLoop::new(
            Arc::clone(config),
            Arc::clone(&shared),
            order,
            layout,
            factory,
            flow,
            now,
        );
        Self { shared, source_loop, shard_threads, pending_letters }
    }
}

/// Runs the source thread: alternates between a step of the source loop and a poll of the source
/// until the shutdown is complete, then closes the source.
pub(crate) fn run_source(
    mut source: Box<dyn Source>,
    source_loop: &Mutex<SourceLoop>,
    shared: &Shared,
) -> Result<StopReport, Error> {
    let clock = shared.clock;
    let mut events = Vec::new();
    let mut polled = Ok(());
    let mut exporter = Exporter::new(&source_loop.lock().config.thread_name);
    let timeout = loop {
        let before = std::mem::replace(&mut polled, Ok(()));
        let mut locked = source_loop.lock();
        let now = clock.now();
        let step = locked.step(source.as_mut(), &mut events, before, now);
        let crowded = locked.take_crowded();
        let limits = locked.limits();
        let numbers = exporter.sample_if_due(&mut locked, now);
        drop(locked);
        exporter.export(numbers);
        shared.reports.flush();
        if crowded {
            // A shard's channel is backed up, and its thread may be waiting for this CPU. Without a
            // yield, that thread might not run until the whole in-flight budget is queued for that
            // shard.
            std::thread::yield_now();
        }
        if let Step::Poll(wait) | Step::BackOff(wait) = step {
            shared.set_poll_deadline(now + wait);
        }
        match step {
            Step::Poll(wait) => polled = source.poll(limits, wait, &mut events),
            Step::BackOff(delay) => {
                std::thread::park_timeout(delay);
                polled = source.poll(limits, Duration::ZERO, &mut events);
            }
            Step::Close(timeout) => break timeout,
        }
    };
    let closed = source.close(timeout, &mut events);
    let mut last = source_loop.lock();
    last.handle_last_commit_results(source.as_mut(), events, clock.now());
    let result = last.result(closed, clock.now());
    let numbers = exporter.sample(&mut last, clock.now());
    drop(last);
    exporter.export(numbers);
    shared.reports.flush();
    result
}

fn create_scratch(config: &Config) -> Result<Option<Scratch>, Error> {
    let Some((directory, capacity)) = &config.spill else { return Ok(None) };
    Scratch::create(directory, config.seed, *capacity).map(Some).map_err(|error| {
        Error::config("spill", format!("{directory:?} ({error})"), "a writable directory")
    })
}

fn run_spill(mut scratch: Scratch, jobs: &Receiver<Job>) {
    /// While the spill file is busy, disk space is released once this many bytes are free.
    const TRIM_BYTES: u64 = 16 << 20;
    loop {
        match jobs.recv_timeout(Duration::from_secs(1)) {
            Ok(job) => {
                job(&mut scratch);
                scratch.trim(TRIM_BYTES);
            }
            Err(RecvTimeoutError::Timeout) => scratch.trim(1),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Passes dead letters to the sink in order until the channel closes, then closes the sink.
fn run_sink(
    mut sink: Box<dyn DeadLetterSink>,
    pending_letters: &Receiver<PendingLetter>,
    shared: &Arc<Shared>,
) {
    mark_own_thread(shared.id);
    while let Ok(letter) = pending_letters.recv() {
        send_letter(sink.as_mut(), letter, shared);
    }
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| sink.close())) {
        // Call `panic_text` outside the macro, which skips its arguments if logging is off.
        // Dropping the payload can panic, and only `panic_text` guards against that.
        let what = panic_text(panic);
        log::error!(target: "keylane", "closing the dead-letter sink panicked: {what}");
    }
}

pub(crate) fn send_letter(
    sink: &mut dyn DeadLetterSink,
    pending: PendingLetter,
    shared: &Arc<Shared>,
) {
    let PendingLetter { cell, id, letter } = pending;
    let acked = Arc::clone(shared);
    let ack = Ack::new(move |result| cell.settle_letter(&acked, id, result));
    // A panic drops the `Ack`, and dropping an `Ack` reports a failure.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| sink.send(letter, ack))) {
        shared.reports.log_panic("the dead-letter sink", panic);
    }
}
