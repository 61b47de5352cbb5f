//! The source thread: polls the source, admits messages within the budget, and commits offsets.

pub(crate) mod budget;
pub(crate) mod commit;
pub(crate) mod condition;
pub(crate) mod crashes;
mod key_watch;
pub(crate) mod listed;
pub(crate) mod numbers;
pub(crate) mod queue;
pub(crate) mod queues;
pub(crate) mod source_loop;
pub(crate) mod tracker;
pub(crate) mod turn;
mod window;
