//! Crash isolation: identifies a message that kills the process, from evidence that is stored
//! before the message is passed to the listener. The evidence is kept in the queue's *mark*, a
//! short record in its commit metadata or in a file. A *suspect* is a message that was running
//! during a crash. Each restart of the process narrows the search:
//!
//! | start | finds in the queue's [mark](mark::Mark) | does |
//! | --- | --- | --- |
//! | 1 | nothing | marks the queue as open |
//! | 2 | one crash | runs at full speed, and records how far it admits |
//! | 3 | two crashes | records each call in that range before it starts |
//! | 4 | suspects | pauses other calls, and starts the suspects one after the other |
//! | 5 | a suspect that was running | reports it, awaits a success, idles, and runs it alone |
//! | 6 | a crash in that solo run, the *trial* | applies the failure policy |
//!
//! Step 5 waits for another message to succeed, which rules out an application bug that crashes
//! every call. It then runs no call for a while, which rules out an external cause: this idle
//! period is long compared with a call, and a crash during it clears the suspects. A message whose
//! call returns is no longer suspected, whatever the result.
//!
//! The pauses have a time [budget](pause::Pause). If a decision would need a longer pause, the
//! message runs with the others instead, and the next start tries again.
//!
//! [`CrashRecord`](evidence::CrashRecord) is the state of one queue, and `queues/isolator.rs` decides
//! which message runs alone. In the shards, the epoch's *turnstile* enforces their decisions: it
//! stops each affected message until the source thread has granted it a *pass*, the permission for
//! one call.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use keylane_source::QueueId;

pub(crate) mod evidence;
mod files;
pub(crate) mod floor;
pub(crate) mod mark;
pub(crate) mod pause;

use self::files::Files;
use self::floor::Floor;
use crate::config::CrashIsolation;
use crate::error::Error;

/// Stores the crash marks (each queue's record of crashes) for a source without commit metadata.
/// The marks must survive a process crash, but not a machine crash.
pub(crate) trait MarkStore: Debug + Send + Sync {
    /// Loads the queue's mark, or an empty string if it has none.
    fn load(&self, queue: QueueId) -> io::Result<String>;

    fn save(&self, queue: QueueId, mark: &str) -> io::Result<()>;

    /// Releases the store, so that another consumer can use it.
    fn close(&self) {}
}

/// The resources that crash isolation uses when it is enabled.
#[derive(Clone)]
pub(crate) struct Isolation {
    /// Where crash marks are stored. `None` if they are stored in the commit metadata.
    pub(crate) store: Option<Arc<dyn MarkStore>>,
    pub(crate) floor: Arc<Floor>,
}

impl Isolation {
    /// Sets up crash isolation. Returns `None` if there is nowhere to store the marks.
    pub(crate) fn open(
        settings: &CrashIsolation,
        metadata_max: usize,
    ) -> Result<Option<Self>, Error> {
        let store: Option<Arc<dyn MarkStore>> = match &settings.directory {
            _ if metadata_max >= 2 * mark::RESERVED => None,
            Some(path) => Some(Arc::new(Files::open(path).map_err(|error| {
                let allowed = "a writable directory that no other consumer uses";
                Error::config("isolate_crashes.directory", format!("{path:?} ({error})"), allowed)
            })?)),
            None => {
                log::warn!(
                    target: "keylane",
                    "crash isolation is off: this source needs a directory in `isolate_crashes`"
                );
                return Ok(None);
            }
        };
        Ok(Some(Self { store, floor: Floor::of_process() }))
    }
}
