//! Sends the sequence of requests that makes up one pull.
//!
//! A pull either carries its filter *inline*, or uses the filter *registered* for the group.
//! Neither is enough alone. Brokers enforce an operator's read ban only on registered pulls, but
//! the registered filter may be another member's and skip messages that this member must deliver.
//!
//! - If this member has no filter, the pull uses the registered filter. If the response skips an
//!   offset, the pull is repeated inline.
//! - If this member has a filter, the pull is inline. Before its messages are delivered, a
//!   registered pull at the end of the queue verifies access.
//! - A check for an offset reset is inline. Brokers keep an inline filter for the group's lag
//!   metrics, so the check always sends the user's filter.
//! - Brokers ignore an inline SQL filter that does not compile, so the filter is validated first.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use keylane_source::{EndOffset, Position, QueueId};

use super::budget::{Permit, Received, Transfer};
use super::connection::{Demand, PROXY_UNSENT_MAX};
use super::decode::{Decoder, Found, Gaps, Pulled, reset_to};
use super::first_offsets::FirstOffsets;
use super::reader::PullPlan;
use super::witness::Witnesses;
use crate::Error;
use crate::client::{Connection, Reply, Timeout, WeakClient};
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::wire::Frame;
use crate::wire::body::SubscriptionData;
use crate::wire::code::response;
use crate::wire::reply::Failure;
use crate::wire::request::{self, Request};

mod continuity;

/// Brokers expire long polls at this interval, so one may last this much longer than requested.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
/// A response with several messages and at least this size shows heavy traffic. Long polls are
/// outside the budget, so this limits what each queue keeps on their connection.
const HEAVY_BYTES: usize = 16 * 1024;
/// A check of a reset or a witness uses the shared connection to a proxy if this many exclusive
/// connections to that proxy are already in use. A reset check does not count those of backlog
/// pulls.
const PROXY_CHECKS_MAX: usize = 64;
/// Part of the error text from a broker that does not have `enablePropertyFilter` set.
const SQL_DISABLED: &str = "does not support consumer to filter";

impl Member {
    /// Sends a pull. `permit` is its share of the budget, unless it is a long poll or a check.
    pub(crate) fn send_pull(
        &mut self,
        queue: QueueId,
        plan: PullPlan,
        permit: Option<Permit>,
        now: Instant,
    ) {
        let decoder = self.fetcher.decoders.get(queue.topic()).cloned();
        let subscribed = decoder.zip(self.subscriptions.get(queue.topic()));
        let subscribed = subscribed.ok_or_else(|| Error::unreachable("no subscription"));
        let (address, (decoder, subscription)) = match (self.master_of(queue), subscribed) {
            (Ok(address), Ok(subscribed)) => (address, subscribed),
            (Err(error), _) | (_, Err(error)) => {
                let spent = permit.map(|permit| (permit, Transfer::None));
                return drop(self.outbox.send(outcome(queue, plan, now, spent, Err(error))));
            }
        };
        let is_proxy = self.group.is_proxy(&address);
        let is_slow = permit.is_some() && self.fetcher.is_slow(queue, now);
        // On a slow link, a first pull only finds the queue's end. A queue with a few live messages
        // then need not wait until each lagging queue has had a full response.
        let finds_end = is_slow && plan.is_first;
        let demand = Demand {
            is_pipelined: plan.window.is_some(),
            may_return_backlog: plan.may_return_backlog
                || (is_proxy && self.checks_backlog(queue, plan, &address)),
            is_slow: is_slow && !finds_end,
            last_bytes: if permit.is_some() { plan.last_bytes } else { 0 },
        };
        let connection = if is_proxy { demand.through_proxy() } else { demand.direct() };
        let messages_max = match plan.window.and_then(|pull| pull.messages_max) {
            _ if plan.is_check || finds_end || (is_proxy && connection == Connection::Shared) => 1,
            window_max => self.config.pull_messages.min(window_max.unwrap_or(usize::MAX)),
        };
        let bytes_max = self.fetcher.limits.bytes.clamp(1, self.config.pull_bytes);
        // Skip the access check behind a proxy. The check relies on a pull with the group's
        // registered filter, but a proxy adds an inline filter to every pull.
        let plan = PullPlan { verifies_access: plan.verifies_access && !is_proxy, ..plan };
        // The witness is checked after the response, which a long poll at the end would delay.
        let is_check_due = !plan.may_return_backlog && self.fetcher.witnesses.is_disrupted(queue);
        let holds = plan.hold && !is_check_due;
        let exchange = Arc::new(Exchange {
            client: self.client.downgrade(),
            outbox: self.outbox.clone(),
            first_offsets: self.fetcher.first_offsets.clone(),
            witnesses: self.fetcher.witnesses.clone(),
            group: self.config.group.clone(),
            messages_max: self.fetcher.limits.messages.clamp(1, messages_max),
            bytes_max,
            is_proxy,
            connection,
            permit,
            transfer: OnceLock::new(),
            hold: if holds { self.config.hold } else { Duration::ZERO },
            timeout: self.config.call_timeout,
            sent: now,
            address,
            subscription,
            decoder,
            queue,
            plan,
        });
        let decoder = &exchange.decoder;
        let is_ordinary = plan.window.is_none();
        if let Some(witness) = plan.verifies {
            exchange.verify(witness);
        } else if plan.is_check {
            exchange.pull_inline();
        } else if is_ordinary
            && let Some(rest) = self.queues.get(&queue).and_then(|known| known.rest())
        {
            let reply = exchange.reply(|this, frame| match this.read(&frame) {
                Ok(pulled) => this.accept_rest(pulled),
                failure => this.report(failure),
            });
            self.client.replay(&exchange.address, rest.clone(), reply);
        } else if is_ordinary && decoder.has_sql && plan.is_first {
            exchange.check_filter();
        } else if decoder.is_filtered() || plan.gaps != Gaps::Unconfirmed || self.mismatch.is_some()
        {
            exchange.pull_inline();
        } else if connection == Connection::Exclusive {
            // Send the filter inline, because a load balancer may route this connection to a proxy
            // that does not know the group's registered filter yet.
            exchange.pull_inline();
        } else {
            exchange.pull_registered();
        }
    }

