//! Schedules the queues' pulls, and delivers the fetched messages to the engine.
//!
//! A *pull* is RocketMQ's fetch request. A queue has either one *ordinary* pull in flight, or
//! several pipelined pulls, which form its *window*.
//!
//! | module | job |
//! | --- | --- |
//! | [`reader`] | one queue's position, buffer and next pull |
//! | [`window`] | several pulls of one queue's backlog in flight |
//! | [`budget`] | limits the pulls in flight at each broker |
//! | [`pull`] | the requests that make up one pull |
//! | [`connection`] | chooses the connection of a pull |
//! | [`decode`] | decodes a response, on the thread that read it |
//! | [`reset_checks`] | detects an offset reset on an idle or paused queue |
//! | [`sentinels`] | chooses the idle queues that check often |
//! | [`witness`], [`verification`] | detect that a queue has reused its offsets |
//! | [`stalls`] | detects a lagging queue that delivers nothing |
//! | [`first_offsets`], [`end_offsets`] | keep the bounds of each queue current |

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{FetchLimits, Position, ProblemReporter, QueueId, SourceEvent};

use super::Member;
use super::group::subscriptions::Subscriptions;
use super::queue::{Generation, Next};
use super::status::Cause;
use crate::wire::body::SubscriptionData;
use crate::wire::code::response;
use crate::{Config, Error};
use budget::{Budget, Line, Permit, Transfer};
use decode::{Decoder, Pulled};
use first_offsets::FirstOffsets;
use sentinels::Sentinels;
use stalls::{Lagging, Stalls};
use window::WindowPull;
use witness::Witnesses;

pub(super) mod budget;
mod connection;
pub(crate) mod decode;
mod end_offsets;
mod first_offsets;
mod pull;
pub(super) mod reader;
pub(super) mod reset_checks;
mod sentinels;
mod stalls;
mod verification;
pub(super) mod window;
pub(crate) mod witness;

/// The fetch state that all queues share.
pub(super) struct Fetcher {
    /// The decoder of each subscribed topic.
    decoders: HashMap<String, Arc<Decoder>>,
    /// The limits of the engine's latest poll.
    limits: FetchLimits,
    /// Queues that may have something to deliver.
    ready: VecDeque<QueueId>,
    /// Queues that may need a pull.
    to_pull: Vec<QueueId>,
    /// The budget of each broker, by name.
    budgets: HashMap<Option<&'static str>, Budget>,
    call_timeout: Duration,
    /// The number of pulls in flight that hold a permit, across all brokers.
    backlog_pulls: usize,
    sentinels: Sentinels,
    stalls: Stalls,
    first_offsets: FirstOffsets,
    pub(super) witnesses: Witnesses,
    ends_due: Instant,
}

impl Fetcher {
    pub(super) fn new(
        config: &Config,
        subscriptions: &Subscriptions,
        problems: &ProblemReporter,
        now: Instant,
    ) -> Self {
        Self {
            decoders: subscriptions.iter().map(|data| decoder(config, data, problems)).collect(),
            limits: FetchLimits::new(config.pull_messages, config.pull_bytes),
            ready: VecDeque::new(),
            to_pull: Vec::new(),
            budgets: HashMap::new(),
            call_timeout: config.call_timeout,
            backlog_pulls: 0,
            sentinels: Sentinels::default(),
            stalls: Stalls::default(),
            first_offsets: FirstOffsets::default(),
            witnesses: Witnesses::default(),
            ends_due: now + end_offsets::POLL_EVERY,
        }
    }

    pub(super) fn set_limits(&mut self, limits: FetchLimits) {
        self.limits = limits;
    }

    fn budget(&mut self, queue: QueueId) -> &mut Budget {
        self.budgets.entry(queue.broker()).or_insert_with(|| Budget::new(self.call_timeout))
    }

    /// Returns whether the link to the queue's broker has recently been slow.
    fn is_slow(&self, queue: QueueId, now: Instant) -> bool {
        self.budgets.get(&queue.broker()).is_some_and(|budget| budget.is_slow(now))
    }

    /// Returns the problem while a lagging queue delivers nothing without an error of its own.
    pub(super) fn stall(&self) -> Option<&str> {
        self.stalls.problem()
    }

