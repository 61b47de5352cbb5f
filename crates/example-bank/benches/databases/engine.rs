//! Keylane, with the manual's settings.

use std::time::Duration;

use keylane::kafka::KafkaSource;
use keylane::{BoxError, Consumer, FailurePolicy};
use keylane::{IntoListener, Message, Mode, listen};
use keylane_testkit::dead_letters::MemoryDeadLetters;

use crate::run::Run;
use crate::support::{Recipe, unique_name};

const SHARDS: usize = 4;

pub(crate) fn key_sharded(run: &Run, recipe: Recipe) -> Result<(), BoxError> {
    consume(run, Mode::KeySharded, blocking(run.clone(), recipe))
}

pub(crate) fn queue_locked(run: &Run, recipe: Recipe) -> Result<(), BoxError> {
    consume(run, Mode::QueueLocked, blocking(run.clone(), recipe))
}

/// Runs the same blocking code from an async listener, so that only the engine's scheduling
/// differs.
pub(crate) fn asynchronous(run: &Run, recipe: Recipe) -> Result<(), BoxError> {
    let runtime = tokio::runtime::Runtime::new()?;
    let store = move |batch: Vec<Message>, run: Run| async move {
        let stored = tokio::task::spawn_blocking(move || run.time(|it| recipe.store(&batch, it)));
        stored.await?
    };
    let listener = runtime.block_on(async { listen::async_batch_handler(run.clone(), store) });
    consume(run, Mode::KeySharded, listener.open_max(SHARDS))
}

fn blocking(run: Run, recipe: Recipe) -> impl IntoListener {
    listen::batch_handler(move |batch| run.time(|pool| recipe.store(batch, pool)))
}

fn consume(run: &Run, mode: Mode, listener: impl IntoListener) -> Result<(), BoxError> {
    let source = KafkaSource::builder(&run.kafka, unique_name()).subscribe([&run.topic]).build()?;
    let dead = MemoryDeadLetters::new();
    Consumer::in_mode(mode, source)
        .shards(SHARDS)
        .batch_max(run.case.batch)
        .call_timeout(Duration::from_secs(5))
        .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)))
        .dead_letters(dead.clone())
        .stop_at_end(true)
        .start(listener)?
        .wait()?;
    let bad = run.case.bad_every.map_or(0, |every| run.case.messages / every);
    match dead.letters().len() {
        letters if letters == bad => Ok(()),
        letters => Err(format!("{letters} dead letters for {bad} bad messages").into()),
    }
}