    /// Returns whether the pull is a reset check that returns a message, which may be large, and
    /// the proxy has room for its connection.
    fn checks_backlog(&self, queue: QueueId, plan: PullPlan, address: &str) -> bool {
        plan.is_check
            && self.queues.get(&queue).is_some_and(|known| known.has_backlog())
            && self.client.exclusive_requests(address)
                < PROXY_CHECKS_MAX + self.fetcher.backlog_pulls
    }
}

struct Exchange {
    client: WeakClient,
    outbox: Sender<Incoming>,
    first_offsets: FirstOffsets,
    witnesses: Witnesses,
    address: String,
    group: String,
    subscription: Arc<SubscriptionData>,
    decoder: Arc<Decoder>,
    queue: QueueId,
    plan: PullPlan,
    messages_max: usize,
    /// The most bytes to decompress at a time.
    bytes_max: usize,
    is_proxy: bool,
    /// The connection for the pull itself. Filter and access checks use the shared connection.
    connection: Connection,
    permit: Option<Permit>,
    /// The measurement of the first request for messages.
    transfer: OnceLock<Transfer>,
    hold: Duration,
    timeout: Duration,
    sent: Instant,
}

impl Exchange {
    fn check_filter(self: &Arc<Self>) {
        let reply = self.reply(|this, frame| {
            let SubscriptionData { topic, sub_string: sql, .. } = &*this.subscription;
            let error = match frame.code {
                response::SUCCESS | response::REQUEST_CODE_NOT_SUPPORTED => {
                    return this.pull_inline();
                }
                response::SUBSCRIPTION_PARSE_FAILED => Error::configuration(format!(
                    "subscribe_sql: the broker cannot parse {sql:?} for topic {topic:?}: {:?}",
                    frame.remark()
                )),
                _ if frame.remark().contains(SQL_DISABLED) => Error::from(Failure::refused(&frame))
                    .context("SQL filters require enablePropertyFilter=true on the broker"),
                _ => Failure::refused(&frame).into(),
            };
            this.finish(Err(error));
        });
        self.call(request::check_filter(&self.group, &self.subscription), reply);
    }

    /// Pulls with the group's registered filter. If the response has a gap between two messages,
    /// the result ends at the gap, and the next pull carries this member's own filter: see
    /// [`Gaps`].
    fn pull_registered(self: &Arc<Self>) {
        let reply = self.reply(|this, frame| match this.read(&frame) {
            Ok(Pulled::Nothing { position, .. }) if position > this.plan.from => this.pull_inline(),
            Err(_) if rejects_registered_filter(&frame) => this.pull_inline(),
            result => this.finish(result),
        });
        self.request_messages(self.pull(), reply);
    }

    fn pull_inline(self: &Arc<Self>) {
        let reply = self.reply(|this, frame| match this.read(&frame) {
            Ok(Pulled::Found(found)) if this.plan.verifies_access => this.verify_access(found),
            result => this.finish(result),
        });
        let pull = request::Pull { inline: Some(&self.subscription), ..self.pull() };
        self.request_messages(pull, reply);
    }

