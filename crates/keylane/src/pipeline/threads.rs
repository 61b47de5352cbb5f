//! The only place that makes threads: one for the source, one per shard (or a pool), one for the
//! dead-letter sink where there is one. Each has a name, and ends by itself; a stop waits until all
//! have.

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
use super::shared::{Posted, Shared};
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
    pub(crate) flow: Option<Arc<Flow>>,
    pub(crate) config: Arc<Config>,
}

/// The threads of a consumer, to wait for their end.
pub(crate) struct Handles {
    handles: Mutex<Vec<JoinHandle<()>>>,
    /// Each thread has its other end as long as it runs: a wait for that can have a limit.
    ended: Receiver<Never>,
}

/// A message that is never sent.
enum Never {}

/// Makes the threads of a [`Handles`].
struct Spawner {
    handles: Vec<JoinHandle<()>>,
    runs: Sender<Never>,
}

impl Threads {
    /// Starts everything, or nothing.
    pub(crate) fn start(
        source: Box<dyn Source>,
        mut config: Config,
        sink: Option<Box<dyn DeadLetterSink>>,
        factory: &Factory,
    ) -> Result<Self, Error> {
        if let Some(settings) = &config.isolate_crashes {
            config.isolation = Isolation::open(settings, source.metadata_max())?;
        }
        let config = Arc::new(config);
        let scratch = create_scratch(&config)?;
        let (runs, ended) = bounded(0);
        let mut spawner = Spawner { handles: Vec::new(), runs };
        let threads = match (needs_pool(config.mode), config.route_threads) {
            (true, _) => Some(spawner.make_pool("pool", config.shards, &config)?),
            (false, Some(threads)) => Some(spawner.make_pool("route", threads, &config)?),
            (false, None) => None,
        };
        let pool = threads.as_ref().filter(|_| needs_pool(config.mode)).map(submit_to);
        let parts = Parts::new(&config, source.waker(), sink.is_some(), factory, pool);
        let Parts { shared, mut source_loop, shard_threads, posted } = parts;
        if let Some(pool) = threads.as_ref().filter(|_| config.route_threads.is_some()) {
            pool.broadcast(|_| mark_own_thread(shared.id));
            source_loop.order.route_on(pool);
        }
        let handles = Handles { handles: Mutex::default(), ended };
        let flow = source_loop.flow().cloned();
        let source_loop = Arc::new(Mutex::new(source_loop));
        let started = Self { shared, source_loop, handles, flow, config: Arc::clone(&config) };
        let all = started.start_spill(&mut spawner, scratch, &config).and_then(|()| {
            started.start_all(
                &mut spawner,
                source,
                &config,
                threads,
                sink.zip(posted),
                shard_threads,
            )
        });
        *started.handles.handles.lock() = spawner.handles;
        if let Err(error) = all {
            // Those that were started find the gate closed, and end.
            started.shared.gate.move_to(GateState::Closed);
            started.shared.close_letters();
            started.source_loop.lock().shards().iter().for_each(|cell| cell.notify());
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
        let (jobs, shared) = (self.shared.scratch.open(), Arc::clone(&self.shared));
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
        sink: Option<(Box<dyn DeadLetterSink>, Receiver<Posted>)>,
        shard_threads: Vec<ShardThread>,
    ) -> Result<(), Error> {
        for thread in shard_threads {
            let (cell, shared) = (Arc::clone(thread.home()), Arc::clone(&self.shared));
            let name = format!("{}-shard-{}", config.thread_name, cell.index);
            spawner.spawn(name, Some(config.stack_size), move || {
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| thread.run())) {
                    cell.panicked(&shared, panic);
                }
            })?;
        }
        if let Some((sink, posted)) = sink {
            let shared = Arc::clone(&self.shared);
            let name = format!("{}-dead-letters", config.thread_name);
            spawner.spawn(name, None, move || run_sink(sink, &posted, &shared))?;
        }
        let (source_loop, shared) = (Arc::clone(&self.source_loop), Arc::clone(&self.shared));
        let marks = config.isolation.as_ref().and_then(|isolation| isolation.store.clone());
        spawner.spawn(format!("{}-source", config.thread_name), None, move || {
            mark_own_thread(shared.id);
            shared.signals.set_source_thread(std::thread::current());
            let ran = catch_unwind(AssertUnwindSafe(|| run_source(source, &source_loop, &shared)));
            let result = ran.unwrap_or_else(|panic| {
                shared.gate.move_to(GateState::Closed);
                shared.close_letters();
                source_loop.lock().shards().iter().for_each(|cell| cell.notify());
                let what = format!("the source's thread panicked: {}", panic_text(panic));
                log::error!(target: "keylane", "{what}");
                Err(Error::internal(what, StopReport::default()))
            });
            shared.timers.close();
            marks.inspect(|marks| marks.close());
            // Its threads end with the tasks that were submitted so far: there are no others.
            drop(pool);
            shared.ending.end(result);
        })
    }
}

