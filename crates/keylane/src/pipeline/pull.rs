//! The source thread: polls the source, admits messages within the budget, and commits offsets.
//!
//! | module | job |
//! | --- | --- |
//! | [`source_loop`] | one step of the thread: events, admission, routing, commits, the stop |
//! | [`queue`], [`queues`] | one queue (partition) from assignment to release; the set of queues |
//! | [`backpressure`] | how far each queue reads ahead |
//! | [`tracker`] | which messages are finished, and the low watermark |
//! | [`commit`] | what is committed, and when |
//! | [`context`], [`numbers`] | a step's context; ids and counters |
//! | [`listed`], [`condition`] | work lists; the schedule of repeated reports |
//!
//! Optional features and diagnostics:
//!
//! | module | job |
//! | --- | --- |
//! | [`crashes`] | isolates a message that kills the process |
//! | [`key_watch`] | reports keys that are missing or never repeat |

pub(crate) mod backpressure;
pub(crate) mod commit;
pub(crate) mod condition;
pub(crate) mod context;
pub(crate) mod crashes;
mod finding;
mod key_watch;
pub(crate) mod listed;
pub(crate) mod numbers;
pub(crate) mod queue;
pub(crate) mod queues;
pub(crate) mod routing_pace;
pub(crate) mod source_loop;
pub(crate) mod tracker;
