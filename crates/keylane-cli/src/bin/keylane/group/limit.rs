//! `keylane limit`.

use clap::{Args, ValueEnum};
use keylane_cli::{Failure, Result};
use keylane_service::operator::{self, Command, GroupLimit, LimitChange, RateSpec};

use super::change::ChangeFlags;
use super::shared::NoteFlags;
use crate::value;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The limit, which applies to each member separately unless it starts with `group`
    limit: Limit,
    /// A number or `off`; `default` removes the stored limit, so that the settings apply again
    value: String,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Limit {
    /// Concurrent calls
    #[value(alias = "concurrency_limit")]
    Concurrency,
    /// Messages per second
    #[value(alias = "rate_limit")]
    Rate,
    /// Messages per second of each key
    #[value(alias = "key_rate_limit")]
    KeyRate,
    /// Messages per second of all members together; needs a state topic
    #[value(alias = "group_rate_limit")]
    GroupRate,
    /// Messages per second of each tenant, on all members together; needs a state topic
    #[value(alias = "group_tenant_rate_limit")]
    GroupTenantRate,
}

pub(super) fn rate(text: &str) -> std::result::Result<RateSpec, &'static str> {
    let rate =
        text.trim_end_matches("/s").trim_end_matches("msg").trim().replace('_', "").parse().ok();
    rate.filter(|rate: &f64| rate.is_finite() && *rate > 0.0)
        .map(|per_second| RateSpec { per_second, burst: None })
        .ok_or("expected a positive number of messages per second")
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let text = &*flags.value;
    let number = Some(text).filter(|text| !["off", "false", "default"].contains(text));
    let (calls, rate) = (number.map(value::count).transpose(), number.map(rate).transpose());
    let change = match flags.limit {
        Limit::Concurrency => calls
            .map(|it| LimitChange::Member(operator::Limit::Concurrency(it.map(|it| it as usize)))),
        Limit::Rate => rate.map(operator::Limit::Rate).map(LimitChange::Member),
        Limit::KeyRate => rate.map(operator::Limit::KeyRate).map(LimitChange::Member),
        Limit::GroupRate => rate.map(GroupLimit::Total).map(LimitChange::Group),
        Limit::GroupTenantRate => rate.map(GroupLimit::Tenant).map(LimitChange::Group),
    };
    let change = change.map_err(|error| Failure::Usage(format!("{text:?}: {error}, or `off`")))?;
    let (group, name) = (flags.change.connect()?, change.name());
    if matches!(change, LimitChange::Group(_)) {
        group.require_shared(name)?;
    }
    let change = if text == "default" { change.to_default() } else { change };
    let command = Command::Limit(change, flags.note.read(&group)?);
    flags.change.store(&group, &format!("set {name} to {text}"), command, json)
}
