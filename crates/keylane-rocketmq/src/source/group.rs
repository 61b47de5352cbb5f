//! Group membership: which brokers need this member's heartbeats, who the other members are, and
//! which queues are allocated to this member. A state machine without clock or I/O: it returns the
//! requests to send, and the caller passes it the responses.
//!
//! Invariants:
//!
//! 1. A topic's queues are allocated only from a route and a member list that were both received. A
//!    failed request does not change the allocation.
//! 2. If a member list omits this member, it sends a heartbeat and requests the list again before
//!    it gives up its queues.
//! 3. A notification that arrives while the member list is being requested is not lost: the list is
//!    requested again.
//! 4. An error is reported from the first failure until the server that failed responds again.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Hazard, ProblemChange, ProblemReporter, QueueId};

use crate::client::Route;
use crate::{Allocation, Config, Error};
use absent::Absent;
use broker::Broker;
use masters::{Masters, masterless};
use proxy::Proxy;
use timer::{RETRY_LONGEST, Timer};
use writable::Writable;

mod absent;
pub(super) mod assignment;
mod broker;
mod masters;
pub(super) mod outsiders;
mod proxy;
mod requests;
mod retention;
pub(super) mod rosters;
mod sampling;
pub(super) mod subscriptions;
mod timer;
mod writable;

/// How often the route is refreshed while a master is missing or unreachable.
const FAILOVER_POLL: Duration = Duration::from_secs(1);

/// A request that the caller must send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    AskRoute { topic: String },
    Heartbeat { address: String },
    AskMembers { topic: String, address: String },
    AskSubscriptions { address: String },
    PollMembers { address: String },
    CheckRegistration { topic: String, broker: &'static str },
}

/// The outcome of a request for the member list.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MembersOutcome {
    /// These queues of the topic are allocated to this member. `twin` is set if another member has
    /// the same client id.
    Allocated { queues: Vec<QueueId>, twin: bool },
    /// The broker no longer lists this member, so the other members have taken its queues.
    Expelled,
    /// There is no usable list yet, so the allocation stays unchanged.
    Undecided,
}

pub(crate) struct Group {
    own: String,
    allocation: Allocation,
    topics: BTreeMap<String, Topic>,
    brokers: BTreeMap<String, Broker>,
    heartbeat_every: Duration,
    rebalance_every: Duration,
    route_every: Duration,
    /// Whether the member has left. It then only keeps its routes current.
    has_left: bool,
    problems: ProblemReporter,
}

struct Topic {
    /// Whether this is the group's retry topic, which a broker creates at the group's first
    /// heartbeat.
    is_retry: bool,
    route: Option<Arc<Route>>,
    /// Whether the name servers reported the topic as unknown before its first route arrived.
    was_unknown: bool,
    masters: Masters,
    writable: Writable,
    /// The problem while producers can write queues that are not readable.
    unreadable: Option<String>,
    absent: Absent,
    /// Absent brokers whose registration is to be checked.
    to_check: Vec<&'static str>,
    route_due: Timer,
    members_due: Timer,
    /// The number of member list requests, used to rotate them among the brokers.
    turn: usize,
    /// Whether the last member list omitted this member.
    missing: bool,
    /// Whether this member has a valid allocation of the topic's queues.
    allocated: bool,
    /// The error that keeps the route or the member list unknown, if any.
    error: Option<Error>,
}

impl Topic {
    /// Returns the addresses of the topic's masters at which this member is registered.
    fn joined(&self, brokers: &BTreeMap<String, Broker>) -> Vec<String> {
        let masters = self.route.iter().flat_map(|route| route.masters());
        let joined =
            masters.filter(|(_, address)| brokers.get(*address).is_some_and(Broker::knows_member));
        joined.map(|(_, address)| address.to_owned()).collect()
    }
}

impl Group {
    pub(crate) fn new(
        config: &Config,
        own: String,
        problems: ProblemReporter,
        now: Instant,
    ) -> Self {
        let topic = |is_retry| Topic {
            is_retry,
            route: None,
            was_unknown: false,
            masters: Masters::default(),
            writable: Writable::default(),
            unreadable: None,
            absent: Absent::default(),
            to_check: Vec::new(),
            route_due: Timer::at(now),
            members_due: Timer::default(),
            turn: 0,
            missing: false,
            allocated: false,
            error: None,
        };
        let subscribed = config.subscriptions.iter().map(|(name, _)| (name.clone(), topic(false)));
        let retry = config.retries.then(|| (config.retry_topic(), topic(true)));
        Self {
            own,
            problems,
            allocation: config.allocation,
            topics: subscribed.chain(retry).collect(),
            brokers: BTreeMap::new(),
            heartbeat_every: config.heartbeat_every,
            rebalance_every: config.rebalance_every,
            route_every: config.route_every,
            has_left: false,
        }
    }

