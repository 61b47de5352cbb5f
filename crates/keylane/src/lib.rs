//! Consumes messages in order per key, and different keys in parallel.
//!
//! A slow message delays only its own key, until its backlog reaches the memory or span limits.
//! An offset is committed only when every message below it is finished, so a crash loses nothing.
//!
//! ```
//! use keylane::log::{Log, Record};
//! use keylane::{Consumer, Message, listen};
//!
//! // Runs on 64 threads. Ann's changes stay in order, and Bob does not wait for them.
//! fn apply(change: &Message) -> anyhow::Result<()> {
//!     println!("{}: {}", change.key_text()?, change.payload_text()?);
//!     Ok(()) // An error is logged and retried, and only its key waits.
//! }
//!
//! fn main() -> anyhow::Result<()> {
//!     env_logger::init();
//!     let log = Log::open(std::env::temp_dir().join("keylane-hello"))?;
//!     log.ensure_topic("changes", 1)?;
//!     for (account, amount) in [("ann", "+100"), ("bob", "+50"), ("ann", "-80")] {
//!         log.producer("changes")?.send(&Record::new().with_key(account).with_payload(amount))?;
//!     }
//!     let source = log.source("changes", "billing")?;
//!     Consumer::builder(source).shards(64).stop_at_end(true).start(listen::handler(apply))?.wait()?;
//!     Ok(())
//! }
//! ```
//!
//! With the features `kafka`, `tokio` and `signals`, futures take the place of threads:
//!
//! ```no_run
//! # #[cfg(all(feature = "kafka", feature = "tokio", feature = "signals"))]
//! # mod program {
//! use keylane::kafka::KafkaSource;
//! use keylane::{Consumer, Message, listen};
//!
//! #[derive(Clone)]
//! struct Pool; // Your connection pool or client.
//!
//! async fn bill(order: Message, _pool: Pool) -> anyhow::Result<()> {
//!     println!("{order:?}"); // Your async work: one future per key at a time.
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     env_logger::init();
//!     let source = KafkaSource::builder("localhost:9092", "billing").subscribe(["orders"]).build()?;
//!     let listener = listen::async_handler(Pool, bill).open_max(32); // Your pool's size.
//!     let consumer = Consumer::builder(source).stop_on_signal(true).start(listener)?;
//!     println!("{}", consumer.stopped().await?);
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! # Where to look
//!
//! | you want to | see |
//! | --- | --- |
//! | read from Kafka, RocketMQ, or a log in a folder | the features `kafka`, `rocketmq` and `log`, each with a module of its name |
//! | turn a closure, a future or a type into a listener | [`listen`] |
//! | report the result of a message | [`Outcome`], [`BatchOutcome`], or with `?`: [`Permanent`], [`Unavailable`], [`Throttled`] |
//! | set an option | [`ConsumerBuilder`] |
//! | configure retries | [`FailurePolicy`] |
//! | protect a downstream service | [`CircuitBreaker`], [`Rate`], [`ConsumerBuilder::adaptive_concurrency`] |
//! | stop, or see what a consumer does | [`Consumer`] |
//! | write an adaptor for another broker | [`source::Source`] |
//!
//! # How it works
//!
//! ```text
//! source ─► source thread ─► N channels ─► N shards ─► your listener
//!              ▲      │ offsets                          │ done / failed
//!              │budget▼                                  ▼
//!              └─ tracker ◄──────────────────────────────┘ ─► commits
//! ```
//!
//! Every key belongs to one of N *shards*. A shard has a thread that calls your listener, with each
//! key's messages in order. Idle threads steal work from a shard that is busy with a slow call.
//!
//! # Glossary
//!
//! | word | meaning |
//! | --- | --- |
//! | [message](Message) | key, payload, queue, offset, timestamp and headers; a clone shares the bytes |
//! | [queue](QueueId) | an ordered sequence of messages: Kafka's partition, RocketMQ's MessageQueue |
//! | routing key | decides the shard: the message's key, or what [`route_by`](ConsumerBuilder::route_by) returns |
//! | shard | the keys assigned to one thread |
//! | lane | the messages of one key from one queue: what a retry blocks |
//! | [offset](Offset) | the place of a message in its queue |
//! | [position](Position) | the next offset to read |
//! | [watermark](Watermark) | the position below which everything is finished: what is committed |
//! | epoch | the reading of a queue, from its start position to the queue's reset, loss or revocation; results of an older epoch are ignored |
//! | budget | the limits on messages and bytes in flight, which cause backpressure |
//! | span | the messages between a queue's first unfinished one and its newest |
//! | [dead letter](DeadLetter) | a message that cannot be processed, sent to a [sink](DeadLetterSink) |
//!
//! # Guarantees
//!
//! - **Order**: inside a queue, a message is delivered only after every earlier message of its key
//!   is finished, skipped or dead-lettered, or together with it in one batch.
//! - **Exclusion**: two calls for one key never overlap in one consumer.
//! - **At least once**: a commit never passes an unfinished message. After a crash, some finished
//!   messages are redelivered, so make the listener idempotent.
//!
//! [`Mode`] can keep order per queue instead, or none. A panic in a listener is a failed attempt;
//! with `panic = "abort"` in your profile it ends the process.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod builder;
mod config;
mod consumer;
mod control;
mod delayed;
mod error;
mod health;
mod listener;
mod marked;
mod metrics;
mod observer;
mod outcome;
mod pipeline;
mod reply;
mod report;
#[cfg(feature = "serde")]
mod serialize;
#[cfg(feature = "signals")]
mod signals;
pub mod status;
mod sync;
mod telemetry;
mod text;
mod ticket;
mod time;

