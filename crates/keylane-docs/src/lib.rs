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
    failures "docs/failures.md"
    from_orderly_listener "docs/from-orderly-listener.md"
    kafka_login "docs/kafka-login.md"
    kafka_outputs "docs/kafka-outputs.md"
    listeners "docs/listeners.md"
    order "docs/order.md"
    rocketmq_login "docs/rocketmq-login.md"
    service "docs/service.md"
    start_kafka "docs/start-kafka.md"
    start_log "docs/start-log.md"
    start_rocketmq "docs/start-rocketmq.md"
    tenants "docs/tenants.md"
}

#[cfg(feature = "postgres")]
documents! {
    databases "docs/databases.md"
    start "docs/start.md"
}
