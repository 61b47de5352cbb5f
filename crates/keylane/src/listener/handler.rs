//! Listeners from plain functions, which return any [`Reply`].

use std::cell::RefCell;
use std::fmt;

use keylane_source::Message;

use super::listen::{Each, each, try_per_shard};
#[cfg(feature = "tokio")]
use super::{AsyncContext, AsyncListener, EachMessage};
use super::{Context, Factory, IntoListener, Listener};
use crate::error::Error;
use crate::outcome::{BoxError, Handled, Outcome};
use crate::reply::Reply;

/// Calls a blocking function for each message, on all threads at the same time. Calls for one key come
/// one after the other. An error is a failed attempt.
///
/// ```
/// use anyhow::bail;
/// use keylane::{Message, listen};
///
/// fn print(message: &Message) -> anyhow::Result<()> {
///     let Some(payload) = message.payload() else { bail!("a tombstone") };
///     println!("{}: {}", message.topic(), str::from_utf8(payload)?);
///     Ok(())
/// }
///
/// let listener = listen::handler(print);
/// # drop(listener);
/// ```
///
/// Any error type works. A closure has to name it, because `?` does not:
///
/// ```
/// let folder = std::env::temp_dir();
/// let listener = keylane::listen::handler(move |message| -> std::io::Result<()> {
///     let file = folder.join(message.offset().to_string());
///     std::fs::write(file, message.payload().unwrap_or_default())?;
///     Ok(())
/// });
/// # drop(listener);
/// ```
pub fn handler<F, R>(
    handle: F,
) -> Each<impl Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static>
where
    F: Fn(&Message) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    each(move |message, _| handle(message).into_outcome())
}

/// Awaits a function for each message, on the tokio runtime in which you call this. Each call gets a
/// clone of `state`: a connection pool, a client, an `Arc`, or `()`.
///
/// Calls for one key come one after the other, and up to [`open_max`](AsyncListener::open_max) keys run
/// at a time. An error is a failed attempt. [`async_each`](super::listen::async_each) says when a future
/// is dropped.
///
/// ```
/// use keylane::{Message, listen};
/// # #[derive(Clone)]
/// # struct Pool;
/// # impl Pool {
/// #     async fn insert(&self, _: &str) -> std::io::Result<()> { Ok(()) }
/// # }
///
/// async fn store(message: Message, pool: Pool) -> anyhow::Result<()> {
///     pool.insert(str::from_utf8(message.payload().unwrap_or_default())?).await?;
///     Ok(())
/// }
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let (pool, source) = (Pool, keylane_testkit::script::Script::new().source());
/// let consumer = keylane::Consumer::builder(source).start(listen::async_handler(pool, store))?;
/// # Ok(())
/// # }
/// ```
#[cfg(feature = "tokio")]
pub fn async_handler<S, F, Fut>(
    state: S,
    handle: F,
) -> AsyncListener<tokio::runtime::Handle, impl AsyncHandle, EachMessage>
where
    S: Clone + Send + Sync + 'static,
    F: Fn(Message, S) -> Fut + Send + Sync + 'static,
    Fut: Future<Output: Reply<Outcome>> + Send + 'static,
{
    super::listen::async_each(move |message, _| {
        let reply = handle(message, state.clone());
        async move { reply.await.into_outcome() }
    })
}

/// A closure for [`async_each`](super::listen::async_each). A return type cannot name its future in
/// another way without boxing it.
#[cfg(feature = "tokio")]
pub trait AsyncHandle:
    Fn(Message, AsyncContext) -> <Self as AsyncHandle>::Future + Send + Sync + 'static
{
    type Future: Future<Output = Handled> + Send + 'static;
}

#[cfg(feature = "tokio")]
impl<F, Fut> AsyncHandle for F
where
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    type Future = Fut;
}

/// Like [`handler`], with a mutable state for each shard, such as a connection or a cache.
///
/// `create` gets the shard's index. The state never leaves that shard's thread, so it need not be
/// `Send`. It is dropped before a stop's last commit, and replaced after a panic. If `create` fails, it
/// is retried with a backoff while the shard's messages wait.
///
/// A slow call blocks the other keys of its shard. Use [`per_shard`](super::listen::per_shard) if the
/// state has to be saved in a rebalance, or in queue-locked mode, whose shards have no thread of their
/// own.
///
/// ```
/// use keylane::{Outcome, listen};
///
/// let listener = listen::stateful(
///     |_shard| Ok(0_u64),
///     |_message, count| {
///         *count += 1;
///         Outcome::Done
///     },
/// );
/// # drop(listener);
/// ```
///
/// ```
/// use keylane::{Message, listen};
/// # struct Connection(std::rc::Rc<()>);
/// # impl Connection {
/// #     fn open() -> std::io::Result<Self> { Ok(Self(Default::default())) }
/// #     fn insert(&mut self, _: Option<&[u8]>) -> std::io::Result<()> { Ok(()) }
/// # }
///
/// fn store(message: &Message, connection: &mut Connection) -> anyhow::Result<()> {
///     Ok(connection.insert(message.payload())?)
/// }
///
/// // `Connection` is not `Send`.
/// let listener = listen::stateful(|_shard| Ok(Connection::open()?), store);
/// # drop(listener);
/// ```
pub fn stateful<S, C, F, R>(create: C, handle: F) -> Stateful
where
    S: 'static,
    C: Fn(usize) -> Result<S, BoxError> + Send + Sync + 'static,
    F: Fn(&Message, &mut S) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    let handle = std::sync::Arc::new(handle);
    Stateful(Box::new(move |shard| {
        let (mut state, handle) = (create(shard)?, std::sync::Arc::clone(&handle));
        Ok(Box::new(move |message, _| handle(message, &mut state).into_outcome()))
    }))
}

/// One shard's handler with its state.
type Local = Box<dyn FnMut(&Message, &mut Context<'_>) -> Handled>;

/// Made by [`stateful`].
pub struct Stateful(pub(crate) Box<dyn Fn(usize) -> Result<Local, BoxError> + Send + Sync>);

thread_local! {
    /// A shard's thread has one listener instance at a time.
    static LOCAL: RefCell<Option<Local>> = const { RefCell::new(None) };
}

/// Stands for the content of [`LOCAL`], because the engine's instances have to be `Send`.
struct OnThread;

impl Listener for OnThread {
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        LOCAL.with_borrow_mut(|local| {
            local.as_mut().expect("it was created on this thread")(message, context)
        })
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

impl IntoListener for Stateful {
    fn into_factory(self) -> Result<Factory, Error> {
        let listener = try_per_shard(move |shard| {
            let previous = LOCAL.replace(Some((self.0)(shard)?));
            debug_assert!(previous.is_none(), "an instance is dropped before the next is made");
            Ok(OnThread)
        });
        Ok(Factory { is_thread_bound: true, ..listener.into_factory()? })
    }
}

impl fmt::Debug for Stateful {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stateful")
    }
}
