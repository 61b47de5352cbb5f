//! The state topic, through which the members of a group share controls, status and rate limits.
//!
//! | module | job |
//! | --- | --- |
//! | [`plan`] | reads the settings, and starts the other parts |
//! | [`record`] | the record format |
//! | [`view`] | the state built from the records: [`entries`], [`roster`] and [`history`] |
//! | [`link`] | the threads that read and write the topic |
//! | [`controls`] | converts requests to entries, and entries to rules, limits and pauses |
//! | [`pacer`], [`holds`] | a member's [`shares`] of the group's rate limits, and tenants' holds |
//! | [`slots`] | a member's part of the group's concurrent calls |
//! | [`gate`] | keeps the source closed until the state is applied, and pauses partitions |
//! | [`expiry`] | refuses to start a group whose offsets have expired |
//! | [`directory`], [`survey`] | the members' reports, and the partitions that nobody owns |
//! | [`cadence`] | how often and how much a member of a large group writes |
//! | [`letters`] | counts dead letters for the reports |
//!
//! The thread that connects these to a running consumer is in `control/agent.rs`.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use keylane::BoxError;
use keylane::source::TopicClient;

pub(crate) mod cadence;
pub(crate) mod controls;
pub(crate) mod directory;
pub(crate) mod entries;
pub(crate) mod expiry;
pub(crate) mod gate;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod letters;
pub(crate) mod link;
mod missing;

pub(crate) mod pacer;
pub(crate) mod plan;
pub(crate) mod record;
pub(crate) mod roster;
pub(crate) mod shares;
pub(crate) mod slots;
pub(crate) mod survey;
pub(crate) mod view;

/// A factory of topic clients. Each thread creates its own client, because clients need not be
/// `Send`.
pub(crate) type Clients = Arc<dyn Fn() -> Result<Box<dyn TopicClient>, BoxError> + Send + Sync>;

/// Identifies a group's state topic.
#[derive(Debug, Clone)]
pub(crate) struct Location {
    pub(crate) topic: String,
    pub(crate) group: String,
    /// `kafka` or `rocketmq`, or empty if unknown. It selects the advice in error messages.
    pub(crate) system: &'static str,
}

pub(crate) fn now_ms() -> i64 {
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

pub(crate) fn host() -> String {
    let host = std::env::var("HOSTNAME").or_else(|_| std::fs::read_to_string("/etc/hostname"));
    host.as_deref().unwrap_or_default().trim().to_owned()
}
