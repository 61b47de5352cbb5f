//! Turns settings into the engine's options, on top of the safe defaults.

use std::collections::BTreeMap;
use std::sync::Arc;

use keylane::source::Source;
use keylane::{Consumer, ConsumerBuilder, Options, Tenants};
use serde_json::Value;

use crate::error::{in_settings, with_setting_names};
use crate::field::{Field, take_field};
use crate::keys::{KeyWatch, Watches};
use crate::route::RoutePlans;
use crate::routing::{IdentityVersion, QueueLanes, Routing, Routings, tenant_of};
use crate::rules::{RateSpec, tenant_limits};
use crate::schema::SchemaRegistry;
use crate::{Error, Settings, defaults};

/// The top-level options that are off unless they are set.
const OPTIONAL: &str = "call_timeout commit_count concurrency_limit dead_key_after key_rate_limit \
    linger queue_in_flight_max rate_limit route_threads route_version spill";

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TenantsTable {
    by_topic: bool,
    weight: Option<u32>,
    concurrency: Option<usize>,
    rate: Option<RateSpec>,
    circuit_breaker: Option<bool>,
    hold_on_try_later: bool,
    mix_batches: bool,
}

pub(crate) struct EngineOptions {
    options: Options,
    tenants: Option<Tenants>,
    /// Whether the source is RocketMQ or the program's own. Kafka's default order is only a part of
    /// the service's normalization.
    may_order_by_queue: bool,
    /// Whether no setting overrides the `route_version` that follows from the keys.
    derives_version: bool,
    pub(crate) routings: Routings,
}

impl EngineOptions {
    /// Reads the engine's options, consuming all remaining settings.
    pub(crate) fn read(
        settings: &mut Settings,
        has_sink: bool,
        has_own_source: bool,
        registry: Option<SchemaRegistry>,
        routes: &RoutePlans,
    ) -> Result<Self, Error> {
        let table: TenantsTable = settings.take("tenants")?.unwrap_or_default();
        let (key, tenant) = (take_field(settings, "key")?, take_field(settings, "tenant")?);
        let decodes_keys = registry.as_ref().is_some_and(SchemaRegistry::decodes_keys);
        let own_key = decodes_keys.then_some(Field::Key);
        let key = key.or(own_key.clone());
        let routing = Arc::new(Routing {
            key,
            tenant,
            topics_are_tenants: table.by_topic,
            registry,
            source_key: source_key(settings)?,
            has_exact_keys: settings.take("exact_keys")? == Some(true),
            identity_version: IdentityVersion::default(),
            origin: origin(settings)?,
            queue_lanes: QueueLanes::default(),
        });
        let tenants = table.tenants(&routing, settings)?;
        let of_routes = routes.iter().map(|route| {
            let key = route.key(routing.key.as_ref()).or(own_key.clone());
            (route.topic().to_owned(), Arc::new(Routing { key, ..Routing::clone(&routing) }))
        });
        let routings = Routings::new(Arc::clone(&routing), of_routes);
        let with_sink = if has_sink { defaults::WITH_SINK } else { &[] };
        for (name, value) in defaults::ALWAYS.iter().chain(with_sink) {
            settings.built_in(name, value);
        }
        let derives_version = settings.layer("route_version").is_none();
        if let Some(version) = routings.version().filter(|_| !settings.is_off("route_version")) {
            settings.built_in("route_version", version);
            if routings.in_use().any(|routing| routing.key.is_some()) {
                settings.built_in("metadata_by_key", true);
            }
        }
        let can_be_off =
            |name: &str| name.contains('.') || OPTIONAL.split(' ').any(|it| it == name);
        let may_order_by_queue = has_own_source || routing.source_key.is_some();
        let options = settings.rest(can_be_off)?;
        Ok(Self { options, tenants, may_order_by_queue, derives_version, routings })
    }

