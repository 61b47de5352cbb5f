//! The evidence that one topic's keys do not identify its entities, for health and the check.
//! It has no clock, and its memory is bounded.

use keylane::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::topic::Share;
use crate::field::{Record, Routing};
use crate::schema::{Frame, Part, SchemaId};

/// Keys with more forms than this are not versions of one schema.
const FORMS_MAX: usize = 8;
const FIELDS_MAX: usize = 64;

/// A finding, with its remedy.
pub(crate) struct Doubt {
    pub(crate) kind: &'static str,
    pub(crate) what: String,
    pub(crate) fix: &'static str,
    /// Otherwise order is kept, at some cost.
    pub(crate) is_problem: bool,
}

#[derive(Default)]
pub(crate) struct Doubts {
    /// The lists of fields that keys have had.
    forms: Vec<Vec<KeyField>>,
    undecoded: Undecoded,
    /// The place of a message whose own key gives another identity than its key field.
    mismatch: Option<String>,
    has_tombstone: bool,
    has_opaque_tombstone: bool,
}

struct KeyField {
    name: String,
    default: Option<String>,
    /// It has been part of an identity.
    is_used: bool,
}

/// Keys that seem to name a schema, and are not decoded.
#[derive(Default)]
struct Undecoded {
    ids: Vec<SchemaId>,
    /// The ids of keys whose payload has a schema too, each with the first such schema.
    with_payloads: Vec<(SchemaId, SchemaId)>,
    /// One of those is not as long as a 64-bit integer, whose upper bytes would look like an id.
    has_other_length: bool,
    /// The id of the previous one, and a hash of its data.
    previous: Option<(SchemaId, u64)>,
    /// Those that differ from the previous one only in the id.
    merged: Share,
}

impl Doubts {
    /// `key` is the message's routing key.
    pub(crate) fn add(&mut self, routing: &Routing, message: &Message, key: &[u8]) {
        if routing.has_exact_keys {
            return;
        }
        if routing.lacks_fields(message) {
            self.add_tombstone(routing.identity_by_own_key(message).is_some());
            return;
        }
        if self.mismatch.is_none()
            && let Some(own) = routing.identity_by_own_key(message)
            && *own != *routing.identity(message, key)
        {
            self.mismatch = Some(format!("{} offset {}", message.queue(), message.offset()));
        }
        match (routing.record(message, key), routing.undecoded_key(message)) {
            (Some(record), _) => self.add_form(routing, &record),
            (None, Some(frame)) => self.undecoded.add(frame, message),
            (None, None) => {}
        }
    }

    /// Returns whether the tombstone is in its entity's lane, as far as the topic has shown.
    pub(super) fn add_tombstone(&mut self, has_identity: bool) -> bool {
        self.has_tombstone = true;
        self.has_opaque_tombstone |= !has_identity;
        has_identity && self.mismatch.is_none()
    }

