//! Starts a shard's calls under flow control: the permission for each call (its *admission*),
//! probes, throttled keys and deadlines.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use ahash::HashMap;
use keylane_source::Message;

use super::Fill;
use crate::outcome::TicketId;
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::admission::{Flow, View};
use crate::pipeline::flow::report::Latency;
use crate::pipeline::flow::rules::{RuledRates, Rules};
use crate::pipeline::shard::lane::Probe;
use crate::pipeline::shard::{CUT_AFTER, Call, Next, Shard, ShardSettings};
use crate::pipeline::shared::chunk::{LaneName, Route, Tag};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::Epoch;

/// A shard's part of flow control.
#[derive(Debug)]
pub(in crate::pipeline::shard) struct ShardFlow {
    pub(in crate::pipeline::shard) shared: Arc<Flow>,
    pub(in crate::pipeline::shard) shard: usize,
    /// The state of flow control as last applied to the lanes.
    pub(in crate::pipeline::shard) view: View,
    /// When the call of each open ticket started.
    pub(in crate::pipeline::shard) tickets: HashMap<TicketId, Instant>,
    pub(in crate::pipeline::shard) has_tickets: bool,
    /// The latency of the successful calls that were not reported individually.
    pub(in crate::pipeline::shard) latency: Latency,
    /// Whether new messages have entered a tenant's backlog or a new lane since the last request
    /// for a permit.
    pub(super) has_arrivals: bool,
    next_probe: Probe,
    rules: Arc<Rules>,
    ruled_rates: RuledRates,
}

impl ShardFlow {
    pub(in crate::pipeline::shard) fn new(shared: &Arc<Flow>, shard: usize) -> Self {
        Self {
            shared: Arc::clone(shared),
            shard,
            view: View::default(),
            tickets: HashMap::default(),
            has_tickets: false,
            latency: Latency::default(),
            has_arrivals: false,
            next_probe: Probe::Newest,
            rules: Arc::default(),
            ruled_rates: RuledRates::default(),
        }
    }

    /// Returns the hash that identifies the message's key in flow control. It uses the routing key,
    /// or else the message's own key, or else the name of its lane.
    #[inline(always)]
    pub(in crate::pipeline::shard) fn key(
        &self,
        message: &Message,
        tag: &Tag,
        epoch: &Epoch,
    ) -> KeyHash {
        match (tag.lane_name(message, epoch), message.key()) {
            (name @ LaneName::Key(_), _) => self.shared.keys.hash(name, Some(self.shard)),
            (LaneName::NoKeyOf(_) | LaneName::Alone(..), Some(key)) => {
                self.shared.keys.hash(LaneName::Key(key), None)
            }
            (name, _) => self.shared.keys.hash(name, Some(self.shard)),
        }
    }

    #[inline]
    pub(super) fn limits_keys(&self) -> bool {
        self.view.limits_keys
    }

    pub(super) fn is_outage(&self) -> bool {
        self.view.is_open
    }

    /// Takes a token from the rate limit of the message's key. Returns `None` on success, or else
    /// the time at which a token will be available.
    #[inline]
    pub(super) fn take_key_token(
        &mut self,
        message: &Message,
        tag: &Tag,
        epoch: &Epoch,
        now: Instant,
    ) -> Option<Instant> {
        if !self.view.limits_keys {
            return None;
        }
        if let LaneName::Key(key) = tag.own_name(message, epoch)
            && let Some(until) = self.ruled_rates.take_token(key, &self.rules, now)
        {
            return until;
        }
        let takes_turns = tag.route() == Route::Spread;
        self.shared.keys.take_token(self.key(message, tag, epoch), takes_turns, now)
    }

    pub(super) fn is_stale(&self) -> bool {
        self.shared.has_changed(&self.view)
    }
}

impl Shard {
    /// Returns whether calls may start without admission: flow control is idle, and the shard has
    /// applied the end of its last limit.
    #[inline]
    pub(crate) fn is_flow_idle(&self) -> bool {
        self.flow.shared.is_idle() && !self.flow.is_stale() && !self.scheduler.rotates_keys()
    }

