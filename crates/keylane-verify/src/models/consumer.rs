//! Models of a whole consumer: the source thread and one shard thread, as `threads.rs` starts them.

use std::sync::Arc;
use std::time::Duration;

use loom::thread;

use super::counts::now;
use super::source::{ModelSource, Work};
use crate::config::Setting;
use crate::config::{Config, Mode};
use crate::listener::{Factory, IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::pool::{Submit, run as run_task};
use crate::pipeline::route::order::needs_pool;
use crate::pipeline::shared::Shared;
use crate::pipeline::threads::{Parts, run_source};
use crate::report::StopReport;
use crate::sync::Ordering;

/// Returns a configuration with minimal sizes.
pub(super) fn config() -> Config {
    Config {
        shards: 1,
        channel_capacity: 1,
        batch_max: 1,
        fetch_max: 2,
        in_flight_max: Setting::Default(1),
        commit_count: Some(1),
        commit_interval: Duration::from_secs(3_600),
        hasher: Some(Arc::new(|_: &[u8]| 0)),
        ..Config::default()
    }
}

/// Creates a listener that records its progress in `work`, and requests a stop at offset `last`.
fn listener(work: &Arc<Work>, last: Option<u64>) -> Factory {
    let work = Arc::clone(work);
    let handle = move |message: &keylane_source::Message, context: &mut crate::Context<'_>| {
        work.is_running.store(true, Ordering::SeqCst);
        work.done.store(message.offset().get() + 1, Ordering::Relaxed);
        if last == Some(message.offset().get()) {
            context.request_stop();
        }
        work.is_running.store(false, Ordering::SeqCst);
        Ok(Outcome::Done)
    };
    listen::each(handle).into_factory().expect("no executor is needed")
}

/// Runs a consumer of this source until it stops. `beside` runs on a separate thread.
fn run(
    source: ModelSource,
    config: Config,
    factory: &Factory,
    beside: Option<Box<dyn FnOnce(Arc<Shared>) + Send>>,
) -> StopReport {
    now();
    let to_source = Arc::clone(&source.shared);
    let waker = keylane_source::Source::waker(&source);
    let (submit, submitted) = crossbeam_channel::unbounded::<Arc<ShardCell>>();
    let pool = needs_pool(config.mode)
        .then(|| -> Submit { Arc::new(move |cell| drop(submit.send(cell))) });
    let has_pool = pool.is_some();
    let parts = Parts::new(&Arc::new(config), waker, false, factory, pool);
    let Parts { shared, source_loop, shard_threads, .. } = parts;
    assert!(to_source.set(Arc::clone(&shared)).is_ok(), "set once");
    let started = shard_threads.into_iter().map(|it| thread::spawn(move || it.run()));
    let mut threads: Vec<_> = started.collect();
    if has_pool {
        threads.push(thread::spawn(move || run_tasks(&submitted)));
    }
    if let Some(beside) = beside {
        let shared = Arc::clone(&shared);
        threads.push(thread::spawn(move || beside(shared)));
    }
    // This lock is shared only with the handle, so it is never contended here.
    let source_loop = parking_lot::Mutex::new(source_loop);
    let result = run_source(Box::new(source), &source_loop, &shared);
    threads.into_iter().for_each(|thread| thread.join().expect("it ends"));
    result.expect("it stops in order")
}

/// Consumes two messages with a budget of one, then stops.
pub(super) fn consume() {
    let work = Arc::<Work>::default();
    let mut source = ModelSource::new(2, &work);
    source.stops = false;
    // Disable `commit_count`, so that the source thread is woken only when budget is released or a
    // stop is requested.
    let config = Config { commit_count: None, ..config() };
    let report = run(source, config, &listener(&work, Some(1)), None);
    assert_eq!((work.done.load(Ordering::Relaxed), report.unfinished), (2, 0));
    assert!(report.all_committed(), "{report}");
}

/// Consumes two messages in concurrent mode, whose threads are woken through the idle list.
pub(super) fn shared() {
    let work = Arc::<Work>::default();
    let config = Config { mode: Mode::Concurrent, ..config() };
    let report = run(ModelSource::new(2, &work), config, &listener(&work, None), None);
    assert_eq!((work.done.load(Ordering::Relaxed), report.unfinished), (2, 0));
}

/// Consumes two messages in queue-locked mode, with one queue and one pool thread.
pub(super) fn pool() {
    let work = Arc::<Work>::default();
    let config = Config { mode: Mode::QueueLocked, ..config() };
    let report = run(ModelSource::new(2, &work), config, &listener(&work, None), None);
    assert_eq!((work.done.load(Ordering::Relaxed), report.unfinished), (2, 0));
    assert!(report.all_committed(), "{report}");
}

/// Acts as a pool thread until the only shard has exited. The channel is not replaced by a `loom`
/// type, so the model explores only the locks and flags that decide whether a task is submitted.
fn run_tasks(submitted: &crossbeam_channel::Receiver<Arc<ShardCell>>) {
    loop {
        match submitted.try_recv() {
            Ok(cell) => {
                run_task(&cell);
                if cell.has_exited() {
                    return;
                }
            }
            Err(_) => thread::yield_now(),
        }
    }
}

/// Requests a drain while a message may be on its way to the shard.
pub(super) fn stop() {
    let work = Arc::<Work>::default();
    let mut source = ModelSource::new(1, &work);
    source.stops = false;
    let most = Duration::from_secs(30);
    let stop = Box::new(move |shared: Arc<Shared>| shared.request_drain("the model asks", most));
    let report = run(source, config(), &listener(&work, None), Some(stop));
    let done = work.done.load(Ordering::Relaxed);
    // No deadline expires, so the message was either handled or never pulled.
    assert_eq!(report.unfinished, 0, "{report}");
    let committed = report.queues.first().and_then(|queue| queue.committed);
    assert_eq!(committed.map_or(0, |watermark| watermark.get()), done, "{report}");
}
