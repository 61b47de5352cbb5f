//! Runs a [Keylane](keylane) consumer as a service: you write a handler, and this crate adds decoding,
//! settings, safe defaults, probes, metrics, an admin API, a status page and a graceful stop.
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
//! Messages of one key are handled in order, and different keys in parallel. Delivery is at least once,
//! so make the handler idempotent. An error or a panic is retried while only its key waits.
//!
//! [`Service`] lists the decoders and the kinds of handlers, [`Call`] what a handler can ask for, and
//! [`Reply`] what it may return. The crate logs through the `log` facade, and each call has a `tracing`
//! span named `call`. Cargo features: `kafka`, `rocketmq`, `tls`, `schemas`, `opentelemetry`, and
//! the Kafka logins `msk-iam`, `oidc` and `kerberos`.
//!
//! # Settings
//!
//! [`Settings`] come from a TOML file and the environment. With the prefix `HOOKS`, the variable
//! `HOOKS_CONFIG` names the file, and `HOOKS_KAFKA__SERVERS` overrides `kafka.servers`. Durations read
//! `"30s"`, sizes `"64MiB"`, and `false` turns an option off. An unknown name is an error.
//! Only a variable that resembles no setting is left to the program, with a warning.
//!
//! These are the most common ones. The manual's page *Settings* lists all of them.
//!
//! | setting | default | |
//! | --- | --- | --- |
//! | `topic`, `group` | required | several topics on Kafka and RocketMQ |
//! | `dead_letter_topic` | none | without it nothing is dropped |
//! | `key_field`, `key_header` | the message's key | see [`Service::key_field`] |
//! | `tenant_field`, `tenant_header` | no tenants | see [`Service::tenant_field`] |
//! | `schema_registry.url` | none | decodes Avro, Protobuf and JSON Schema, with the feature `schemas` |
//! | `rules_file` | none | see [Rules](#rules) |
//! | `state_topic` | none | see [The state topic](#the-state-topic) |
//! | `check` | `false` | `true` or `json` runs [`Launch::check`] and exits |
//! | `log.folder` | `keylane-data` | the default source; missing topics are created |
//! | `kafka.servers`, `.properties_file`, `.properties` | | selects Kafka; a `client.properties` file, and a table of librdkafka properties |
//! | `kafka.transactional_id` | none | lets the handler return [outputs](Outcome::DoneWith), which are stored exactly once |
//! | `rocketmq.servers`, `.key` | | selects RocketMQ; the key `sharding_key_or_queue` suits a producer with a queue selector |
//! | `probes.address` | `0.0.0.0:9464` | `probes = false` turns the listener off |
//! | `admin.address` | `127.0.0.1:9465` | any other than loopback requires `admin.token` or `admin.token_file` |
//!
//! Each option of a broker's adaptor has a setting in that broker's table, usually of the same name.
//! The engine's [`Options`](keylane::Options) are settings too, such as `open_max` or
//! `failure.backoff.max`. These defaults differ from the engine's:
//!
//! | option | default |
//! | --- | --- |
//! | `call_timeout` | `"30s"` |
//! | `circuit_breaker`, `dead_letter_budget` | `true` |
//! | `isolate_crashes` | `true`; RocketMQ also needs `state_topic` or `isolate_crashes.directory`, and Event Hubs the latter |
//! | `failure.give_up_after` | `"1h"` with a dead-letter topic; otherwise retries never end |
//!
//! # Probes
//!
//! The probes listener shows no keys and no error texts. `/health/live` fails when only a restart helps,
//! `/health/ready` until the member has joined its group, and `/health` while there is any problem.
//! `/metrics` is for Prometheus.
//!
//! # Admin API
//!
//! The admin listener serves the status page at `/`, and JSON. Each member answers for its own
//! partitions; the `keylane` command operates a whole group.
//!
//! | request | parameters or body |
//! | --- | --- |
//! | `GET /status` | `cached=true` accepts a snapshot that is up to 10 s old, for polling |
//! | `GET /blocked` | `limit`, `after_queue`, `after_offset`, `key`, `key_hex`, `contains`, `queue`, `cause`, `cached` |
//! | `GET /rules`, `/health`, `/metrics` | |
//! | `POST /rules/add` | a [rule](#rules) as JSON; it replaces one with the same `id` |
//! | `POST /rules/check` | the same; it changes nothing, and returns the number of fetched messages that `matches`, and `warnings` |
//! | `POST /rules/remove` | `{"id": "flood"}` |
//! | `POST /limit` | `{"rate_limit": {"per_second": 50}}`; also `key_rate_limit`, `concurrency_limit`; `null` turns it off, and `"default"` restores the settings' |
//! | `POST /unblock` | `{"queue": "hooks/2", "offset": 17, "action": "skip"}`, with an [`Action`](keylane::Action) |
//! | `POST /pause`, `/resume` | `{"queue": "hooks/2"}`, or `{}` for the whole member |
//! | `POST /release` | `{"tenant": "shop-9"}` or `tenant_hex`, or `{}` for every [hold](Call::hold_all); it returns the number `released` |
//! | `POST /acknowledge` | `{}`; it ends the problem `state_lost` |
//! | `POST /unowned` | `{"owned": ["hooks/0"]}`; it changes nothing, and returns the other partitions as `unowned` |
//! | `POST /seek` | `{"queue": "hooks/2", "to": {"offset": 100}, "dry_run": true}`; also `{"timestamp_ms": …}`, `"earliest"`, `"latest"`; `"no_skip": true` refuses to move forward |
//!
//! The response to a change has the header `Keylane-Durable`, which says whether the change survives a
//! restart. An error has the fields `error` and `code`; the code `not_assigned` means that another
//! member owns the partition. A change must come from the same origin, with at most 256 KiB of JSON, and
//! a request may take 10 s. The listener has no TLS.
//!
//! # Rules
//!
//! The rules file holds rules and limits. Each member reads it before its first call and within a second
//! of a change. An invalid file prevents the start; later it keeps the previous rules in force and
//! raises the problem `rules_file`, as does a file that was emptied in place. The admin API writes its
//! changes to this file, if it can.
//!
//! If the file is missing at the start, the first change creates it. A member that has rules or limits
//! from an earlier file treats the new one as invalid until it includes them, or its first line is
//! deleted.
//!
//! ```toml
//! [limits]  # concurrency_limit, rate_limit, key_rate_limit; these override the settings
//! rate_limit = { per_second = 500 }
//!
//! [[rules]]
//! tenant = "acme"  # or key; tenant_hex and key_hex for a name that is shown escaped or cut
//! action = "limit"  # with rate; for a tenant also concurrency and weight
//! rate = { per_second = 5 }
//!
//! [[rules]]
//! id = "flood"  # optional
//! key = "endpoint-7"
//! topic = "hooks"  # optional; not for a limit, or the pause of a tenant
//! action = "dead_letter"  # or skip; pause has no end
//! # Exclusive. Also { timestamp_ms = 1800000000000 } or { offsets = { "hooks/2" = 150000 } }.
//! until = 2027-01-15T08:00:00Z
//! ```
//!
//! # The state topic
//!
//! With `state_topic`, the members of a group on Kafka or RocketMQ share a topic with one partition. The
//! admin API then stores rules, limits and pauses there, and they apply to every member and override the
//! rules file. `GET /group` and the status page show the whole group, and the settings
//! `group_rate_limit` and `group_tenant_rate_limit` limit it as a whole. A starting member joins its
//! group only when it has read the topic. The manual's page *The state topic* has the details.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod call;
mod check;
mod control;
mod defaults;
mod error;
mod field;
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
#[doc(hidden)]
mod protocol;
mod rejected;
mod reply;
mod rules;
mod schema;
mod server;
mod service;
mod settings;
mod source;
mod state;

pub use admin::Admin;
pub use call::{BatchCall, Call};
pub use check::Check;
#[doc(hidden)]
pub use check::rehearsal;
pub use error::Error;
pub use launch::{Launch, Running};
pub use rejected::Rejected;
pub use reply::Reply;
#[cfg(feature = "schemas")]
pub use schema::SchemaRegistry;
pub use service::Service;
pub use settings::Settings;

pub use keylane::{self, BatchOutcome, BoxError, Bytes, Message, Outcome, Output};
