//! Splits the engine's batches by destination queue, and collects their results. A state machine
//! without clock or I/O.
//!
//! A batch is routed once, as a whole, and the engine sends a queue's next batch only after the
//! result. So even if a route changes, no output overtakes an earlier one of its key.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Output, OutputBatch, QueueId, SourceError, Unsent};

use super::encode::InputOrder;
use super::lane::{Lane, Part};
use super::rejections::{Rejection, Rejections};
use super::topic::{Refusal, Topic, select};
use crate::dead_letter::Undurable;
use crate::key::KeyRules;
use crate::wire::request::Request;
use crate::{Durability, Error, KeyFrom, Route};

#[cfg(test)]
mod tests;

/// The most requests in flight to one broker. They share a connection, so on a narrow link further
/// ones would time out before they are written.
const REQUESTS_PER_BROKER_MAX: usize = 16;

/// What the dispatcher's thread must do.
#[derive(Debug)]
pub(super) enum Action {
    LookUp(String),
    Send { to: QueueId, address: String, request: Request, deadline: Option<Instant> },
    Report(QueueId, Result<(), Unsent>),
}

pub(super) struct Dispatcher {
    topics: HashMap<String, Topic>,
    /// The outputs that wait for their topic's first route.
    unrouted: HashMap<String, Vec<Part>>,
    lanes: BTreeMap<QueueId, Lane>,
    batches: Batches,
    undurable: Undurable,
    rejections: Arc<Rejections>,
    /// The rules by which the consumed messages have got their keys.
    keys: KeyRules,
}

/// The batches in progress, by the queue of their messages.
#[derive(Default)]
struct Batches(BTreeMap<QueueId, Progress>);

#[derive(Default)]
struct Progress {
    open_parts: usize,
    unsent: Option<Unsent>,
}

impl Batches {
    fn progress(&mut self, source: QueueId) -> &mut Progress {
        self.0.entry(source).or_default()
    }

    fn fail(&mut self, parts: impl IntoIterator<Item = Part>, error: &Error, is_in_doubt: bool) {
        for part in parts {
            let progress = self.progress(part.source);
            progress.open_parts -= 1;
            let new = || Unsent::new(Vec::new(), SourceError::retryable(error.to_string()));
            let unsent = progress.unsent.get_or_insert_with(new);
            unsent.outputs.extend(part.outputs);
            unsent.is_in_doubt |= is_in_doubt;
        }
    }

    fn take_complete(&mut self) -> impl Iterator<Item = Action> {
        let complete = self.0.extract_if(.., |_, progress| progress.open_parts == 0);
        complete.map(|(source, done)| Action::Report(source, done.unsent.map_or(Ok(()), Err)))
    }
}

impl Dispatcher {
    pub(super) fn new(rejections: Arc<Rejections>, keys: KeyRules) -> Self {
        Self {
            topics: HashMap::new(),
            unrouted: HashMap::new(),
            lanes: BTreeMap::new(),
            batches: Batches::default(),
            undurable: Undurable::default(),
            rejections,
            keys,
        }
    }

    pub(super) fn accept(&mut self, batch: OutputBatch, now: Instant) {
        let OutputBatch { queue: source, outputs, deadline, .. } = batch;
        let order = match self.keys.of(source.topic()) {
            KeyFrom::ShardingKey => InputOrder::ByQueue,
            _ => InputOrder::ByKey,
        };
        let by_topic = group_by_topic(outputs);
        self.batches.progress(source).open_parts += by_topic.len();
        for (name, outputs) in by_topic {
            let part = Part { source, order, deadline, outputs };
            let topic = self.topics.entry(name.clone()).or_insert_with(|| Topic::new(now));
            topic.record_use(now);
            if let Some(route) = topic.route() {
                self.distribute(&name, &route, part, now);
            } else {
                topic.mark_stale(now);
                self.unrouted.entry(name).or_default().push(part);
            }
        }
    }

    /// Splits a topic's part into one for each destination queue.
    fn distribute(&mut self, name: &str, route: &Route, part: Part, now: Instant) {
        let Part { source, order, deadline, outputs } = part;
        let queues = route.selectable();
        let source_name = source.to_string();
        let mut by_queue = vec![VecDeque::new(); queues.len()];
        let mut unplaced = VecDeque::new();
        let mut highest = 0;
        for (index, output) in outputs {
            let queue = select(&output, &source_name, order, queues.len());
            highest = highest.max(queue);
            by_queue.get_mut(queue).unwrap_or(&mut unplaced).push_back((index, output));
        }
        for (queue, outputs) in queues.iter().zip(by_queue) {
            if !outputs.is_empty() {
                self.batches.progress(source).open_parts += 1;
                self.lanes.entry(*queue).or_default().push(Part {
                    source,
                    order,
                    deadline,
                    outputs,
                });
            }
        }
        if unplaced.is_empty() {
            self.batches.progress(source).open_parts -= 1;
            return;
        }
        let mut error = format!("send outputs to {name}: no queue is writable");
        if let Some(topic) = self.topics.get_mut(name) {
            topic.mark_stale(now);
            // An outage must fail no message.
            if !queues.is_empty() {
                topic.record_missing(highest, now);
                self.rejections.set(name, topic.rejection(now));
                error = format!("send outputs to {name}: it has no writable queue {highest}");
            }
        }
        let part = Part { source, order, deadline, outputs: unplaced };
        self.batches.fail([part], &Error::unreachable(error), false);
    }