    /// Ends the heartbeats and the changes of the allocation.
    pub(crate) fn leave(&mut self) {
        self.has_left = true;
    }

    /// Returns the requests that are due, and marks them as in flight.
    pub(crate) fn steps(&mut self, now: Instant) -> Vec<Step> {
        let mut steps = Vec::new();
        for (name, topic) in &mut self.topics {
            if topic.route_due.take(now, self.route_every) {
                steps.push(Step::AskRoute { topic: name.clone() });
            }
            let check = |broker| Step::CheckRegistration { topic: name.clone(), broker };
            steps.extend(topic.to_check.drain(..).map(check));
        }
        if self.has_left {
            return steps;
        }
        for (address, broker) in &mut self.brokers {
            if broker.due.take(now, self.heartbeat_every) {
                steps.push(Step::Heartbeat { address: address.clone() });
            }
            if broker.proxy.as_mut().is_some_and(|proxy| proxy.start_poll(now)) {
                steps.push(Step::PollMembers { address: address.clone() });
            }
        }
        let mut asked = HashSet::new();
        for (name, topic) in &mut self.topics {
            let joined = topic.joined(&self.brokers);
            if joined.is_empty() || !topic.members_due.take(now, self.rebalance_every) {
                continue;
            }
            let address = joined[topic.turn % joined.len()].clone();
            topic.turn = topic.turn.wrapping_add(1);
            if asked.insert(address.clone()) {
                steps.push(Step::AskSubscriptions { address: address.clone() });
            }
            steps.push(Step::AskMembers { topic: name.clone(), address });
        }
        steps
    }

