//! Executes an operator's command, independently of its transport and of where its effect is
//! stored.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use keylane::Offset;

use super::store::Store;
use super::{Node, assigned, blocked, overview, seek, spelling, too_large};
use crate::protocol::{
    Abilities, Checked, Command, Done, MemberStatus, Note, Paused, Refusal, Reply, Rule, Unblock,
    Unblocking, split_queue,
};
use crate::rules::count_matches;
use crate::state::controls;
use crate::state::directory::{Directory, owned};
use crate::state::link::Link;
use crate::state::survey::Survey;

/// The timeout for broker operations. It is shorter than the timeout of an HTTP request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

/// Where a command is executed.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    Member(&'a Node),
    /// Directly on the state topic. Used by the `keylane` command, which knows the members only
    /// from their reports.
    Topic {
        link: &'a Link,
        members: &'a Directory,
        survey: Option<&'a Survey>,
        timeout: Duration,
    },
}

/// Validates and executes a command. `sender` identifies the client in the log.
pub(crate) fn execute(
    target: Target<'_>,
    command: &Command,
    sender: &dyn Display,
) -> Result<Reply, Refusal> {
    command.validate(target.abilities())?;
    let store = target.store();
    let (done, what) = match command {
        Command::Blocked(search) => return blocked::list(target.node()?, search).map(Reply::Keys),
        Command::CheckRule(rule) => return check_rule(target.node()?, rule).map(Reply::Checked),
        Command::Unowned(owned) => return target.unowned(owned),
        Command::Seek(it) if it.dry_run => return seek::plan(target.node()?, it).map(Reply::Plan),
        Command::Seek(it) => seek::run(target.node()?, it)?,
        Command::Unblock(request) => unblock(target.node()?, request)?,
        Command::LiftBudget => {
            let keys = target.node()?.consumer.lift_dead_letter_budget()?;
            let what = format!("lifted the dead-letter budget, for which {keys} keys were waiting");
            (Done { released: Some(keys), ..Done::default() }, what)
        }
        Command::AddRule(rule, note) => {
            let rule = rule.clone().checked().map_err(Refusal::invalid)?;
            if let Target::Member(node) = target {
                count_matches(&node.consumer, &rule).map_err(Refusal::invalid)?;
            }
            let what = format!("added the rule {}", rule.id);
            (Done { id: Some(rule.id.clone()), ..store.add_rule(rule, note)? }, what)
        }
        Command::RemoveRule(id, note) => {
            let done = Done { id: Some(id.clone()), ..store.remove_rule(id, note)? };
            (done, format!("removed the rule {}", id.escape_debug()))
        }
        Command::Limit(limit, note) => {
            (store.set_limit(*limit, note)?, format!("set {}", command.encode().1))
        }
        Command::Pause(queue, note) => target.pause(queue.as_deref(), note)?,
        Command::Resume(queue, note) => target.resume(command, queue.as_deref(), note)?,
        Command::Release(tenant) => target.release(command, tenant.as_deref())?,
        Command::Acknowledge => (store.acknowledge()?, "acknowledged the lost state".to_owned()),
    };
    if let Target::Member(node) = target {
        node.cache.clear();
        let scope = if done.stored_in.is_some() { " for the group" } else { "" };
        log::info!("admin API, from {sender}: {what}{scope}");
    }
    Ok(Reply::Done(done))
}

fn check_rule(node: &Node, rule: &Rule) -> Result<Checked, Refusal> {
    let rule = rule.clone().checked().map_err(Refusal::invalid)?;
    let matches = count_matches(&node.consumer, &rule).map_err(Refusal::invalid)?;
    let mut warnings = node.controls.lock().warnings_for(&rule);
    if matches == 0 {
        warnings.extend(spelling::warning(node, &rule.subject().map_err(Refusal::invalid)?));
    }
    Ok(Checked { id: rule.id, matches, warnings, ..Checked::default() })
}

/// The result of a change, with a description for the log.
type Changed = Result<(Done, String), Refusal>;

fn unblock(node: &Node, Unblock { queue, offset, action }: &Unblock) -> Changed {
    let queue = assigned(&node.consumer.metrics(), queue)?.queue;
    let offset = Offset::new(*offset).ok_or_else(too_large)?;
    let mut done = Done::default();
    // Check before the retry, because the retry's own result can start a new wait.
    if matches!(action, Unblocking::Retry) {
        done.warnings.extend(blocked::retry_warning(node, queue, offset));
    }
    node.consumer.unblock(queue, offset, (*action).into())?;
    Ok((done, format!("unblocked {queue} offset {offset} with {action:?}")))
}

