//! The control plane's commands and statuses, shared by members and the `keylane` command. This
//! module does no I/O.
//!
//! The JSON forms are public API, both over HTTP and in the state topic, and members of different
//! releases exchange them. So a reader uses defaults for missing fields, and preserves unknown
//! ones.

/// Declares a JSON object that is compatible across releases: missing fields get defaults, and
/// unknown fields are preserved.
macro_rules! object {
    ($(#[$meta:meta])* struct $name:ident { $($(#[$of:meta])* $field:ident: $kind:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        pub struct $name {
            $($(#[$of])* pub $field: $kind,)*
            #[serde(flatten)]
            pub other: serde_json::Map<String, serde_json::Value>,
        }
    };
}

mod blocked;
mod command;
mod controls;
mod ends;
mod group;
mod limit;
mod paused;
mod refusal;
mod reply;
mod rule;
mod status;
mod until;
mod validate;

pub use blocked::{BlockedKey, Cause, Search};
pub use command::{Command, Note, Seek, SeekTarget, Unblock, Unblocking};
pub use controls::{
    RuleStatus, RulesFile, RulesStatus, Stamp, StoredLimit, StoredPause, TopicStatus,
};
pub use ends::{Bound, Ends};
pub(crate) use group::GroupStatus;
pub use group::{Incident, Members};
pub use limit::{GroupLimit, Limit, LimitChange, LimitValue, RateSpec};
pub use paused::Paused;
pub use refusal::Refusal;
pub use reply::{Checked, Done, Reply, SeekPlan};
pub use rule::{Action, Rule, Subject, is_stand_in};
pub(crate) use rule::{from_hex, limits as tenant_limits, to_hex};
pub(crate) use status::NOTICE;
pub use status::{
    Breaker, Counters, Gauges, Health, HotKey, Identity, Latencies, Letters, MemberStatus,
    Partition, Problem, Recent, RouteStatus, SourceName, Tenant, Unowned, split_queue,
};
pub use until::Until;
pub use validate::Abilities;
