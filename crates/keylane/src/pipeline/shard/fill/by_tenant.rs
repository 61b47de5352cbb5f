//! Fills a shard's calls tenant by tenant, and records each tenant's usage.

use std::ops::Range;
use std::time::Instant;

use super::Fill;
use crate::control::TenantState;
use crate::pipeline::flow::tenants::{Denial, Ended, Grant, Request, Role, Success, TenantTable};
use crate::pipeline::shard::billing::Joined;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::settle::split::Batching;
use crate::pipeline::shard::tenants::{Slot, TenantQueues};
use crate::pipeline::shard::{Call, Shard};
use crate::pipeline::shared::chunk::Route;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

/// The maximum number of messages that may move from a backlog to blocked lanes while one call is
/// being filled.
pub(super) const PARKED_MAX: usize = 1_024;
/// Replaces [`PARKED_MAX`] for a circuit breaker's probe.
const PARKED_BY_PROBE_MAX: usize = 64;

/// A batch that mixes tenants starts even if it is not full, once this many tenants have been tried
/// and have contributed no message.
const MISSES_MAX: usize = 256;

impl Shard {
    pub(super) fn by_tenant(&mut self) -> (&mut TenantQueues, &TenantTable) {
        let table = self.flow.shared.tenants.as_ref();
        self.tenants.as_deref_mut().zip(table).expect("the consumer has tenants")
    }

    /// Returns whether pending messages should move to the backlogs before a call needs them.
    pub(in crate::pipeline::shard) fn reads_ahead(&self) -> bool {
        self.tenants.as_ref().is_some_and(|queues| !queues.arrival_order.applies())
    }

    /// Fills the call of a consumer with tenants.
    pub(super) fn fill_with_tenants(&mut self, fill: &mut Fill<'_>) {
        if self.reads_ahead() {
            self.sort_by_tenant(fill.now);
            self.fill_by_tenant(fill);
        } else {
            self.fill_in_arrival_order(fill);
        }
        if fill.call.is_empty() {
            // The shard is about to wait, so apply the rules to the messages that were just sorted.
            self.take_ruled();
        } else {
            self.by_tenant().0.arrival_order.start_call();
        }
    }

    /// Moves pending messages to their tenants' backlogs.
    pub(in crate::pipeline::shard) fn sort_by_tenant(&mut self, now: Instant) {
        self.sort_some_by_tenant(usize::MAX, now);
    }

    /// Moves the oldest pending messages to their tenants' backlogs. `most` limits how many.
    pub(super) fn sort_some_by_tenant(&mut self, mut most: usize, now: Instant) {
        if self.intake.pending_messages() > 0 {
            self.flow.has_arrivals = true;
        }
        while most > 0
            && let Some(mut chunk) = self.intake.pop_chunk()
        {
            while most > 0
                && let Some(mut run) = chunk.take_run()
            {
                let is_open = run.epoch.admits(now);
                let count = run.len.min(most);
                for _ in 0..count {
                    let Some(entry) = chunk.take(1).next().filter(|_| is_open) else { continue };
                    let held = self.settings.to_held(entry, &run, &chunk);
                    match held.tag.route() {
                        // Routing has failed, so the message's key is unknown. Put it in a lane,
                        // where the scan for unfinished keys looks for such messages.
                        Route::Unroutable => self.lanes.park_ready(held),
                        _ => self.by_tenant().0.push(held),
                    }
                }
                most -= count;
                run.len -= count;
                if run.len > 0 {
                    chunk.return_run(run);
                }
            }
            self.intake.put_back(chunk);
        }
    }

    /// Sorts new messages by tenant, applies the tenant table's notices, and moves every message
    /// that matches a rule to its lane. The keys of running calls must already be locked.
    pub(super) fn prepare_tenants(&mut self, now: Instant) {
        self.sort_returned();
        self.choose_order(now);
        if self.reads_ahead() {
            self.sort_by_tenant(now);
        }
        let index = self.settings.index;
        let (queues, table) = self.by_tenant();
        let notices = table.take_notices(index);
        notices.iter().for_each(|&tenant| queues.allow(tenant));
        if !notices.is_empty() {
            // Do not wait for the batch to fill: a notified tenant has already waited, and the call
            // that is reserved for it soon expires.
            self.scheduler.end_linger(now.checked_sub(self.linger()).unwrap_or(now));
        }
        self.take_ruled();
    }

