//! Collects evidence that a topic's keys do not identify its entities, for the health report and
//! the check. It uses no clock, and its memory is bounded.

use std::collections::HashMap;

use keylane::Message;
use keylane::source::analysis::Share;
use xxhash_rust::xxh3::xxh3_64;

use crate::routing::{Record, Routing};
use crate::schema::{Declared, Frame, Part, SchemaId};

/// The maximum number of distinct field lists or schema ids among a topic's keys that can still be
/// versions of one schema.
const FORMS_MAX: usize = 8;
const REMEMBERED_MAX: usize = 1_024;
const FIELDS_MAX: usize = 64;

/// A suspected issue with a topic's keys, with its remedy.
pub(crate) struct Doubt {
    pub(crate) kind: &'static str,
    pub(crate) what: String,
    pub(crate) fix: &'static str,
    /// Whether to report the issue as a health problem. If `false`, the issue costs performance but
    /// does not break ordering.
    pub(crate) is_problem: bool,
}

#[derive(Default)]
pub(crate) struct Doubts {
    /// The distinct field lists that keys have had.
    forms: Vec<Vec<KeyField>>,
    undecoded: Undecoded,
    /// The queue and offset of a message whose own key and key field give different identities.
    mismatch: Option<String>,
    has_tombstone: bool,
    has_opaque_tombstone: bool,
}

struct KeyField {
    field: Declared,
    /// Whether this field has had a non-default value in some key, and so has contributed to that
    /// key's identity.
    is_used: bool,
}

/// Statistics on keys that appear to start with a schema id, but are not decoded.
#[derive(Default)]
struct Undecoded {
    ids: Vec<SchemaId>,
    /// Whether any binary key had no schema id. If so, the keys that seem to have an id are
    /// probably random bytes, such as UUIDs, that start with a zero byte by chance.
    has_other_binary: bool,
    /// Each schema id seen in a key, with the payload schema id of the first message that had it.
    /// Recorded only if a registry is configured or the payload has a schema id too.
    with_payloads: Vec<(SchemaId, Option<SchemaId>)>,
    /// Whether any key recorded in `with_payloads` is not 8 bytes long. If all have 8 bytes, they
    /// may just be 64-bit integers, whose upper bytes look like a schema id.
    has_other_length: bool,
    /// Maps the hash of a key's data to the first schema id that was seen with it.
    first_ids: HashMap<u64, SchemaId>,
    /// The fraction of keys that differ from an earlier key only in the schema id.
    merged: Share,
}

impl Doubts {
    /// Records a message and its routing key.
    pub(crate) fn add(&mut self, routing: &Routing, message: &Message, key: &[u8]) {
        if routing.has_exact_keys || routing.lacks_fields(message) {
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
            (None, Some(frame)) => self.undecoded.add(frame, message, routing.registry.is_some()),
            (None, None) => self.undecoded.has_other_binary |= str::from_utf8(key).is_err(),
        }
    }

    /// Records a tombstone. Returns whether it is routed to its entity's lane, judging by the
    /// messages seen so far.
    pub(crate) fn add_tombstone(&mut self, has_identity: bool) -> bool {
        self.has_tombstone = true;
        self.has_opaque_tombstone |= !has_identity;
        has_identity && self.mismatch.is_none()
    }

