//! One tenant's limits and breaker, and the shards that wait for them. A state machine without
//! clock or I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::direct::Watchlist;
use super::fairness::{Fairness, Time};
use super::independent::Share;
use super::outage::{Outage, Peers};
use super::turn::{Denial, Ended, Grant, Request, Role};
use super::usage::Usage;
use super::workers::{UsageSnapshot, Workers};
use crate::config::{Limits, Rate};
use crate::control::{TenantState, TenantUsage};
use crate::pipeline::flow::breaker::Breaker;
use crate::pipeline::flow::limiter::{Limiter, Taken};
use crate::pipeline::flow::report::{Attribution, CallReport};
use crate::pipeline::flow::rules::Rules;
use crate::pipeline::shared::failure::{Exhaustion, Suspicion};
use crate::pipeline::shared::tenant::Tenant;

mod holds;
mod status;

/// How long a call is reserved for a shard that has been notified to try again. The reservation
/// expires because the shard may have no message of this tenant left.
const TURN_KEPT: Duration = Duration::from_millis(10);

/// The minimum interval between notifications to a busy tenant's shards. It applies while [only a
/// few calls](Workers::notice_threshold) could start. Between notifications, a shard whose call
/// ends uses the free worker itself.
const NOTICE_INTERVAL: Duration = Duration::from_millis(4);

/// Slows the probes of a failing tenant whose calls hang. The first value is the number of hanging
/// calls from which this applies. The second value is the minimum interval between probes.
const HUNG_PROBES: (usize, Duration) = (2, Duration::from_secs(10));

/// The listener time that is added to a tenant's usage when its call probes the consumer's open
/// breaker. This penalty makes the next probe go to another tenant.
const PROBE_PRICE: Time = Duration::from_secs(1).as_nanos();

/// How a tenant's own breaker and outage state classify one of its calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pipeline::flow) enum Standing {
    /// No conclusion: a failure may be due to the message, the tenant or the whole service.
    Unclear,
    /// Like `Unclear`, but this is the tenant's first failure since its last success.
    NewlyFailing,
    /// The call has failed, and the tenant is known to be [down](super::outage).
    Down,
    /// The tenant's breaker was open during the call, so a failure does not count as an attempt.
    Excused,
}

/// The consumer-wide state that an account needs to record a call.
pub(super) struct ConsumerContext<'a> {
    pub(super) peers: Peers<'a>,
    /// Whether the consumer's breaker was open during the call.
    pub(super) is_outage: bool,
    pub(super) give_up_after: Option<Duration>,
}

/// The flow-control state of one tenant.
#[derive(Debug)]
pub(super) struct Account {
    tenant: Tenant,
    limits: Limits,
    /// Set if the tenant is an independent topic.
    pub(super) share: Option<Share>,
    is_paused: bool,
    pub(super) usage: Usage,
    time: Time,
    /// Whether [`PROBE_PRICE`] was added to the tenant's usage for its last call. A success removes
    /// that penalty.
    has_probed: bool,
    started_at: Instant,
    /// The tenant's rate limit, hold and breaker. The breaker is created on the first failure.
    limiter: Limiter,
    outage: Option<Outage>,
    /// An upper bound on the tenant's rate. If `limits` also has a rate, the lower of the two
    /// applies.
    cap: Option<Rate>,
    /// The number of messages admitted since the last `take_usage`.
    admitted: u64,
    opened_at: Option<Instant>,
    /// The shards that were denied a call, oldest first. They are served in order, so none starves.
    queue: VecDeque<Queued>,
    /// Whether the reason for denying calls has changed, so that all queued shards must be
    /// notified. A draining shard uses that reason to decide whether to wait for the tenant.
    notifies_all: bool,
    notified_at: Instant,
    /// The deadline of this tenant's entry in the table's timers. The next two flags record whether
    /// the tenant is in the table's `crowded` and `busy` lists.
    pub(super) due: Option<Instant>,
    pub(super) is_crowded: bool,
    pub(super) is_swept: bool,
    is_listed: bool,
}

#[derive(Debug)]
struct Queued {
    shard: usize,
    /// Until when a call is reserved for the shard. `None` until the shard is notified.
    turn_ends: Option<Instant>,
}

