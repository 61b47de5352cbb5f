//! Models of async calls, whose futures complete on other threads at any moment.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use keylane_source::{Message, Offset, QueueId, SourceWaker};
use loom::thread;

use super::counts::now;
use super::revoke::{begin_call, end_call, look_twice, ready};
use super::source::Work;
use crate::config::{Config, Mode};
use crate::listener::{AsyncContext, Executor, IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::execute::pool::{self, Submit};
use crate::pipeline::route::order::Order;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::chunk::{ChunkBuilder, Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::sync::Ordering;
use crate::time::Clock;

/// An executor that polls each future once, on its own thread. The models' futures never wait.
struct Threads;

impl Executor for Threads {
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        thread::spawn(move || {
            let polled = pin!(future).poll(&mut Context::from_waker(Waker::noop()));
            // Abort, because a panic here would not fail the model.
            if polled.is_pending() {
                std::process::abort();
            }
        });
    }
}

/// The queue is revoked before, while or after the future of its only call runs.
pub(super) fn future() {
    let work = Arc::<Work>::default();
    let of_listener = Arc::clone(&work);
    let handle = move |_: Message, _: AsyncContext| {
        let work = Arc::clone(&of_listener);
        async move {
            begin_call(&work);
            end_call(&work, 0);
            Ok(Outcome::Done)
        }
    };
    let factory = listen::async_each_on(Threads, handle).into_factory();
    let (mut source, mut worker, _shared) = ready(1, &work, &factory.expect("it has an executor"));
    look_twice(&mut worker);
    let committed = source.revoke(&work);
    assert!(!work.is_late.load(Ordering::Relaxed), "a call after the release");
    assert_eq!(committed, work.done.load(Ordering::Relaxed), "what was handled counts");
}

/// Another shard releases the only permit before, while or after a pool task requests it.
pub(super) fn permit() {
    let now = now();
    let factory = listen::each(|_, _| Ok(Outcome::Done)).into_factory().expect("it is valid");
    let mut config = Config { mode: Mode::QueueLocked, ..Config::default() };
    config.flow.concurrency_limit = Some(1);
    let config = Arc::new(config);
    let flow = factory.flow_control(&config, &SourceWaker::noop());
    let shared = Arc::new(Shared::new(Clock, SourceWaker::noop(), None, None, config.stop_timeout));
    let (sender, submitted) = crossbeam_channel::unbounded();
    let submit: Submit = Arc::new(move |cell| drop(sender.send(cell)));
    let order = Order::new(&config, Some(submit), false, &factory, &flow);
    let cell = order.make_shard(0, &shared).expect("each queue has a shard");

    let (queue, mut chunk) = (QueueId::new("model", 0), ChunkBuilder::default());
    let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
    let message = Message::new(queue, Offset::new(0).expect("it is valid"));
    chunk.push(message, Tag::new(Route::NoKeyOfQueue, 0, None), &epoch, &Arc::default());
    cell.shard.lock().offer(chunk.take(now).expect("it has a message"));
    cell.notify();

    let permit = flow.permits.acquire(1, 1, &cell);
    let other = thread::spawn(move || drop(permit));
    submitted.try_iter().for_each(|cell| pool::run(&cell));
    other.join().expect("it ends");
    submitted.try_iter().for_each(|cell| pool::run(&cell));
    assert_eq!(epoch.read_finished().0, 1, "the message is handled");
}