    pub(super) fn first_offset(&self, queue: QueueId) -> Option<Position> {
        self.first_offsets.get(queue)
    }

    pub(super) fn next_due(&self) -> Instant {
        self.ends_due
    }
}

impl Member {
    /// Delivers the pending events, and at most one fetch per ready queue. Further messages wait
    /// for the next poll.
    pub(crate) fn deliver(&mut self, events: &mut Vec<SourceEvent>) {
        events.extend(self.events.drain(..));
        for _ in 0..self.fetcher.ready.len() {
            let Some(id) = self.fetcher.ready.pop_front() else { break };
            let Some(queue) = self.queues.get_mut(&id) else { continue };
            queue.is_in_ready_list = false;
            events.extend(queue.next_event(self.fetcher.limits));
            self.schedule(id);
        }
    }

    pub(crate) fn send_pulls(&mut self, now: Instant) {
        if self.closing {
            return;
        }
        for id in std::mem::take(&mut self.fetcher.to_pull) {
            self.request_pull(id, now);
            self.check(id, now);
        }
        // After a queue has had its turn, check again what it needs: it may need a further pull, or
        // a different kind of pull.
        while let Some((id, line)) =
            self.fetcher.budgets.values_mut().find_map(Budget::next_in_line)
        {
            self.send_backlog_pull(id, line, now);
            self.request_pull(id, now);
        }
    }