    fn verify_access(self: &Arc<Self>, found: Found) {
        let from: Position = match found.end {
            EndOffset::At(end) => end,
            EndOffset::Unknown => found.position,
        };
        let reply = self.reply(move |this, frame| {
            let was_served = frame.fields.contains_key("nextBeginOffset");
            this.finish(match reset_to(&frame, from) {
                Some(to) => Ok(Pulled::Reset { to }),
                None if was_served || rejects_registered_filter(&frame) => Ok(Pulled::Found(found)),
                None => Err(Failure::refused(&frame).into()),
            });
        });
        let pull = request::Pull { from, messages_max: 1, hold_ms: 0, ..self.pull() };
        self.call(request::pull(pull), reply);
    }

    fn pull(&self) -> request::Pull<'_> {
        request::Pull {
            group: &self.group,
            queue: self.queue,
            from: self.plan.from,
            messages_max: self.messages_max,
            bytes_max: self.bytes_max,
            hold_ms: u64::try_from(self.hold.as_millis()).unwrap_or(u64::MAX),
            inline: None,
        }
    }

    fn call(&self, request: Request, reply: Reply) {
        let timeout = Timeout::of_transfer(Duration::ZERO, self.timeout);
        self.client.call_on(Connection::Shared, &self.address, request, timeout, reply);
    }

    /// Sends the pull itself, and measures it here, where no delay of the source thread counts.
    fn request_messages(self: &Arc<Self>, pull: request::Pull<'_>, reply: Reply) {
        let held = if self.hold.is_zero() { self.hold } else { self.hold + EXPIRY_INTERVAL };
        let timeout = Timeout::of_transfer(held, self.timeout);
        let this = Arc::clone(self);
        let sent = Instant::now();
        let reply = Reply::new(move |response| {
            this.transfer.get_or_init(|| match &response {
                Ok(frame) => Transfer::Received(Received {
                    bytes: frame.body.len(),
                    sent,
                    ended: Instant::now(),
                    transfer_time: frame.transfer_time,
                    lacks_connections: this.is_proxy
                        && this.client.lacks_connections(&this.address),
                }),
                Err(_) => Transfer::Failed,
            });
            reply.complete(response);
        });
        self.client.call_on(self.connection, &self.address, request::pull(pull), timeout, reply);
    }

    /// Returns a callback that passes the response to `next`, or ends the pull if the request fails
    /// or is denied.
    fn reply(self: &Arc<Self>, next: impl FnOnce(&Arc<Self>, Frame) + Send + 'static) -> Reply {
        let this = Arc::clone(self);
        Reply::new(move |response| match response {
            Ok(frame) => next(&this, frame),
            Err(error) => this.finish(Err(error)),
        })
    }

    fn read(&self, frame: &Frame) -> Result<Pulled, Error> {
        self.first_offsets.note(self.queue, frame);
        self.decoder.read(frame, self.queue, self.plan.from, self.plan.gaps, self.bytes_max)
    }

    fn finish(self: &Arc<Self>, result: Result<Pulled, Error>) {
        match result {
            Ok(pulled) if !self.plan.is_check => self.check_continuity(pulled),
            result => self.report(result),
        }
    }

    fn report(&self, mut result: Result<Pulled, Error>) {
        if self.plan.window.is_some() {
            result =
                result.map(|pulled| self.decoder.as_page(pulled, self.plan.from, self.plan.gaps));
        } else if let Ok(Pulled::Found(found)) = &mut result {
            let has_several = found.messages.len() > 1;
            found.is_heavy = if self.is_proxy {
                // A long poll would fetch only the first of several messages.
                has_several || found.response_bytes > PROXY_UNSENT_MAX
            } else {
                has_several && found.response_bytes >= HEAVY_BYTES
            };
        }
        let transfer = self.transfer.get().copied().unwrap_or(Transfer::None);
        let spent = self.permit.map(|permit| (permit, transfer));
        let _ = self.outbox.send(outcome(self.queue, self.plan, self.sent, spent, result));
    }
}

fn outcome(
    queue: QueueId,
    plan: PullPlan,
    sent: Instant,
    spent: Option<(Permit, Transfer)>,
    answer: Result<Pulled, Error>,
) -> Incoming {
    let PullPlan { generation, from: asked, .. } = plan;
    if let Some(pull) = plan.window {
        return Incoming::WindowPulled { queue, generation, pull, spent, answer };
    }
    if let Some(witness) = plan.verifies {
        return Incoming::Verified { queue, witness, answer };
    }
    match plan.is_check {
        false => Incoming::Pulled { queue, generation, sent, spent, answer },
        true => Incoming::Checked { queue, generation, asked, answer },
    }
}

/// Returns whether the pull failed only because another member has removed or broken the registered
/// filter. The group may still read the topic.
fn rejects_registered_filter(frame: &Frame) -> bool {
    match frame.code {
        response::SUBSCRIPTION_NOT_EXIST => frame.remark().contains("subscription not exist"),
        response::SYSTEM_ERROR => frame.remark().contains(SQL_DISABLED),
        code => code == response::FILTER_DATA_NOT_EXIST,
    }
}
