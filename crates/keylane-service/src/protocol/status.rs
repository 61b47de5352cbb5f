//! A member's status: the response of `GET /status`, and its report in the state topic.
//!
//! Durations are in seconds. States and kinds are text, because a later release may add some.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{BlockedKey, Cause, Incident, LimitValue, RulesStatus};

/// Declares numbers that add up over the members of a group.
macro_rules! sums {
    ($name:ident { $($(#[$of:meta])* $field:ident,)* }) => {
        object! { struct $name { $($(#[$of])* $field: u64,)* } }

        impl $name {
            pub(super) fn plus(mut self, other: &Self) -> Self {
                $(self.$field = self.$field.saturating_add(other.$field);)*
                self
            }
        }
    };
}

object! {
    struct MemberStatus {
        member: Identity,
        time_ms: i64,
        health: Health,
        problems_total: u64,
        /// The part of `problems_total` that needs no person.
        #[serde(skip_serializing_if = "Option::is_none")]
        notices_total: Option<u64>,
        /// The problems by cause. A report leaves them out.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        incidents: Vec<Incident>,
        paused: bool,
        held_for: Option<f64>,
        /// Whether it has a sink.
        dead_letters: Option<bool>,
        has_tenants: Option<bool>,
        concurrency_max: Option<usize>,
        /// Of the messages that it has fetched.
        newest_timestamp_ms: Option<i64>,
        counters: Counters,
        gauges: Gauges,
        latency: Latencies,
        breaker: Breaker,
        /// As in the engine's metrics.
        crashes: Value,
        /// Those in force, and the current adaptive limit as `concurrency`.
        limits: BTreeMap<String, Option<LimitValue>>,
        hot_keys: Vec<HotKey>,
        tenants: Vec<Tenant>,
        tenants_total: u64,
        partitions: Vec<Partition>,
        blocked_by: Vec<Cause>,
        /// The first blocked keys. This and the next four are only in reports.
        #[serde(skip_serializing_if = "Option::is_none")]
        blocked: Option<Vec<BlockedKey>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        blocked_is_complete: Option<bool>,
        #[serde(skip_serializing_if = "Option::is_none")]
        dead_letters_by: Option<Vec<Letters>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        reads_whole_topics: Option<bool>,
        /// Added by the reader.
        #[serde(skip_serializing_if = "Option::is_none")]
        silent_for: Option<f64>,
        #[serde(flatten)]
        controls: RulesStatus,
    }
}

object! {
    struct Identity {
        id: String,
        host: String,
        pid: u32,
        source: Option<SourceName>,
        group: Option<String>,
        topics: Vec<String>,
        version: String,
        started_ms: i64,
    }
}

object! {
    struct SourceName {
        kind: String,
        address: String,
    }
}

object! {
    struct Health {
        live: bool,
        ready: bool,
        source: String,
        source_for: f64,
        problems: Vec<Problem>,
    }
}

object! {
    struct Problem {
        kind: String,
        /// `error` or `notice`. An older member has only errors, and leaves this out.
        #[serde(skip_serializing_if = "Option::is_none")]
        severity: Option<String>,
        queue: Option<String>,
        what: String,
        lasting: Option<f64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        cause: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<String>,
    }
}

/// The severity of a problem that needs no person.
pub(crate) const NOTICE: &str = "notice";

impl Health {
    pub(crate) fn notices(&self) -> usize {
        self.problems.iter().filter(|it| it.severity.as_deref() == Some(NOTICE)).count()
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.problems.len() > self.notices()
    }
}

sums! {
    Counters {
        pulled,
        /// Each attempt counts.
        delivered,
        succeeded,
        failed,
        skipped,
        /// A part of `skipped`.
        filtered,
        dead_lettered,
        superseded,
        postponed,
        timed_out,
        keys_missing,
        commits,
        commit_failures,
    }
}

sums! {
    Gauges {
        running,
        runnable,
        in_flight,
        in_flight_bytes,
        parked,
        spilled,
        keys_waiting,
        lag,
        unfinished,
    }
}

object! {
    struct Latencies {
        recent: Recent,
        /// This and the next two are as in the engine's metrics.
        call: Value,
        hand_off: Value,
        commit: Value,
    }
}

object! {
    /// The calls of the last `seconds`.
    struct Recent {
        seconds: f64,
        count: u64,
        p50: Option<f64>,
        p99: Option<f64>,
        max: Option<f64>,
    }
}

object! {
    struct Breaker {
        state: String,
        openings: u64,
    }
}

object! {
    struct HotKey {
        key: Option<String>,
        key_hex: Option<String>,
        busy: f64,
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<String>,
    }
}

object! {
    struct Tenant {
        tenant: Option<String>,
        tenant_hex: Option<String>,
        state: String,
        waiting: u64,
        spilled: u64,
        running: u64,
        weight: u32,
        age: f64,
        error: Option<String>,
        held_for: Option<f64>,
    }
}

object! {
    struct Partition {
        queue: String,
        committed: Option<u64>,
        watermark: Option<u64>,
        finished_above: u64,
        in_flight: u64,
        end: Option<u64>,
        lag: Option<u64>,
        unfinished: Option<u64>,
        oldest: Option<f64>,
        oldest_by_timestamp: Option<f64>,
        paused: bool,
        /// In the status of a group: its owner, or null.
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<Option<String>>,
    }
}

object! {
    /// A partition without an owner, as the broker knows it.
    struct Unowned {
        queue: String,
        committed: Option<u64>,
        end: Option<u64>,
        lag: Option<u64>,
    }
}

object! {
    /// The dead letters of one reason and tenant.
    struct Letters {
        reason: String,
        tenant: Option<String>,
        count: u64,
    }
}

/// Returns the topic and the index of a partition, by which 10 sorts after 9.
pub fn split_queue(name: &str) -> Option<(&str, u32)> {
    let (topic, index) = name.rsplit_once('/')?;
    Some((topic, index.parse().ok()?))
}
