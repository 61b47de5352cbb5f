//! What a member with a state topic adds to its admin API.
//!
//! | module | job |
//! | --- | --- |
//! | [`agent`] | the thread that applies the topic and writes to it |
//! | [`meter`] | the member's pulses, shares and holds |
//! | [`report`] | the member's status as the others read it |
//! | [`changes`] | the routes that store a change in the topic |
//! | [`overview`] | the routes that show the whole group |
//! | [`calls`] | requests between members |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::{get, post};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Inner, Problem};
use crate::state::controls::{self, ALL, GroupLimits, Wanted};
use crate::state::link::Link;
use crate::state::now_ms;
use crate::state::plan::Membership;
use crate::state::record::{Ignored, Pulse, Record};

mod agent;
mod calls;
mod changes;
mod meter;
mod overview;
mod report;

const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Group {
    membership: Membership,
    /// Locked before the controls and the view.
    enforced: Mutex<Enforced>,
    /// Probes read it, so it is never held while another lock is taken.
    shown: Mutex<Shown>,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Enforced {
    /// The number of changes to the entries, and of those in force, which an expiry lowers.
    version: Option<(u64, usize)>,
    wanted: Wanted,
    /// Counts the changes of `wanted`.
    generation: u64,
}

#[derive(Default, Clone)]
struct Shown {
    limits: GroupLimits,
    /// Of `limits.total`.
    share: Option<f64>,
    /// The entries that this member cannot apply.
    refused: Vec<String>,
    /// Why `limits.tenant` is not applied.
    uncapped: Option<String>,
}

pub(super) fn router() -> Router<Arc<Inner>> {
    Router::new()
        .route("/group", get(overview::overview))
        .route("/group/members", get(overview::members))
        .route("/group/blocked", get(overview::blocked))
        .route("/group/call", post(calls::call))
        .route("/rules/add", post(changes::add_rule))
        .route("/rules/remove", post(changes::remove_rule))
        .route("/limit", post(changes::limit))
        .route("/pause", post(changes::pause))
        .route("/resume", post(changes::resume))
        .route("/release", post(changes::release))
}

/// Starts the threads, if there is a state topic. They end when the API is dropped.
pub(super) fn start(inner: &Arc<Inner>) -> std::io::Result<()> {
    match inner.member.group {
        Some(_) => calls::serve(inner).and_then(|()| agent::start(inner)),
        None => Ok(()),
    }
}

/// For the routes and threads of this module, which exist only with a state topic.
fn of(inner: &Inner) -> &Group {
    inner.member.group.as_ref().expect("the member has a state topic")
}

impl Group {
    pub(super) fn new(membership: Membership) -> Self {
        let (enforced, shown, is_stopping) = Default::default();
        Self { membership, enforced, shown, is_stopping }
    }

    fn link(&self) -> &Arc<Link> {
        &self.membership.link
    }

    /// Puts the topic's entries in force. Returns a number that rises whenever that changes something.
    fn enforce(&self, inner: &Inner) -> u64 {
        let mut enforced = self.enforced.lock();
        let wanted = {
            let view = self.link().view();
            let entries = view.entries.in_force(now_ms());
            let version = Some((view.entries.changes(), entries.len()));
            if std::mem::replace(&mut enforced.version, version) == version {
                return enforced.generation;
            }
            Wanted::of(&entries, self.membership.settings.limits)
        };
        if wanted == enforced.wanted {
            return enforced.generation;
        }
        let consumer = &inner.consumer;
        let (rules, limits) = (wanted.rules.clone(), wanted.limits);
        let mut refused = inner.controls.lock().set_shared(consumer, rules, limits);
        refused.extend(wanted.invalid.iter().cloned());
        match (enforced.wanted.paused.contains(ALL), wanted.paused.contains(ALL)) {
            (false, true) => consumer.pause(),
            (true, false) => consumer.resume(),
            _ => {}
        }
        self.membership.gate.set_paused(wanted.paused.clone(), consumer);
        let (topic, rules) = (&self.link().location().topic, wanted.rules.len());
        log::info!("applied {topic}: {rules} rules, {} pauses", wanted.paused.len());
        refused.iter().for_each(|why| log::error!("not applied from {topic}: {why:?}"));
        {
            let mut shown = self.shown.lock();
            (shown.limits, shown.refused) = (wanted.group_limits, refused);
        }
        inner.cache.clear();
        enforced.wanted = wanted;
        enforced.generation += 1;
        enforced.generation
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let Shown { refused, uncapped, .. } = self.shown.lock().clone();
        let outage = self.link().problem().map(|error| match self.membership.gate.is_open() {
            true => format!("the last known rules and limits stay in force: {error}"),
            false => format!("this member waits for its rules: {error}"),
        });
        let refused = refused.iter().chain(&uncapped);
        let refused = refused.map(|why| format!("not applied from the state topic: {why}"));
        outage
            .into_iter()
            .chain(refused)
            .map(|what| Problem { kind: "state_topic", what })
            .collect()
    }

    /// Adds `state_topic` to a response, and says of its `rules` which are stored there.
    pub(super) fn describe(&self, response: &mut Value) {
        let Shown { limits, share, .. } = self.shown.lock().clone();
        let mut topic = controls::describe(self.link());
        topic["available"] = self.link().problem().is_none().into();
        topic["group_rate_limit"] = json!(limits.total);
        topic["group_tenant_rate_limit"] = json!(limits.tenant);
        topic["rate_share"] = share.into();
        response["state_topic"] = topic;
        let (view, now_ms) = (self.link().view(), now_ms());
        for rule in response["rules"].as_array_mut().into_iter().flatten() {
            let name = format!("rule/{}", rule["id"].as_str().unwrap_or_default());
            view.entries.get(&name, now_ms).into_iter().for_each(|it| controls::annotate(rule, it));
        }
    }

    /// In Prometheus' text format.
    pub(super) fn metrics(&self) -> String {
        let (up, ignored) =
            ("keylane_state_topic_available", "keylane_state_records_ignored_total");
        let mut text = format!(
            "# HELP {up} Whether this member reads and writes the state topic.\n\
             # TYPE {up} gauge\n{up} {}\n\
             # HELP {ignored} Records of the state topic that this member cannot use.\n\
             # TYPE {ignored} counter\n",
            u8::from(self.link().problem().is_none()),
        );
        let view = self.link().view();
        for why in [Ignored::Damaged, Ignored::Oversized, Ignored::Foreign, Ignored::Future] {
            let count = view.ignored.get(&why).unwrap_or(&0);
            text += &format!("{ignored}{{reason={}}} {count}\n", json!(why));
        }
        text
    }

    /// Keeps the last report from before the stop, because it names the keys that were blocked.
    pub(super) async fn leave<T>(&self, stop: impl Future<Output = T>) -> T {
        self.is_stopping.store(true, Ordering::SeqCst);
        let stopped = stop.await;
        let link = Arc::clone(self.link());
        if link.is_current() {
            let member = link.id().to_owned();
            let pulse = Pulse { member, time_ms: now_ms(), left: true, ..Pulse::default() };
            // Without it, the others notice after ten seconds.
            let say = move || link.store(&Record::Pulse(pulse), FAREWELL_TIMEOUT);
            _ = tokio::task::spawn_blocking(say).await;
        }
        stopped
    }
}