impl Account {
    pub(super) fn new(
        tenant: &Tenant,
        rules: &Rules,
        defaults: Limits,
        batch_max: usize,
        now: Instant,
    ) -> Self {
        let mut account = Self {
            tenant: tenant.clone(),
            limits: Limits::default(),
            share: None,
            is_paused: false,
            usage: Usage::new(tenant.id()),
            time: 0,
            has_probed: false,
            started_at: now,
            limiter: Limiter::default(),
            outage: None,
            cap: None,
            admitted: 0,
            opened_at: None,
            queue: VecDeque::new(),
            notifies_all: false,
            notified_at: now,
            due: None,
            is_crowded: false,
            is_swept: false,
            is_listed: false,
        };
        account.configure(rules, defaults, batch_max, now);
        account
    }

    pub(super) fn configure(
        &mut self,
        rules: &Rules,
        defaults: Limits,
        batch_max: usize,
        now: Instant,
    ) {
        let (own, is_paused) = rules.of_tenant(self.tenant.name());
        self.notifies_all |= is_paused != self.is_paused;
        let defaults = self.share.map_or(defaults, |share| share.limits(defaults));
        (self.limits, self.is_paused) = (own.or(defaults), is_paused);
        self.usage.set_weight(self.limits.weight.unwrap_or(1));
        self.configure_rate(batch_max, now);
        if self.limiter.breaker().is_some() {
            self.limiter.set_breaker(self.limits.circuit_breaker.flatten());
        }
    }

    fn configure_rate(&mut self, batch_max: usize, now: Instant) {
        let rates = self.limits.rate.flatten().into_iter().chain(self.cap);
        let rate = rates.min_by(|a, b| a.per_second.total_cmp(&b.per_second));
        self.limiter.set_rate(rate, batch_max, now);
    }

    /// Applies the tenant's rate cap from `caps`, and returns whether it has changed.
    pub(super) fn set_cap(&mut self, caps: &super::Caps, batch_max: usize, now: Instant) -> bool {
        let cap = caps.named.get(self.tenant.name()).copied().or(caps.others);
        let has_changed = std::mem::replace(&mut self.cap, cap) != cap;
        if has_changed {
            self.configure_rate(batch_max, now);
        }
        has_changed
    }

    /// Returns the tenant's usage since the last call, or `None` if it has been idle.
    pub(super) fn take_usage(&mut self, now: Instant) -> Option<TenantUsage> {
        let admitted = std::mem::take(&mut self.admitted);
        let is_waiting = !self.queue.is_empty() && self.obstacle(now).is_none();
        let held_for = self.limiter.held_for(now);
        let usage =
            || TenantUsage { name: self.tenant.name().clone(), admitted, is_waiting, held_for };
        (admitted > 0 || is_waiting || held_for.is_some()).then(usage)
    }

    pub(super) fn admit(
        &mut self,
        Request { shard, messages, rival, is_outage, joins }: Request,
        workers: &mut Workers,
        now: Instant,
    ) -> Result<Grant, Denial> {
        if is_outage && self.outage.is_some() && workers.fairness.is_behind(self.time) {
            // Move this tenant back in the fair order, because a tenant that has not failed yet is
            // a better choice for the breaker's next probe.
            self.time = workers.fairness.front() + PROBE_PRICE;
        }
        let latest = |rival: Time| rival.max(workers.fairness.floor()) + workers.tolerance();
        if rival.is_some_and(|rival| self.rank(workers) > latest(rival)) {
            return Err(Denial::Ahead(self.rank(workers)));
        }
        self.expire(now);
        // Limit the batches that a tenant joins, so that it cannot block all workers if it hangs.
        if joins && (!self.may_mix() || self.usage.running() >= workers.unattributed_max()) {
            return Err(Denial::Alone);
        }
        let place = self.queue.iter().position(|queued| queued.shard == shard);
        let ahead = place.unwrap_or(self.queue.len());
        // Of the shards ahead in the queue, count only as many as there are idle workers. Otherwise
        // this shard could wait behind a shard that has no worker. Its own worker would then serve
        // another tenant, regardless of the tenants' weights.
        let able = ahead.min(workers.idle());
        let occupant = self.occupant();
        if ahead >= self.own_room(now) || (!joins && able >= workers.room(occupant, now)) {
            match place {
                Some(place) => self.queue[place].turn_ends = None,
                None => self.queue.push_back(Queued { shard, turn_ends: None }),
            }
            let reason = self.obstacle(now).unwrap_or(TenantState::Limited);
            return Err(Denial::Queued { reason, is_crowded: ahead < self.own_room(now) });
        }
        place.map(|place| self.queue.remove(place));
        self.usage.leave_line(&mut workers.stragglers);
        let charged = if joins {
            self.usage.join_call();
            workers.fairness.join(&mut self.time, occupant.weight)
        } else {
            self.usage.start_call();
            workers.fairness.start(&mut self.time, occupant.weight, occupant.mean)
        };
        self.time += if is_outage { PROBE_PRICE } else { 0 };
        self.has_probed = is_outage;
        let messages = self.share.map_or(messages, |share| share.call_size(messages));
        let Taken { messages, is_probe } = self.limiter.take(messages, now);
        let grant = Grant {
            messages,
            is_probe,
            charged,
            time: self.rank(workers),
            floor: workers.fairness.floor(),
            is_behind: workers.fairness.is_behind(self.time),
            may_mix: self.may_mix(),
            joins,
            has_tokens: self.limiter.rate().is_some(),
        };
        self.admitted += grant.messages as u64;
        self.started_at = now;
        Ok(grant)
    }