impl<'a> Target<'a> {
    fn node(self) -> Result<&'a Node, Refusal> {
        match self {
            Self::Member(node) => Ok(node),
            Self::Topic { .. } => Err(Refusal::invalid("this command needs a running member")),
        }
    }

    fn store(self) -> Store<'a> {
        match self {
            Self::Member(node) => match &node.member.group {
                Some(group) => {
                    Store::Topic { link: group.link(), node: Some(node), timeout: TIMEOUT }
                }
                None => Store::Local(node),
            },
            Self::Topic { link, timeout, .. } => Store::Topic { link, node: None, timeout },
        }
    }

    fn abilities(self) -> Vec<Abilities> {
        match self {
            Self::Member(node) => vec![node.abilities],
            Self::Topic { members, .. } => members.latest().map(MemberStatus::abilities).collect(),
        }
    }

    fn survey(self) -> Option<(&'a Survey, Duration)> {
        match self {
            Self::Member(node) => Some((node.member.survey.as_ref()?, TIMEOUT)),
            Self::Topic { survey, timeout, .. } => Some((survey?, timeout)),
        }
    }

    fn unowned(self, owned: &HashSet<String>) -> Result<Reply, Refusal> {
        let found = self.survey().map(|(survey, timeout)| survey.now(owned.clone(), timeout));
        Ok(Reply::Unowned {
            unowned: found.transpose().map_err(Refusal::broker)?.map(|it| it.unowned),
        })
    }

    /// Returns whether the group has this partition. `false` means that the group consumes the
    /// topic, but the partition does not exist yet. Any other name is an error.
    fn has_partition(self, name: &str) -> Result<bool, Refusal> {
        let mut known = match self {
            Self::Member(node) => overview::owned_partitions(node),
            Self::Topic { members, .. } => owned(members.latest()),
        };
        if known.contains(name) {
            return Ok(true);
        }
        let unknown =
            || Refusal::new(404, "not_assigned", format!("no partition {name:?} is known here"));
        let (survey, timeout) = self.survey().ok_or_else(unknown)?;
        let found = survey.now(known.clone(), timeout / 2).map_err(Refusal::broker)?;
        known.extend(found.all.iter().map(ToString::to_string));
        // Pauses are matched by name, so `orders/04` would never apply.
        let parts = split_queue(name).filter(|(topic, index)| format!("{topic}/{index}") == name);
        let (topic, _) = parts.ok_or_else(unknown)?;
        let is_consumed = known.iter().filter_map(|it| split_queue(it)).any(|it| it.0 == topic);
        is_consumed.then(|| known.contains(name)).ok_or_else(unknown)
    }

    fn pause(self, queue: Option<&str>, note: &Note) -> Changed {
        let exists = queue.map_or(Ok(true), |name| self.has_partition(name))?;
        let mut done = self.store().pause(queue, exists, note)?;
        let name = self.scope(queue);
        done.warnings
            .extend((!exists).then(|| format!("{name} does not exist yet; it will start paused")));
        Ok((done, format!("paused {name}")))
    }

    fn resume(self, command: &Command, queue: Option<&str>, note: &Note) -> Changed {
        let paused = self.paused();
        let was_paused = paused.is_ended_by(command);
        // Check at the broker that the partition exists, except in two cases. A pause must be
        // removable even if its partition is gone. And without a state topic, a member can resume
        // only its own partitions anyway.
        let needs_lookup = !was_paused && matches!(self.store(), Store::Topic { .. });
        if let Some(name) = queue.filter(|_| needs_lookup)
            && !self.has_partition(name)?
        {
            return Err(Refusal::new(
                404,
                "not_assigned",
                format!("{name:?} does not exist, and is not paused"),
            ));
        }
        let warnings = paused.judge(command, was_paused)?;
        let done = self.store().resume(queue, note)?;
        Ok((Done { warnings, ..done }, format!("resumed {}", self.scope(queue))))
    }

    /// Releases tenant holds on every member. A hold of all messages is released on this member
    /// only.
    fn release(self, command: &Command, tenant: Option<&[u8]>) -> Changed {
        let released = self.node()?.consumer.release_holds(tenant);
        let was_stored = self.store().release(tenant)?;
        let warnings = self.paused().judge(command, released > 0 || was_stored)?;
        Ok((
            Done { released: Some(released), warnings, ..Done::default() },
            format!("released {released} holds"),
        ))
    }

    fn scope(self, queue: Option<&str>) -> String {
        match (queue, self.store()) {
            (Some(name), _) => name.escape_debug().to_string(),
            (None, Store::Local(_)) => "the member".to_owned(),
            (None, Store::Topic { .. }) => "everything".to_owned(),
        }
    }

    fn paused(self) -> Paused {
        let rules: Vec<_> = match self {
            Self::Member(node) => node.controls.lock().rules().to_vec(),
            Self::Topic { link, members, .. } => {
                let of_files = members.members.iter().flat_map(|it| &it.controls.rules);
                controls::describe(link)
                    .rules
                    .iter()
                    .chain(of_files)
                    .filter_map(|it| it.rule())
                    .collect()
            }
        };
        Paused { rules, ..self.store().paused() }
    }
}
