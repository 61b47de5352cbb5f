//! The settings that routes by topic need, in a service and in the forwarder. This is not public API.
//!
//! The engine confines an outage to a tenant, so each topic becomes one.

use serde::de::IgnoredAny;

use crate::{Error, Settings};

/// Makes each topic a tenant. `alternative` completes the advice in an error.
///
/// # Errors
///
/// A setting selects other tenants, or lets a batch mix them.
pub fn make_tenants(settings: &mut Settings, alternative: &str) -> Result<(), Error> {
    let mut conflict = None;
    for name in ["tenant_field", "tenant_header"] {
        if settings.layer(name).is_some() && settings.get::<IgnoredAny>(name)?.is_some() {
            conflict = Some(name);
        }
    }
    for (name, conflicting) in [("tenants.by_topic", false), ("tenants.mix_batches", true)] {
        if settings.get(name)? == Some(conflicting) {
            conflict = Some(name);
        }
    }
    if let Some(name) = conflict {
        let problem = format!(
            "routes by topic make each topic a tenant with its own calls, so that one route's outage \
             does not affect another; remove this setting, or {alternative}"
        );
        return Err(settings.invalid(name, problem));
    }
    *settings = std::mem::take(settings).set_default("tenants.by_topic", true);
    Ok(())
}

/// Checks that each of the subscribed `topics` has a route. `alternative` completes the advice in an
/// error.
///
/// # Errors
///
/// A topic has no route.
pub fn require_routes(
    settings: &Settings,
    topics: &[String],
    has_route: impl Fn(&str) -> bool,
    alternative: &str,
) -> Result<(), Error> {
    let Some(topic) = topics.iter().find(|topic| !has_route(topic)) else { return Ok(()) };
    let problem = format!("the topic {topic:?} has no route; add one, or {alternative}");
    Err(settings.invalid("topic", problem))
}

/// Returns the error for `newest_per_key` outside a route, if there are several. `example` is the
/// name of one route's setting.
pub fn newest_per_key_error(settings: &Settings, example: &str) -> Error {
    let problem = format!(
        "it would drop messages of every route; set it only for the routes whose messages are \
         complete states, as in {example}"
    );
    settings.invalid("newest_per_key", problem)
}
