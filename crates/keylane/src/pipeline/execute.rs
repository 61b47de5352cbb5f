//! Runs listener calls on shard threads, a thread pool or an async runtime.

pub(crate) mod async_task;
pub(crate) mod cell;
pub(crate) mod help;
pub(crate) mod pool;
pub(crate) mod shard_thread;
pub(crate) mod shards;
pub(crate) mod thread_state;
pub(crate) mod worker;
