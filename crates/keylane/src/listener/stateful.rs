//! Listeners from a plain function and a state that stays on its shard's thread.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use keylane_source::{Message, QueueId};

use super::kinds::Blocking;
use super::{Context, Factory, Listener, PerMessage, creation_error};
use crate::outcome::{BoxError, Handled, Outcome};
use crate::reply::Reply;

/// Like [`handler`](super::listen::handler), with a mutable state for each shard, such as a parser
/// or a cache per key.
///
/// **Do not collect messages in the state to write them later.** A message is committed once your
/// function has returned a success, so a crash or a panic loses such a buffer. To write many
/// messages at once, use [`batch_handler`](super::listen::batch_handler).
///
/// `create` gets the shard's index. The state never leaves that shard's thread, so it need not be
/// `Send`. It is dropped before a stop's last commit, and replaced after a panic. If `create`
/// fails, it is retried with a backoff while the shard's messages wait.
///
/// The state is also dropped when a queue is revoked, lost or reset, because another member may
/// change what it has cached. The shard's next message creates a new one. To keep it, use
/// [`stateful_with_hook`].
///
/// **For connections, prefer a pool and `handler`**: here a slow call blocks the other
/// keys of its shard. In queue-locked mode, whose shards have no thread of their own, use
/// [`per_shard`](super::listen::per_shard).
///
/// ```
/// use keylane::{Outcome, listen};
///
/// let listener = listen::stateful(
///     |_shard| Ok(Vec::new()),
///     |message, buffer: &mut Vec<u8>| {
///         buffer.clear();
///         buffer.extend(message.payload().unwrap_or_default().to_ascii_uppercase());
///         Outcome::Done
///     },
/// );
/// # drop(listener);
/// ```
pub fn stateful<S, C, F, R>(create: C, handle: F) -> Blocking
where
    S: 'static,
    C: Fn(usize) -> Result<S, BoxError> + Send + Sync + 'static,
    F: Fn(&Message, &mut S) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    Blocking::new(Factory { drops_on_revoke: true, ..factory(create, handle, |_, _| {}) })
}

/// Like [`stateful`], but keeps each shard's state when a queue is revoked, lost or reset, and calls
/// `on_revoked` on it instead. That happens before any further message of the queue.
///
/// Use it to evict only that queue's data, and write each change to its store before the call
/// returns. State that only the hook saves is lost in a panic or a crash, although its messages are
/// committed.
///
/// ```
/// use std::collections::HashMap;
///
/// use keylane::{Message, QueueId, listen};
/// # fn load(_: &[u8]) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
/// # fn save(_: &[u8], _: &[u8]) -> std::io::Result<()> { Ok(()) }
///
/// type Cache = HashMap<QueueId, HashMap<Vec<u8>, Vec<u8>>>;
///
/// fn save_if_changed(message: &Message, cache: &mut Cache) -> anyhow::Result<()> {
///     let (key, new) = (message.key().unwrap_or_default(), message.payload().unwrap_or_default());
///     let values = cache.entry(message.queue()).or_default();
///     // Removed first, because the stored value is unknown after an error.
///     if values.remove(key).map_or_else(|| load(key), Ok)? != new {
///         save(key, new)?;
///     }
///     values.insert(key.to_vec(), new.to_vec());
///     Ok(())
/// }
///
/// let listener = listen::stateful_with_hook(
///     |_shard| Ok(Cache::new()),
///     save_if_changed,
///     |queue, cache| drop(cache.remove(&queue)),
/// );
/// # drop(listener);
/// ```
pub fn stateful_with_hook<S, C, F, R, H>(create: C, handle: F, on_revoked: H) -> Blocking
where
    S: 'static,
    C: Fn(usize) -> Result<S, BoxError> + Send + Sync + 'static,
    F: Fn(&Message, &mut S) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
    H: Fn(QueueId, &mut S) + Send + Sync + 'static,
{
    Blocking::new(factory(create, handle, on_revoked))
}

fn factory<S: 'static, R: Reply<Outcome>>(
    create: impl Fn(usize) -> Result<S, BoxError> + Send + Sync + 'static,
    handle: impl Fn(&Message, &mut S) -> R + Send + Sync + 'static,
    on_revoked: impl Fn(QueueId, &mut S) + Send + Sync + 'static,
) -> Factory {
    let handle = Arc::new(handle);
    let on_revoked = Arc::new(on_revoked);
    let factory = Factory::per_message(move |shard| {
        let state = create(shard).map_err(creation_error)?;
        let state = Rc::new(RefCell::new(state));
        let hooked = Rc::clone(&state);
        let handle = Arc::clone(&handle);
        let on_revoked = Arc::clone(&on_revoked);
        let previous = LOCAL.replace(Some(Local {
            handle: Box::new(move |message| {
                handle(message, &mut state.borrow_mut()).into_outcome()
            }),
            on_revoked: Box::new(move |queue| on_revoked(queue, &mut hooked.borrow_mut())),
        }));
        debug_assert!(previous.is_none(), "an instance is dropped before the next is made");
        Ok(Box::new(PerMessage(OnThread)))
    });
    Factory { is_thread_bound: true, ..factory }
}

/// One shard's handler and hook, which own its state.
struct Local {
    handle: Box<dyn FnMut(&Message) -> Handled>,
    on_revoked: Box<dyn FnMut(QueueId)>,
}

thread_local! {
    /// The listener instance of this shard thread, which has at most one at a time.
    static LOCAL: RefCell<Option<Local>> = const { RefCell::new(None) };
}

fn with_local<T>(call: impl FnOnce(&mut Local) -> T) -> T {
    LOCAL.with_borrow_mut(|local| call(local.as_mut().expect("it was created on this thread")))
}

/// A `Send` proxy for the listener in [`LOCAL`], because the engine requires instances to be
/// `Send`.
struct OnThread;

impl Listener for OnThread {
    fn on_message(&mut self, message: &Message, _: &mut Context<'_>) -> Handled {
        with_local(|local| (local.handle)(message))
    }

    fn on_revoked(&mut self, queue: QueueId) {
        with_local(|local| (local.on_revoked)(queue));
    }

    fn on_stop(&mut self) {
        drop(LOCAL.take());
    }
}

impl Drop for OnThread {
    fn drop(&mut self) {
        drop(LOCAL.take());
    }
}