    /// Creates the engine's builder with these options.
    pub(crate) fn builder(
        &self,
        mut source: Box<dyn Source>,
        watches: &Arc<Watches>,
    ) -> ConsumerBuilder {
        let (keyed, unkeyed): (Vec<_>, Vec<_>) =
            self.routings.in_use().partition(|routing| routing.key.is_some());
        // A selected key replaces the source's order. So does the service's own normalization of
        // keys, but not for the messages that the source orders by queue.
        // Kafka's order has no such messages, and adopting it would change the commit metadata, by
        // which a member of 0.2.0 knows which outputs are stored.
        let has_own_order = unkeyed.is_empty() || source.transactions().is_some();
        let order = if has_own_order { None } else { source.default_order() };
        let mut builder = Consumer::builder(source);
        if !keyed.is_empty() {
            // The routing function never returns an error, because the engine would retry the
            // message. A malformed message is dead-lettered later instead, when it is decoded for
            // the handler.
            let watches = Arc::clone(watches);
            builder = builder.route_by(move |message| Ok(watches.of(message).route(message)));
        }
        if !keyed.is_empty() && !unkeyed.is_empty() {
            let routes = self.routings.routes().filter(|(_, routing)| routing.key.is_some());
            builder = builder.route_only(routes.map(|(topic, _)| topic.to_owned()).collect());
        }
        builder = builder.key_advice(Arc::<Watches>::clone(watches));
        let routings = self.routings.map(Arc::clone);
        builder = builder.order_by(routings.fingerprint(), move |message, key| {
            let identity = routings.of(message).identity(message, key);
            (*identity != *key).then(|| identity.into_owned())
        });
        if let Some(order) = order.filter(|_| self.may_order_by_queue) {
            for routing in unkeyed {
                routing.queue_lanes.adopt(Arc::clone(&order));
            }
            builder = builder.keep_queue_lanes();
        }
        let former = self.routings.map(|routing| {
            Arc::new(Routing { identity_version: IdentityVersion::V1, ..Routing::clone(routing) })
        });
        builder = builder.former_order_by(former.fingerprint(), move |message, key| {
            Some(former.of(message).identity(message, key).into_owned())
        });
        if watches.in_use().any(KeyWatch::may_find_barriers) {
            let watches = Arc::clone(watches);
            builder = builder.barrier(move |message| watches.of(message).is_barrier(message));
        }
        let topics = self.routings.routes().map(|(topic, routing)| {
            let version = self.derives_version.then(|| routing.version().unwrap_or(0));
            (topic.to_owned(), version, routing.fingerprint())
        });
        let builder = self.tenants.iter().cloned().fold(builder, ConsumerBuilder::tenants);
        builder.options(self.options.clone()).derived_routing(topics.collect())
    }
}

impl TenantsTable {
    fn tenants(
        &self,
        routing: &Arc<Routing>,
        settings: &Settings,
    ) -> Result<Option<Tenants>, Error> {
        let limits = tenant_limits(self.rate, self.concurrency, self.weight);
        let invalid = |problem| Err(settings.invalid("tenants", problem));
        let tenants = match (&routing.tenant, self.by_topic) {
            (Some(_), true) => return invalid("by_topic conflicts with a tenant field or header"),
            (Some(field), false) => {
                let routing = Arc::clone(routing);
                Tenants::by(move |it| Ok(tenant_of(&routing, it))).derived_version(field.version())
            }
            (None, true) => Tenants::by_topic(),
            (None, false) if limits == keylane::Limits::default() => return Ok(None),
            (None, false) => return invalid("limits need tenant_field, tenant_header or by_topic"),
        };
        let has_breaker = self.circuit_breaker.unwrap_or(!settings.is_off("circuit_breaker"));
        let limits = if has_breaker { limits } else { limits.circuit_breaker(None) };
        let tenants = tenants.limits(limits).hold_on_try_later(self.hold_on_try_later);
        Ok(Some(tenants.mix_batches(self.mix_batches)))
    }
}