    /// Puts the queue in line for its broker's budget, or sends a long poll.
    fn request_pull(&mut self, id: QueueId, now: Instant) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        // On a fast link, heavy live traffic waits for the budget no more than long polls do. A
        // proxy needs a connection per pull, which only the budget limits.
        if queue.wants_backlog_pull(now)
            && !queue.has_backlog()
            && !self.fetcher.is_slow(id, now)
            && self.group.master_of(id).is_some_and(|address| !self.group.is_proxy(address))
            && let Some(plan) = queue.plan_pull(now)
        {
            self.fetcher.backlog_pulls += 1;
            self.send_pull(id, plan, Some(Permit::FREE), now);
        } else if queue.wants_backlog_pull(now) || queue.wants_window_pull(self.fetcher.limits, now)
        {
            self.fetcher.budget(id).request(id, queue.line());
        } else if let Some(plan) = queue.plan_pull(now) {
            self.send_pull(id, plan, None, now);
        }
    }

    /// Sends the pull that the queue needs at its turn, unless it no longer needs one.
    fn send_backlog_pull(&mut self, id: QueueId, line: Line, now: Instant) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let is_ordinary_due = queue.wants_backlog_pull(now);
        // The rest of a response goes first, because later pages cannot be joined before it.
        let mut plan = None;
        if !(is_ordinary_due && queue.rest().is_some()) {
            plan = queue.plan_window_pull(self.fetcher.limits, now);
        }
        if plan.is_none() && is_ordinary_due {
            plan = queue.plan_pull(now);
        }
        let Some(plan) = plan else { return };
        let bytes = match plan.window {
            Some(pull) => Some(pull.size.bytes),
            None if queue.has_backlog() => None,
            None => Some(plan.last_bytes),
        };
        let permit = self.fetcher.budget(id).take(line, bytes);
        self.fetcher.backlog_pulls += 1;
        self.send_pull(id, plan, Some(permit), now);
    }

    /// Returns the slots of a completed pull to its broker's budget.
    pub(super) fn release_permit(
        &mut self,
        id: QueueId,
        permit: Permit,
        transfer: Transfer,
        now: Instant,
    ) {
        self.fetcher.backlog_pulls -= 1;
        self.fetcher.budget(id).release(permit, transfer, now);
    }

    /// Scans for lagging queues that deliver nothing. A queue with an error is reported already.
    fn check_stalls(&mut self, now: Instant) {
        let healthy = self.queues.values().filter(|it| !self.queue_errors.contains(it.id));
        let lagging = healthy.filter_map(|queue| {
            let budget = self.fetcher.budgets.get(&queue.id.broker());
            let line_moved_at = budget.and_then(|budget| budget.line_moved_at(queue.id));
            Some(Lagging { queue: queue.id, delivered: queue.lags_from()?, line_moved_at })
        });
        self.fetcher.stalls.update(lagging, now);
    }

    /// Schedules the queue for delivery if it has something to deliver, and otherwise for a pull.
    pub(crate) fn schedule(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        if queue.has_pending_event() {
            if !std::mem::replace(&mut queue.is_in_ready_list, true) {
                self.fetcher.ready.push_back(id);
            }
        } else {
            self.fetcher.to_pull.push(id);
        }
    }

    pub(crate) fn handle_pull(
        &mut self,
        id: QueueId,
        generation: Generation,
        sent: Instant,
        answer: Result<Pulled, Error>,
        now: Instant,
    ) {
        self.record_pull_result(id, &answer, now);
        match &answer {
            Ok(Pulled::Reset { to }) => return self.follow_reset(id, *to),
            Err(error) if error.is_configuration() => {
                return self.errors.push_back(error.clone().into());
            }
            _ => {}
        }
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let cause = Cause::of(answer.as_ref().err());
        let refused = answer.as_ref().err().and_then(Error::code);
        // A proxy may have discarded the response, and would do so again in the same burst.
        if answer.as_ref().is_err_and(Error::is_unanswered)
            && self.group.master_of(id).is_some_and(|address| self.group.is_proxy(address))
        {
            queue.expect_heavy_traffic();
        }
        let next = queue.pulled(generation, answer, now.saturating_duration_since(sent), now);
        if let (Some(code), Next::Trouble(..)) = (refused, &next) {
            let address = self.group.master_of(id).map(str::to_owned);
            let forgotten = [
                response::SUBSCRIPTION_NOT_EXIST,
                response::SUBSCRIPTION_NOT_LATEST,
                response::SUBSCRIPTION_GROUP_NOT_EXIST,
            ];
            match address {
                Some(address) if forgotten.contains(&code) => {
                    self.group.reregister_at(&address, now)
                }
                // The topic's route may have changed.
                _ => self.group.refresh_route(id.topic(), now),
            }
        }
        self.apply_next(id, next, cause);
        self.verify_delivered(id, now);
    }

    pub(crate) fn handle_window_pull(
        &mut self,
        id: QueueId,
        generation: Generation,
        pull: WindowPull,
        answer: Result<Pulled, Error>,
        now: Instant,
    ) {
        self.record_pull_result(id, &answer, now);
        match &answer {
            Ok(Pulled::Reset { to }) => return self.follow_reset(id, *to),
            Err(error) => log::debug!("pull {id} ahead, at {}: {error}", pull.from),
            Ok(_) => {}
        }
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.window_pulled(generation, pull.id, answer, self.fetcher.limits, now);
        self.schedule(id);
    }

    /// Records what the result of any kind of pull shows about the broker.
    fn record_pull_result(&mut self, id: QueueId, answer: &Result<Pulled, Error>, now: Instant) {
        let error = answer.as_ref().err();
        self.note_reachability(id, error, now);
        if error.is_some_and(Error::is_unanswered) && self.queues.contains_key(&id) {
            self.offsets.handle_lost_pull(id);
        }
        if error.is_some_and(|error| error.code() != Some(response::FLOW_CONTROL)) {
            self.fetcher.witnesses.disrupt(|queue| queue == id, now);
        }
    }

    /// Distrusts the offsets of the queues that a failover may have affected: discards their
    /// pipelined pulls, and has their witnesses checked. `is_affected` receives each queue and the
    /// address of its master.
    pub(crate) fn handle_disruption(
        &mut self,
        is_affected: impl Fn(QueueId, Option<&str>) -> bool,
    ) {
        let is_disrupted = |queue| is_affected(queue, self.group.master_of(queue));
        self.fetcher.witnesses.disrupt(is_disrupted, Instant::now());
        for (id, queue) in &mut self.queues {
            if is_affected(*id, self.group.master_of(*id)) {
                queue.clear_window();
                self.fetcher.to_pull.push(*id);
            }
        }
    }
}

/// Returns a subscription's topic and the decoder for its messages.
fn decoder(
    config: &Config,
    data: &SubscriptionData,
    problems: &ProblemReporter,
) -> (String, Arc<Decoder>) {
    let decoder = Decoder {
        keys: config.keys.clone(),
        tags: data.tags_set.iter().cloned().map(Into::into).collect(),
        has_sql: data.is_sql(),
        unreadable: config.unreadable,
        problems: problems.clone(),
    };
    (data.topic.clone(), Arc::new(decoder))
}
