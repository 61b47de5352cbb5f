//! What the `keylane` command needs to operate a group through its broker. It is not a stable API.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::source::{SourceError, TopicClient};
use keylane::{BoxError, QueueId};
use serde_json::{Value, json};

use super::controls::{ALL, Edit, LimitRequest, Note};
use super::directory::{self, Directory};
use super::link::Link;
use super::record::Request;
use super::roster::SILENT_MS;
use super::{Location, handover, now_ms, survey};
use crate::rules::Rule;

const POLL: Duration = Duration::from_millis(20);
/// A member that runs writes at least once in this time.
const PULSE_WAIT: Duration = Duration::from_secs(4);
/// A member whose last pulse is older by its own clock is not waited for.
const CLOCK_SKEW_MS: i64 = 5 * 60_000;

/// A reader of a state topic that is not a member of the group.
pub struct Operator {
    link: Link,
    timeout: Duration,
    /// The members that have written since then respond.
    loaded_ms: i64,
}

/// The status and the body of a response, as the admin API would give them.
pub type Response = (u16, Value);

impl Operator {
    /// Reads the topic, and waits until each member that may be running has shown that it is.
    ///
    /// # Errors
    ///
    /// The topic is unfit, or cannot be read within the timeout.
    pub fn connect(
        clients: impl Fn() -> Result<Box<dyn TopicClient>, BoxError> + Send + Sync + 'static,
        (system, topic, group): (&'static str, &str, &str),
        timeout: Duration,
    ) -> Result<Self, BoxError> {
        let location = Location { topic: topic.to_owned(), group: group.to_owned(), system };
        let (link, start) = (Link::open(Arc::new(clients), location)?, Instant::now());
        while let Some(error) = link.trouble() {
            if error.is_fatal() || start.elapsed() > timeout {
                return Err(error.into());
            }
            std::thread::sleep(POLL);
        }
        let (loaded_ms, start) = (now_ms() + 1, Instant::now());
        let is_awaited = || {
            let view = link.view();
            let mut members = view.roster.members().map(|(_, member)| member);
            // One that had fallen silent before the others' latest pulses is gone.
            let latest_ms = view.roster.members().map(|(_, it)| it.seen_ms).max().unwrap_or(0);
            let since_ms = (latest_ms - 2 * SILENT_MS).max(loaded_ms - CLOCK_SKEW_MS);
            members.any(|it| it.was_seen_since(since_ms) && !it.was_seen_since(loaded_ms))
        };
        while is_awaited() && start.elapsed() < PULSE_WAIT {
            std::thread::sleep(POLL);
        }
        Ok(Self { link, timeout, loaded_ms })
    }

    /// The response of `GET /group/members`.
    pub fn overview(&self) -> Value {
        Directory::read(&self.link, self.loaded_ms, None).to_json(&self.link)
    }

    /// Sends a request to one member.
    pub fn call(&self, member: &str, route: &str, body: Value) -> Response {
        let request = Request { member: member.to_owned(), route: route.to_owned(), body };
        let reply = directory::call(&self.link, vec![request], self.timeout).remove(0);
        (reply.status, reply.body)
    }

    /// Stores the change that this route of the admin API would store.
    pub fn change(&self, route: &str, mut body: Value) -> Response {
        let refusal = |status, code, text: String| (status, json!({ "code": code, "error": text }));
        let parsed = Note::take(&mut body).and_then(|note| Ok((note, edit(route, body)?)));
        let (note, (edit, id)) = match parsed {
            Ok(parsed) => parsed,
            Err(problem) => return refusal(400, "invalid", problem),
        };
        if route == "rules/remove" && edit.is_needless(&self.link) {
            let text =
                "the state topic has no rule with this id; one in a rules file is removed there";
            return refusal(404, "no_rule", text.to_owned());
        }
        match edit.store(&self.link, &note, self.timeout) {
            Ok(()) => (200, json!({ "id": id, "durable": true, "stored_in": "state_topic" })),
            Err(why) => refusal(why.status(), why.code(), why.to_string()),
        }
    }
}

/// Returns the edit, and the id of the rule that it adds.
fn edit(route: &str, body: Value) -> Result<(Edit, Option<String>), String> {
    let invalid = |error: serde_json::Error| error.to_string();
    let edit = match route {
        "rules/add" => {
            let rule = serde_json::from_value::<Rule>(body).map_err(invalid)?.checked()?;
            return Ok((Edit::add_rule(&rule), Some(rule.id)));
        }
        "rules/remove" => Edit::remove_rule(body["id"].as_str().ok_or("the id is missing")?),
        "limit" => Edit::limit(&LimitRequest::parse(body).map_err(invalid)?)?,
        "pause" | "resume" => Edit::pause(body["queue"].as_str().unwrap_or(ALL), route == "pause"),
        _ => return Err(format!("{route} needs a running member")),
    };
    Ok((edit, None))
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").finish_non_exhaustive()
    }
}

/// Describes the partitions of these topics that are not `owned`, as `POST /unowned` does.
///
/// # Errors
///
/// A topic cannot be looked up.
pub fn unowned(
    client: &mut dyn TopicClient,
    group: &str,
    topics: &[String],
    owned: &HashSet<String>,
) -> Result<Vec<Value>, SourceError> {
    let topics = topics.iter().cloned().collect();
    Ok(survey::look_up(client, group, &topics, |name| owned.contains(name))?.unowned)
}

/// Voids what the state topic lists as finished in these RocketMQ queues, before their offsets are
/// reset.
///
/// # Errors
///
/// The broker is unavailable or denies access.
pub fn withdraw(
    client: &mut dyn TopicClient,
    group: &str,
    queues: &[QueueId],
) -> Result<(), SourceError> {
    for queue in queues.iter().filter(|queue| queue.broker().is_some()) {
        if handover::read_slot(client, group, *queue)? != handover::Token::NONE {
            handover::write_slot(client, group, *queue, handover::Token::NONE)?;
        }
    }
    Ok(())
}
