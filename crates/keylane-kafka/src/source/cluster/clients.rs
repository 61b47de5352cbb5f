//! Creates librdkafka's clients, and carries out their [replacement](super::replacement).

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::SourceError;
use rdkafka::ClientConfig;

use super::rebootstrap::{Rebootstrap, Recovery};
use super::replacement::{Action, Cause};
use crate::Error;
use crate::config::Options;
use crate::native::{Client, Code, Event, Reader};
use crate::signal::Signal;
use crate::source::group::membership::{self, Membership};
use crate::source::queues::Phase;
use crate::source::{Coverage, Fetching, KafkaSource, Topics};
use crate::token::Tokens;

/// How long a replaced client may take to leave its group. After that, its session expires.
const LEAVE_MAX: Duration = Duration::from_secs(5);
/// How often a client replacement is polled, because librdkafka raises no signal when a close
/// finishes.
pub(crate) const CHECK_EVERY: Duration = Duration::from_millis(50);
/// If an instance id stays in use for more than this many session timeouts, a running member must
/// hold it. A dead member can hold the id for several timeouts: each new coordinator restarts the
/// session, and a broker restart moves the coordinator twice.
const IN_USE_SESSIONS_MAX: u32 = 4;

const NO_KIP_848: &str = "the broker does not support group.protocol=consumer (KIP-848), which \
    needs Kafka 4.0 or later with that protocol enabled; use group.protocol=classic with \
    partition.assignment.strategy=cooperative-sticky";

/// Creates clients, and keeps a replaced client until it has left the group.
pub(crate) struct Clients {
    config: ClientConfig,
    rebootstrap: Rebootstrap,
    tokens: Option<Tokens>,
    signal: Arc<Signal>,
    leaving: Option<(Client, Instant)>,
}

impl Clients {
    pub(crate) fn new(config: &ClientConfig, tokens: Option<Tokens>, signal: Arc<Signal>) -> Self {
        let rebootstrap = Rebootstrap::new(config);
        Self { config: config.clone(), rebootstrap, tokens, signal, leaving: None }
    }

    pub(crate) fn create_with<'a>(
        &self,
        properties: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Client, Error> {
        let mut config = self.config.clone();
        for (name, value) in properties {
            config.set(name, value);
        }
        Client::new(&config, Arc::clone(&self.signal), self.tokens.clone())
    }

    pub(crate) fn create(&self, options: &Options) -> Result<(Client, Reader), Error> {
        let is_member = matches!(options.topics, Topics::Subscribe(_));
        // Put our debug contexts last, because a later `-metadata` would disable the log lines that
        // `recreation` reads.
        let contexts = self.config.get("debug").filter(|debug| !debug.trim().is_empty());
        let contexts = contexts.into_iter().chain(["metadata"]);
        let contexts = contexts.chain(is_member.then_some(membership::DEBUG_CONTEXTS));
        let contexts = contexts.collect::<Vec<_>>().join(",");
        let properties = [Some(("debug", contexts.as_str())), self.rebootstrap.property()];
        let prefetch = options.prefetch.properties();
        let prefetch = prefetch.iter().map(|(name, value)| (*name, value.as_str()));
        let client = self.create_with(properties.into_iter().flatten().chain(prefetch))?;
        let reader = client
            .reader(options.headers)
            .map_err(|error| Error::new(format!("start a thread beside librdkafka's: {error}")))?;
        Ok((client, reader))
    }

    /// Starts to close a replaced client. A client with a fatal error cannot leave the group, and
    /// is dropped at once.
    fn retire(&mut self, client: Client, has_pending_revoke: bool, now: Instant) {
        if client.begin_close().is_ok() {
            if has_pending_revoke {
                client.unassign_while_closing();
            }
            self.leaving = Some((client, now + LEAVE_MAX));
        }
    }

    /// Handles the events of the replaced client, and returns whether that client is gone.
    pub(crate) fn has_left(&mut self, now: Instant) -> bool {
        let Some((client, deadline)) = &self.leaving else { return true };
        // Limit the number of events, because each poll can log another line and the loop might
        // never end.
        for event in
            std::iter::from_fn(|| client.next_event()).take(crate::source::EVENTS_PER_ROUND)
        {
            match event {
                Event::Assign(_) | Event::Revoke(_) => client.unassign_while_closing(),
                Event::TokenWanted => client.refresh_token(),
                _ => {}
            }
        }
        if client.is_closed() || now >= *deadline {
            self.leaving = None;
        }
        self.leaving.is_none()
    }
}

