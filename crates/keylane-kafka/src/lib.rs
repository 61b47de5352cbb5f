//! Kafka consumer groups as a source of messages for [keylane], on librdkafka.
//!
//! | type | does |
//! | --- | --- |
//! | [`KafkaSource`] | consumes as a member of a group, with the classic protocol or KIP-848 |
//! | [`KafkaDeadLetters`] | writes dead letters to a topic |
//! | [`KafkaProducer`] | writes messages, and chooses the same partition for a key as the Java client |
//! | [`ClientProperties`] | reads a `client.properties` file |
//!
//! ```no_run
//! use keylane_kafka::KafkaSource;
//!
//! let source = KafkaSource::builder("localhost:9092", "billing")
//!     .subscribe(["orders"])
//!     .set("client.rack", "a")      // any property of librdkafka, except a few
//!     .build()?;
//! # Ok::<(), keylane_kafka::Error>(())
//! ```
//!
//! # Authentication
//!
//! [`ClientProperties`] reads the file that a provider gives you. Or pass these properties to
//! [`KafkaSourceBuilder::set`], with `security.protocol=sasl_ssl` except for mutual TLS:
//!
//! | mechanism | feature | properties |
//! | --- | --- | --- |
//! | PLAIN, SCRAM | `tls` | `sasl.mechanism` (`PLAIN`, `SCRAM-SHA-256` or `SCRAM-SHA-512`), `sasl.username`, `sasl.password` |
//! | mutual TLS | `tls` | `security.protocol=ssl`, `ssl.certificate.location`, `ssl.key.location`, `ssl.key.password` |
//! | OIDC | `oidc` | `sasl.mechanism=OAUTHBEARER`, `sasl.oauthbearer.method=oidc`, and `sasl.oauthbearer.client.id`, `.client.secret`, `.token.endpoint.url`, `.scope` |
//! | Amazon MSK with IAM | `tls`, `msk-iam` | `sasl.mechanism=AWS_MSK_IAM`; optionally `sasl.aws.region`, `.profile`, `.role.arn` |
//! | a token in a file | `tls` | `sasl.oauthbearer.token.file` |
//! | Kerberos | `kerberos` | `sasl.mechanism=GSSAPI`, and `sasl.kerberos.service.name`, `.principal`, `.keytab` |
//!
//! `ssl.ca.location` names a private CA. [`KafkaSourceBuilder::oauth_token`] takes tokens from a
//! function.
//!
//! # Memory
//!
//! Messages are copied out of librdkafka's buffers, so a message never retains a fetch response.
//! Beside the engine's budget, expect up to 112 MiB of prefetched messages, which is seven times
//! `queued.max.messages.kbytes`. If a topic's compression ratio is above 16, add 2 MiB times that
//! ratio. After an outage or a large transaction, this extra memory can be needed once for each
//! broker.
//!
//! # Features
//!
//! | feature | adds to librdkafka | `-vendored` compiles |
//! | --- | --- | --- |
//! | `tls` | TLS, SCRAM, and OAUTHBEARER with tokens of your own; needs OpenSSL's development files | OpenSSL; needs Perl |
//! | `oidc` | OAUTHBEARER with tokens from an OIDC provider; needs libcurl's too | libcurl |
//! | `msk-iam` | nothing; it signs tokens for Amazon MSK, and needs `tls` too | |
//! | `kerberos` | GSSAPI; needs those of Cyrus SASL too | Cyrus SASL and Kerberos |
//!
//! A property that needs a missing feature is rejected with the feature's name. `cmake-build`,
//! `dynamic-linking`, `external-lz4` and `zstd-pkg-config` select how librdkafka is built, and are
//! passed to the crate `rdkafka`. Features that your application enables on that crate apply too.
//!
//! [keylane]: https://docs.rs/keylane
#![deny(unsafe_code)]

mod acl;
mod config;
mod connections;
mod dead_letter;
mod error;
mod event_hubs;
#[doc(hidden)]
pub mod fuzz;
#[doc(hidden)]
pub mod inspect;
mod login;
#[expect(unsafe_code, reason = "the batched read, forwarded queues and commit results need it")]
mod native;
mod outputs;
mod producer;
mod properties;
mod signal;
mod source;
mod token;
mod topics;
mod transactions;

pub use config::KafkaSourceBuilder;
pub use dead_letter::KafkaDeadLetters;
pub use error::Error;
#[doc(hidden)]
pub use native::await_destroyed;
pub use producer::{Bulk, KafkaProducer, KafkaProducerBuilder, Record};
pub use properties::ClientProperties;
pub use source::KafkaSource;
pub use token::{OauthToken, TokenResult};
pub use topics::KafkaTopics;
