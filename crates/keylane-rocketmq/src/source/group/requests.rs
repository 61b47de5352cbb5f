//! Sends the requests that [`Group`](super::Group) plans, and handles their responses.

use std::cmp::Reverse;
use std::time::Instant;

use keylane_source::{QueueId, SourceError};

use super::subscriptions::{Comparison, Subscriptions, describe};
use super::{MembersOutcome, Step, log_failure};
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::wire::body::{Connections, ConsumerData, HeartbeatData};
use crate::wire::{reply, request};
use crate::{Error, Route};

impl Member {
    pub(crate) fn send_step(&mut self, step: Step) {
        let outbox = self.outbox.clone();
        match step {
            Step::AskRoute { topic } => self.client.ask_route(&topic.clone(), move |answer| {
                let _ = outbox.send(Incoming::Route { topic, answer });
            }),
            Step::Heartbeat { address } => {
                let data = heartbeat(&self.client_id, &self.config.group, &self.subscriptions);
                let request = request::heartbeat(&data);
                self.client.ask(&address.clone(), request, reply::heartbeat, move |answer| {
                    let _ = outbox.send(Incoming::Heartbeat { address, answer });
                });
            }
            Step::AskMembers { topic, address } => {
                let request = request::members(&self.config.group);
                self.client.ask(&address.clone(), request, reply::members, move |answer| {
                    let _ = outbox.send(Incoming::Members { topic, address, answer });
                });
            }
            Step::PollMembers { address } => {
                let request = request::members(&self.config.group);
                self.client.ask(&address.clone(), request, reply::members, move |answer| {
                    let _ = outbox.send(Incoming::MembersPolled { address, members: answer.ok() });
                });
            }
            Step::CheckRegistration { topic, broker } => {
                self.client.ask_route(broker, move |route| {
                    let found = matches!(route, Ok(Some(_)));
                    let _ = outbox.send(Incoming::Registration { topic, broker, found });
                })
            }
            Step::AskSubscriptions { address } => {
                let request = request::connections(&self.config.group);
                self.client.ask(&address.clone(), request, reply::connections, move |answer| {
                    let _ = outbox.send(Incoming::Subscriptions { address, answer });
                });
            }
        }
    }

    /// Unregisters from every broker for good, and returns the number of requests.
    pub(crate) fn leave_group(&mut self) -> usize {
        self.group.leave();
        for address in self.group.brokers() {
            let request = request::unregister(&self.client_id, &self.config.group);
            let outbox = self.outbox.clone();
            self.client.ask(address, request, reply::done, move |answer| {
                let _ = outbox.send(Incoming::Unregistered { answer });
            });
        }
        self.group.brokers().count()
    }

    pub(crate) fn master_of(&self, queue: QueueId) -> Result<String, Error> {
        self.group.master_of(queue).map(str::to_owned).ok_or_else(|| {
            let broker = queue.broker().unwrap_or_default();
            Error::unsent(format!("broker {broker:?} has no master at present"))
        })
    }

