//! The boundary between [keylane]'s engine and a message broker: messages, offsets, and the traits
//! that an adaptor implements.
//!
//! It has no threads, no clock and no I/O. An adaptor depends on this crate and not on the engine.
//!
//! | word | meaning |
//! | --- | --- |
//! | queue | an ordered sequence of messages, which Kafka calls a partition: [`QueueId`] |
//! | offset | the index of a message in its queue: [`Offset`] |
//! | position | the next offset to read; it passes offsets without a message: [`Position`] |
//! | watermark | the position below which everything is finished, and which is committed: [`Watermark`] |
//!
//! # A source in one screen
//!
//! One thread drives a [`Source`]. The source reports [`SourceEvent`]s in order, and the engine
//! calls its methods. None of them may block, except [`Source::poll`] (up to its timeout) and
//! [`Source::close`] (until its deadline).
//!
//! ```
//! use keylane_source::*;
//! use std::time::Duration;
//!
//! /// One queue of numbers, all there from the start; offsets are committed into a variable.
//! struct Numbers { queue: QueueId, assigned: bool, next: Option<Position>, stored: Option<Watermark>,
//!                  paused: bool, results: Vec<SourceEvent> }
//!
//! impl Source for Numbers {
//!     fn poll(&mut self, limits: FetchLimits, _wait: Duration, events: &mut Vec<SourceEvent>)
//!         -> Result<(), SourceError>
//!     {
//!         if !self.assigned {
//!             self.assigned = true;
//!             let committed = self.stored.map_or(Committed::None, Committed::at);
//!             events.push(SourceEvent::Assigned { queue: self.queue, committed });
//!         }
//!         events.append(&mut self.results);
//!         let Some(next) = self.next.filter(|_| !self.paused) else { return Ok(()) };
//!         let end = Position::new(100).unwrap();
//!         let stop = end.get().min(next.get() + limits.messages as u64);
//!         let messages = (next.get()..stop)
//!             .map(|n| Message::new(self.queue, Offset::new(n).unwrap()).with_payload(n.to_string()))
//!             .collect();
//!         let position = Position::new(stop).unwrap();
//!         self.next = Some(position);
//!         events.push(SourceEvent::Fetched(Fetch { queue: self.queue, messages, position,
//!                                                  end: EndOffset::At(end) }));
//!         Ok(())
//!     }
//!     fn seek(&mut self, _: QueueId, to: SeekTo) {
//!         self.next = Some(match to { SeekTo::Position(p) => p, _ => Position::ZERO });
//!     }
//!     fn pause(&mut self, _: QueueId) { self.paused = true }
//!     fn resume(&mut self, _: QueueId) { self.paused = false }
//!     fn commit(&mut self, commit: Commit) {
//!         self.stored = Some(commit.watermark);
//!         self.results.push(SourceEvent::CommitResult { commit, result: Ok(()) });
//!     }
//!     fn look_up_committed(&mut self, _: QueueId) {}
//!     fn settle_start(&mut self, queue: QueueId, _: SeekTo) {
//!         // All numbers were there from the start: wherever the group wants to begin, it is zero.
//!         let committed = Committed::at(*self.stored.get_or_insert(Watermark::ZERO));
//!         self.results.push(SourceEvent::LookedUp { queue, committed });
//!     }
//!     fn release(&mut self, _: QueueId) {}
//!     fn waker(&self) -> SourceWaker { SourceWaker::noop() }
//!     fn close(&mut self, _timeout: Duration, _events: &mut Vec<SourceEvent>)
//!         -> Result<(), SourceError> { Ok(()) }
//! }
//! ```
//!
//! The conformance suite in `keylane-testkit` tests every rule stated here.
//!
//! [keylane]: https://docs.rs/keylane
#![forbid(unsafe_code)]

mod dead_letter;
mod emptied;
mod error;
mod event;
mod lock;
mod message;
mod output;
mod position;
mod queue;
pub mod redrive;
mod source;
mod topic_client;

pub use dead_letter::{Ack, DeadLetter, DeadLetterReason, DeadLetterSink};
pub use emptied::Emptied;
pub use error::SourceError;
pub use event::{Committed, EndOffset, Fetch, ResetCause, SourceEvent};
pub use lock::{LockReply, LockTag, QueueLocks};
pub use message::{Headers, HeadersIter, Message, MessageParts};
pub use output::{Output, OutputCheck, Transactions};
pub use position::{Offset, Position, Watermark};
pub use queue::QueueId;
pub use source::{Commit, CommitTag, FetchLimits, SeekTo, Source, SourceStatus, SourceWaker};
pub use topic_client::{TopicClient, read_range};
