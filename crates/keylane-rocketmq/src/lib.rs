//! Apache RocketMQ consumer groups, 4.9 and 5.x, as a source of messages for
//! [keylane](https://docs.rs/keylane), over the remoting protocol.
//!
//! | type | does |
//! | --- | --- |
//! | [`RocketMqSource`] | consumes as a member of a group, configured by a [`Config`] |
//! | [`RocketMqDeadLetters`] | stores dead letters in the group's `%DLQ%` topic or in another one |
//! | [`Client`] | creates topics, sends messages, reads and commits offsets |
//! | [`KeyFrom`] | chooses which property is a message's key |
//! | [`Access`] | holds credentials, the instance and TLS settings |
//! | [`Credentials`] | are temporary keys, which a function of `Access` renews |
//! | [`Unreadable`] | chooses how to handle a message whose body cannot be read |
//!
//! Pass the source to the engine, `keylane::Consumer`. It calls your function in order per key,
//! retries failures and commits offsets. The feature `rocketmq` of `keylane` re-exports this crate
//! as `keylane::rocketmq`, so a program needs only that dependency.
//!
//! ```no_run
//! use keylane::{BoxError, Consumer, Message, listen};
//! use keylane_rocketmq::{Config, RocketMqSource};
//!
//! fn bill(order: &Message) -> Result<(), BoxError> {
//!     println!("{order:?}"); // Your blocking work. An error is logged and retried.
//!     Ok(())
//! }
//!
//! fn main() -> Result<(), BoxError> {
//!     env_logger::init();
//!     let config = Config::new(["localhost:9876"], "billing")
//!         .subscribe("orders", "*")
//!         .state_topic("billing-state"); // Stores what is finished, so a deploy repeats nothing.
//!     let source = RocketMqSource::new(config)?;
//!     let consumer = Consumer::builder(source).shards(64).start(listen::handler(bill))?;
//!     println!("{}", consumer.wait()?);
//!     Ok(())
//! }
//! ```
//!
//! To poll the source without the engine, see [`keylane_source::Source`].
//!
//! # Sharing a group with Java's client
//!
//! The source locks its queues at the broker as Java's orderly consumer does, so both can share a
//! group if they have the same subscriptions and allocation strategy. A killed member keeps its
//! queues until its locks expire, by default after 60 s, or until it restarts with the same
//! [`Config::client_id`]. Brokers store one offset per queue, so a restart redelivers everything
//! from there on, unless all members have a [`Config::state_topic`].
//!
//! # Not supported
//!
//! Static topics, broadcasting, reading from slaves, and the POP and gRPC protocols of version 5.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod access;
mod allocate;
mod batch;
mod channel;
mod client;
mod config;
mod dead_letter;
mod error;
mod filter;
#[doc(hidden)]
pub mod fuzz;
mod key;
mod outgoing;
mod outputs;
#[doc(hidden)]
pub mod service;
mod source;
#[cfg(feature = "tls")]
mod tls;
mod topics;
mod trace;
mod unreadable;
mod wire;

pub use access::{Access, Credentials};
pub use allocate::Allocation;
pub use client::{Client, Durability, Receipt, Route, Sent};
pub use config::Config;
pub use dead_letter::RocketMqDeadLetters;
pub use error::Error;
pub use key::KeyFrom;
pub use outgoing::Outgoing;
#[doc(hidden)]
pub use outgoing::SendBack;
pub use source::RocketMqSource;
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use topics::RocketMqTopics;
pub use trace::TraceCounters;
pub use unreadable::Unreadable;