    pub(crate) fn handle_route(
        &mut self,
        topic: &str,
        answer: Result<Option<Route>, Error>,
        now: Instant,
    ) {
        let was_failing = self.group.is_route_failing(topic);
        match self.group.handle_route(topic, answer, now) {
            Ok(false) => {}
            Ok(true) => {
                self.offsets.handle_master_change();
                self.handle_disruption(|queue, _| queue.topic() == topic);
            }
            Err(error) if self.queues.is_empty() => self.errors.push_back(error.into()),
            Err(error) => log_failure(&error, was_failing),
        }
        if let Some(route) = self.group.route(topic) {
            self.client.adopt_route(topic, route);
        }
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        address: &str,
        answer: Result<bool, Error>,
        now: Instant,
    ) {
        if answer == Ok(true) {
            self.client.set_proxied();
        }
        let answer = answer.map(|is_proxy| self.group.set_proxy(address, is_proxy, now));
        let answer = answer.map_err(|error| error.context(format_args!("heartbeat to {address}")));
        match &answer {
            Err(error) if self.queues.is_empty() && !self.works_without(address) => {
                self.errors.push_back(error.clone().into());
            }
            Err(error) => log_failure(error, self.group.is_heartbeat_failing(address)),
            Ok(()) => {}
        }
        if self.awaits_name(address) {
            self.request_members_before_lock(address.to_owned());
        }
        if !self.group.handle_heartbeat(address, answer, now) {
            return;
        }
        self.restore_locks(address, now);
        // The broker is reachable, so its queues can retry without waiting for their backoff.
        let ids: Vec<QueueId> = self.queues.keys().copied().collect();
        for id in ids.into_iter().filter(|id| self.group.master_of(*id) == Some(address)) {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.retry_now(now);
                self.alarms.push(Reverse((now, id)));
            }
        }
    }

    pub(crate) fn handle_members(
        &mut self,
        topic: &str,
        address: &str,
        answer: Result<Vec<String>, Error>,
        now: Instant,
    ) {
        let listed = answer.iter().flatten().filter(|id| **id == self.client_id).count();
        self.has_listed_outsider |= answer.iter().flatten().any(|id| !id.ends_with(&self.mark));
        // Conclude that no other member has this client id only if the list comes from a broker. A
        // proxy's list may be incomplete, because a proxy learns of another proxy's members only
        // after a delay.
        if listed == 1 && !self.group.is_proxy(address) {
            self.locks.handle_listed_alone(address);
        }
        let members = answer.clone().unwrap_or_default();
        match self.group.handle_members(topic, address, answer, now) {
            MembersOutcome::Allocated { queues, twin } => {
                self.update_twin(address, twin);
                self.apply_allocation(topic, queues, members, now);
            }
            MembersOutcome::Expelled => self.handle_expulsion(topic, address),
            MembersOutcome::Undecided => {}
        }
    }

    /// Requests the member list of each broker, if a comparison is due. A proxy has only one list.
    pub(crate) fn request_rosters(&mut self, now: Instant) {
        if self.rosters.next_due().is_none_or(|due| now < due) {
            return;
        }
        let mut brokers = self.group.working_brokers();
        brokers.retain(|_, address| !self.group.is_proxy(address));
        if brokers.len() < 2 {
            brokers.clear();
        }
        self.rosters.start_round(brokers.len(), now);
        for (broker, address) in brokers {
            let request = request::members(&self.config.group);
            let outbox = self.outbox.clone();
            self.client.ask(address, request, reply::members, move |answer| {
                let _ = outbox.send(Incoming::Roster { broker, members: answer.ok() });
            });
        }
    }

    /// Records whether another member has the same client id, and so the same allocation. Reports
    /// an error when such a twin appears.
    fn update_twin(&mut self, address: &str, is_there: bool) {
        if is_there {
            self.locks.handle_twin(address);
        }
        if is_there == self.twin.is_some() {
            return;
        }
        self.twin = is_there.then(|| {
            let error = SourceError::retryable(format!(
                "group {}: another member has the client id {:?}, too. Each must have its own: \
                 both are allocated the same queues, and only the locks keep one of them out",
                self.config.group, self.client_id
            ));
            log::error!("{error}");
            self.errors.push_back(error.clone());
            error
        });
    }

    /// Compares this member's subscriptions with those that the broker has for the group.
    pub(crate) fn handle_subscriptions(
        &mut self,
        address: &str,
        answer: Result<Connections, Error>,
        now: Instant,
    ) {
        let connections = match answer {
            Ok(connections) => connections,
            Err(error) => return log::debug!("subscriptions of the group: {error}"),
        };
        let comparison = self.subscriptions.compare(address, &connections, now);
        self.pause_outdated_topics(now);
        match comparison {
            Comparison::Same => return self.mismatch = None,
            Comparison::Stale => return self.group.rejoin(now),
            Comparison::Different => {}
        }
        let effect = match self.subscriptions.outdated() {
            [] => "Subscriptions must match, or some queues are not consumed".to_owned(),
            topics => format!(
                "So that it skips no message for the other filter, this member has paused {} until \
                 it is replaced or the other one has left",
                topics.join(", ")
            ),
        };
        self.mismatch = Some(format!(
            "group {}: another member subscribes to {}; this one to {}. {effect}",
            self.config.group,
            describe(connections.subscriptions.values()),
            describe(self.subscriptions.iter()),
        ));
    }

    /// Pauses the queues of the outdated topics, and resumes the others.
    fn pause_outdated_topics(&mut self, now: Instant) {
        let mut changed = Vec::new();
        for (id, queue) in &mut self.queues {
            if queue.set_outdated(self.subscriptions.is_outdated(id.topic()), now) {
                changed.push(*id);
            }
        }
        for id in changed {
            self.schedule(id);
        }
    }
}

fn heartbeat(client_id: &str, group: &str, subscriptions: &Subscriptions) -> HeartbeatData {
    let consumer = ConsumerData {
        group_name: group.to_owned(),
        consume_type: "CONSUME_PASSIVELY",
        message_model: "CLUSTERING",
        consume_from_where: "CONSUME_FROM_FIRST_OFFSET",
        unit_mode: false,
        subscription_data_set: subscriptions.iter().cloned().collect(),
    };
    HeartbeatData {
        client_id: client_id.to_owned(),
        producers: [],
        consumers: vec![consumer],
        fingerprint: 0,
        without_subscriptions: false,
    }
}
