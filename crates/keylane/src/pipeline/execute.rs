//! Runs listener calls on shard threads, a thread pool or an async runtime.
//!
//! | module | job |
//! | --- | --- |
//! | [`thread`] | a shard's thread: next call, run, park |
//! | [`pool`] | queue-locked mode |
//! | [`task`] | async listeners |
//! | [`steal`] | when a shard offers work, and when a thread takes it |
//! | [`worker`] | starts one call, runs it and settles it |
//! | [`held_permit`] | how long a thread keeps flow control's permit |
//! | [`cell`], [`shards`] | a shard with its mutex and its channel; all shards |
//! | [`owner`] | whether a shard's thread is in a long call |
//! | [`idle`] | idle and searching threads; the wake-up protocol |
//! | [`parker`], [`saturation`] | parking one thread; whether a core is idle |

pub(crate) mod cell;
mod held_permit;
pub(crate) mod idle;
pub(crate) mod owner;
pub(crate) mod parker;
pub(crate) mod pool;
mod saturation;
pub(crate) mod shards;
pub(crate) mod steal;
pub(crate) mod task;
pub(crate) mod thread;
pub(crate) mod worker;
