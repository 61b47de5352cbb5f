//! Runs a [Keylane](keylane) consumer as a service: you write a handler, and this crate adds
//! decoding, settings, safe defaults, probes, metrics, an admin API, a status page and a graceful
//! stop.
//!
//! ```no_run
//! use keylane_service::{Call, Service};
//!
//! #[derive(serde::Deserialize)]
//! struct Hook {
//!     endpoint: String,
//! }
//!
//! async fn deliver(hook: Hook, call: Call<Client>) -> anyhow::Result<()> {
//!     call.state().post(&hook.endpoint).await
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     // Without a logger that shows warnings, the service is silent.
//!     env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
//!     Service::from_env("HOOKS")? // HOOKS_TOPIC, HOOKS_GROUP, HOOKS_CONFIG, …
//!         .json::<Hook>()
//!         .key_field("/endpoint")
//!         .tenant_field("/customer")
//!         .run(Client::new(), deliver)
//!         .await?; // until SIGTERM
//!     Ok(())
//! }
//! # struct Client;
//! # impl Client {
//! #     fn new() -> Self { Self }
//! #     async fn post(&self, _url: &str) -> anyhow::Result<()> { Ok(()) }
//! # }
//! ```
//!
//! Messages of one key are handled in order, and different keys in parallel. Delivery is at least
//! once, so make the handler idempotent. An error or a panic is retried while only its key waits.
//!
//! [`Service`] lists the decoders and the kinds of handlers, and [`Service::route`] gives each topic
//! a handler of its own. [`Call`] is the context that a handler receives, and [`Reply`] lists the
//! types that it may return; [`Permanent`], [`Unavailable`] and [`Throttled`] pass through `?`. A
//! route's handler with a [`KeyCall`] takes all waiting messages of one key.
//!
//! The crate logs through the `log` facade,
//! and each call has a `tracing` span named `call`. Cargo features: `kafka`, `rocketmq`, `tls`,
//! `schemas`, `opentelemetry`, and the Kafka logins `msk-iam`, `oidc` and `kerberos`.
//!
//! # Settings
//!
//! [`Settings`] come from a TOML file and the environment. With the prefix `HOOKS`, the variable
//! `HOOKS_CONFIG` names the file, and `HOOKS_KAFKA__SERVERS` overrides `kafka.servers`. Durations
//! read `"30s"`, sizes `"64MiB"`, and `false` turns an option off. An unknown name is an error.
//! Only a variable that resembles no setting is left to the program, with a warning.
//!
//! ```toml
//! topic = "hooks"
//! group = "dispatcher"
//! dead_letter_topic = "hooks-dead"  # without it, nothing is dropped
//! kafka.servers = "localhost:9092"  # or rocketmq.servers, or log.folder
//! ```
//!
//! The engine's [`Options`](keylane::Options) are settings too. Unlike the engine, a service
//! enables a call timeout, the circuit breaker, the dead-letter budget and crash isolation by
//! default. The manual's page *Settings* lists every name and default.
//!
//! # Probes
//!
//! `probes.address`, by default `0.0.0.0:9464`, serves `/health/live`, `/health/ready`, `/health`
//! and Prometheus' `/metrics`. They show no keys and no error texts.
//!
//! # Admin API
//!
//! `admin.address`, by default `127.0.0.1:9465`, serves the status page and the JSON API that the
//! `keylane` command uses. Any address other than loopback requires `admin.token`. [`Admin`] mounts
//! both listeners in your own server, and the manual's page *Control* lists the routes.
//!
//! # Rules
//!
//! A rule pauses, limits, skips or dead-letters the messages of a key or tenant. The setting
//! `rules_file` names a TOML file that keeps rules and limits across restarts.
//!
//! # The state topic
//!
//! With `state_topic`, the members of a group on Kafka or RocketMQ share their rules, limits,
//! pauses and status. The manual's page *Control* describes it, and the rules file.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod call;
mod check;
mod control;
mod defaults;
mod error;
mod field;
mod finding;
mod intake;
mod keys;
mod launch;
mod listeners;
mod memory;
#[doc(hidden)]
pub mod operator;
mod options;
#[cfg(feature = "schemas")]
#[doc(hidden)]
pub mod outbound;
mod per_route;
mod plan;
#[doc(hidden)]
pub mod problem;
#[doc(hidden)]
mod protocol;
mod rejected;
mod reply;
mod route;
mod routing;
mod rules;
mod schema;
mod server;
mod service;
mod settings;
mod source;
mod state;
mod version;

pub use admin::Admin;
pub use call::{BatchCall, Call, KeyCall};
pub use check::Check;
#[doc(hidden)]
pub use check::rehearsal;
pub use error::Error;
pub use keylane::Reply;
pub use launch::{Launch, Running};
pub use rejected::Rejected;
#[doc(hidden)]
pub use route::topic_routes;
pub use route::{Handler, Route};
#[cfg(feature = "schemas")]
pub use schema::SchemaRegistry;
pub use service::{Routes, Service};
pub use settings::Settings;

pub use keylane::{self, BatchOutcome, BoxError, Bytes, Message, Outcome, Output};
pub use keylane::{FailurePolicy, Permanent, Rate, Throttled, Unavailable};
