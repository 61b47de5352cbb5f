//! Validates a command against the members' capabilities. It needs only their status, so the result
//! is the same on a member, in a dry run, and when no member is running.

use super::{
    Action, Command, GroupLimit, Limit, LimitChange, MemberStatus, Note, RateSpec, Refusal, Rule,
    Subject,
};

/// The capabilities that a member's settings give it. `None` means that a capability is unknown, in
/// which case no command is rejected for lacking it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Abilities {
    pub(crate) concurrency_max: Option<usize>,
    pub(crate) has_tenants: Option<bool>,
    pub(crate) has_sink: Option<bool>,
    pub(crate) has_state_topic: Option<bool>,
}

impl MemberStatus {
    pub fn abilities(&self) -> Abilities {
        Abilities {
            concurrency_max: self.concurrency_max,
            has_tenants: self.has_tenants,
            has_sink: self.dead_letters,
            has_state_topic: Some(self.controls.state_topic.is_some()),
        }
    }
}

impl Command {
    pub fn validate(&self, members: impl IntoIterator<Item = Abilities>) -> Result<(), Refusal> {
        let mut all = [Abilities::default()].into_iter().chain(members);
        all.try_for_each(|member| member.check(self)).map_err(Refusal::invalid)
    }
}

fn require(ability: Option<bool>, what: &str, settings: &str) -> Result<(), String> {
    match ability {
        Some(false) => Err(format!("{what} needs the setting {settings}")),
        _ => Ok(()),
    }
}

impl Abilities {
    fn check(self, command: &Command) -> Result<(), String> {
        if let Some(note) = command.note().filter(|note| **note != Note::default()) {
            note.check()?;
            require(self.has_state_topic, "a reason or an expiry", "state_topic")?;
        }
        match command {
            Command::AddRule(rule, _) | Command::CheckRule(rule) => self.check_rule(rule),
            Command::Limit(limit, _) => self.check_limit(*limit),
            Command::Acknowledge => require(self.has_state_topic, "acknowledge", "state_topic"),
            _ => Ok(()),
        }
    }

    fn require_tenants(self, what: &str) -> Result<(), String> {
        require(self.has_tenants, what, "tenant_field, tenant_header or tenants.by_topic")
    }

    fn check_limit(self, limit: LimitChange) -> Result<(), String> {
        limit.check()?;
        if matches!(limit, LimitChange::Group(_) | LimitChange::GroupDefault(_)) {
            require(self.has_state_topic, limit.name(), "state_topic")?;
        }
        match (limit, self.concurrency_max) {
            (LimitChange::Member(Limit::Concurrency(Some(calls))), Some(max)) if calls > max => {
                Err(format!(
                    "concurrency_limit is {calls}, but this member runs at most {max} calls at once, \
                     and a limit can only lower that"
                ))
            }
            (LimitChange::Group(GroupLimit::Tenant(Some(_))), _) => {
                self.require_tenants(limit.name())
            }
            _ => Ok(()),
        }
    }

    fn check_rule(self, rule: &Rule) -> Result<(), String> {
        let is_key = matches!(rule.clone().checked()?.subject()?, Subject::Key(_));
        rule.rate.map_or(Ok(()), RateSpec::check)?;
        if !is_key {
            self.require_tenants("a rule that names a tenant")?;
        }
        let problem = match rule.action {
            Action::DeadLetter => {
                return require(self.has_sink, "a rule that dead-letters", "dead_letter_topic");
            }
            Action::Limit if rule.topic.is_some() => "limits one topic; a limit covers all topics",
            Action::Limit if is_key && (rule.concurrency.is_some() || rule.weight.is_some()) => {
                "limits more than the rate of a key; other limits are only for a tenant"
            }
            Action::Limit
                if rule.concurrency == Some(0)
                    || rule.weight.is_some_and(|it| !(1..=1_000).contains(&it)) =>
            {
                "needs a concurrency of at least 1, and a weight from 1 to 1000"
            }
            Action::Pause if !is_key && rule.topic.is_some() => {
                "pauses a tenant in one topic; a tenant's pause covers all topics"
            }
            _ => return Ok(()),
        };
        Err(format!("the rule {problem}"))
    }
}