fn origin(settings: &mut Settings) -> Result<Option<Field>, Error> {
    let Some(text) = settings.take::<String>("origin_id_from")? else { return Ok(None) };
    let invalid = || settings.invalid("origin_id_from", "expected header:NAME or field:POINTER");
    Field::prefixed(&text).map(Some).ok_or_else(invalid)
}

/// Returns the settings `key` of the table `rocketmq` if that is the source, the only one with a
/// choice of keys. The table `rocketmq` was validated earlier.
fn source_key(settings: &Settings) -> Result<Option<String>, Error> {
    let [rocketmq, kafka, log] = ["rocketmq", "kafka", "log"].map(|it| settings.layer(it));
    if rocketmq <= kafka.max(log) {
        return Ok(None);
    }
    // The default selects the same keys as this rule, and the engine records the order itself.
    let key: Option<Value> = settings.get("rocketmq.key")?;
    let key = key.filter(|key| key != "sharding_key").unwrap_or("sharding_key_or_keys".into());
    let mut text = key.to_string();
    let topics: Option<BTreeMap<String, Value>> = settings.get("rocketmq.topics")?;
    for (topic, table) in topics.unwrap_or_default() {
        if let Some(key) = table.get("key") {
            text += &format!("; {topic}: {key}");
        }
    }
    Ok(Some(text))
}

/// Converts an engine error. If it is about an invalid setting, the message also says where that
/// setting came from.
pub(crate) fn explain(error: keylane::Error, settings: &Settings) -> Error {
    match error.invalid_option().map(|(option, ..)| with_setting_names(option)) {
        Some(name) if settings.layer(&name).is_some() => {
            settings.invalid(&name, in_settings(&error))
        }
        Some(_) => Error::settings(in_settings(&error)),
        None => Error::engine(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The version and the fingerprint of a service on RocketMQ.
    fn stored(setting: (&str, &str)) -> (Option<u32>, u32) {
        let settings = Settings::new().set("rocketmq.servers", "127.0.0.1:1", "test");
        let mut settings = settings.set(setting.0, setting.1, "test");
        settings.take::<serde::de::IgnoredAny>("rocketmq").unwrap();
        let options =
            EngineOptions::read(&mut settings, false, false, None, &RoutePlans::default());
        (settings.get("route_version").unwrap(), options.unwrap().routings.fingerprint())
    }

    #[test]
    fn each_of_rocketmqs_keys_has_its_own_version_and_fingerprint() {
        let names = ["sharding_key_or_keys", "sharding_key_or_queue", "keys", "first_key"];
        let mut all = names.map(|name| stored(("rocketmq.key", name))).to_vec();
        all.extend(["a", "b"].map(|name| stored(("rocketmq.key.property", name))));
        all.extend(["keys", "first_key"].map(|name| stored(("rocketmq.topics.t.key", name))));
        for same in
            [("shards", "2"), ("rocketmq.key", "sharding_key"), ("rocketmq.topics.t.filter", "a")]
        {
            assert_eq!(stored(same), all[0]);
        }
        for (index, one) in all.iter().enumerate() {
            assert!(all[..index].iter().all(|other| one.0 != other.0 && one.1 != other.1));
            // Earlier releases stored no version, whatever the key was.
            assert!(one.0.is_some());
        }
    }

    /// The expected numbers are those that releases with identity version 1 have stored.
    #[test]
    fn a_new_identity_changes_only_the_fingerprint_of_keys_whose_lanes_may_differ() {
        let (version, fingerprint) = stored(("shards", "2"));
        assert_eq!(version, Some(841_260_721));
        assert_ne!(fingerprint, 841_260_721);
        assert_ne!(Routing::default().fingerprint(), 232_162_187);
        let exact = Routing { has_exact_keys: true, ..Routing::default() };
        assert_eq!(exact.fingerprint(), 366_896_248);
        assert_eq!(stored(("origin_id_from", "header:id")), (version, fingerprint));
    }
}