    pub(super) fn take_ruled(&mut self) {
        let Self { tenants: Some(queues), lanes, .. } = self else { return };
        while let Some(held) = queues.pop_ruled(|held| lanes.is_ruled(held)) {
            lanes.park_anywhere(held);
        }
    }

    pub(super) fn sort_ready_lanes(&mut self) {
        let Self { tenants: Some(queues), lanes, .. } = self else { return };
        while let Some(at) = lanes.pop_ready(true) {
            let tenant = lanes.first_of(at).and_then(|first| first.tag.tenant());
            let resumes = lanes.first_of(at).is_some_and(Held::resumes_call);
            queues.add_ready(at, resumes, tenant.expect("a ready lane has a message"));
        }
    }

    /// Fills the call for the first tenant that is admitted and has something to call. With mixed
    /// batches, further tenants fill the rest.
    pub(super) fn fill_by_tenant(&mut self, fill: &mut Fill<'_>) {
        let size = fill.size;
        let index = self.settings.index;
        let mut crowded = Vec::new();
        let mut may_mix = false;
        while fill.call.is_empty() {
            let Some((slot, tenant, admitted)) = self.request_turn(size, fill) else {
                break;
            };
            match admitted {
                Ok(grant) => {
                    self.take_turn(slot, &tenant, grant, fill);
                    may_mix = grant.may_mix;
                    if !fill.call.is_empty() {
                        fill.call.billing.charged = grant.charged;
                        fill.call.billing.is_probe = grant.is_probe;
                    }
                }
                Err(Denial::Queued { is_crowded, .. }) => {
                    crowded.extend(is_crowded.then_some(tenant));
                    self.take_ruled();
                }
                Err(Denial::Ahead(_) | Denial::Alone) => {}
            }
        }
        let takes_batches = !self.settings.per_message && !self.settings.one_lane;
        if may_mix && takes_batches && self.by_tenant().1.mixes_batches() {
            self.mix(size.min(fill.call.batching.limit()), fill);
        }
        (fill.size, fill.tenant) = (size, None);
        // Withdraw the requests for tenants that only lacked a free worker. While this thread is
        // busy, it could not use a call reserved for those tenants. It repeats the requests after
        // its own call.
        if !fill.call.is_empty() && !self.settings.has_futures {
            let (queues, table) = self.by_tenant();
            for tenant in crowded {
                table.withdraw(&tenant, index, fill.now);
                queues.allow(tenant.id());
            }
        }
    }

    /// Adds further tenants to a batch, each at most once, until the batch reaches the given
    /// `size`.
    fn mix(&mut self, size: usize, fill: &mut Fill<'_>) {
        let Some(first) = fill.call.tenant().map(Tenant::id) else { return };
        let mut passed: Vec<TenantId> = vec![first];
        self.by_tenant().0.set_aside(first, true);
        let mut misses = 0;
        while fill.call.len() < size && misses < MISSES_MAX {
            let start = fill.call.len();
            let Some((slot, tenant, admitted)) = self.request_turn(size - start, fill) else {
                break;
            };
            match admitted {
                Ok(grant) => self.take_turn(slot, &tenant, grant, fill),
                Err(Denial::Alone) => {}
                Err(Denial::Ahead(_) | Denial::Queued { .. }) => continue,
            }
            self.by_tenant().0.set_aside(tenant.id(), true);
            passed.push(tenant.id());
            match admitted {
                Ok(Grant { charged, .. }) if fill.call.len() > start => {
                    let messages = start..fill.call.len();
                    fill.call.billing.joined.push(Joined { tenant, messages, charged });
                }
                _ => misses += 1,
            }
        }
        let queues = self.by_tenant().0;
        passed.into_iter().for_each(|tenant| queues.set_aside(tenant, false));
    }

