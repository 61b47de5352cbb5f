//! Options from a configuration file or the environment.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use super::ConsumerBuilder;
use crate::config::{
    Adaptive, CircuitBreaker, DeadLetterBudget, Exhausted, FailurePolicy, Mode, NoKey, OutOfRange,
    Rate, Refused, StartFrom,
};

/// Lets the compiler infer the parameter types of `setter`.
fn set<T, V>(target: T, value: V, setter: fn(T, V) -> T) -> T {
    setter(target, value)
}

/// Declares a struct of optional fields. `apply` passes each field that is present to the target's
/// method of the same name, or to the given function.
macro_rules! overrides {
    (
        $(#[$meta:meta])* $visibility:vis struct $name:ident for $target:ty {
            $($field:ident: $type:ty $(=> $set:expr)?,)*
        }
    ) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        $visibility struct $name {
            $($field: Option<$type>,)*
        }

        impl $name {
            fn apply(self, mut target: $target) -> $target {
                $(if let Some(value) = self.$field {
                    target = set(target, value, overrides!(@set $field $($set)?));
                })*
                target
            }
        }
    };
    (@set $field:ident) => { |target, value| target.$field(value.into()) };
    (@set $field:ident $set:expr) => { $set };
}

overrides! {
    /// Deserialized options for [`ConsumerBuilder::options`].
    ///
    /// Names are those of the builder's methods, plus `mode` and `open_max`; unknown names are
    /// errors. Durations are strings with a unit, and enum values are in `snake_case`.
    /// `circuit_breaker`, `dead_letter_budget`, `adaptive_concurrency` and `isolate_crashes` take
    /// `true`, `false` or their settings.
    ///
    /// ```
    /// # let source = keylane_testkit::script::Script::new().source();
    /// let options: keylane::Options = serde_json::from_str(r#"{
    ///     "shards": 64,
    ///     "call_timeout": "30s",
    ///     "failure": { "give_up_after": "10m", "then": "skip", "backoff": { "max": "1m 30s" } },
    ///     "circuit_breaker": { "open_time_max": "1h" },
    ///     "rate_limit": { "per_second": 500, "burst": 50 }
    /// }"#)?;
    /// keylane::Consumer::builder(source).options(options).check()?;
    /// # Ok::<(), keylane::BoxError>(())
    /// ```
    #[doc(alias("config", "settings"))]
    pub struct Options for ConsumerBuilder {
        mode: Mode => |mut builder, mode| {
            builder.config.mode = mode;
            builder
        },
        shards: usize,
        open_max: NonZeroUsize => |builder, max| ConsumerBuilder { open_max: Some(max), ..builder },
        pin_shards: bool,
        batch_max: usize,
        batch_distinct_keys: bool,
        linger: Time,
        restart_on_newer: u8,
        no_key: NoKey,
        route_threads: usize,
        route_version: u32,
        failure: FailureOptions => |builder, options| {
            let policy = options.apply(builder.config.failure);
            builder.failure(policy)
        },
        refused_letters: Refused,
        isolate_crashes: Switch<CrashOptions> => |mut builder, Switch(options)| {
            let settings = &mut builder.config.isolate_crashes;
            *settings = options.map(|options| options.apply(settings.take().unwrap_or_default()));
            builder
        },
        stall_after: Time,
        call_timeout: Time,
        expire_tickets: bool,
        concurrency_limit: usize,
        rate_limit: Rate,
        key_rate_limit: Rate,
        circuit_breaker: Switch<BreakerOptions> => |builder, Switch(options)| {
            let earlier = builder.protections.breaker.resolve(true).unwrap_or_default();
            builder.circuit_breaker(options.map(|options| options.apply(earlier)))
        },
        dead_letter_budget: Switch<BudgetOptions> => |builder, Switch(options)| {
            let earlier = builder.protections.budget.resolve(true).unwrap_or_default();
            builder.dead_letter_budget(options.map(|options| options.apply(earlier)))
        },
        dead_key_after: u32,
        adaptive_concurrency: Switch<AdaptiveOptions> => |mut builder, Switch(options)| {
            let adaptive = &mut builder.config.flow.adaptive;
            *adaptive = options.map(|options| options.apply(adaptive.unwrap_or_default()));
            builder
        },
        in_flight_max: usize,
        in_flight_bytes_max: usize,
        queue_in_flight_max: usize,
        span_max: u64,
        spill: SpillOptions => |builder, spill| builder.spill(spill.directory, spill.bytes_max),
        fetch_max: usize,
        fetch_bytes_max: usize,
        channel_capacity: usize,
        stack_size: usize,
        start_from: StartFrom,
        stop_at_end: bool,
        out_of_range: OutOfRange,
        commit_interval: Time,
        commit_count: u64,
        metadata_by_key: bool,
        revoke_timeout: Time,
        stop_timeout: Time,
        queue_locks: bool,
        hide_keys: bool,
        log_keys: bool,
        thread_name: String => ConsumerBuilder::thread_name,
    }
}

