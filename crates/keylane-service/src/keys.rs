//! The properties that a service expects of its messages' keys, and advice for when they do not
//! hold.
//!
//! The running service's [watch](KeyWatch) and the check both use this module, so they agree.

use std::sync::{Arc, OnceLock};

use keylane::Message;
use keylane::source::advice::KeyChanges;
pub(crate) use keylane::source::analysis::{REPEAT_SAMPLE_MIN, hardly_repeat};

use crate::field::{Field, take_json};
use crate::routing::Routing;
use crate::schema::SchemaRegistry;
use crate::{Error, Settings};
pub(crate) use absence::Absence;
pub(crate) use doubts::Doubts;
pub(crate) use spread::Spread;
pub(crate) use watch::KeyWatch;
pub(crate) use watches::Watches;

mod absence;
mod doubts;
mod spread;
mod watch;
mod watches;

pub(crate) const FIX_FOR_ORIGIN: &str =
    "correct origin_id_from; if only some messages have an id, set rare_selectors to true";

pub(crate) type Barrier = Arc<dyn Fn(&Message) -> bool + Send + Sync>;
/// Selects the messages that the handler will skip.
pub(crate) type Skips = Arc<dyn Fn(&Message) -> bool + Send + Sync>;

/// The settings about keys, except those that select them.
#[derive(Clone)]
pub(crate) struct KeySettings {
    barrier: Option<Barrier>,
    barrier_field: Option<Field>,
    allows_keyless: bool,
    allows_unique: bool,
    allows_spread: bool,
    has_rare_selectors: bool,
    has_tombstone_barriers: bool,
}

impl KeySettings {
    pub(crate) fn read(
        settings: &mut Settings,
        barrier: Option<Barrier>,
        registry: Option<SchemaRegistry>,
    ) -> Result<Self, Error> {
        let mode: Option<keylane::Mode> = settings.get("mode")?;
        let ignores_keys = mode.is_some_and(|mode| mode != keylane::Mode::KeySharded);
        let (barrier_field, by_settings) = read_barrier(settings, registry)?.unzip();
        Ok(Self {
            barrier: by_settings.or(barrier),
            barrier_field,
            allows_keyless: ignores_keys || settings.layer("no_key").is_some(),
            allows_unique: settings.take("unique_keys")? == Some(true) || ignores_keys,
            allows_spread: settings.take("spread_keys")? == Some(true),
            has_rare_selectors: settings.take("rare_selectors")? == Some(true),
            // The forwarder's setting `skip_tombstones` also disables these barriers, because
            // skipped tombstones need no ordering.
            has_tombstone_barriers: settings.take("tombstone_barriers")? != Some(false)
                && !matches!(settings.get("skip_tombstones"), Ok(Some(true))),
        })
    }

    pub(crate) fn with(self, routing: Arc<Routing>, is_rocketmq: bool) -> Keys {
        let Self {
            barrier,
            barrier_field,
            allows_keyless,
            allows_unique,
            allows_spread,
            has_rare_selectors,
            has_tombstone_barriers,
        } = self;
        Keys {
            routing,
            barrier,
            barrier_field,
            allows_keyless,
            allows_unique,
            allows_spread,
            has_rare_selectors,
            has_tombstone_barriers,
            changes: OnceLock::new(),
            is_rocketmq,
        }
    }
}

/// Reads the table `barrier`, which makes a message a barrier if a field or header has one of the
/// listed values.
fn read_barrier(
    settings: &mut Settings,
    registry: Option<SchemaRegistry>,
) -> Result<Option<(Field, Barrier)>, Error> {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Table {
        #[serde(rename = "field")]
        _field: Option<serde::de::IgnoredAny>,
        header: Option<String>,
        #[serde(default)]
        values: Vec<String>,
    }

    let Some(Table { header, values, .. }) = settings.take("barrier")? else {
        return Ok(None);
    };
    let field = match (take_json(settings, "barrier.field")?, header) {
        (Some(field), None) if !values.is_empty() => field,
        (None, Some(header)) if !values.is_empty() => Field::Header(header),
        _ => return Err(settings.invalid("barrier", "set values, and either field or header")),
    };
    Ok(Some((
        field.clone(),
        Arc::new(move |message| {
            let found = field.find(message, registry.as_ref()).ok().flatten();
            found.is_some_and(|found| values.iter().any(|value| *found == *value.as_bytes()))
        }),
    )))
}

/// How a service finds its keys, and which properties it expects them to have.
pub(crate) struct Keys {
    pub(crate) routing: Arc<Routing>,
    pub(crate) barrier: Option<Barrier>,
    barrier_field: Option<Field>,
    /// Whether messages without a key are expected, because `no_key` is set or the mode ignores
    /// keys.
    pub(crate) allows_keyless: bool,
    pub(crate) allows_unique: bool,
    pub(crate) allows_spread: bool,
    /// Whether the field or header that selects barriers or origin ids may be missing from all
    /// sampled messages.
    pub(crate) has_rare_selectors: bool,
    /// Whether a tombstone whose entity is unknown is treated as a barrier.
    has_tombstone_barriers: bool,
    /// What the program has changed through `Service::engine`, if it has called that.
    changes: OnceLock<KeyChanges>,
    is_rocketmq: bool,
}

/// Tracks, for each configured field or header, whether any message of a topic has had it.
#[derive(Default)]
pub(crate) struct Absences {
    pub(crate) key: Absence,
    pub(crate) tenant: Absence,
    pub(crate) barrier: Absence,
    pub(crate) origin: Absence,
}

