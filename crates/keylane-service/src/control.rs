//! The control plane of one member. Commands reach it through HTTP or the state topic.
//!
//! | module | job |
//! | --- | --- |
//! | [`execute`](mod@execute) | carries out a command, with [`seek`] and [`blocked`] |
//! | [`waits`] | what a blocked key waits for |
//! | [`bound`], [`spelling`] | resolve "up to now" for a rule, and check its key or tenant |
//! | [`store`] | keeps a change in the process, the rules file or the state topic |
//! | [`status`], [`problems`], [`meters`] | the member's snapshot, its problems, and its own metrics |
//! | [`routes`] | the part of those that describes each route |
//! | [`upkeep`], [`fetches`] | watch the rules file and the source |
//! | [`group`] | applies the entries of the state topic |
//! | [`agent`] | the periodic state topic thread, with [`pulse`] and [`report`] |
//! | [`overview`], [`calls`] | the whole group's status, and commands between members |

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use keylane::{Consumer, Effect, Metrics, QueueMetrics, Rule, Subject};
use parking_lot::Mutex;

use crate::protocol::{Abilities, Refusal};
use crate::rules::{Controls, Spent};
pub(crate) use execute::{Target, execute};
pub(crate) use member::{Member, Reports};

mod agent;
mod blocked;
pub(crate) mod bound;
mod cache;
pub(crate) mod calls;
mod execute;
pub(crate) mod fetches;
pub(crate) mod group;
pub(crate) mod group_calls;
mod member;
pub(crate) mod meters;
pub(crate) mod overview;
pub(crate) mod problems;
mod pulse;
mod report;
pub(crate) mod routes;
mod seek;
mod spelling;
pub(crate) mod status;
mod store;
pub(crate) mod upkeep;
mod waits;

/// A running consumer, with the state that the control plane needs to inspect and control it.
pub(crate) struct Node {
    pub(crate) consumer: Arc<Consumer>,
    pub(crate) member: Member,
    pub(crate) controls: Mutex<Controls>,
    pub(crate) cache: cache::Cache,
    abilities: Abilities,
    /// Lock order: `controls` before `spent`.
    spent: Mutex<Spent>,
    /// Lock order: `controls` before `problems`, and `problems` before the other locks of detectors.
    problems: Mutex<problems::Reviewed>,
    has_upkeep: AtomicBool,
    window: Mutex<status::Window>,
    pauses: Mutex<store::Pauses>,
}

impl Node {
    pub(crate) fn new(consumer: Arc<Consumer>, member: Member, controls: Controls) -> Self {
        let of_tenant = Rule::new(Subject::tenant(""), Effect::Pause);
        let abilities = Abilities {
            concurrency_max: Some(consumer.concurrency_max()),
            has_tenants: Some(consumer.count_matches(&of_tenant).is_ok()),
            has_sink: member.has_sink,
            has_state_topic: Some(member.group.is_some()),
        };
        let (cache, spent, problems, has_upkeep, window, pauses) = Default::default();
        let controls = Mutex::new(controls);
        Self {
            consumer,
            member,
            controls,
            cache,
            abilities,
            spent,
            problems,
            has_upkeep,
            window,
            pauses,
        }
    }
}

/// Finds an assigned queue by name. No `QueueId` is created from the request, because that would
/// intern the name for the life of the process.
fn assigned(metrics: &Metrics, name: &str) -> Result<QueueMetrics, Refusal> {
    let found = metrics.queues.iter().find(|it| it.queue.to_string() == name).cloned();
    let text = || format!("queue {name:?} is not assigned to this member");
    found.ok_or_else(|| Refusal::new(404, "not_assigned", text()))
}

fn too_large() -> Refusal {
    Refusal::invalid("the offset is too large")
}

/// Returns the string to which one of the engine's states, kinds or keys serializes.
fn text(value: impl serde::Serialize) -> Option<String> {
    serde_json::to_value(value).and_then(serde_json::from_value).ok()
}
