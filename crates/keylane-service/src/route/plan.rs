//! Reads the settings of a service's routes, and refuses routes that cannot work together.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroUsize};

use keylane::{Calls, ConsumerBuilder, IndependentTopic, Mode};
use serde::de::IgnoredAny;

use super::handler::Takes;
use super::policy::{self, Policy};
use super::{Shape, topic_routes};
use crate::field::{Field, take_field};
use crate::per_route::PerRoute;
use crate::source::Subscription;
use crate::{Error, Settings};

/// The engine's defaults for `open_max` and `shards`.
pub(crate) const OPEN_MAX: usize = 1_000;
pub(crate) const SHARDS: usize = 16;
/// The default concurrency of an async batch handler. Further batches would only be smaller.
const OPEN_BATCHES: usize = 128;

const ORIGIN: &str = "the routes";

/// A route as the program has declared it.
pub(crate) struct Declared {
    pub(super) topic: String,
    pub(super) shape: Shape,
    pub(super) defaults: Vec<(&'static str, String)>,
    pub(super) policy: policy::Defaults,
}

impl Declared {
    pub(crate) fn is_blocking(&self) -> bool {
        self.shape.is_blocking
    }
}

/// The names that a table `routes.TOPIC` may have.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    #[serde(rename = "key_field")]
    _key_field: Option<IgnoredAny>,
    #[serde(rename = "key_header")]
    _key_header: Option<IgnoredAny>,
    #[serde(rename = "call_timeout")]
    _call_timeout: Option<IgnoredAny>,
    #[serde(rename = "failure")]
    _failure: Option<IgnoredAny>,
    #[serde(rename = "rate_limit")]
    _rate_limit: Option<IgnoredAny>,
    #[serde(rename = "group_concurrency")]
    _group_concurrency: Option<IgnoredAny>,
    concurrency: Option<NonZeroUsize>,
    restart_on_newer: Option<u8>,
    dead_letter_topic: Option<String>,
    newest_per_key: Option<bool>,
}

/// One route's parsed settings.
pub(crate) struct RoutePlan {
    /// The route without its policy.
    engine: IndependentTopic,
    policy: Policy,
    /// `None` if the route has the service's key, and `Some(None)` for the message's own key.
    key: Option<Option<Field>>,
    dead_letter_topic: Option<String>,
    /// `None` if the route has the service's setting.
    newest_per_key: Option<bool>,
}

/// The routes of a service; none if it has a single handler.
#[derive(Default)]
pub(crate) struct RoutePlans(Vec<RoutePlan>);

