//! The boundary between [keylane]'s engine and a message broker: messages, offsets, and the traits
//! that an adaptor implements.
//!
//! It has no threads and no clock, and its stable API does no I/O. An adaptor depends on this crate
//! and not on the engine.
//!
//! | word | meaning |
//! | --- | --- |
//! | queue | an ordered sequence of messages, which Kafka calls a partition: [`QueueId`] |
//! | offset | the index of a message in its queue: [`Offset`] |
//! | position | the next offset to read; it passes offsets without a message: [`Position`] |
//! | watermark | the position below which everything is finished, and which is committed: [`Watermark`] |
//!
//! # Which brokers fit
//!
//! A source needs a broker that keeps a log:
//!
//! - Each queue is ordered, and its messages have increasing integer offsets. Gaps are allowed.
//! - Reading does not remove a message, and a queue can be read again from any retained offset.
//! - Progress is one stored offset per group and queue. The adaptor may keep it outside the broker.
//! - One member of a group reads a queue at a time, and learns when it must hand it over.
//!
//! Kafka, brokers that speak its protocol, and RocketMQ's pull consumers meet these conditions. A
//! stream whose positions do not fit an [`Offset`] needs a stable mapping to offsets.
//!
//! Work queues that acknowledge and redeliver single messages do not fit: Amazon SQS, RabbitMQ's
//! classic and quorum queues, Kafka's share groups, RocketMQ's POP. They have no offset to return
//! to, and a redelivery changes the order.
//!
//! # A complete source
//!
//! One thread drives a [`Source`]. The source reports [`SourceEvent`]s in order, and the engine
//! calls its methods. None of them may block, except [`Source::prepare`], [`Source::poll`] and
//! [`Source::close`], each up to its timeout.
//!
//! ```
#![doc = include_str!("example.rs")]
//! ```
//!
//! The conformance suite in `keylane-testkit` tests every rule stated here, and runs on this
//! source.
//!
//! [keylane]: https://docs.rs/keylane
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod advice;
#[doc(hidden)]
pub mod analysis;
mod dead_letter;
#[cfg(feature = "duration")]
#[doc(hidden)]
pub mod duration;
mod emptied;
mod error;
mod event;
mod headers;
#[doc(hidden)]
pub mod hold_back;
mod info;
mod lock;
mod message;
mod order;
#[doc(hidden)]
pub mod origin;
mod output;
mod output_sink;
mod position;
mod preparation;
mod problem;
mod queue;
pub mod redrive;
mod source;
#[doc(hidden)]
pub mod states;
mod text_error;
#[cfg(feature = "text-file")]
#[doc(hidden)]
pub mod text_file;
mod topic_client;
mod trace;
#[doc(hidden)]
pub mod wrapper;

pub use dead_letter::{Ack, DeadLetter, DeadLetterReason, DeadLetterSink};
pub use emptied::Emptied;
pub use error::SourceError;
pub use event::{Committed, EndOffset, Fetch, ResetCause, SourceEvent};
pub use headers::{Headers, HeadersBuilder, HeadersIter};
pub use info::{QueueInfo, SourceInfo};
pub use lock::{LockReply, LockTag, QueueLocks};
pub use message::{Message, MessageParts};
pub use order::{DefaultOrder, Lane};
pub use output::{Output, OutputCheck, Transactions};
pub use output_sink::{OutputBatch, OutputSink, Unsent};
pub use position::{Offset, Position, Watermark};
pub use preparation::Preparation;
pub use problem::{Hazard, ProblemChange, ProblemReporter, SourceProblem};
pub use queue::QueueId;
pub use source::{
    COMMIT_LOOKBACK, Commit, CommitTag, FetchLimits, SeekTo, Source, SourceStatus, SourceWaker,
    Traffic,
};
pub use text_error::TextError;
pub use topic_client::{TopicClient, read_range};
pub use trace::{MessageTrace, MessageTracer};