impl FailureOptions {
    /// Returns an independent topic's own policy, if it has one: the `options` applied to its
    /// `policy`, or else to the builder's. For `keylane-service`; not a stable API.
    pub fn for_topic(
        options: Option<Self>,
        policy: Option<FailurePolicy>,
        builder: &ConsumerBuilder,
    ) -> Option<FailurePolicy> {
        let common = builder.config.failure;
        let mut policy = match options {
            Some(options) => options.apply(policy.unwrap_or(common)),
            None => policy?,
        };
        // Attempts do not count while the topic's breaker is open, so they need a limit in time too.
        if policy.gives_up() {
            policy.give_up_after = policy.give_up_after.or(common.give_up_after);
        }
        Some(policy)
    }
}

overrides! {
    /// The option `failure`.
    pub struct FailureOptions for FailurePolicy {
        backoff: BackoffOptions => |policy, options| options.apply(policy),
        jitter: f64,
        attempts_max: u32,
        give_up_after: Time,
        then: Exhausted,
    }
}

overrides! {
    struct BackoffOptions for FailurePolicy {
        first: Time => |policy, Time(first)| policy.backoff(first, policy.backoff_max),
        max: Time => |policy, Time(max)| policy.backoff(policy.backoff_first, max),
    }
}

overrides! {
    struct BreakerOptions for CircuitBreaker {
        failures: u32,
        probe_interval: Time,
        open_time_max: Time,
    }
}

overrides! {
    struct BudgetOptions for DeadLetterBudget {
        share: f64,
        burst: u32,
        interval: Time,
        malformed: bool,
    }
}

overrides! {
    struct AdaptiveOptions for Adaptive {
        initial: usize,
    }
}

overrides! {
    struct CrashOptions for crate::CrashIsolation {
        directory: PathBuf => crate::CrashIsolation::directory,
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct SpillOptions {
    directory: PathBuf,
    bytes_max: u64,
}

impl ConsumerBuilder {
    /// Applies the [`Options`] that are present, and leaves the others as they are. Call it last to
    /// let configuration override your code. [`start`](Self::start) checks the ranges.
    pub fn options(self, options: Options) -> Self {
        options.apply(self)
    }
}

/// A duration such as `"30s"`.
#[derive(Debug, Clone, Copy, Default)]
struct Time(Duration);

impl From<Time> for Duration {
    fn from(time: Time) -> Self {
        time.0
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Self::default())
    }
}

impl Visitor<'_> for Time {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a duration with a unit, such as "250ms", "30s" or "1h 30m""#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        let parsed = keylane_source::duration::parse(text);
        parsed.map(Self).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

/// `false`, `true`, or a map of settings. An untagged enum would hide the errors inside the map.
#[derive(Debug, Clone)]
struct Switch<T>(Option<T>);

impl<'de, T: Deserialize<'de> + Default> Deserialize<'de> for Switch<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(None))
    }
}

impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for Switch<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true, false, or a map of settings")
    }

    fn visit_bool<E: de::Error>(self, is_on: bool) -> Result<Self, E> {
        Ok(Self(is_on.then(T::default)))
    }

    /// Accepts `"true"` and `"false"`, because environment variables are always strings.
    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        let is_on = text.parse().map_err(|_| E::invalid_value(Unexpected::Str(text), &self))?;
        self.visit_bool(is_on)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(|settings| Self(Some(settings)))
    }
}

#[cfg(test)]
mod tests {
    use keylane_testkit::script::Script;
    use serde_json::{Value, json};