    fn add_form(&mut self, routing: &Routing, record: &Record) {
        let leaves = record.leaves();
        if self.forms.len() > FORMS_MAX || leaves.len() > FIELDS_MAX {
            return;
        }
        let declared = || leaves.iter().map(|leaf| &leaf.field);
        let is_same = |form: &Vec<KeyField>| form.iter().map(|it| &it.field).eq(declared());
        let index = self.forms.iter().position(is_same).unwrap_or_else(|| {
            let fields = declared().map(|it| KeyField { field: it.clone(), is_used: false });
            self.forms.push(fields.collect());
            self.forms.len() - 1
        });
        for (field, leaf) in self.forms[index].iter_mut().zip(leaves) {
            field.is_used = field.is_used || routing.normalizer().significant(leaf).is_some();
        }
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = Doubt> {
        [self.of_forms(), self.undecoded.doubt(), self.of_tombstones()].into_iter().flatten()
    }

    fn of_forms(&self) -> Option<Doubt> {
        let forms = Some(&self.forms).filter(|it| it.len() <= FORMS_MAX)?;
        forms.iter().any(|one| forms.iter().any(|other| conflict(one, other))).then(|| Doubt {
            kind: "key_changed",
            what:
                "the key has gained or lost a field, or a field's default, encoding or alphabetical \
                 place has changed, so an entity's messages before and after that may run out of order"
                    .to_owned(),
            fix: "select the fields that stay with key_field, delete the origin ids that your handler \
                  has stored since the change, and seek to before it; if these keys are different \
                  entities, set exact_keys to true",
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
                  tombstones need no order, set tombstone_barriers to false",
            // A mismatch between message key and key field is a problem, because tombstones may
            // have been handled out of order before the mismatch was detected.
            is_problem: self.mismatch.is_some(),
        })
    }
}

/// Returns whether two field lists look like two versions of a key's schema under which the same
/// entity gets different identities. If each list has a field that the other lacks, at the same
/// position, that field is assumed to have been renamed.
fn conflict(one: &[KeyField], other: &[KeyField]) -> bool {
    let common = || one.iter().filter_map(|it| Some((it, namesake(it, other)?)));
    !std::ptr::eq(one, other)
        && common().next().is_some()
        && (common().any(|(own, theirs)| own.field != theirs.field)
            || places(one, other).ne(places(other, one)))
}

fn namesake<'a>(field: &KeyField, form: &'a [KeyField]) -> Option<&'a KeyField> {
    form.iter().find(|it| it.field.path == field.field.path)
}

/// Returns the field names of an identity's values, in order, with `None` for a field that the
/// other list lacks.
fn places<'a>(
    form: &'a [KeyField],
    other: &'a [KeyField],
) -> impl Iterator<Item = Option<&'a str>> {
    form.iter().filter_map(move |own| match namesake(own, other) {
        Some(theirs) => (own.is_used || theirs.is_used).then_some(Some(&*own.field.path)),
        None => own.is_used.then_some(None),
    })
}

impl Undecoded {
    fn add(&mut self, frame: Frame<'_>, message: &Message, has_registry: bool) {
        if self.ids.len() <= FORMS_MAX && !self.ids.contains(&frame.id) {
            self.ids.push(frame.id);
        }
        let payload = Frame::of(message, Part::Payload).map(|it| it.id);
        if self.ids.len() <= FORMS_MAX && (has_registry || payload.is_some()) {
            self.has_other_length |= frame.rest.len() + 5 != size_of::<u64>();
            if self.with_payloads.iter().all(|(key, _)| *key != frame.id) {
                self.with_payloads.push((frame.id, payload));
            }
        }
        if self.first_ids.len() == REMEMBERED_MAX {
            self.first_ids.clear();
        }
        self.merged.add(*self.first_ids.entry(xxh3_64(frame.rest)).or_insert(frame.id) != frame.id);
    }

    fn doubt(&self) -> Option<Doubt> {
        match &self.with_payloads[..] {
            _ if self.ids.len() > FORMS_MAX => self.merged.majority().map(|_| Doubt {
                kind: "keys_merged",
                what: "binary keys differ only in their first five bytes, which are taken for a \
                       schema id, so they wait for each other"
                    .to_owned(),
                fix: "set exact_keys to true",
                is_problem: true,
            }),
            _ if self.has_other_binary => None,
            [.., (old, before), (new, after)]
                if self.has_other_length || before.zip(*after).is_some_and(|it| it.0 != it.1) =>
            {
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