/// Returns a topic's name in the table `routes`, as an environment variable can spell it.
fn table_name(topic: &str) -> String {
    topic.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

fn setting(topic: &str, name: &str) -> String {
    format!("routes.{}.{name}", table_name(topic))
}

fn check_topics(routes: &[Declared]) -> Result<(), Error> {
    let mut by_name = BTreeMap::new();
    for Declared { topic, .. } in routes {
        let problem = match by_name.insert(table_name(topic), topic) {
            Some(other) if other == topic => format!("the topic {topic:?} has two routes"),
            Some(other) => format!("the routes {other:?} and {topic:?} would share their settings"),
            None if topic.is_empty() || topic.starts_with('^') => {
                format!("the route {topic:?} must name one topic")
            }
            None => continue,
        };
        return Err(Error::settings(problem));
    }
    Ok(())
}

impl RoutePlans {
    /// Reads the table `routes`, and sets the subscription, the tenants and `open_max`.
    pub(crate) fn read(routes: &[Declared], settings: &mut Settings) -> Result<Self, Error> {
        if routes.is_empty() {
            return Ok(Self::default());
        }
        check_topics(routes)?;
        if settings.get("mode")?.is_some_and(|mode: Mode| mode != Mode::KeySharded) {
            return Err(settings.invalid("mode", "routes need the mode key_sharded"));
        }
        topic_routes::make_tenants(settings, "run a service per topic with Launch::start_all")?;
        settings.rename_entries("routes", table_name);
        for route in routes {
            for (name, value) in &route.defaults {
                *settings =
                    std::mem::take(settings).set_default(&setting(&route.topic, name), value);
            }
        }
        let mut tables: BTreeMap<String, Table> = settings.take("routes")?.unwrap_or_default();
        let mut plans = Self::default();
        for route in routes {
            plans.0.push(RoutePlan::read(
                route,
                tables.remove(&table_name(&route.topic)),
                settings,
            )?);
        }
        if let Some(name) = tables.keys().next() {
            let problem = format!("there is no such route, only {}", plans.topics().join(", "));
            return Err(settings.invalid(&format!("routes.{name}"), problem));
        }
        plans
            .require_routes(&settings.get::<Vec<String>>("topic")?.unwrap_or_default(), settings)?;
        let workers =
            plans.0.iter().map(|route| route.engine.workers).fold(0, usize::saturating_add);
        if settings.get("concurrency_limit")?.is_some_and(|calls: usize| calls > workers) {
            let problem = format!(
                "the routes run at most {workers} calls at once; for more, raise a route's concurrency"
            );
            return Err(settings.invalid("concurrency_limit", problem));
        }
        *settings = std::mem::take(settings).set("open_max", workers, ORIGIN);
        if settings.layer("kafka.assign").is_none() {
            let topics = serde_json::json!(plans.topics());
            *settings = std::mem::take(settings).set("topic", topics, ORIGIN);
        }
        Ok(plans)
    }

    fn topics(&self) -> Vec<&str> {
        self.0.iter().map(RoutePlan::topic).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &RoutePlan> {
        self.0.iter()
    }

    pub(crate) fn get(&self, topic: &str) -> Option<&RoutePlan> {
        self.iter().find(|route| route.topic() == topic)
    }

    /// Fails if the service has routes, but none for one of these topics or patterns.
    pub(crate) fn require_routes(
        &self,
        topics: &[String],
        settings: &Settings,
    ) -> Result<(), Error> {
        let has_route = |topic: &str| self.0.is_empty() || self.get(topic).is_some();
        let alternative = "do not subscribe to it: the routes are the subscription";
        topic_routes::require_routes(settings, topics, has_route, alternative)
    }

    /// Adds the routes' own dead-letter topics. The engine gives up messages of all routes or of
    /// none, so each route needs a topic if one has, unless the program provides the sink.
    pub(crate) fn add_letters(
        &self,
        subscription: &mut Subscription,
        has_own_sink: bool,
        settings: &Settings,
    ) -> Result<(), Error> {
        let letters = &mut subscription.letters;
        for route in self.iter() {
            if let Some(name) = &route.dead_letter_topic {
                letters.add(route.topic(), name, setting(route.topic(), "dead_letter_topic"));
            }
        }
        letters.check_unread(&subscription.topics, settings)?;
        match self.iter().find(|route| letters.of(route.topic()).is_none()) {
            Some(route) if !letters.is_empty() && !has_own_sink => {
                let problem = "another route has a dead-letter topic, so this one needs one too; \
                               set this, or dead_letter_topic for all routes";
                Err(settings.invalid(&setting(route.topic(), "dead_letter_topic"), problem))
            }
            _ => Ok(()),
        }
    }

    /// Reads the service's `newest_per_key`, and returns where it is on. `has_function` tells whether
    /// the program selects the states, and so can tell the routes apart.
    pub(crate) fn newest_per_key(
        &self,
        settings: &mut Settings,
        has_function: bool,
    ) -> Result<PerRoute<bool>, Error> {
        let common = settings.take("newest_per_key")? == Some(true);
        if let [first, _, ..] = &self.0[..]
            && common
            && !has_function
        {
            let example = setting(first.topic(), "newest_per_key");
            return Err(topic_routes::newest_per_key_error(settings, &example));
        }
        let of_route =
            |route: &RoutePlan| (route.topic().to_owned(), route.newest_per_key.unwrap_or(common));
        Ok(PerRoute::new(common, self.iter().map(of_route)))
    }

    /// Returns whether a route looks up its key in payloads.
    pub(crate) fn has_key_field(&self) -> bool {
        self.iter().any(|route| matches!(route.key, Some(Some(Field::Json(_)))))
    }

    /// Returns the routes with their policies. The builder has the service's failure policy.
    pub(crate) fn for_engine(
        &self,
        builder: &ConsumerBuilder,
        has_sink: bool,
    ) -> Result<Vec<IndependentTopic>, Error> {
        self.iter().map(|route| route.policy.apply(&route.engine, builder, has_sink)).collect()
    }
}

impl RoutePlan {
    fn read(
        route: &Declared,
        table: Option<Table>,
        settings: &mut Settings,
    ) -> Result<Self, Error> {
        let Shape { is_blocking, takes } = route.shape;
        let name = format!("routes.{}", table_name(&route.topic));
        let policy = Policy::read(route.policy, &name, settings)?;
        let of_group = policy.group_concurrency().and_then(|calls| calls.try_into().ok());
        let concurrency = table.as_ref().and_then(|table| table.concurrency).or(of_group);
        let (name, default) = match takes {
            _ if is_blocking => ("shards", SHARDS),
            Takes::Batch => ("open_max", OPEN_BATCHES),
            Takes::Message | Takes::Key => ("open_max", OPEN_MAX),
        };
        let restarts_max = table.as_ref().and_then(|table| table.restart_on_newer).unwrap_or(0);
        let calls = match takes {
            Takes::Key => Calls::PerKey { restarts_max },
            _ if restarts_max > 0 => {
                let problem = "needs a handler that takes a KeyCall";
                return Err(settings.invalid(&setting(&route.topic, "restart_on_newer"), problem));
            }
            Takes::Message => Calls::Each,
            Takes::Batch => Calls::Batches,
        };
        let workers = concurrency.or(settings.get(name)?).map_or(default, NonZeroUsize::get);
        let engine = IndependentTopic {
            is_limit_exact: concurrency.is_some() || is_blocking,
            calls,
            is_blocking,
            ..IndependentTopic::new(&route.topic, workers)
        };
        let prefix = setting(&route.topic, "key");
        let key = take_field(settings, &prefix)?;
        if matches!(key, Some(Field::Header(_))) && settings.is_off("kafka.headers") {
            let problem = format!("{prefix}_header needs the headers");
            return Err(settings.invalid("kafka.headers", problem));
        }
        let is_off = |kind| settings.is_off(&format!("{prefix}_{kind}"));
        let key = (key.is_some() || is_off("field") || is_off("header")).then_some(key);
        let newest_per_key = table.as_ref().and_then(|table| table.newest_per_key);
        let dead_letter_topic = table.and_then(|table| table.dead_letter_topic);
        Ok(Self { engine, policy, key, dead_letter_topic, newest_per_key })
    }

    pub(crate) fn topic(&self) -> &str {
        &self.engine.name
    }

    pub(crate) fn workers(&self) -> usize {
        self.engine.workers
    }

    /// Returns the limit on the route's calls in the whole group, with the name of its setting.
    pub(crate) fn group_concurrency(&self) -> Option<(NonZeroU32, String)> {
        Some((self.policy.group_concurrency()?, setting(self.topic(), "group_concurrency")))
    }

    /// Returns the location of the route's key, given the service's.
    pub(crate) fn key(&self, common: Option<&Field>) -> Option<Field> {
        self.key.clone().unwrap_or_else(|| common.cloned())
    }

    /// Describes the handler, as in "async handler, up to 8 calls".
    pub(crate) fn describe(&self) -> String {
        let IndependentTopic { workers, calls, is_blocking, .. } = self.engine;
        let kind = if is_blocking { "blocking" } else { "async" };
        let handler = match calls {
            Calls::Each => "handler",
            Calls::Batches => "batch handler",
            Calls::PerKey { .. } => "handler per key",
        };
        format!("{kind} {handler}, up to {workers} calls")
    }
}