    /// Returns the time at which the next timer expires.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        if self.has_left {
            return self.topics.values().filter_map(|topic| topic.route_due.next()).min();
        }
        let topics = self.topics.values().flat_map(|topic| {
            // Ignore the member list's timer while there is no broker to request the list from.
            let can_ask = !topic.joined(&self.brokers).is_empty();
            [topic.route_due.next(), topic.members_due.next().filter(|_| can_ask)]
        });
        let brokers = self.brokers.values();
        let brokers =
            brokers.flat_map(|b| [b.due.next(), b.proxy.as_ref().and_then(Proxy::next_poll)]);
        topics.chain(brokers).flatten().min()
    }

    /// Returns the address of the master of the queue's broker.
    pub(crate) fn master_of(&self, queue: QueueId) -> Option<&str> {
        let route = self.topics.get(queue.topic())?.route.as_ref()?;
        route.master(queue.broker()?)
    }

    pub(crate) fn route(&self, topic: &str) -> Option<Arc<Route>> {
        self.topics.get(topic)?.route.clone()
    }

    /// Returns whether the queue's broker is reachable.
    pub(crate) fn reaches(&self, queue: QueueId) -> bool {
        let broker = self.master_of(queue).and_then(|address| self.brokers.get(address));
        broker.zip(queue.broker()).is_some_and(|(broker, name)| broker.reaches(name))
    }

    pub(crate) fn reaches_any_broker(&self) -> bool {
        let routes = self.topics.values().filter_map(|topic| topic.route.as_deref());
        let mut masters = routes.flat_map(Route::masters);
        masters.any(|(name, address)| self.brokers.get(address).is_some_and(|it| it.reaches(name)))
    }

    /// Returns the name and address of each master of a subscribed topic that has no error.
    pub(crate) fn working_brokers(&self) -> BTreeMap<&'static str, &str> {
        let topics = self.topics.values().filter(|topic| !topic.is_retry);
        let brokers = topics.filter_map(|topic| topic.route.as_deref()).flat_map(Route::brokers);
        let working = brokers.filter_map(|(name, address)| {
            let broker = self.brokers.get(address?)?;
            (broker.trouble().is_none() && broker.reaches(name)).then_some((name, address?))
        });
        working.collect()
    }

    /// Returns whether the broker has left a topic's route, and may be down.
    pub(crate) fn is_absent(&self, broker: &str) -> bool {
        self.topics.values().any(|topic| topic.absent.contains(broker))
    }

    /// Returns whether the last request for the topic's route has failed.
    pub(crate) fn is_route_failing(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|topic| topic.route_due.is_failing())
    }

    /// Returns whether the last heartbeat to this address has failed.
    pub(crate) fn is_heartbeat_failing(&self, address: &str) -> bool {
        self.brokers.get(address).is_some_and(|broker| broker.due.is_failing())
    }

    /// Returns whether the topic may have been created after this member started.
    pub(crate) fn was_unknown(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|topic| topic.was_unknown)
    }

    /// Returns a subscribed topic that the name servers have not known since this member started.
    pub(crate) fn missing_topic(&self) -> Option<&str> {
        let missing = self.topics.iter().find(|(_, it)| it.was_unknown && it.route.is_none());
        missing.map(|(name, _)| name.as_str())
    }

    /// Returns the last event in which the queue's broker may have lost its locks, with the event's
    /// time and error. Such an event is a master change or a lost connection.
    pub(crate) fn lock_loss(&self, queue: QueueId) -> Option<&(Instant, Error)> {
        self.topics.get(queue.topic())?.masters.lock_loss(queue.broker()?)
    }

    /// Returns the addresses of the brokers at which this member is or may be registered.
    pub(crate) fn brokers(&self) -> impl Iterator<Item = &str> {
        self.brokers.keys().map(String::as_str)
    }

    /// Applies the result of a route request. On success, returns whether a master has changed. On
    /// failure, returns the error to report. A topic that has become unknown keeps its last route.
    pub(crate) fn handle_route(
        &mut self,
        name: &str,
        answer: Result<Option<Route>, Error>,
        now: Instant,
    ) -> Result<bool, Error> {
        let Some(topic) = self.topics.get_mut(name) else { return Ok(false) };
        let route = match answer {
            Ok(Some(route)) => route,
            Ok(None) if topic.is_retry => {
                // A missing retry topic is not an error: behind a proxy, no heartbeat creates it.
                topic.error = None;
                topic.route_due.failed(now);
                return Ok(false);
            }
            no_route => {
                topic.was_unknown |= topic.route.is_none() && no_route.is_ok();
                let unknown = || Error::unreachable(format!("no name server knows topic {name}"));
                let error = no_route.err().unwrap_or_else(unknown);
                topic.route_due.failed(now);
                // If an earlier route is known, only failures of its brokers affect the status.
                topic.error = topic.route.is_none().then(|| error.clone());
                return Err(error);
            }
        };
        topic.route_due.succeeded();
        for (_, address) in route.masters() {
            self.brokers.entry(address.to_owned()).or_insert_with(|| Broker::new(now));
        }
        let changed = topic.masters.update(&route, now);
        for address in &changed {
            // Register again at the new master, which restores this topic's locks. That is needed
            // even if the member has already registered there for another topic.
            self.brokers.entry(address.clone()).and_modify(|broker| broker.mark_unregistered(now));
        }
        let is_down = |address: &str| self.brokers.get(address).is_some_and(Broker::is_unreachable);
        if route.brokers().any(|(_, master)| master.is_none_or(is_down)) {
            topic.route_due.schedule_by(now + FAILOVER_POLL);
        }
        if !topic.is_retry {
            topic.to_check = topic.absent.update(topic.route.as_deref(), &route);
            if let Some(warning) = topic.writable.update(name, &route) {
                // The text is the subject, so that each change is listed and logged.
                let change = ProblemChange::Occurred(warning.clone());
                self.problems.report(Hazard::KeysMoved, warning, change);
            }
        }
        if !topic.to_check.is_empty() {
            topic.route_due.schedule_by(now + RETRY_LONGEST);
        }
        if topic.route.as_deref() != Some(&route) {
            topic.error = if topic.is_retry || topic.allocated { None } else { masterless(&route) };
            topic.unreadable = writable::unreadable(name, &route);
            topic.route = Some(Arc::new(route));
            topic.members_due.schedule_by(now);
            self.forget_brokers();
        }
        Ok(!changed.is_empty())
    }

    /// Records whether a broker that left a topic's route is still registered.
    pub(crate) fn handle_registration(
        &mut self,
        name: &str,
        broker: &str,
        found: bool,
        now: Instant,
    ) {
        if let Some(topic) = self.topics.get_mut(name) {
            topic.absent.checked(name, broker, found, now);
        }
    }

    /// Returns the error for a broker that is down and has left a topic's route, if there is one.
    pub(crate) fn absent_broker(&self) -> Option<&Error> {
        self.topics.values().find_map(|topic| topic.absent.problem())
    }

    /// Returns each topic with queues that only producers can use, and the problem's text.
    pub(crate) fn unreadable_queues(&self) -> impl Iterator<Item = (&str, &str)> {
        let topics = self.topics.iter();
        topics.filter_map(|(name, topic)| Some((name.as_str(), topic.unreadable.as_deref()?)))
    }

    /// Records whether a proxy responded to the last heartbeat at this address.
    pub(crate) fn set_proxy(&mut self, address: &str, is_proxy: bool, now: Instant) {
        if let Some(broker) = self.brokers.get_mut(address) {
            let known = broker.proxy.take();
            broker.proxy = is_proxy.then(|| known.unwrap_or_else(|| Proxy::new(now)));
        }
    }

    pub(crate) fn is_proxy(&self, address: &str) -> bool {
        self.brokers.get(address).is_some_and(|broker| broker.proxy.is_some())
    }

    fn proxy(&mut self, address: &str) -> Option<&mut Proxy> {
        self.brokers.get_mut(address)?.proxy.as_mut()
    }

    /// Handles the result of a [`Step::PollMembers`]. A failure is not reported, because the next
    /// heartbeat or rebalance detects the problem.
    pub(crate) fn members_polled(&mut self, address: &str, list: Option<&[String]>, now: Instant) {
        if let Some(proxy) = self.proxy(address) {
            proxy.end_poll();
        }
        if list.is_some_and(|list| self.proxy(address).is_some_and(|p| p.update_members(list))) {
            self.notified(now);
        }
    }

    /// Records whether a proxy reached the queue's broker, and returns whether that has changed.
    pub(crate) fn set_reachable(
        &mut self,
        queue: QueueId,
        error: Option<&Error>,
        now: Instant,
    ) -> bool {
        let route = self.topics.get(queue.topic()).and_then(|topic| topic.route.as_ref());
        let Some((route, name)) = route.zip(queue.broker()) else { return false };
        let broker = route.master(name).and_then(|address| self.brokers.get_mut(address));
        let proxy = broker.and_then(|broker| broker.proxy.as_mut());
        let has_changed = proxy.is_some_and(|proxy| proxy.set_reachable(name, error.is_none()));
        if let Some(error) = error.filter(|_| has_changed) {
            for topic in self.topics.values_mut() {
                topic.masters.unreachable(name, error, now);
                topic.route_due.schedule_by(now);
            }
        }
        has_changed
    }

    /// Removes the brokers that are no longer in any route, which stops their heartbeats.
    fn forget_brokers(&mut self) {
        let routes = self.topics.values().filter_map(|topic| topic.route.as_deref());
        let named: HashSet<&str> = routes.flat_map(|r| r.masters().map(|(_, a)| a)).collect();
        self.brokers.retain(|address, _| named.contains(&address[..]));
    }

    /// Handles the result of a heartbeat. Returns `true` if it has newly registered this member at
    /// the broker.
    pub(crate) fn handle_heartbeat(
        &mut self,
        address: &str,
        answer: Result<(), Error>,
        now: Instant,
    ) -> bool {
        let Some(broker) = self.brokers.get_mut(address) else { return false };
        if let Err(error) = answer {
            broker.failed(error, now);
            self.refresh_routes_to(address, now);
            return false;
        }
        if !broker.record_heartbeat(now) {
            return false;
        }
        for topic in self.topics.values_mut() {
            match &topic.route {
                Some(route) if route.masters().any(|(_, master)| master == address) => {
                    topic.members_due.schedule_by(now);
                }
                // This heartbeat has just made the broker create the retry topic.
                None if topic.is_retry => topic.route_due.schedule_by(now),
                _ => {}
            }
        }
        true
    }

    /// Records that the broker at this address may have lost its locks, or may still lose them.
    pub(crate) fn suspect_lock_loss(&mut self, address: &str, error: &Error, now: Instant) {
        for topic in self.topics.values_mut() {
            topic.masters.disconnected(address, error, now);
        }
    }

    /// Handles a lost connection to a broker, which also ends the registration at that broker.
    pub(crate) fn disconnected(&mut self, address: &str, error: Error, now: Instant) {
        if let Some(broker) = self.brokers.get_mut(address) {
            broker.disconnected(error, now);
        }
        self.refresh_routes_to(address, now);
    }

    fn refresh_routes_to(&mut self, address: &str, now: Instant) {
        for topic in self.topics.values_mut() {
            if topic.route.iter().flat_map(|route| route.masters()).any(|(_, a)| a == address) {
                topic.route_due.schedule_by(now);
            }
        }
    }

    /// Sends a heartbeat to every broker, then requests the members again.
    pub(crate) fn rejoin(&mut self, now: Instant) {
        self.brokers.values_mut().for_each(|broker| broker.mark_unregistered(now));
    }

    /// Schedules a heartbeat to a broker that has lost this member's registration or subscriptions.
    pub(crate) fn reregister_at(&mut self, address: &str, now: Instant) {
        if let Some(broker) = self.brokers.get_mut(address) {
            broker.mark_unregistered(now);
        }
    }

    /// Returns an error that affects the whole member and not just one queue, if there is one.
    pub(crate) fn error(&self) -> Option<&Error> {
        let brokers = self.brokers.values().find_map(Broker::trouble);
        brokers.or_else(|| self.topics.values().find_map(|topic| topic.error.as_ref()))
    }

    /// Returns whether a subscribed topic has no allocation yet.
    pub(crate) fn is_joining(&self) -> bool {
        self.topics.values().any(|topic| !topic.is_retry && !topic.allocated)
    }

    /// Returns whether the heartbeat that registers this member at the broker is in flight.
    pub(crate) fn is_joining_at(&self, address: &str) -> bool {
        self.brokers.get(address).is_some_and(|it| it.due.is_in_flight() && !it.knows_member())
    }

    /// Schedules a refresh of the topic's route, which may be out of date.
    pub(crate) fn refresh_route(&mut self, topic: &str, now: Instant) {
        if let Some(topic) = self.topics.get_mut(topic) {
            topic.route_due.schedule_by(now);
        }
    }

    /// Schedules a refresh of the member lists, because the group's members have changed.
    pub(crate) fn notified(&mut self, now: Instant) {
        for topic in self.topics.values_mut() {
            topic.members_due.schedule_by(now);
        }
    }

    /// Handles the response to a request for the member list.
    pub(crate) fn handle_members(
        &mut self,
        name: &str,
        address: &str,
        answer: Result<Vec<String>, Error>,
        now: Instant,
    ) -> MembersOutcome {
        if self.has_left {
            return MembersOutcome::Undecided;
        }
        // Also update the list that the periodic poll of a proxy compares against. This response
        // may show a change that is undone before the next poll. Without the update, that poll
        // would see no difference, and the allocation would stay wrong.
        if let Ok(members) = &answer
            && self.proxy(address).is_some_and(|proxy| proxy.update_members(members))
        {
            self.notified(now);
        }
        let Some(topic) = self.topics.get_mut(name) else { return MembersOutcome::Undecided };
        let (members, route) = match (answer, &topic.route) {
            (Ok(members), Some(route)) => (members, route),
            (answer, _) => {
                if let Err(error) = answer {
                    let error =
                        error.context(format_args!("members of the group that read {name}"));
                    log_failure(&error, topic.members_due.is_failing());
                    topic.error = Some(error);
                }
                topic.members_due.failed(now);
                return MembersOutcome::Undecided;
            }
        };
        let listed = members.iter().filter(|id| **id == self.own).count();
        if listed == 0 {
            let again = std::mem::replace(&mut topic.missing, true);
            topic.allocated &= !again;
            topic.members_due.failed(now);
            self.reregister_at(address, now);
            return if again { MembersOutcome::Expelled } else { MembersOutcome::Undecided };
        }
        (topic.missing, topic.allocated, topic.error) = (false, true, None);
        topic.members_due.succeeded();
        let members = members.iter().map(String::as_str).collect();
        let queues = self.allocation.share(route.readable().to_vec(), members, &self.own);
        let twin = self.brokers.get_mut(address).is_some_and(|b| b.has_twin(listed, now));
        MembersOutcome::Allocated { queues, twin }
    }
}

/// Logs the failure of a periodic request. Only the first of a series is a warning.
fn log_failure(error: &Error, is_repeated: bool) {
    log::log!(if is_repeated { log::Level::Debug } else { log::Level::Warn }, "{error}");
}

#[cfg(test)]
mod tests;
