//! Applies the state topic's rules, limits and pauses to this member.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Node, agent, calls, report};
use crate::problem::{Problem, Severity};
use crate::protocol::{RulesStatus, TopicStatus};
use crate::state::controls::{self, ALL, GroupLimits, Wanted};
use crate::state::gate::Gate;
use crate::state::link::Link;
use crate::state::now_ms;
use crate::state::plan::Membership;
use crate::state::record::{Pulse, Record};

const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

const LOST: &str = "retention has deleted the group's records from the state topic, with any rules, \
    limits and pauses; add those again, and then run `keylane acknowledge`";

pub(crate) struct Group {
    pub(super) membership: Membership,
    pub(super) gate: Arc<Gate>,
    /// Lock order: this mutex first, then the controls and the view.
    enforced: Mutex<Enforced>,
    /// Health probes take this lock, so it is never held while another lock is acquired.
    pub(super) shown: Mutex<Shown>,
    pub(super) is_stopping: AtomicBool,
}

#[derive(Default)]
struct Enforced {
    /// The state of the entries when they were last applied: their change counter, and the number
    /// of active entries. The number is needed because an expiry does not advance the counter.
    version: Option<(u64, usize)>,
    wanted: Wanted,
    /// Incremented whenever `wanted` changes.
    generation: u64,
}

#[derive(Default, Clone)]
pub(super) struct Shown {
    pub(super) limits: GroupLimits,
    /// This member's share of the group's total rate limit, in messages per second.
    pub(super) share: Option<f64>,
    /// The entries that this member cannot apply.
    refused: Vec<String>,
    is_lost: bool,
    /// Why the group's rate limit per tenant cannot be applied, if it cannot.
    pub(super) uncapped: Option<String>,
}

/// Lets the source join its consumer group: immediately without a state topic, and otherwise once
/// that topic is applied. The state topic's threads exit when the node is dropped.
pub(crate) fn join(node: &Arc<Node>) -> std::io::Result<()> {
    node.member.fetches.iter().for_each(|fetches| fetches.attach(node));
    if node.member.group.is_some() {
        return calls::serve(node).and_then(|()| agent::start(node));
    }
    node.member.call_limits.apply_alone(&node.consumer);
    node.member.gate.iter().for_each(|gate| gate.open());
    Ok(())
}

/// Returns the node's group. Only routes and threads that require a state topic may call this.
pub(super) fn of(node: &Node) -> &Group {
    node.member.group.as_ref().expect("the member has a state topic")
}

impl Group {
    pub(crate) fn new(membership: Membership, gate: Arc<Gate>) -> Self {
        let (enforced, shown, is_stopping) = Default::default();
        Self { membership, gate, enforced, shown, is_stopping }
    }

    pub(super) fn link(&self) -> &Arc<Link> {
        &self.membership.link
    }

    /// Applies the state topic's entries. Returns a generation number, which increases whenever the
    /// applied state changes.
    pub(super) fn enforce(&self, node: &Node) -> u64 {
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
        let consumer = &node.consumer;
        let (rules, limits) = (wanted.rules.clone(), wanted.limits);
        let mut refused = node.controls.lock().set_shared(consumer, rules, limits);
        refused.extend(wanted.invalid.iter().cloned());
        match (enforced.wanted.paused.contains(ALL), wanted.paused.contains(ALL)) {
            (false, true) => consumer.pause(),
            (true, false) => consumer.resume(),
            _ => {}
        }
        self.gate.set_paused(wanted.paused.clone(), consumer);
        let (topic, rules) = (&self.link().location().topic, wanted.rules.len());
        log::info!("applied {topic}: {rules} rules, {} pauses", wanted.paused.len());
        {
            let mut shown = self.shown.lock();
            (shown.limits, shown.refused) = (wanted.group_limits, refused);
            shown.is_lost = wanted.is_lost;
        }
        node.cache.clear();
        enforced.wanted = wanted;
        enforced.generation += 1;
        enforced.generation
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let Shown { refused, uncapped, is_lost, .. } = self.shown.lock().clone();
        let error =
            |subject: &str, what| Problem::new(Severity::Error, "state_topic", subject, what);
        // Read the gate first, so that the end of a normal start cannot look like an outage.
        let has_started = self.gate.is_open();
        let mut all = Vec::from_iter(self.link().problem().map(|why| match has_started {
            true => {
                error("outage", format!("the last known rules and limits stay in force: {why}"))
            }
            // Every start waits. If the wait is long, the gate passes the error to the engine's log.
            false => {
                error("start", format!("this member waits for its rules: {why}")).without_log()
            }
        }));
        let topic = &self.link().location().topic;
        for why in refused.iter().chain(&uncapped) {
            let problem = error(why, format!("not applied from the state topic: {why}"));
            all.push(problem.logged_as(format!("not applied from {topic}: {why:?}")));
        }
        if is_lost {
            all.push(Problem::new(Severity::Error, "state_lost", "", LOST.to_owned()));
        }
        all
    }

    /// Adds the state topic to `status`, and marks the rules that are stored in it.
    pub(super) fn describe(&self, status: &mut RulesStatus) {
        let Shown { limits, share, .. } = self.shown.lock().clone();
        let topic = TopicStatus {
            group_rate_limit: limits.total,
            group_tenant_rate_limit: limits.tenant,
            rate_share: share,
            ..controls::describe(self.link())
        };
        let stamps: HashMap<_, _> = topic.rules.iter().map(|it| (&it.id, &it.stamp)).collect();
        for rule in &mut status.rules {
            rule.stamp = stamps.get(&rule.id).and_then(|stamp| (*stamp).clone());
        }
        status.state_topic = Some(topic);
    }

    /// Awaits `stop`, and then announces that this member has left. A full status report is
    /// published before the stop, so that operators can still see afterwards which keys were
    /// blocked.
    pub(crate) async fn leave<T>(&self, node: &Arc<Node>, stop: impl Future<Output = T>) -> T {
        self.is_stopping.store(true, Ordering::SeqCst);
        let node = Arc::clone(node);
        let last_report = tokio::task::spawn_blocking(move || report::send_last(&node));
        _ = tokio::time::timeout(FAREWELL_TIMEOUT, last_report).await;
        let stopped = stop.await;
        let link = Arc::clone(self.link());
        if link.is_current() {
            let member = link.id().to_owned();
            let pulse = Pulse { member, time_ms: now_ms(), left: true, ..Pulse::default() };
            // Send a final pulse (heartbeat) that marks this member as having left. Otherwise the
            // other members would notice only after ten seconds.
            let say = move || link.store(&Record::Pulse(pulse), FAREWELL_TIMEOUT);
            _ = tokio::task::spawn_blocking(say).await;
        }
        stopped
    }
}