    pub(super) fn handle_route(
        &mut self,
        name: &str,
        found: Result<Option<Route>, Error>,
        now: Instant,
    ) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        topic.handle_route(&found, now);
        self.rejections.set(name, topic.rejection(now));
        let parts = self.unrouted.remove(name).unwrap_or_default();
        let error = match found {
            Ok(Some(route)) => {
                for part in parts {
                    self.distribute(name, &route, part, now);
                }
                return;
            }
            Ok(None) => Error::unreachable("no name server knows the topic"),
            Err(error) => error,
        };
        self.batches.fail(parts, &error.context(format_args!("send outputs to {name}")), false);
    }

    pub(super) fn handle_response(
        &mut self,
        to: QueueId,
        result: Result<Durability, Error>,
        now: Instant,
    ) {
        let Some(lane) = self.lanes.get_mut(&to) else { return };
        let Some((count, style)) = lane.end_request() else { return };
        let Some(topic) = self.topics.get_mut(to.topic()) else { return };
        if let Ok(durability) = result {
            self.undurable.record(to.broker().unwrap_or_default(), durability, now);
        }
        let (error, is_in_doubt) = match result.map(Durability::require) {
            Ok(Ok(())) => return lane.record_stored(count, now),
            Ok(Err(error)) => (error, false),
            Err(error) => {
                let refusal = topic.handle_failure(&error, style, lane.outputs().take(count), now);
                self.rejections.set(to.topic(), topic.rejection(now));
                if refusal == Refusal::Resend {
                    return;
                }
                let is_in_doubt = error.is_unanswered() || error.is_forwarding_failure();
                (error, is_in_doubt)
            }
        };
        let error = error.context(format_args!("send outputs to {to}"));
        self.batches.fail(lane.fail(is_in_doubt), &error, is_in_doubt);
    }

    /// Returns the requests that can start now, and the results of the batches that are complete.
    pub(super) fn poll(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = self.start_requests(now);
        self.topics.retain(|name, topic| {
            if !topic.begin_lookup(now) {
                return true;
            }
            let lanes = || self.lanes.iter().filter(|(to, _)| to.topic() == name);
            if self.rejections.take_consulted(name) || lanes().any(|(_, lane)| !lane.is_idle()) {
                topic.record_use(now);
            }
            if topic.is_unused(now) {
                self.lanes.retain(|to, _| to.topic() != name);
                self.rejections.set(name, Rejection::default());
                return false;
            }
            actions.push(Action::LookUp(name.clone()));
            true
        });
        actions.extend(self.batches.take_complete());
        actions
    }

    fn start_requests(&mut self, now: Instant) -> Vec<Action> {
        let mut in_flight = BTreeMap::<_, usize>::new();
        for (to, _) in self.lanes.iter().filter(|(_, lane)| lane.is_in_flight()) {
            *in_flight.entry(to.broker()).or_default() += 1;
        }
        let mut actions = Vec::new();
        for (&to, lane) in &mut self.lanes {
            let is_ready = lane.is_ready(now);
            for source in lane.take_complete() {
                self.batches.progress(source).open_parts -= 1;
            }
            if !is_ready {
                continue;
            }
            let requests = in_flight.entry(to.broker()).or_default();
            if *requests >= REQUESTS_PER_BROKER_MAX {
                continue;
            }
            let expired = lane.take_expired(now);
            if !expired.is_empty() {
                let error = format!("send outputs to {to}: the lock of their source has expired");
                self.batches.fail(expired, &Error::unreachable(error), false);
            }
            let (true, Some(topic)) = (lane.is_ready(now), self.topics.get_mut(to.topic())) else {
                continue;
            };
            let broker = to.broker().unwrap_or_default();
            match self.undurable.admit(broker, now).and_then(|()| master(topic, broker, now)) {
                Ok(address) => {
                    let (request, deadline) = lane.send(to, topic);
                    actions.push(Action::Send { to, address, request, deadline });
                    *requests += 1;
                }
                Err(error) => {
                    let error = error.context(format_args!("send outputs to {to}"));
                    self.batches.fail(lane.fail(false), &error, false);
                }
            }
        }
        actions
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let lookups = self.topics.values().filter_map(Topic::next_due);
        lookups.chain(self.lanes.values().filter_map(Lane::next_due)).min()
    }
}

/// Returns the address of a broker's master. If the route has none, makes a lookup due.
fn master(topic: &mut Topic, broker: &str, now: Instant) -> Result<String, Error> {
    let address = topic.route().and_then(|route| route.master(broker).map(str::to_owned));
    address.ok_or_else(|| {
        topic.mark_stale(now);
        Error::unreachable(format!(
            "broker {broker:?} has no master at present; restart this member if that is permanent"
        ))
    })
}

/// Groups outputs by topic, each with its index.
fn group_by_topic(outputs: Vec<Output>) -> BTreeMap<String, VecDeque<(usize, Output)>> {
    let mut groups = BTreeMap::<_, VecDeque<_>>::new();
    for (index, output) in outputs.into_iter().enumerate() {
        match groups.get_mut(output.topic()) {
            Some(group) => group.push_back((index, output)),
            None => drop(groups.insert(output.topic().to_owned(), [(index, output)].into())),
        }
    }
    groups
}