    /// Requests admission from the tenant table for the first tenant in the shard's order. A denial
    /// updates that order.
    fn request_turn(
        &mut self,
        messages: usize,
        fill: &Fill<'_>,
    ) -> Option<(Slot, Tenant, Result<Grant, Denial>)> {
        self.sort_ready_lanes();
        let shard = self.settings.index;
        let is_outage = self.flow.is_outage();
        let joins = !fill.call.is_empty();
        let now = fill.now;
        let (slot, tenant, rival) = self.by_tenant().0.next()?;
        // The tenant's first lane cannot join this batch. That lane cannot starve: the tenant's
        // usage does not grow, so the tenant soon starts a call of its own.
        if joins && !fill.accepts(self.next_batching(slot)) {
            return Some((slot, tenant, Err(Denial::Alone)));
        }
        let (queues, table) = self.by_tenant();
        let admitted =
            table.admit(&tenant, Request { shard, messages, rival, is_outage, joins }, now);
        match admitted {
            Err(Denial::Ahead(time)) => queues.set_time(slot, time),
            Err(Denial::Queued { reason, .. }) => {
                if reason == TenantState::Failing {
                    self.rejoin_parts(slot);
                }
                self.by_tenant().0.deny(slot, reason);
            }
            Ok(_) | Err(Denial::Alone) => {}
        }
        Some((slot, tenant, admitted))
    }

    /// Returns which other messages may share a call with the tenant's first ready lane.
    fn next_batching(&self, slot: Slot) -> Batching {
        let first = self.tenants.as_ref().and_then(|queues| queues.ready_of(slot).next());
        first.map_or(Batching::Normal, |at| self.lanes.batching(at))
    }

    /// Stops splitting the tenant's failed batches. The tenant's breaker has opened, which shows
    /// that the batches failed because of an outage and not because of a bad message.
    fn rejoin_parts(&mut self, slot: Slot) {
        let Self { tenants: Some(queues), lanes, settings, .. } = self else { return };
        if !settings.per_message {
            queues.ready_of(slot).for_each(|at| lanes.rejoin(at));
        }
    }

    /// Adds an admitted tenant's messages to the call. If no message can run, the tenant's
    /// admission is refunded.
    fn take_turn(&mut self, slot: Slot, tenant: &Tenant, grant: Grant, fill: &mut Fill<'_>) {
        let start = fill.call.len();
        let index = self.settings.index;
        let is_probe = grant.is_probe || self.flow.is_outage();
        let (queues, table) = self.by_tenant();
        let lanes_first = queues.begin_turn(slot);
        let rule_changes = table.rule_changes();
        let first = queues.ready_of(slot).next();
        let lanes_first = lanes_first || first.is_some_and(|at| self.lanes.is_urgent(at));
        self.await_rules(rule_changes, fill.now);
        (fill.size, fill.tenant) = (start + grant.messages, Some(tenant.id()));
        fill.is_probe = grant.is_probe;
        let most = if is_probe { PARKED_BY_PROBE_MAX } else { PARKED_MAX };
        if self.settings.has_key_calls && self.settings.key_calls_of(tenant.name()).is_some() {
            self.fill_with_key_of(slot, lanes_first, most, fill);
        } else if !(lanes_first && self.fill_from_tenants_lanes(slot, fill)) {
            let is_complete = self.fill_from_backlog(slot, most, fill);
            if !is_complete && !lanes_first && (fill.call.is_empty() || !self.settings.one_lane) {
                self.fill_from_tenants_lanes(slot, fill);
            }
        }
        let (queues, table) = self.by_tenant();
        let used = fill.call.len() - start;
        table.refund(tenant, grant, used, fill.now);
        match used {
            0 => queues.refresh(slot),
            _ => queues.start(slot, grant),
        }
        // Only blocking listeners steal work.
        if !self.settings.has_futures {
            let (queues, table) = self.by_tenant();
            let waiting = if grant.is_behind { queues.waiting(tenant.id()) } else { 0 };
            table.laggard().report(index, waiting);
        }
    }