impl Absences {
    pub(crate) fn add(&mut self, keys: &Keys, message: &Message) {
        let routing = &keys.routing;
        self.key.add(routing.key.as_ref(), routing, message);
        self.tenant.add(routing.tenant.as_ref(), routing, message);
        self.barrier.add(keys.barrier_field.as_ref(), routing, message);
        self.origin.add(routing.origin.as_ref(), routing, message);
    }

    /// Returns a problem text if at least `min` messages were seen and none had the origin id's
    /// field.
    pub(crate) fn of_origin(&self, min: usize) -> Option<String> {
        let count = self.origin.messages().filter(|count| *count >= min)?;
        Some(format!(
            "none of {count} messages has the id that origin_id_from selects{}, so a copy gets \
             another origin id",
            self.origin.hint()
        ))
    }

    /// Returns a problem text if at least `min` messages were seen and none had the barrier's
    /// field.
    pub(crate) fn of_barrier(&self, keys: &Keys, min: usize) -> Option<String> {
        let count = self.barrier.messages().filter(|count| *count >= min)?;
        let name = keys.barrier_field.as_ref()?.describe("barrier").replacen('_', ".", 1);
        Some(format!(
            "none of {count} messages has the {name}{}, so none is a barrier",
            self.barrier.hint()
        ))
    }
}

impl Keys {
    pub(crate) fn set_changes(&self, changes: KeyChanges) {
        self.changes.get_or_init(|| changes);
    }

    fn changes(&self) -> KeyChanges {
        self.changes.get().copied().unwrap_or_default()
    }

    /// Returns whether the service knows the routing key, which the program's own routing hides.
    pub(crate) fn is_known(&self) -> bool {
        self.routing.key.is_some() || !self.changes().is_rerouted
    }

    /// Returns whether the routing key is the message's own key. Compaction keeps one message per
    /// own key, so only in this case can it explain why routing keys do not repeat.
    pub(crate) fn is_own_key(&self) -> bool {
        matches!(self.routing.key, None | Some(Field::Key))
    }

    /// Returns whether producers must partition by `key_field` or `key_header`.
    pub(crate) fn expects_partitioning(&self) -> bool {
        !self.is_own_key() && !self.allows_unique && !self.allows_spread
    }

    /// Returns whether each message should have `key_field` or `key_header`, so that one without it
    /// is a barrier.
    pub(crate) fn requires_key(&self) -> bool {
        !self.allows_keyless && !self.is_own_key()
    }

    /// Returns whether the message is a tombstone that must be ordered with the messages of the
    /// entity that `key_field` identifies.
    pub(crate) fn orders_tombstone(&self, message: &Message) -> bool {
        self.routing.lacks_fields(message) && self.has_tombstone_barriers && message.key().is_some()
    }

    /// Returns whether the message is a barrier, which needs neither a key nor a tenant. As in the
    /// engine, a panic in the predicate counts as `true`.
    pub(crate) fn is_barrier(&self, message: &Message) -> bool {
        let Some(barrier) = &self.barrier else { return false };
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| barrier(message))).unwrap_or(true)
    }

    /// Returns whether a message lacks its tenant, or `None` if it is not expected to have one.
    pub(crate) fn lacks_tenant(&self, message: &Message) -> Option<bool> {
        let field = self.routing.tenant.as_ref()?;
        if message.payload().is_none() && matches!(field, Field::Json(_)) {
            return None;
        }
        let is_missing = self.routing.find(field, message).ok()?.is_none();
        (!is_missing || !self.is_barrier(message)).then_some(is_missing)
    }

    pub(crate) fn key_name(&self) -> String {
        self.routing.key.as_ref().map_or("message key".to_owned(), |field| field.describe("key"))
    }

    pub(crate) fn tenant_name(&self) -> String {
        self.routing.tenant.as_ref().map(|field| field.describe("tenant")).unwrap_or_default()
    }

    pub(crate) fn fix_for_missing(&self) -> String {
        let fix = match &self.routing.key {
            Some(Field::Json(_)) => {
                "correct key_field, or list alternatives as in \"/after/id, /before/id\""
            }
            Some(Field::Header(_)) => "correct key_header",
            None if self.is_rocketmq => {
                "set rocketmq.key to sharding_key, which keeps each queue's order, or \
                 select a key with key_field or key_header"
            }
            Some(Field::Key) | None => "select a key with key_field or key_header",
        };
        format!("{fix}; if such messages are expected, set no_key to one_lane, by_queue or spread")
    }

    pub(crate) fn fix_for_unique(&self) -> String {
        let fix = match self.is_rocketmq && self.routing.key.is_none() {
            true => {
                "set rocketmq.key to sharding_key, which keeps each queue's order, or \
                 select the entity with key_field or key_header"
            }
            false => "select the entity with key_field or key_header",
        };
        format!(
            "{fix}; if keys are meant to be unique or to repeat rarely, set unique_keys to true"
        )
    }

    pub(crate) fn fix_for_spread(&self) -> String {
        format!(
            "have the producers partition by the {}; if order within each partition is enough, set \
             spread_keys to true",
            self.key_name()
        )
    }

    pub(crate) fn fix_for_barrier(&self) -> &'static str {
        match self.has_rare_selectors {
            true => "correct the setting, unless only barriers have it",
            false => "correct the setting; if only barriers have it, set rare_selectors to true",
        }
    }

    pub(crate) fn fix_for_tenant(&self) -> String {
        "correct the setting, or have the producers add the tenant".to_owned()
    }
}

/// Returns advice on how to consume a topic again after a setting was corrected.
pub fn replay_advice(topic: &str) -> String {
    format!(
        "to replay, stop the group and run `keylane reset --topic {topic} --to TIME` with its broker \
         and group; a handler ignores the messages whose origin ids it has stored, so delete those \
         first if they must be applied again"
    )
}
