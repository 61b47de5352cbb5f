//! The interface through which the `keylane` command operates a group. It is not a stable API.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::source::{SourceError, TopicClient};
use keylane::{BoxError, QueueId};

use crate::control::{Target, execute};
pub use crate::protocol::*;
use crate::state::directory::{self, Directory};
use crate::state::link::Link;
use crate::state::roster::SILENT_MS;
use crate::state::survey::Survey;
use crate::state::{Clients, Location, now_ms};
pub use crate::version::BUILD;
pub use deployment::Deployment;

mod deployment;

const POLL: Duration = Duration::from_millis(20);
/// How long to wait for the members' pulses (heartbeats). A running member writes a pulse within
/// this time, unless it has announced a longer interval.
const PULSE_WAIT: Duration = Duration::from_secs(4);
/// The tolerated clock skew between machines. A member whose last pulse (heartbeat) is older than
/// this is assumed to have stopped.
const CLOCK_SKEW_MS: i64 = 5 * 60_000;

/// A client of a group's state topic that is not itself a member of the group.
pub struct Operator {
    link: Link,
    clients: Clients,
    timeout: Duration,
    /// When the topic finished loading. Members that have written since then count as running.
    loaded_ms: i64,
}

impl Operator {
    /// Reads the state topic, and waits for a fresh pulse (heartbeat) from each member that may be
    /// running.
    ///
    /// # Errors
    ///
    /// The topic is unsuitable, or cannot be read within the timeout.
    pub fn connect(
        clients: impl Fn() -> Result<Box<dyn TopicClient>, BoxError> + Send + Sync + 'static,
        (system, topic, group): (&'static str, &str, &str),
        timeout: Duration,
    ) -> Result<Self, BoxError> {
        let location = Location { topic: topic.to_owned(), group: group.to_owned(), system };
        let clients: Clients = Arc::new(clients);
        let (link, start) = (Link::open(Arc::clone(&clients), location)?, Instant::now());
        while let Some(error) = link.current_error() {
            if error.is_fatal() || start.elapsed() > timeout {
                return Err(error.into());
            }
            std::thread::sleep(POLL);
        }
        let (loaded_ms, start) = (now_ms() + 1, Instant::now());
        let is_awaited = || {
            let view = link.view();
            let mut members = view.roster.members().map(|(_, member)| member);
            // Do not wait for a member whose last pulse (heartbeat) is much older than the latest
            // pulse of any other member.
            let latest_ms = view.roster.members().map(|(_, it)| it.seen_ms).max().unwrap_or(0);
            let since_ms = (latest_ms - 2 * SILENT_MS).max(loaded_ms - CLOCK_SKEW_MS);
            members.any(|it| it.was_seen_since(since_ms) && !it.was_seen_since(loaded_ms))
        };
        while is_awaited() && start.elapsed() < PULSE_WAIT {
            std::thread::sleep(POLL);
        }
        Ok(Self { link, clients, timeout, loaded_ms })
    }

    /// Returns whether a member of the group has written to the topic.
    ///
    /// # Errors
    ///
    /// Only members of other groups have written to it, so the group's name is probably wrong.
    pub fn knows_group(&self) -> Result<bool, Refusal> {
        let (view, Location { topic, group, .. }) = (self.link.view(), self.link.location());
        if view.has_had_members() || view.other_groups.is_empty() {
            return Ok(view.has_had_members());
        }
        let others: Vec<_> = view.other_groups.iter().map(|name| format!("{name:?}")).collect();
        let text = format!("{topic} has no group {group:?}, only {}", others.join(", "));
        Err(Refusal::new(404, "no_group", text))
    }

    pub fn members(&self) -> Members {
        self.directory().into_members(&self.link)
    }

    /// Returns the capabilities of the running members, or of the most recent member if none is
    /// running.
    pub fn abilities(&self) -> Vec<Abilities> {
        self.directory().latest().map(MemberStatus::abilities).collect()
    }

    /// Sends a command to one member.
    pub fn call(&self, member: &str, command: &Command) -> Result<Reply, Refusal> {
        directory::call(&self.link, &[member], command, self.timeout).remove(0)
    }

    /// Executes a command that needs no running member.
    pub fn execute(&self, command: &Command) -> Result<Reply, Refusal> {
        let (link, members) = (&self.link, &self.directory());
        let (group, topics) = (link.location().group.clone(), Vec::from_iter(members.topics()));
        let survey =
            (!topics.is_empty()).then(|| Survey::new(Arc::clone(&self.clients), group, topics));
        execute(
            Target::Topic { link, members, survey: survey.as_ref(), timeout: self.timeout },
            command,
            &"the command",
        )
    }

    fn directory(&self) -> Directory {
        Directory::read(&self.link, self.loaded_ms, None)
    }
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").finish_non_exhaustive()
    }
}

/// Invalidates the state topic's lists of finished messages for these RocketMQ queues. Call it
/// before resetting their offsets.
///
/// # Errors
///
/// The broker is unavailable or denies access.
pub fn withdraw(
    client: &mut dyn TopicClient,
    group: &str,
    queues: &[QueueId],
) -> Result<(), SourceError> {
    let mut queues = queues.iter().filter(|queue| queue.broker().is_some());
    #[cfg(feature = "rocketmq")]
    let withdraw = keylane::rocketmq::service::withdraw;
    #[cfg(not(feature = "rocketmq"))]
    let withdraw = |_: &mut dyn TopicClient, _, _| {
        Err(SourceError::fatal("this program was built without the feature rocketmq"))
    };
    queues.try_for_each(|queue| withdraw(client, group, *queue))
}