/// Returns an error if librdkafka would reject the subscription. The check uses a client without
/// servers, because librdkafka joins as soon as it is subscribed, and a source that is never polled
/// must not cause a rebalance.
pub(crate) fn check_subscription(topics: &Topics) -> Result<(), Error> {
    match topics {
        // librdkafka rejects duplicates and invalid patterns.
        Topics::Subscribe(names) if names.len() > 1 || names[0].starts_with('^') => {
            let mut config = ClientConfig::new();
            config.set("group.id", "check").set("log.queue", "true");
            subscribe(&Client::new(&config, Arc::default(), None)?, names)
        }
        _ => Ok(()),
    }
}

fn subscribe(client: &Client, topics: &[String]) -> Result<(), Error> {
    let failed = |code| Error::new(format!("subscribe to {}: {code}", topics.join(", ")));
    client.subscribe(topics).map_err(failed)
}

impl KafkaSource {
    pub(crate) fn join(&mut self) {
        if self.closed {
            return;
        }
        if let Err(error) = self.subscribe() {
            self.replacement.on_failure(error.to_string());
        }
        self.take_fixed_partitions();
    }

    fn subscribe(&self) -> Result<(), Error> {
        let Topics::Subscribe(topics) = &self.options.topics else { return Ok(()) };
        subscribe(&self.client, topics)
    }

    /// Subscribes again if the last rebalance left partitions unassigned. Replacing the client
    /// would not help, because a static member would get the same assignment.
    pub(crate) fn repeat_incomplete_assignment(&mut self) {
        let is_leaving = self.closed || self.replacement.is_active();
        let Some(topic) = self.coverage.take_gap().filter(|_| !is_leaving) else { return };
        let text =
            format!("must rejoin the group: partitions of {topic} were assigned to no member");
        log::warn!("kafka group {}: {text}", self.options.group);
        if self.client.unsubscribe().is_err() || self.subscribe().is_err() {
            self.replacement.on_failure(text);
        }
        self.reach.joining();
    }

    /// Handles a fatal error of the client. Returns the error's text if a new client would not
    /// help.
    pub(crate) fn on_fatal(&mut self, code: Code, text: &str, now: Instant) -> Option<String> {
        let id = self.options.properties.get("group.instance.id").unwrap_or_default();
        let was_member = self.membership.lease().is_some();
        let twin = || Some(format!("another member uses group.instance.id {id:?}: {text}"));
        let failure = match code {
            // This is no real fencing: after a session timeout, librdkafka sends a queued commit
            // without a member id, which the broker rejects with this code.
            Code::FENCED_INSTANCE if was_member && !self.client.has_member_id() => {
                "must rejoin the group: its session has timed out".to_owned()
            }
            Code::FENCED_INSTANCE if self.membership.is_established(now) => return twin(),
            // The member may have fenced itself: after an outage, the coordinator can process an
            // abandoned join request later than the retry of that request.
            Code::FENCED_INSTANCE if self.replacement.on_early_fence() => {
                format!("must rejoin the group: another join has replaced group.instance.id {id:?}")
            }
            Code::FENCED_INSTANCE => return twin(),
            // The instance id may still be held by this member's previous process or client.
            Code::INSTANCE_IN_USE => {
                if self.replacement.on_instance_in_use(was_member, now)
                    > self.options.session.saturating_mul(IN_USE_SESSIONS_MAX)
                {
                    return twin();
                }
                format!(
                    "cannot join the group until the previous session of group.instance.id {id:?} \
                     has timed out at the coordinator"
                )
            }
            Code::GROUP_NOT_FOUND | Code::UNKNOWN => format!("must rejoin the group: {text}"),
            Code::UNSUPPORTED_VERSION if self.options.new_protocol => NO_KIP_848.to_owned(),
            _ => return Some(text.to_owned()),
        };
        self.replacement.on_failure(failure);
        self.signal.activity();
        None
    }