    /// Waits until the shard has applied the rules under which a tenant was just admitted. A rule
    /// change reaches the tenant table before it reaches the shards. A change that ends a tenant's
    /// pause may also skip its messages, and the shard must not deliver those messages before it
    /// has applied the change.
    pub(super) fn await_rules(&mut self, rule_changes: u64, now: Instant) {
        if self.flow.view.rule_changes < rule_changes {
            drop(self.flow.shared.rules()); // Held by the change until it has updated the view.
            self.sync_flow(now);
        }
    }

    /// Applies changes of flow control to the lanes: a breaker that has opened, released delays, a
    /// new rate limit per key, or new rules.
    pub(in crate::pipeline::shard) fn sync_flow(&mut self, now: Instant) {
        let flow = &mut self.flow;
        if !flow.is_stale() {
            return;
        }
        let before = std::mem::replace(&mut flow.view, flow.shared.view());
        if flow.view.openings != before.openings {
            flow.next_probe = Probe::Newest;
            self.intake.refund();
            self.lanes.refund();
        }
        if flow.view.rule_changes != before.rule_changes {
            flow.rules = flow.shared.rules();
            flow.ruled_rates.apply(&flow.rules, now);
            self.lanes.set_rules(Some(Arc::clone(&flow.rules)).filter(|rules| rules.has_rulings()));
            self.tenants
                .iter_mut()
                .for_each(|queues| queues.rules_changed(flow.rules.has_rulings()));
        }
        if flow.view.releases != before.releases {
            self.lanes.release_throttled(flow.view.releases.only_tenant_since(before.releases));
        }
        if flow.view.key_rate_changes != before.key_rate_changes {
            self.lanes.unthrottle(now, &mut self.random);
        }
    }

    /// Starts a call if flow control admits it. The `acquire` callback receives the size of the
    /// call, and takes or renews the permit.
    pub(super) fn start_admitted(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
        acquire: impl FnOnce(usize) -> bool,
    ) -> Next {
        let ready = self.lanes.ready_lanes();
        let usual = self.scheduler.pace().messages();
        if self.flow.view.is_open {
            self.sort_all(now); // Any key may be chosen as the breaker's probe.
            self.purge_lanes(now, out);
        }
        let has_new_keys = self.lanes.ready_lanes() > ready;
        let flow = &mut self.flow;
        let has_arrivals = std::mem::take(&mut flow.has_arrivals);
        let has_new_keys = has_new_keys || (has_arrivals && flow.view.is_open);
        if has_new_keys {
            flow.next_probe = Probe::Newest;
        }
        let Some(admission) = flow.shared.admit(usual, now, acquire) else {
            let ShardSettings { has_futures, per_message, parks, .. } = self.settings;
            let has_lanes = has_futures && per_message && parks && self.tenants.is_none();
            self.scheduler.set_rotates_keys(has_lanes && flow.shared.is_limited());
            if has_new_keys {
                flow.shared.permits.promote(self.settings.index);
            }
            return Next::Wait(self.lanes.next_due());
        };
        let empty = Arc::get_mut(call).expect("the last call was settled");
        empty.deadline = OnceLock::new();
        empty.tokens_until = flow.view.limits_keys.then(|| now + CUT_AFTER);
        let choose = match admission.is_probe {
            _ if self.tenants.is_some() => Self::fill_with_tenants,
            true => Self::fill_probe,
            false => Self::fill,
        };
        let next = self.start_with(admission.messages, choose, now, call, out);
        // Do not make messages wait for a full batch a second time. That applies to the rest of a
        // batch that a limit has split, and to other tenants' messages.
        let is_split = call.len() >= admission.messages && admission.messages < usual;
        if !is_split && self.tenants.as_ref().is_none_or(|tenants| !tenants.has_runnable()) {
            self.scheduler.stop_lingering();
        }
        let flow = &self.flow.shared;
        flow.refund(admission, call.len(), now);
        // A future's timeout starts with its first poll instead.
        if let Some(timeout) = flow.call_timeout.filter(|_| !self.settings.has_futures) {
            call.start_timeout(timeout, self.settings.per_message, now);
        }
        next
    }

    #[cold]
    fn fill_probe(&mut self, fill: &mut Fill<'_>) {
        self.sort_all(fill.now);
        self.lanes.choose_probe(self.flow.next_probe, &mut self.random);
        self.flow.next_probe = self.flow.next_probe.next();
        self.fill_from_lanes(true, fill);
    }
}
