//! `keylane limit`.

use clap::{Args, ValueEnum};
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::change::{ChangeFlags, Route};
use super::shared::NoteFlags;
use crate::value;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The limit, which applies to each member separately unless it starts with `group`
    limit: Limit,
    /// A number or `off`; `default` removes the limit from the state topic
    value: String,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Limit {
    /// Concurrent calls
    Concurrency,
    /// Messages per second
    Rate,
    /// Messages per second of each key
    KeyRate,
    /// Messages per second of all members together; needs a state topic
    GroupRate,
    /// Messages per second of each tenant, on all members together; needs a state topic
    GroupTenantRate,
}

pub(super) fn rate(text: &str) -> std::result::Result<f64, &'static str> {
    let rate = text.replace('_', "").parse().ok();
    rate.filter(|rate: &f64| rate.is_finite() && *rate > 0.0)
        .ok_or("expected a positive number of messages per second")
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let text = &flags.value;
    let value = match flags.limit {
        _ if text == "off" => Ok(Value::Null),
        _ if text == "default" => Ok(text.clone().into()),
        Limit::Concurrency => value::count(text).map(Value::from),
        _ => rate(text).map(|rate| json!({"per_second": rate})),
    };
    let value = value.map_err(|error| Failure::Usage(format!("{text:?}: {error}, or `off`")))?;
    let name = match flags.limit {
        Limit::Concurrency => "concurrency_limit",
        Limit::Rate => "rate_limit",
        Limit::KeyRate => "key_rate_limit",
        Limit::GroupRate => "group_rate_limit",
        Limit::GroupTenantRate => "group_tenant_rate_limit",
    };
    let route =
        Route { path: "limit", needless: None, volatile: Some("until the member restarts") };
    let (group, what) = (flags.change.connect()?, format!("set {name} to {text}"));
    if name.starts_with("group_") || text == "default" {
        group.require_shared(&format!("{name} {text}"))?;
    }
    let mut body = json!({name: value});
    flags.note.add_to(&mut body, &group)?;
    flags.change.store(&group, route, (what, body), json)
}