    pub(crate) fn rebootstrap_after(&mut self, error: Option<Code>, now: Instant) {
        match self.clients.rebootstrap.after(error, now) {
            None => {}
            Some(Recovery::AddServers(servers)) => self.client.add_servers(servers),
            Some(Recovery::ReplaceClient) => {
                let text = "must reconnect: the known brokers provide no metadata";
                self.replacement.on_failure(text.to_owned());
                self.signal.activity();
            }
        }
    }

    fn cause_to_replace(&self) -> Option<Cause> {
        if self.membership.is_unsupported() {
            // This is not fatal: during a cluster upgrade, the next coordinator may support
            // KIP-848.
            Some(Cause::Broken(NO_KIP_848.to_owned()))
        } else if self.membership.is_join_stuck() {
            let text = "must rejoin the group: a metadata request before the join has failed";
            Some(Cause::Broken(text.to_owned()))
        } else if self.expelled && self.options.new_protocol {
            // With KIP-848, an expelled client is stuck in a loop: each poll postpones the
            // heartbeat and logs a line, and that line triggers the next poll.
            let text = "must rejoin the group: the poll interval was exceeded";
            Some(Cause::Broken(text.to_owned()))
        } else if self.membership.is_silent()
            && self.can_see_heartbeats()
            && (self.options.new_protocol || !self.reach.is_joining())
        {
            // The condition excludes a classic client that is still joining. Such a client
            // legitimately sends nothing while none of its subscribed topics exists.
            let text = "must rejoin the group: the session has timed out, and no heartbeat is sent";
            Some(Cause::Broken(text.to_owned()))
        } else if self.membership.is_assignment_stale() {
            Some(Cause::Degraded("a heartbeat has timed out, so the assignment may be outdated"))
        } else if self.recreations.has_stalled() {
            Some(Cause::Degraded("a recreated topic cannot be fetched"))
        } else {
            None
        }
    }

    pub(crate) fn serve_replacement(&mut self, now: Instant) {
        if self.membership.is_established(now) {
            self.replacement.on_established();
        }
        let is_idle = self.replacement.is_active() && self.is_idle(now);
        match self.replacement.next(self.cause_to_replace(), is_idle, self.options.revoke_max, now)
        {
            None => {}
            Some(Action::Drain) => {
                let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
                self.begin_revoking(&queues);
            }
            Some(Action::Replace(cause)) => self.replace_client(cause, now),
            Some(Action::Join) => self.join(),
        }
    }

    fn is_idle(&mut self, now: Instant) -> bool {
        let is_revoking = self.queues.iter().any(|(_, state)| state.phase == Phase::Revoking);
        // With a fixed assignment, wait for pending commits: there is no group generation that
        // would fence a transaction of the old client.
        let is_fixed = matches!(self.options.topics, Topics::Assign(_));
        self.clients.has_left(now) && !is_revoking && !(is_fixed && self.has_pending_commits())
    }

    fn replace_client(&mut self, cause: Cause, now: Instant) {
        let (is_broken, text) = match cause {
            Cause::Degraded(text) => (false, text.to_owned()),
            Cause::Broken(text) => (true, text),
        };
        log::warn!("kafka group {}: replacing the client: {text}", self.options.group);
        let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
        self.lose(&queues);
        let (client, reader) = match self.clients.create(&self.options) {
            Ok(created) => created,
            Err(error) => {
                let error = self.options.properties.name_files(error).to_string();
                self.pending_errors.push_back(SourceError::retryable(error.clone()));
                self.reach.on_replaced(Some(error.clone()));
                return self.replacement.on_replaced(Some(error), now);
            }
        };
        if self.membership.is_assignment_stale() {
            self.count_rejoin();
        }
        // Pause the old client's partitions, because dropping its routes would let them fetch
        // without limit.
        self.client.pause(&queues, true);
        (self.reader, self.fetching) = (reader, Fetching::new(&client, &self.options));
        let old = std::mem::replace(&mut self.client, client);
        self.clients.retire(old, self.revoke.take().is_some(), now);
        self.membership = Membership::new(self.options.session, self.options.poll_interval);
        (self.expelled, self.reported_lease) = (false, None);
        self.abandon_requests();
        self.recreations.on_client_replaced();
        self.coverage = Coverage::default();
        self.reach.on_replaced(is_broken.then_some(text));
        self.replacement.on_replaced(None, now);
    }
}