    /// Returns whether the tenant may share a batch. A failing or slow tenant would affect the
    /// other tenants in the batch.
    fn may_mix(&self) -> bool {
        self.is_healthy() && !self.occupant().is_resuming
    }

    fn is_healthy(&self) -> bool {
        let is_open = self.limiter.is_open();
        self.outage.is_none() && !is_open && self.usage.is_usual()
    }

    /// Updates whether the tenant is on the watchlist, which keeps its calls from bypassing the
    /// table. The tenant is listed while its next call may have to wait, or while even a quick
    /// success could change its state.
    pub(super) fn update_watchlist(&mut self, watchlist: &Watchlist) {
        let is_watched = !self.may_mix()
            || self.is_paused
            || self.limiter.rate().is_some()
            || self.limits.concurrency.flatten().is_some()
            || self.share.is_some_and(|share| share.needs_admission(self.usage.running()))
            || self.limiter.needs_successes();
        watchlist.set(self.tenant.id(), &mut self.is_listed, is_watched);
    }

    pub(super) fn set_credit(&mut self, gives_credit: bool) {
        self.limiter.set_credit(gives_credit);
    }

    pub(super) fn record_call_usage(&mut self) {
        if let Some(share) = &mut self.share {
            share.record_usage(self.usage.running(), !self.queue.is_empty());
        }
    }

    pub(super) fn leave(mut self, watchlist: &Watchlist) {
        watchlist.set(self.tenant.id(), &mut self.is_listed, false);
    }

    pub(super) fn name(&self) -> &[u8] {
        self.tenant.name()
    }

    pub(super) fn withdraw(&mut self, shard: usize) {
        self.queue.retain(|queued| queued.shard != shard);
    }

    pub(super) fn occupant(&self) -> UsageSnapshot {
        self.usage.occupant()
    }

    pub(super) fn refund(&mut self, grant: Grant, used: usize, now: Instant) {
        self.limiter.refund(
            Taken { messages: grant.messages, is_probe: grant.is_probe },
            used,
            now,
        );
        self.admitted = self.admitted.saturating_sub((grant.messages - used) as u64);
        if used == 0 {
            self.time = self.time.saturating_sub(grant.charged);
            match grant.joins {
                true => self.usage.leave_call(Duration::ZERO, false, now),
                false => self.usage.cancel_call(now),
            }
        }
    }

    pub(super) fn end(&mut self, ended: Ended, workers: &mut Workers, now: Instant) -> Time {
        let Ended { charged, took, role, .. } = ended;
        let threshold = workers.stragglers.threshold();
        let used = match role {
            Role::Sole => {
                workers.fairness.record_call(took, self.is_down());
                self.usage.end_call(took, threshold, now);
                took
            }
            Role::First(used) => {
                workers.fairness.record_call(took, self.is_down());
                self.usage.end_mixed_call(took, threshold, now);
                used
            }
            Role::Joined(used) => {
                self.usage.leave_call(took, took >= threshold, now);
                used
            }
        };
        let weight = self.occupant().weight;
        Fairness::correct(&mut self.time, weight, charged, used);
        if self.is_down() {
            workers.fairness.postpone(&mut self.time, weight, used);
        }
        self.rank(workers)
    }

    /// Returns the virtual time by which shards order this tenant. The time is rounded down, except
    /// for a tenant that is probing, failing or slow.
    fn rank(&self, workers: &Workers) -> Time {
        let is_rounded = self.is_healthy() && !self.has_probed;
        if is_rounded { workers.fairness.round(self.time) } else { self.time }
    }

    fn expire(&mut self, now: Instant) {
        self.queue.retain(|queued| queued.turn_ends.is_none_or(|at| now < at));
        self.limiter.expire(now);
    }