    fn add_form(&mut self, routing: &Routing, record: &Record) {
        let leaves = record.leaves();
        if self.forms.len() > FORMS_MAX || leaves.len() > FIELDS_MAX {
            return;
        }
        let declared = || leaves.iter().map(|leaf| (&leaf.name, &leaf.default));
        let is_same = |form: &Vec<KeyField>| {
            form.len() == leaves.len()
                && form.iter().zip(declared()).all(|(it, other)| (&it.name, &it.default) == other)
        };
        let index = self.forms.iter().position(is_same).unwrap_or_else(|| {
            let fields = declared().map(|(name, default)| KeyField {
                name: name.clone(),
                default: default.clone(),
                is_used: false,
            });
            self.forms.push(fields.collect());
            self.forms.len() - 1
        });
        for (field, leaf) in self.forms[index].iter_mut().zip(leaves) {
            field.is_used = field.is_used || routing.significant(leaf).is_some();
        }
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = Doubt> {
        [self.of_forms(), self.undecoded.doubt(), self.of_tombstones()].into_iter().flatten()
    }

    fn of_forms(&self) -> Option<Doubt> {
        let forms = Some(&self.forms).filter(|it| it.len() <= FORMS_MAX)?;
        forms.iter().any(|one| forms.iter().any(|other| conflict(one, other))).then(|| Doubt {
            kind: "key_changed",
            what: "the key has gained or lost a field, or a default has changed, so an entity's \
                   messages before and after that may run out of order"
                .to_owned(),
            fix: "select the fields that stay with key_field, and seek to before the change; if \
                  these keys are different entities, set exact_keys to true",
            is_problem: true,
        })
    }

    fn of_tombstones(&self) -> Option<Doubt> {
        let (kind, why) = match &self.mismatch {
            Some(place) if self.has_tombstone => (
                "tombstones_unordered",
                format!("the message key differs from key_field at {place}"),
            ),
            _ if self.has_opaque_tombstone => {
                ("tombstones", "key_field cannot be read from the message key".to_owned())
            }
            _ => return None,
        };
        Some(Doubt {
            kind,
            what: format!(
                "{why}, so a tombstone's entity is unknown, and each runs alone in its partition"
            ),
            fix: "remove key_field, or set schema_registry.keys if keys have a schema; if \
                  tombstones need no order, set exact_keys to true",
            // Tombstones may have passed before the mismatch was sampled.
            is_problem: self.mismatch.is_some(),
        })
    }
}

/// Whether these look like versions of one key that give an entity different identities. Fields that
/// only one of them has are taken for renamed if both use equally many.
fn conflict(one: &[KeyField], other: &[KeyField]) -> bool {
    let named = |form: &[KeyField], name: &str| form.iter().position(|it| it.name == name);
    let used_only_by = |form: &[KeyField], not| {
        form.iter().filter(|it| it.is_used && named(not, &it.name).is_none()).count()
    };
    let common = || one.iter().filter_map(|it| Some((it, &other[named(other, &it.name)?])));
    !std::ptr::eq(one, other)
        && common().next().is_some()
        && (common().any(|(own, theirs)| own.default != theirs.default)
            || used_only_by(one, other) != used_only_by(other, one))
}

impl Undecoded {
    fn add(&mut self, frame: Frame<'_>, message: &Message) {
        if self.ids.len() <= FORMS_MAX && !self.ids.contains(&frame.id) {
            self.ids.push(frame.id);
        }
        if let Some(payload) =
            Frame::of(message, Part::Payload).filter(|_| self.ids.len() <= FORMS_MAX)
        {
            self.has_other_length |= frame.rest.len() + 5 != size_of::<u64>();
            if self.with_payloads.iter().all(|(key, _)| *key != frame.id) {
                self.with_payloads.push((frame.id, payload.id));
            }
        }
        let data = xxh3_64(frame.rest);
        let previous = self.previous.replace((frame.id, data));
        self.merged.add(previous.is_some_and(|it| it.0 != frame.id && it.1 == data));
    }

    fn doubt(&self) -> Option<Doubt> {
        match &self.with_payloads[..] {
            _ if self.ids.len() > FORMS_MAX => self.merged.majority().map(|_| Doubt {
                kind: "keys_merged",
                what: "binary keys differ only in their first five bytes, which are taken for a \
                       schema id, so they run one at a time"
                    .to_owned(),
                fix: "set exact_keys to true",
                is_problem: true,
            }),
            [.., (old, before), (new, after)] if self.has_other_length || before != after => {
                Some(Doubt {
                    kind: "key_changed",
                    what: format!(
                        "keys have the schemas {old} and {new} and are not decoded, so order is kept \
                     only if both encode a key alike, as after a rename or from int to long"
                    ),
                    fix: "set schema_registry.url and schema_registry.keys",
                    is_problem: true,
                })
            }
            _ => None,
        }
    }
}