    use super::*;
    use crate::Consumer;

    const SECOND: Duration = Duration::from_secs(1);

    fn error(options: Value) -> String {
        Options::deserialize(options).unwrap_err().to_string()
    }

    #[test]
    fn every_builder_method_that_takes_data_is_an_option() {
        let known = error(json!({ "unknown": 1 }));
        let code = concat!(
            include_str!("common.rs"),
            include_str!("flow.rs"),
            include_str!("keys.rs"),
            include_str!("tuning.rs")
        );
        let methods = code.split("pub fn ").skip(1).filter_map(|rest| rest.split('(').next());
        let others: Vec<_> = methods.filter(|name| !known.contains(&format!("`{name}`"))).collect();
        assert_eq!(
            others,
            [
                "start",
                "stop_on_signal",
                "check",
                "dead_letters",
                "decodable",
                "observer",
                "tenants",
                "independent_topics",
                "rules",
                "route_by",
                "customize",
                "route_only",
                "derived_routing",
                "newest_per_key",
                "order_by",
                "keep_queue_lanes",
                "former_order_by",
                "key_advice",
                "hasher",
                "barrier"
            ]
        );
    }

    #[test]
    fn present_options_override_and_absent_ones_stay_unset() {
        let options = Options::deserialize(json!({
            "mode": "queue_locked",
            "span_max": 7,
            "linger": "1.5s",
            "start_from": { "timestamp_ms": 5 },
            "failure": { "backoff": { "max": "1m 30s" }, "then": "skip" },
            "circuit_breaker": { "open_time_max": "1h" },
            "adaptive_concurrency": false,
            "rate_limit": { "per_second": 5 },
        }));
        let (policy, breaker) =
            (FailurePolicy::default().attempts_max(3), CircuitBreaker::default());
        let builder = Consumer::builder(Script::new().source()).failure(policy);
        let builder =
            builder.circuit_breaker(breaker.failures(9)).adaptive_concurrency(Adaptive::default());
        let ConsumerBuilder { mut config, sizes, protections, .. } =
            builder.options(options.unwrap());
        protections.apply(&mut config, false);
        assert!(config.in_flight_max.chosen().is_none() && sizes.shards.is_none());
        assert_eq!((format!("{:?}", config.mode), config.span_max), ("QueueLocked".to_owned(), 7));
        assert_eq!(
            (config.linger, config.start_from),
            (SECOND * 3 / 2, Some(StartFrom::TimestampMs(5)))
        );
        assert_eq!(config.failure, policy.backoff(SECOND / 10, 90 * SECOND).then(Exhausted::Skip));
        assert_eq!(config.flow.breaker(), Some(breaker.failures(9).open_time_max(3_600 * SECOND)));
        assert_eq!(
            (config.flow.adaptive, config.flow.rate_limit),
            (None, Some(Rate::per_second(5)))
        );
    }

    #[test]
    fn unknown_names_and_malformed_values_are_rejected() {
        for (options, text) in [
            (json!({ "shard": 1 }), "unknown field `shard`"),
            (json!({ "failure": { "backoff": { "min": "1s" } } }), "unknown field `min`"),
            (json!({ "circuit_breaker": { "failure": 3 } }), "unknown field `failure`"),
            (json!({ "rate_limit": { "per_second": 1, "brust": 1 } }), "unknown field `brust`"),
            (json!({ "no_key": "random" }), "unknown variant `random`"),
            (json!({ "linger": 30 }), "a duration with a unit"),
            (json!({ "linger": "30" }), "a duration with a unit"),
            (json!({ "linger": "-1s" }), "a duration with a unit"),
            (json!({ "linger": "99999999999999999999h" }), "a duration with a unit"),
        ] {
            let error = error(options);
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn keys_serialize_as_text_unless_hidden() {
        let key = |key: &'static [u8], hide| crate::status::ShownKey::new(Some(key), hide);
        let keys = [key("é\"".as_bytes(), false), key(b"\xff", false), key(b"a", true)];
        assert_eq!(json!(keys), json!(["é\"", r#""\xff""#, "(hidden)"]));
        assert_eq!(json!(crate::status::ShownKey::new(None, false)), Value::Null);
    }
}