    fn probe_at(&self) -> Option<Instant> {
        let at = self.limiter.probe_at()?;
        let is_hung = self.usage.running() >= HUNG_PROBES.0;
        Some(if is_hung { at.max(self.started_at + HUNG_PROBES.1) } else { at })
    }

    /// Returns the state that blocks all of the tenant's calls except probes, if there is one.
    fn obstacle(&self, now: Instant) -> Option<TenantState> {
        let is_held = self.limiter.held_until(now).is_some();
        match () {
            () if self.is_paused => Some(TenantState::Paused),
            () if self.probe_at().is_some() => Some(TenantState::Failing),
            () => is_held.then_some(TenantState::Held),
        }
    }

    /// Returns how many of the tenant's calls could start now.
    fn room(&self, workers: &Workers, now: Instant) -> usize {
        self.own_room(now).min(workers.room(self.occupant(), now))
    }

    /// Returns how many calls the tenant's own limits allow, regardless of free workers.
    fn own_room(&self, now: Instant) -> usize {
        if self.is_paused || self.probe_at().is_some_and(|at| now < at) {
            return 0;
        }
        let limits = self.limits.concurrency.flatten().into_iter();
        let limit = limits.chain(self.share.map(Share::workers)).min();
        let free = limit.map(|calls| calls.saturating_sub(self.usage.running()));
        self.limiter.room(now).min(free.unwrap_or(usize::MAX))
    }

    pub(super) fn needs_settling(&self) -> bool {
        !self.queue.is_empty() || self.limiter.breaker().is_some_and(|it| !it.events.is_empty())
    }

    /// Notifies the queued shards that may now start a call. Returns when to check again.
    pub(super) fn notify_shards(
        &mut self,
        workers: &Workers,
        now: Instant,
        mut notify: impl FnMut(usize),
    ) -> Option<Instant> {
        self.expire(now);
        let notifies_all = std::mem::take(&mut self.notifies_all);
        self.queue.front()?;
        let room = if notifies_all { usize::MAX } else { self.room(workers, now) };
        let is_little = (1..workers.notice_threshold()).contains(&room);
        if is_little && self.usage.running() > 0 && room < self.own_room(now) {
            let next_at = self.notified_at + NOTICE_INTERVAL;
            if now < next_at {
                return Some(next_at);
            }
        }
        for queued in self.queue.iter_mut().take(room).filter(|it| it.turn_ends.is_none()) {
            queued.turn_ends = Some(now + TURN_KEPT);
            self.notified_at = now;
            notify(queued.shard);
        }
        let awaited = [
            self.probe_at(),
            self.limiter.probing_until(now),
            self.limiter.next_expiry(now),
            self.limiter.rate().and_then(|rate| rate.next_due(now)),
        ];
        let awaited =
            awaited.into_iter().flatten().filter(|at| room < self.queue.len() && *at > now);
        awaited.chain(self.queue.iter().filter_map(|queued| queued.turn_ends)).min()
    }

    /// Joins the line of slow tenants (stragglers), if a shard is waiting only because those
    /// tenants have used up their common share of the workers.
    pub(super) fn join_stragglers(&mut self, workers: &mut Workers, now: Instant) {
        let is_waiting = !self.queue.is_empty() && self.own_room(now) > 0;
        if is_waiting && workers.room_among_stragglers(self.occupant(), now) == 0 {
            self.usage.join_line(&mut workers.stragglers, now);
        }
    }

    /// Returns whether the queued shards are waiting for free workers, so that the end of another
    /// tenant's call may let them start.
    pub(super) fn waits_for_workers(&self, workers: &Workers, now: Instant) -> bool {
        !self.queue.is_empty() && workers.room(self.occupant(), now) < self.queue.len()
    }

    pub(super) fn record_success(&mut self, is_retry: bool, started: Instant, now: Instant) {
        self.end_outage();
        self.refute_hold(started, now);
        if let Some(breaker) = self.limiter.breaker_mut() {
            breaker.record_success(is_retry, started, now);
        }
    }

    /// Clears the tenant's outage, and removes the penalty that was added to its usage for a probe.
    /// Otherwise the tenant whose probe closes the consumer's breaker would wait behind all other
    /// tenants.
    fn end_outage(&mut self) {
        self.outage = None;
        if std::mem::take(&mut self.has_probed) {
            self.time = self.time.saturating_sub(PROBE_PRICE);
        }
    }

    fn breaker(&mut self) -> Option<&mut Breaker> {
        self.limiter.set_breaker(self.limits.circuit_breaker.flatten());
        self.limiter.breaker_mut()
    }