    // Adds messages from the tenant's ready lanes, and returns whether the call is complete.
    fn fill_from_tenants_lanes(&mut self, slot: Slot, fill: &mut Fill<'_>) -> bool {
        let mut passed = Vec::new();
        let mut complete = fill.room() == 0;
        while !complete
            && passed.len() < self.settings.batch_max
            && let Some(at) = self.by_tenant().0.pop_ready(slot)
        {
            if !self.lanes.claim(at) {
                continue;
            }
            if fill.accepts(self.lanes.batching(at)) {
                complete = self.fill_from_lane(at, fill) || fill.room() == 0;
            } else {
                passed.push(at);
            }
        }
        self.by_tenant().0.restore_ready(slot, passed);
        complete
    }

    fn fill_from_backlog(&mut self, slot: Slot, parked_max: usize, fill: &mut Fill<'_>) -> bool {
        if !fill.accepts(Batching::Normal) {
            return false;
        }
        for _ in 0..fill.room() + parked_max {
            let one_lane = self.settings.one_lane && !fill.call.is_empty();
            let joins = |held: &Held| !one_lane || fill.has_lane_of(held);
            let Some(held) = self.by_tenant().0.pop_if(slot, joins) else { return false };
            self.admit_held(held, fill);
            self.claim_key(fill.call);
            if fill.room() == 0 {
                return true;
            }
        }
        false
    }

    /// Counts a ticket, or a message that keeps running after its call was cut, as a running call
    /// of its tenant.
    pub(in crate::pipeline::shard) fn extend_turn(&mut self, tenant: Option<Tenant>, now: Instant) {
        let Some(tenant) = tenant else { return };
        let (queues, table) = self.by_tenant();
        queues.extend(&tenant);
        table.extend(&tenant, now);
    }

    /// Records the listener time of an ended call in its tenants' usage. `first` is the tenant of
    /// the call's first message.
    #[inline(never)]
    pub(in crate::pipeline::shard) fn end_turns(
        &mut self,
        first: &Tenant,
        call: &Call,
        since: Instant,
        now: Instant,
    ) {
        let took = now.saturating_duration_since(since);
        if !self.end_in_arrival_order(first, call, took, now) {
            return;
        }
        let billing = &call.billing;
        let used = |part: &Range<usize>| took.mul_f64(part.len() as f64 / call.len() as f64);
        let ended = |charged, role, part: Range<usize>| {
            let success = billing.unrecorded_success.map(|started| {
                let is_retry = call.tags[part].iter().any(|tag| tag.last_error().is_some());
                Success { started, is_retry }
            });
            Ended { charged, took, role, success }
        };
        let part = billing.first_part(call.len());
        let role = if billing.is_mixed() { Role::First(used(&part)) } else { Role::Sole };
        self.end_turn(first, ended(billing.charged, role, part), now);
        for Joined { tenant, messages, charged } in &billing.joined {
            let role = Role::Joined(used(messages));
            self.end_turn(tenant, ended(*charged, role, messages.clone()), now);
        }
    }

    pub(in crate::pipeline::shard) fn end_turn(
        &mut self,
        tenant: &Tenant,
        ended: Ended,
        now: Instant,
    ) {
        let has_futures = self.settings.has_futures;
        let (queues, table) = self.by_tenant();
        // An async task can use the capacity that its call has freed at once, without waiting for
        // the tenant table to notify it.
        queues.end(tenant, table.end(tenant, ended, now), has_futures);
    }

    /// Returns whether a notice from the tenant table is pending, or a backlog has to be checked
    /// against the rules.
    pub(in crate::pipeline::shard) fn has_tenant_updates(&self) -> bool {
        let table = self.flow.shared.tenants.as_ref();
        let both = self.tenants.as_ref().zip(table);
        both.is_some_and(|(queues, table)| {
            queues.has_unchecked() || table.has_notices(self.settings.index)
        })
    }
}
