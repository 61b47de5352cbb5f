//! Starts a shard's calls under flow control: admission, probes, throttled keys and deadlines.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Instant;

use keylane_source::Message;

use super::held::Held;
use super::lane::{LaneState, Probe};
use super::{Call, Next, Shard};
use crate::outcome::TicketId;
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::admission::{Flow, View};
use crate::pipeline::shared::chunk::{LaneName, Route, Tag};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::Epoch;

/// A shard's part of flow control.
#[derive(Debug)]
pub(super) struct ShardFlow {
    pub(super) shared: Arc<Flow>,
    /// What has been applied to the lanes.
    pub(super) view: View,
    /// When the call of each open ticket started.
    pub(super) tickets: HashMap<TicketId, Instant>,
    pub(super) has_tickets: bool,
    next_probe: Probe,
    /// The call that is being filled is a probe.
    is_probing: bool,
}

impl ShardFlow {
    pub(super) fn new(shared: &Arc<Flow>) -> Box<Self> {
        Box::new(Self {
            shared: Arc::clone(shared),
            view: shared.view(),
            tickets: HashMap::new(),
            has_tickets: false,
            next_probe: Probe::Newest,
            is_probing: false,
        })
    }

    /// Hashes the routing key; in a mode without one, the message's key; without that, its lane.
    pub(super) fn key(&self, message: &Message, tag: &Tag, epoch: &Epoch) -> KeyHash {
        self.shared.hash(match (tag.lane_name(message, epoch), message.key()) {
            (LaneName::NoKeyOf(_) | LaneName::Alone(..), Some(key)) => LaneName::Key(key),
            (name, _) => name,
        })
    }

    pub(super) fn is_stale(&self) -> bool {
        self.shared.has_changed(&self.view)
    }

    /// Returns whether each message has to pass through its lane.
    pub(super) fn needs_lanes(&self) -> bool {
        self.is_probing || self.view.limits_keys
    }
}

impl Shard {
    pub(crate) fn has_flow_control(&self) -> bool {
        self.flow.is_some()
    }

    /// Applies an opening of the breaker or a new key rate to the lanes.
    pub(super) fn sync_flow(&mut self, now: Instant) {
        let Some(flow) = self.flow.as_mut().filter(|flow| flow.is_stale()) else { return };
        let before = std::mem::replace(&mut flow.view, flow.shared.view());
        if flow.view.openings != before.openings {
            flow.next_probe = Probe::Newest;
            self.front.iter_mut().for_each(Held::refund);
            self.lanes.refund();
        }
        if flow.view.key_rate_changes != before.key_rate_changes {
            self.lanes.unthrottle(now, &mut self.random);
        }
    }

    /// Starts a call if flow control admits it; `acquire` takes or renews the permit.
    pub(super) fn start_admitted(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
        acquire: impl FnOnce() -> bool,
    ) -> Next {
        let has_new_keys = self.collect_probes(now);
        let flow = self.flow.as_mut().expect("flow control is on");
        if has_new_keys {
            flow.next_probe = Probe::Newest;
        }
        let Some(admission) = flow.shared.admit(now, acquire) else {
            if has_new_keys {
                flow.shared.permits.promote(self.settings.index);
            }
            return Next::Wait(self.lanes.next_due());
        };
        flow.is_probing = admission.is_probe;
        Arc::get_mut(call).expect("the last call was settled").deadline = OnceLock::new();
        let usual = self.pace.replace_messages(admission.messages);
        let lingering_since = self.lingering_since;
        let next = self.start_call(now, call, out);
        self.pace.replace_messages(usual);
        if call.len() == admission.messages && admission.messages < usual {
            self.lingering_since = lingering_since; // The rest of the batch has lingered already.
        }
        let flow = &self.flow.as_ref().expect("flow control is on").shared;
        flow.refund(admission, call.len(), now);
        // A future's time starts with its first poll.
        if let Some(timeout) = flow.call_timeout.filter(|_| !self.settings.has_futures) {
            call.set_deadline(now + timeout);
        }
        next
    }

    /// While the breaker is open, any key may be probed, so all messages move to their lanes. Returns
    /// whether further keys are ready.
    fn collect_probes(&mut self, now: Instant) -> bool {
        let before = self.lanes.ready_lanes();
        if self.flow.as_ref().is_some_and(|flow| flow.view.is_open) {
            self.sort_front();
            self.sort_pending(usize::MAX, now);
        }
        self.lanes.ready_lanes() > before
    }

    pub(super) fn sort_front(&mut self) {
        while let Some(held) = self.front.pop_front() {
            let id = held.tag.lane(&held.message, &held.epoch);
            let lane = self.lanes.blocking(id.name.borrowed(), id.epoch).unwrap_or_else(|| {
                let lane = self.lanes.open(&id);
                self.lanes.make_ready(lane);
                lane
            });
            self.lanes.park(lane, held);
        }
    }

    /// Fills a call from lanes only, where a key can be chosen or throttled.
    #[cold]
    pub(super) fn fill_by_lane(&mut self, now: Instant, call: &mut Call, out: &mut Effects) {
        self.sort_front();
        if let Some(flow) = self.flow.as_mut().filter(|flow| flow.is_probing) {
            self.lanes.choose_probe(flow.next_probe, &mut self.random);
            flow.next_probe = flow.next_probe.next();
        }
        loop {
            self.sort_pending(self.pace.messages() - call.len(), now);
            if self.fill_from_lanes(true, now, call, out) || self.pending.is_empty() {
                return;
            }
        }
    }

    /// Takes a token of the message's key, or returns when it will have one.
    #[inline]
    pub(super) fn throttled_until(&self, held: &Held, now: Instant) -> Option<Instant> {
        let flow = self.flow.as_ref().filter(|flow| flow.view.limits_keys)?;
        let key = flow.key(&held.message, &held.tag, &held.epoch);
        flow.shared.throttle(key, held.tag.route() == Route::Spread, now)
    }

    pub(super) fn throttle(&mut self, held: Held, until: Instant, now: Instant) {
        let id = held.tag.lane(&held.message, &held.epoch);
        self.lanes.hold_until(&id, held, until, None);
        self.lanes.entry(&id).state = LaneState::Throttled { since: now, until };
    }

    /// Aborts the futures whose deadline has passed, and returns the next deadline. The caller wakes
    /// them after unlocking the shard.
    pub(crate) fn time_out_futures(
        &self,
        now: Instant,
        wakers: &mut Vec<Waker>,
    ) -> Option<Instant> {
        let calls = || self.running.iter().map(|(_, running)| &running.call);
        let late = calls().filter(|call| call.deadline().is_some_and(|deadline| deadline <= now));
        wakers.extend(late.filter_map(|call| call.abort.set()));
        calls().filter_map(|call| call.deadline()).filter(|deadline| *deadline > now).min()
    }
}
