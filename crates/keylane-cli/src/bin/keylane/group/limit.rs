//! `keylane limit`.

use clap::{Args, ValueEnum};
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::change::{ChangeFlags, Route};
use crate::value;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The limit, which applies to each member separately
    limit: Limit,
    /// A number, or `off`
    value: String,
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
        Limit::Concurrency => value::count(text).map(Value::from),
        Limit::Rate | Limit::KeyRate => rate(text).map(|rate| json!({"per_second": rate})),
    };
    let value = value.map_err(|error| Failure::Usage(format!("{text:?}: {error}, or `off`")))?;
    let name = match flags.limit {
        Limit::Concurrency => "concurrency_limit",
        Limit::Rate => "rate_limit",
        Limit::KeyRate => "key_rate_limit",
    };
    let route =
        Route { path: "limit", needless: None, volatile: Some("until the member restarts") };
    let change = (format!("set {name} to {text}"), json!({name: value}));
    flags.change.send_to_all(&flags.change.connect()?, route, change, json)
}