    /// Records a call's result, and classifies it. Returns `None` if the tenant has no breaker.
    pub(super) fn record(
        &mut self,
        report: &mut CallReport,
        surroundings: ConsumerContext<'_>,
        now: Instant,
    ) -> Option<Standing> {
        let ConsumerContext { mut peers, is_outage, give_up_after } = surroundings;
        let failure = report.error.clone().filter(|_| report.succeeded.is_empty());
        let is_first_failure = failure.is_some() && self.outage.is_none();
        if let Some(error) = &failure {
            let outage = self.outage.get_or_insert_with(|| Outage::new(now));
            outage.record_failure(error, is_outage, &mut peers, now);
        } else if !report.succeeded.is_empty() {
            self.end_outage();
            self.refute_hold(report.started, now);
        }
        let was_open = self.probe_at().is_some();
        let is_excused = self.record_in_breaker(report, is_outage, now)?;
        if was_open && self.probe_at().is_none() {
            report.ends_outage_from = self.opened_at;
        }
        let limit = give_up_after.filter(|_| is_excused && !is_outage);
        let is_abandoned = self.abandon(report, limit, &peers, now);
        Some(if is_excused && !is_abandoned {
            Standing::Excused
        } else if failure.is_some() && self.is_down() {
            Standing::Down
        } else if is_first_failure {
            Standing::NewlyFailing
        } else {
            Standing::Unclear
        })
    }

    /// Records a call in the tenant's breaker, and returns whether that breaker attributes a
    /// failure to an outage of the tenant. Failures during an outage of the whole service do not
    /// open the tenant's breaker.
    fn record_in_breaker(
        &mut self,
        report: &mut CallReport,
        is_outage: bool,
        now: Instant,
    ) -> Option<bool> {
        if self.limiter.breaker().is_none() && report.error.is_none() {
            return self.limits.circuit_breaker.flatten().map(|_| false);
        }
        let running = self.usage.running();
        let breaker = self.breaker()?;
        if report.is_inconclusive() {
            breaker.cancel_probe(now);
            return Some(false);
        }
        let is_ignored = is_outage && report.succeeded.is_empty() && !breaker.is_open();
        Some(!is_ignored && report.record_in(breaker, Attribution::Keys, running, now))
    }

    /// Marks the call's failed messages as out of retries, if all of them have waited for the
    /// `limit` duration while the tenant was down. Returns whether the messages were marked.
    fn abandon(
        &self,
        report: &mut CallReport,
        limit: Option<Duration>,
        peers: &Peers<'_>,
        now: Instant,
    ) -> bool {
        let is_due = self.outage.as_ref().zip(limit).is_some_and(|(outage, limit)| {
            let mut failed = report.failed.iter().map(|failed| &failed.observation.suspicion);
            failed.len() > 0 && failed.all(|blame| outage.has_outlasted(blame, limit, peers, now))
        });
        for observation in report.failed.iter_mut().map(|failed| &mut failed.observation) {
            observation.suspicion.is_abandoned = is_due;
            observation.suspicion.is_suspect |= is_due;
            observation.is_last_attempt |= is_due;
        }
        is_due
    }

    /// Returns whether the tenant is waiting only for free workers.
    pub(super) fn lacks_workers(&self, workers: &Workers, now: Instant) -> bool {
        workers.room_among_stragglers(self.occupant(), now) > 0
            && self.own_room(now) > 0
            && self.waits_for_workers(workers, now)
    }

    fn is_down(&self) -> bool {
        self.outage.as_ref().is_some_and(Outage::is_down)
    }

    pub(super) fn probe_at_once(&mut self, now: Instant) {
        if let Some(breaker) = self.limiter.breaker_mut() {
            breaker.cancel_probe(now);
        }
    }

    pub(super) fn judge(&mut self, blame: &Suspicion, now: Instant) -> Exhaustion {
        let latency = self.occupant().mean.unwrap_or_default();
        self.breaker().map_or(Exhaustion::Confirmed, |it| it.judge(blame, latency, now))
    }

    pub(super) fn has_opened_since(&self, since: Instant) -> bool {
        self.opened_at.is_some_and(|at| at >= since)
    }

    /// Returns the tenant's sort key for eviction, lowest first, or `None` if the account is in
    /// use.
    pub(super) fn eviction_rank(&self, now: Instant) -> Option<(bool, Instant)> {
        let is_restricted =
            self.obstacle(now).is_some() || self.limiter.rate().is_some_and(|it| !it.is_full(now));
        (self.usage.is_idle() && !self.is_swept && self.queue.is_empty())
            .then_some((is_restricted, self.started_at))
    }
}
