//! Sends changes to members, and reports the result of each.

use clap::Args;
use keylane_cli::text::printable;
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::client::{Refusal, Reply};
use super::members::{Group, GroupFlags, Member, in_parallel};
use crate::output::{note, print};
use crate::table::print_json;

#[derive(Debug, Args)]
pub(super) struct ChangeFlags {
    /// Shows what would be done on which member, and changes nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    group: GroupFlags,
}

/// One request to one member.
pub(super) struct Change<'a> {
    pub(super) member: &'a Member,
    /// What it does, in the imperative.
    pub(super) what: String,
    pub(super) body: Value,
    /// An object with what is known about its effect, for `--json`.
    pub(super) facts: Value,
}

/// A kind of change.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) path: &'static str,
    /// The error code of a member that has nothing to change. It is a failure only if all say so.
    pub(super) needless: Option<&'static str>,
    /// What to say about a change that a restart would undo; `None` if that does not apply.
    pub(super) volatile: Option<&'static str>,
}

impl ChangeFlags {
    /// Connects, and makes sure that the addresses belong to one group.
    pub(super) fn connect(&self) -> Result<Group> {
        let group = self.group.connect()?;
        let name = |member: &Member| member.status["member"]["group"].clone();
        let first = group.members.first().map(name).unwrap_or_default();
        match group.members.iter().find(|member| name(member) != first) {
            None => Ok(group),
            Some(other) => Err(Failure::Usage(format!(
                "{} is in group {first} and {} in group {}; name the members of one group",
                group.members[0].address,
                other.address,
                name(other)
            ))),
        }
    }

    /// Stores a change in the group's state topic, or without one, sends it to every member.
    pub(super) fn store(
        &self,
        group: &Group,
        route: Route,
        (what, body): (String, Value),
        json: bool,
    ) -> Result {
        match &group.shared {
            Some(shared) => {
                self.send(group, route, &[Change::new(&shared.writer, what, body)], json)
            }
            None => self.send_to_all(group, route, (what, body), json),
        }
    }

    /// Sends the same change to every member that responded, and fails if that is not all of them.
    pub(super) fn send_to_all(
        &self,
        group: &Group,
        route: Route,
        (what, body): (String, Value),
        json: bool,
    ) -> Result {
        if group.members.is_empty() {
            return Err(Failure::Check(format!("cannot {what}: no member is running")));
        }
        let change = |member| Change::new(member, what.clone(), body.clone());
        self.send(group, route, &group.members.iter().map(change).collect::<Vec<_>>(), json)?;
        group.require_all("repeat the command when they are back")
    }

    pub(super) fn send(
        &self,
        group: &Group,
        route: Route,
        changes: &[Change<'_>],
        json: bool,
    ) -> Result {
        if self.dry_run {
            let object = |change: &Change<'_>| change.object(json!({"dry_run": true}));
            let line = |it: &Change<'_>| it.line(&format!("dry run: would {}", it.what));
            return match json {
                true => print_json(changes.iter().map(object)),
                false => print(changes.iter().map(line)),
            };
        }
        let post = |it: &Change<'_>| group.client.post(&it.member.address, route.path, &it.body);
        let results = in_parallel(changes, post);
        let is_any_done = results.iter().any(|result| result.is_ok());
        let mut failed = 0;
        for (change, result) in changes.iter().zip(results) {
            match result {
                Ok(reply) => change.report_done(route, &reply, json)?,
                Err(it) if is_any_done && route.needless.is_some_and(|code| it.is(code)) => {}
                Err(refusal) => {
                    failed += 1;
                    change.report_failed(&refusal, json)?;
                }
            }
        }
        match failed {
            0 => Ok(()),
            _ => Err(Failure::Check(format!("{failed} of {} requests failed", changes.len()))),
        }
    }
}

impl<'a> Change<'a> {
    pub(super) fn new(member: &'a Member, what: String, body: Value) -> Self {
        Self { member, what, body, facts: json!({}) }
    }

    fn report_done(&self, route: Route, reply: &Reply, json: bool) -> Result {
        let (id, why) = (&reply.body["id"], &reply.body["why"]);
        let released = reply.body["released"].as_u64();
        if json {
            let mut result =
                json!({"done": true, "durable": reply.is_durable, "id": id, "why": why});
            released.into_iter().for_each(|count| result["released"] = count.into());
            return print_json([self.object(result)]);
        }
        let id = id.as_str().filter(|_| self.body.get("action").is_some());
        let id = id.map(|id| format!(" as rule {id}")).unwrap_or_default();
        let why = why.as_str().map(|why| format!(" ({why})")).unwrap_or_default();
        let lasts = match route.volatile {
            _ if reply.is_durable => ", durable".to_owned(),
            Some(volatile) => format!(", {volatile}{why}"),
            None => released.map(|count| format!(", {count} released")).unwrap_or_default(),
        };
        print([self.line(&format!("{}: done{id}{lasts}", self.what))])
    }

    fn report_failed(&self, refusal: &Refusal, json: bool) -> Result {
        let advice = match refusal.code.as_deref() {
            None | Some("timeout") => "; the change may have been applied",
            Some("running") => "; `keylane rules add` acts when the call ends",
            Some("not_assigned") => "; if the group is rebalancing, try again",
            Some(_) => "",
        };
        note(&self.line(&format!("cannot {}: {refusal}{advice}", self.what)));
        let result = json!({"done": false, "error": refusal.to_string(), "code": refusal.code});
        print_json(json.then(|| self.object(result)))
    }

    fn line(&self, text: &str) -> String {
        format!("{}: {}", self.member.address, printable(text.as_bytes(), 4_000))
    }

    fn object(&self, mut result: Value) -> Value {
        result["address"] = self.member.address.to_string().into();
        result["request"] = self.body.clone();
        for (name, fact) in self.facts.as_object().into_iter().flatten() {
            result[name] = fact.clone();
        }
        result
    }
}
