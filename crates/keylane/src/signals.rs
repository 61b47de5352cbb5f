//! Passes SIGTERM and SIGINT to the consumers that stop on them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::consumer::{Consumer, Stopper};
use crate::error::Error;
use crate::pipeline::{Shared, spawn_detached};

const THREAD: &str = "keylane-signals";
/// A handler can only set a flag on every platform, so a thread checks that flag.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The consumers that stop on a signal, or `None` until the handlers are installed.
static CONSUMERS: Mutex<Option<Vec<Weak<Shared>>>> = Mutex::new(None);

/// Starts a consumer that stops on a signal, including one that arrives during the start.
pub(crate) fn start_with_handlers(
    start: impl FnOnce() -> Result<Consumer, Error>,
) -> Result<Consumer, Error> {
    let mut consumers = CONSUMERS.lock();
    if consumers.is_none() {
        install()?;
    }
    let consumers = consumers.get_or_insert_default();
    consumers.retain(|consumer| consumer.strong_count() > 0);
    let consumer = start()?;
    consumers.push(Arc::downgrade(&consumer.stopper().0));
    Ok(consumer)
}

#[expect(clippy::disallowed_methods, reason = "the simulator has no signals")]
fn install() -> Result<(), Error> {
    let received = Arc::new(AtomicUsize::new(0));
    let watched = Arc::clone(&received);
    spawn_detached(THREAD, move || {
        loop {
            std::thread::sleep(CHECK_EVERY);
            if let Ok(signal @ 1..) = i32::try_from(watched.swap(0, Ordering::SeqCst)) {
                handle(signal);
            }
        }
    })?;
    for signal in [SIGINT, SIGTERM] {
        let value = signal.unsigned_abs() as usize;
        signal_hook::flag::register_usize(signal, Arc::clone(&received), value)
            .map_err(|cause| Error::thread(THREAD.to_owned(), cause))?;
    }
    Ok(())
}

fn handle(signal: i32) {
    let consumers = CONSUMERS.lock();
    let alive = consumers.iter().flatten().filter_map(Weak::upgrade);
    let running: Vec<_> = alive.filter(|shared| !shared.ending.has_ended()).collect();
    drop(consumers);
    // A handler cannot be removed, so it would otherwise leave the process immune to the signal.
    if running.is_empty()
        && let Err(error) = signal_hook::low_level::emulate_default_handler(signal)
    {
        log::error!(target: "keylane", "cannot end the process on signal {signal}: {error}");
    }
    for shared in running {
        Stopper(shared).interrupt();
    }
}
