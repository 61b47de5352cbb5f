//! Serves a shard's tenants in order of arrival instead of in fair order.
//!
//! This mode applies while calls take almost no time, or are short and run on many workers. The
//! consumer then finishes everything that it can read ahead within seconds, and fair order would
//! cost more CPU time than the calls.
//!
//! Most calls are then *direct*: they are filled as if there were no tenants, and bypass admission
//! by the shared tenant table. A direct call is *billed* to its tenant in that table only if it
//! turns out long or unsuccessful. A *watched* tenant, such as one that is failing or has a rule,
//! gets no direct calls: its messages still go through fair queuing.
//!
//! Invariant: *a pending message joins a direct call only if no backlog has its key.*

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Fill;
use crate::pipeline::flow::tenants::Request;
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shard::{Call, Shard};
use crate::pipeline::shared::chunk::{Entry, Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::tenant::{Tenant, TenantId};
use crate::pipeline::shared::turn::FAIR_ROUND;

mod short_calls;

use self::short_calls::{ShortCalls, short_for};

/// How often the shard reports to the tenant table while its calls bypass the table. A report says
/// that calls are succeeding, and that more than one tenant is active.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a shard serves tenants in order of arrival, and the state of its direct calls.
#[derive(Debug, Default)]
pub(in crate::pipeline::shard) struct ArrivalOrder {
    applies: bool,
    /// Set while the listener's futures usually have to wait, for example on I/O. Each future then
    /// gets a call of its own.
    short_calls: Option<ShortCalls>,
    /// The sequence numbers of running calls that bypassed the tenant table, but have since been
    /// counted in their tenant's usage.
    billed: BTreeSet<u64>,
    sampled_until: Option<Instant>,
    /// The tenant of the last reported success. Cleared when a second tenant is reported in the
    /// same interval.
    only_tenant: Option<TenantId>,
}

impl ArrivalOrder {
    pub(super) fn applies(&self) -> bool {
        self.applies
    }

    /// Returns whether this running call has bypassed the tenant table, and is not yet counted in
    /// any tenant's usage.
    pub(in crate::pipeline::shard) fn is_unbilled(&self, call: &Call) -> bool {
        call.billing.is_direct && !self.billed.contains(&call.number)
    }

    pub(super) fn start_call(&mut self) {
        self.short_calls.iter_mut().for_each(ShortCalls::start_call);
    }

    /// Returns a tenant of this successful call, if its success should be reported to the table.
    fn sample(&mut self, tags: &[Tag], now: Instant) -> Option<TenantId> {
        let mut tenants = tags.iter().filter_map(Tag::tenant).map(Tenant::id);
        if self.sampled_until.is_none_or(|until| until <= now) {
            (self.sampled_until, self.only_tenant) = (Some(now + SAMPLE_INTERVAL), tenants.next());
            return self.only_tenant;
        }
        let only = self.only_tenant?;
        tenants.find(|tenant| *tenant != only).inspect(|_| self.only_tenant = None)
    }
}

impl Shard {
    /// Chooses between order of arrival and fair order. Also finds long calls that have bypassed
    /// the tenant table, and counts them in their tenants' usage.
    pub(super) fn choose_order(&mut self, now: Instant) {
        let Self { flow, tenants: Some(queues), .. } = self else { return };
        let Some(table) = &flow.shared.tenants else { return };
        let pace = self.scheduler.pace();
        let may = !flow.shared.is_limited()
            && !table.needs_fair_order()
            && !queues.has_spilled()
            && !self.settings.has_key_calls;
        let waits = self.settings.has_futures && self.settings.per_message && pace.messages() == 1;
        let ArrivalOrder { applies, short_calls, .. } = &mut queues.arrival_order;
        let mut long_from = None;
        if !(may && waits) {
            long_from = short_calls.take().map(|_| Duration::ZERO);
        } else if short_calls.is_none() {
            *short_calls = table.many_workers().and_then(|layout| ShortCalls::new(layout, now));
        }
        if let Some(calls) = short_calls
            && let Some(age) = calls.due_check(now)
        {
            let long = self.in_flight.calls().filter(|(_, since)| now >= *since + age).count();
            calls.check(long, now);
            long_from = (long > 0).then_some(age);
        }
        let is_short = |(workers, _)| pace.is_shorter_than(short_for(workers));
        let blocks = !self.settings.has_futures && self.settings.per_message;
        let is_quick = || pace.is_cheap() || (blocks && table.many_workers().is_some_and(is_short));
        *applies =
            short_calls.as_ref().map_or_else(|| may && is_quick(), ShortCalls::are_mostly_short);
        long_from.into_iter().for_each(|age| self.bill_direct_calls(age, now));
    }

    /// Counts long calls that have bypassed the tenant table in their tenants' usage. A call is
    /// long once it has run for the `age` duration. Only single-message calls are handled here. A
    /// call of several messages is first cut down to its blocking message, which is then counted.
    fn bill_direct_calls(&mut self, age: Duration, now: Instant) {
        let Some(order) = self.tenants.as_mut().map(|queues| &mut queues.arrival_order) else {
            return;
        };
        let old = self.in_flight.calls().filter(|(_, since)| now >= *since + age);
        let direct = old.filter(|(call, _)| call.billing.is_direct && call.len() == 1);
        let unbilled = direct.filter(|(call, _)| order.billed.insert(call.number));
        for tenant in unbilled.map(|(call, _)| call.tenant().cloned()).collect::<Vec<_>>() {
            self.bill(tenant, now);
        }
    }

    fn bill(&mut self, tenant: Option<Tenant>, now: Instant) {
        self.extend_turn(tenant, now);
        self.by_tenant().1.direct().leave();
    }

    /// Returns the number of pending messages, unless tenants are served in fair order or one of
    /// them has other work that could run.
    pub(crate) fn arrivals(&self) -> Option<usize> {
        let queues = self.tenants.as_ref();
        let is_in_order =
            queues.is_none_or(|queues| queues.arrival_order.applies && !queues.has_runnable());
        is_in_order.then(|| self.intake.pending_messages())
    }

    /// If the shard already runs its maximum number of short calls, returns when the shard next
    /// checks whether those calls are still short.
    pub(super) fn awaits_own_calls(&self) -> Option<Instant> {
        let calls = self.tenants.as_ref()?.arrival_order.short_calls.as_ref()?;
        let flow = &self.flow.shared;
        // The long calls of a watched, independent topic use its own workers.
        let has_own_workers =
            !flow.independent.is_empty() && !flow.tenants.as_ref()?.watchlist().is_empty();
        let exempt = if has_own_workers { calls.long_calls() } else { 0 };
        calls.full_until(self.in_flight.running().saturating_sub(exempt))
    }

    pub(super) fn fill_in_arrival_order(&mut self, fill: &mut Fill<'_>) {
        if self.by_tenant().0.has_runnable() {
            // This rate lets the backlogs shrink, and keeps retries from starving new messages.
            if self.in_flight.calls_started().is_multiple_of(FAIR_ROUND) {
                self.sort_some_by_tenant(1, fill.now);
            }
            self.fill_by_tenant(fill);
        }
        if fill.call.is_empty() {
            self.fill_directly(fill);
        }
        while fill.call.is_empty() {
            self.fill_by_tenant(fill);
            if !fill.call.is_empty() || self.intake.pending_messages() == 0 {
                return;
            }
            if !self.admit_oldest(fill) {
                self.sort_some_by_tenant(fill.size, fill.now);
            }
        }
    }

    /// Requests admission for the oldest pending message directly from the tenant table, so that
    /// the message need not pass through a backlog. Returns whether the message was taken.
    #[inline(never)]
    fn admit_oldest(&mut self, fill: &mut Fill<'_>) -> bool {
        if fill.size > 1 || self.by_tenant().0.has_backlogs() || self.flow.is_outage() {
            return false;
        }
        let oldest = self.intake.oldest_pending().filter(|tag| tag.route() != Route::Unroutable);
        let oldest = oldest.and_then(Tag::tenant).cloned();
        let Some(tenant) = oldest.filter(|tenant| !self.is_watched(tenant.id())) else {
            return false;
        };
        if self.by_tenant().0.is_denied(tenant.id()) {
            return false; // A grant would dequeue this shard at the table, and lose its notice.
        }
        let shard = self.settings.index;
        let now = fill.now;
        let request = Request { shard, messages: 1, rival: None, is_outage: false, joins: false };
        // If the request is denied, the message moves to its tenant's backlog. The request is
        // repeated from there, and the shard waits for a notification only if that second request
        // is denied too.
        let Ok(grant) = self.by_tenant().1.admit(&tenant, request, now) else { return false };
        // A rule or a failure may have arrived since the first check.
        let may_run = !self.is_watched(tenant.id());
        if may_run {
            self.fill_with_oldest(fill);
        }
        let (queues, table) = self.by_tenant();
        table.refund(&tenant, grant, fill.call.len(), now);
        if !fill.call.is_empty() {
            queues.extend(&tenant);
            fill.call.billing.charged = grant.charged;
            fill.call.billing.is_probe = grant.is_probe;
        }
        may_run
    }

    fn fill_directly(&mut self, fill: &mut Fill<'_>) {
        let (queues, table) = self.by_tenant();
        let short_calls = queues.arrival_order.short_calls.as_ref();
        let is_checked = short_calls.is_some();
        if !short_calls.is_none_or(ShortCalls::has_vacancy) || !table.direct().enter(is_checked) {
            return;
        }
        fill.checks_tenants =
            queues.has_backlogs() || !table.watchlist().is_empty() || self.has_unapplied_rules();
        self.fill(fill);
        (fill.checks_tenants, fill.tenant) = (false, None);
        match fill.call.len() {
            0 => self.by_tenant().1.direct().leave(),
            // If no periodic check runs, count a single-message call in its tenant's usage at once.
            // Such a call is never cut, so nothing else would notice if it hung.
            1 if !is_checked => self.bill(fill.call.tenant().cloned(), fill.now),
            _ => fill.call.billing.is_direct = true,
        }
    }

    /// Returns whether the tenant table has a rule change that this shard has not applied yet. Such
    /// a change may end a tenant's pause and also require its messages to be skipped. Until the
    /// shard applies the change, those messages could bypass the table and run.
    fn has_unapplied_rules(&mut self) -> bool {
        let changes = self.by_tenant().1.rule_changes();
        self.flow.view.rule_changes < changes
    }

    fn is_watched(&mut self, tenant: TenantId) -> bool {
        self.by_tenant().1.watchlist().may_have(tenant) || self.has_unapplied_rules()
    }

    /// Returns whether a ready lane may join a call that bypasses the tenant table. If not, queues
    /// the lane with its tenant for fair queuing.
    #[inline(never)]
    pub(super) fn screen_lane(&mut self, at: LaneRef, fill: &mut Fill<'_>) -> bool {
        let tenant = self.lanes.first_of(at).and_then(|first| first.tag.tenant()).cloned();
        let tenant = tenant.expect("a ready lane has a message");
        let is_watched = self.is_watched(tenant.id());
        if is_watched {
            let is_part = self.lanes.batching(at).is_part();
            self.by_tenant().0.add_ready(at, is_part, &tenant);
        }
        fill.tenant = Some(tenant.id()); // The lane's later messages may be another tenant's.
        !is_watched
    }

    /// Returns whether a pending message has to go to its tenant's backlog, instead of into a call
    /// that bypasses the tenant table.
    #[inline(never)]
    pub(super) fn needs_turn(&mut self, Entry { message, tag }: &Entry, epoch: &Epoch) -> bool {
        let is_behind = self.by_tenant().0.has_key(tag.lane_name(message, epoch), epoch.number);
        tag.route() != Route::Unroutable
            && (is_behind || tag.tenant().is_some_and(|tenant| self.is_watched(tenant.id())))
    }

    /// Records the end of a call. Returns whether the call counts in its tenant's usage. If so, the
    /// caller has to report the end of the call to the tenant table.
    pub(super) fn end_in_arrival_order(
        &mut self,
        tenant: &Tenant,
        call: &Call,
        took: Duration,
        now: Instant,
    ) -> bool {
        let (queues, table) = self.by_tenant();
        let order = &mut queues.arrival_order;
        let is_short = order.short_calls.as_mut().is_some_and(|calls| calls.end_call(took));
        if !call.billing.is_direct || order.billed.remove(&call.number) {
            return true;
        }
        // Count a single-message call in its tenant's usage if the call took long, or if it failed
        // and the tenant may no longer bypass the tenant table.
        if call.len() == 1 && (!is_short || table.watchlist().may_have(tenant.id())) {
            self.bill(Some(tenant.clone()), now);
            return true;
        }
        table.direct().leave();
        if let Some(started) = call.billing.unrecorded_success
            && let Some(tenant) = order.sample(&call.tags, now)
        {
            table.record_direct(tenant, started, now);
        }
        false
    }
}

#[cfg(test)]
mod tests;