impl Handles {
    /// Waits until all threads have ended, for at most this long.
    pub(crate) fn wait(&self, most: Duration) {
        // Not under the lock: several may wait, each for its own time.
        if matches!(self.ended.recv_timeout(most), Err(RecvTimeoutError::Disconnected)) {
            // They are on their way out; what a panic said was logged.
            self.handles.lock().drain(..).for_each(|handle| drop(handle.join()));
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
        let runs = self.runs.clone();
        let handle = builder.spawn(move || {
            run();
            drop(runs);
        })?;
        self.handles.push(handle);
        Ok(())
    }

    /// The threads of queue-locked mode, or of the option `route_threads`.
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

/// Runs what blocks on a thread of its own, for an async program that waits for the consumer.
#[cfg(feature = "tokio")]
pub(crate) fn apart(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    let spawned = Builder::new().name(name.to_owned()).spawn(run);
    spawned.map(drop).map_err(|cause| Error::thread(name.to_owned(), cause))
}

/// Everything of a consumer but its threads.
pub(crate) struct Parts {
    pub(crate) shared: Arc<Shared>,
    pub(crate) source_loop: SourceLoop,
    /// One for each shard that has a thread of its own.
    pub(crate) shard_threads: Vec<ShardThread>,
    /// The dead letters for the sink, if there is one.
    pub(crate) posted: Option<Receiver<Posted>>,
}

impl Parts {
    pub(crate) fn new(
        config: &Arc<Config>,
        waker: SourceWaker,
        has_sink: bool,
        factory: &Factory,
        pool: Option<Submit>,
    ) -> Self {
        let factory = &factory.with_flow_control(config, &waker);
        let mut layout = lay_out(config, has_sink, factory);
        let order = Order::new(config, pool, has_sink, factory);
        // As many letters as messages in flight at most.
        let (letters, posted) = has_sink.then(unbounded).unzip();
        let (observer, stop_timeout) = (config.observer.clone(), config.stop_timeout);
        let shared = Arc::new(Shared::new(Clock, waker, letters, observer, stop_timeout));
        if let Some(tenants) = factory.flow.as_ref().and_then(|flow| flow.tenants.as_ref()) {
            tenants.connect(layout.cells.iter().cloned());
        }
        let threads = layout.cells.iter().zip(layout.sharing.drain(..));
        let shard_threads = threads.filter_map(|(cell, sharing)| {
            let worker = Worker::new(Arc::clone(&shared), factory.clone());
            ShardThread::new(Arc::clone(cell), sharing, worker)
        });
        let shard_threads = shard_threads.collect();
        let now = Clock.now();
        let source_loop =
            SourceLoop::new(Arc::clone(config), Arc::clone(&shared), order, layout, factory, now);
        Self { shared, source_loop, shard_threads, posted }
    }
}

/// Polls the source and takes a step with what it has reported, again and again, until everything is
/// over.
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
        let (crowded, limits) = (locked.take_crowded(), locked.limits());
        let numbers = exporter.look(&mut locked, now);
        drop(locked);
        exporter.export(numbers);
        shared.reports.flush();
        if crowded {
            // A shard's thread may be waiting for this very processor. While this thread brings more,
            // it would not get it until the whole budget waits in front of that shard.
            std::thread::yield_now();
        }
        if let Step::Poll(wait) | Step::BackOff(wait) = step {
            shared.expect_back(now + wait);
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
    last.take_last_answers(source.as_mut(), events, clock.now());
    let result = last.result(closed, clock.now());
    let numbers = exporter.look_again(&mut last, clock.now());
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
    /// A busy file returns disk space in steps of this size.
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

/// Hands dead letters to the sink, one after the other.
fn run_sink(mut sink: Box<dyn DeadLetterSink>, posted: &Receiver<Posted>, shared: &Arc<Shared>) {
    mark_own_thread(shared.id);
    while let Ok(letter) = posted.recv() {
        send_letter(sink.as_mut(), letter, shared);
    }
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| sink.close())) {
        // Before the log is asked whether it wants to know: the payload is not to be dropped here.
        let what = panic_text(panic);
        log::error!(target: "keylane", "closing the dead-letter sink panicked: {what}");
    }
}

pub(crate) fn send_letter(sink: &mut dyn DeadLetterSink, posted: Posted, shared: &Arc<Shared>) {
    let Posted { cell, id, letter } = posted;
    let shared = Arc::clone(shared);
    let ack = Ack::new(move |result| cell.settle_letter(&shared, id, result));
    // A panic drops the ack, and a dropped ack is a failure.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| sink.send(letter, ack))) {
        // Before the log is asked whether it wants to know: the payload is not to be dropped here.
        let what = panic_text(panic);
        log::error!(target: "keylane", "the dead-letter sink panicked: {what}");
    }
}
