//! A durable, ordered log in a folder: a source for [keylane] that needs no broker.
//!
//! A [`Log`] has topics with a fixed number of queues. Producers append records, groups consume
//! them and commit their offsets. One process opens a folder at a time; inside it, any number
//! of threads share the [`Log`].
//!
//! To consume a topic, pass [`Log::source`] to the engine, `keylane::Consumer`. It calls your
//! function in order per key, retries failures and commits offsets. The feature `log` of `keylane`
//! re-exports this crate as `keylane::log`, and the front page of [keylane] has a complete program.
//!
//! ```
//! use keylane_log::{Log, Record};
//!
//! let folder = tempfile::tempdir()?;
//! let log = Log::open(folder.path())?;
//! log.create_topic("orders", 4)?;
//!
//! let producer = log.producer("orders")?;
//! let mut batch = producer.batch();
//! for n in 0..1000 {
//!     batch.push(&Record::new().with_key(&format!("account-{}", n % 10)).with_payload("+5"))?;
//! }
//! producer.append(&mut batch)?; // acknowledged: all of them, or an error and none
//!
//! let source = log.source("orders", "billing")?;
//! // With the crate `keylane`, and your function `apply`:
//! // Consumer::builder(source).start(listen::handler(apply))?.wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`LogDeadLetters`] writes dead letters to a topic. [`admin`] checks, repairs and upgrades a log.
//! With the Cargo feature `upgrade`, [`Log::open`] migrates a log of format 1. To poll a source
//! without the engine, see [`keylane_source::Source`].
//!
//! # Guarantees
//!
//! - **Acknowledged records and commits survive `kill -9` and a power failure**, because they are
//!   synced first. The other [`Fsync`] policies give up the second guarantee for speed.
//! - **A new log is private**: on Unix, only its owner can access it.
//! - **A batch is atomic**, across all of its queues.
//! - **Offsets are never reused.** After a power failure that may have lost records, each queue
//!   continues after a gap of 2^32 offsets. Only damage causes other gaps. Offsets start at 0.
//! - **It recovers from I/O errors.** While the disk is full or failing, appends and commits return
//!   errors and nothing acknowledged is lost. [`Log::health`] reports the state.
//! - **Damage affects only the damaged records.** It is always reported as an error,
//!   [`Error::is_damaged`], and never appears as an empty topic or wrong bytes. A consumer stops at
//!   unreadable records, and its other queues continue. [`Log::check`] lists such records, and
//!   [`Log::skip_damage`] skips them.
//!
//! The log cannot detect that its whole folder was restored from a backup, and then reuses the
//! later offsets.
//!
//! Reads are zero-copy: a message is a slice of the block in memory that was read, and keeps that
//! block alive (16 KiB to about 256 KiB, or one large record).
//! [`Message::detach`](keylane_source::Message::detach) copies the message out.
//!
//! # Limits
//!
//! A record has at most 64 MiB, a batch 256 MiB, a topic 65,536 queues. A group has one live
//! consumer per topic.
//!
//! [keylane]: https://docs.rs/keylane
#![forbid(unsafe_code)]

// Opening a log, and its handle.
mod boot;
mod lock;
mod log;
mod open;
mod options;
mod outputs;
mod shared;

// Producing and consuming records.
mod block;
mod dead_letter;
mod inbox;
mod partition;
mod producer;
mod reader;
mod record;
mod source;
mod topic;
mod topic_client;

// On-disk storage.
mod disk;
mod format;
mod state;
mod store;
#[cfg(feature = "upgrade")]
mod upgrade;

// Administration, background work and errors.
pub mod admin;
mod background;
mod error;
mod groups;
mod inspect;
mod report;
mod retention;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use block::{fuzz_block, fuzz_records};
pub use dead_letter::LogDeadLetters;
pub use error::Error;
pub use inspect::{Damage, GroupInfo, GroupQueueInfo, Health, PowerLoss, QueueInfo, TopicInfo};
pub use log::Log;
pub use options::{Fsync, Options, Retention};
pub use producer::{Appended, Batch, Producer};
pub use record::Record;
pub use retention::Trimmed;
pub use source::{LogSource, LogTopicsSource};
#[doc(hidden)]
pub use store::fuzz::{fuzz_frames, fuzz_index};