pub use builder::ConsumerBuilder;
#[cfg(feature = "serde")]
#[doc(hidden)]
pub use builder::FailureOptions;
#[cfg(feature = "serde")]
pub use builder::Options;
pub use config::{Adaptive, CircuitBreaker, CrashIsolation, DeadLetterBudget, Rate};
#[doc(hidden)]
pub use config::{Calls, IndependentTopic};
pub use config::{Effect, Limits, Rule, Subject, Tenants, Until};
pub use config::{Exhausted, FailurePolicy, Mode, NoKey, OutOfRange, Refused, StartFrom};
pub use consumer::{Consumer, Stopper};
pub use control::{Action, BlockedKey, ControlError};
#[doc(hidden)]
pub use control::{CallUsage, TenantUsage};
pub use delayed::Delayed;
pub use error::Error;
pub use health::{Health, ProblemKind};
#[doc(hidden)]
pub use listener::for_all;
pub use listener::{
    AsyncBatch, AsyncContext, Batch, BatchListener, Context, Executor, IntoListener, Listener,
    OrderlyContext, OrderlyListener, OrderlyStatus, TestCall, listen,
};
pub use marked::{Permanent, Throttled, Unavailable};
pub use metrics::{Metrics, QueueMetrics};
pub use observer::{Event, Observer};
pub use outcome::{BatchHandled, BatchOutcome, BoxError, Deferred, Handled, Outcome};
pub use pipeline::CancelReason;
pub use reply::Reply;
pub use report::{Holding, StopReport};
#[cfg(feature = "metrics")]
pub use telemetry::BUCKETS;
#[cfg(feature = "opentelemetry")]
pub use telemetry::Traces;
#[doc(hidden)]
pub use text::without_values;
pub use ticket::Ticket;

pub use bytes::Bytes;
#[cfg(feature = "kafka")]
pub use keylane_kafka as kafka;
#[cfg(feature = "log")]
pub use keylane_log as log;
#[cfg(feature = "rocketmq")]
pub use keylane_rocketmq as rocketmq;
pub use keylane_source as source;
pub use keylane_source::redrive;
pub use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Headers, Message, Offset, Output, Position,
    QueueId, SeekTo, TextError, Watermark,
};
