//! The documents that contain Rust, as documentation of empty modules: `cargo test -p keylane-docs`
//! compiles each block, and runs those that are not marked `no_run`.
//!
//! `cargo xtask tidy` finds a document that is missing here.
#![forbid(unsafe_code)]

macro_rules! documents {
    ($($name:ident $path:literal)*) => {$(
        #[cfg(doctest)]
        #[doc = include_str!(concat!("../../../", $path))]
        mod $name {}
    )*};
}

documents! {
    readme "crates/keylane/README.md"
    readme_of_log "crates/keylane-log/README.md"
    failures "docs/guide/failures.md"
    from_java "docs/rocketmq/from-java.md"
    kafka_logins "docs/kafka/logins.md"
    kafka_outputs "docs/kafka/outputs.md"
    listeners "docs/guide/listeners.md"
    long_calls "docs/guide/long-calls.md"
    order "docs/guide/order.md"
    outputs "docs/guide/outputs.md"
    rocketmq_logins "docs/rocketmq/logins.md"
    service "docs/service/service.md"
    kafka "docs/guide/kafka.md"
    embedded_log "docs/reference/embedded-log.md"
    rocketmq "docs/guide/rocketmq.md"
    tenants "docs/engine/tenants.md"
}

// Only the pages use these, but a development dependency cannot be optional.
#[cfg(feature = "postgres")]
use {deadpool_postgres as _, example_bank as _, postgres as _};

#[cfg(feature = "postgres")]
documents! {
    databases "docs/guide/databases.md"
    start "docs/guide/start.md"
}
