//! The gate's state for one queue: its held messages, and the schemas pinned by its messages in
//! flight. A state machine without threads, clock or I/O.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::source::hold_back::HoldBack;
use keylane::source::{EndOffset, Fetch, FetchLimits};
use keylane::{Message, Position, QueueId};

use super::super::SchemaRegistry;
use super::super::codec::Codec;
use super::super::frame::{Part, SchemaId};
use super::lookups::{Lookups, Standing};

/// The maximum number of messages to read past a waiting message, in search of one with a known
/// schema.
const HELD_MAX: usize = 4_096;
const HELD_BYTES_MAX: usize = 1 << 20;
/// How long a message with an unknown schema id waits before it can count as malformed, because a
/// registry's replica or cache can lag. Known ids in later messages do not rule out such a lag:
/// they may come from producers with an older schema.
const UNKNOWN_ID_WAIT: Duration = Duration::from_secs(30);
/// If the topic has had decodable messages, but none recently, up to this many held messages with
/// unknown schema ids count as malformed. A larger number indicates a new format, so the messages
/// keep waiting.
const STRAYS_MAX: usize = 20;
/// Held messages with unknown schema ids count as malformed if the held messages without any schema
/// id outnumber them by this factor.
const PLAIN_PER_STRAY: usize = 100;
/// If a message of the topic had a known schema id within this time, the registry is assumed to be
/// the right one, and messages with unknown ids count as malformed.
const RECENT: Duration = Duration::from_secs(10);

/// The inputs, besides the queue's own state, for deciding whether to release a message.
pub(super) struct ReleaseInputs<'a> {
    pub(super) registry: &'a SchemaRegistry,
    pub(super) lookups: &'a Lookups,
    /// When a message of the topic was last released with cached schemas.
    pub(super) topic_known_at: Option<Instant>,
    pub(super) now: Instant,
}

pub(super) struct Queue {
    held: HoldBack,
    /// The schemas that must stay cached until the committed offset reaches the given position.
    pins: HashMap<SchemaId, (Arc<Codec>, Position)>,
    /// The position after the last message that was released without its schema.
    missed_below: Position,
    /// Whether the queue has had a payload without a schema id.
    has_plain: bool,
}

/// A summary of the held messages, by whether their schemas are known.
#[derive(Default)]
struct Survey {
    /// The position of the last held message whose schemas are cached.
    last_known: Option<Position>,
    unknown: usize,
    plain: usize,
}

/// A summary of the messages that were released to the engine.
#[derive(Default)]
pub(super) struct Passed {
    pub(super) has_known: bool,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            held: HoldBack::default(),
            pins: HashMap::new(),
            missed_below: Position::ZERO,
            has_plain: false,
        }
    }
}

impl Queue {
    pub(super) fn first_held(&self) -> Option<Position> {
        self.held.first_position()
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.messages().len() >= HELD_MAX || self.held.bytes() >= HELD_BYTES_MAX
    }

    pub(super) fn missed_below(&self) -> Position {
        self.missed_below
    }

    pub(super) fn set_end(&mut self, end: EndOffset) {
        self.held.set_end(end);
    }

    /// Drops the held messages. `to` is where reading continues, or zero if that is unknown.
    pub(super) fn rewind(&mut self, to: Position) {
        self.held.clear();
        self.missed_below = self.missed_below.min(to);
    }

    pub(super) fn committed(&mut self, position: Position) {
        if self.held.is_empty() {
            self.pins.retain(|_, (_, until)| *until > position);
        }
    }

    /// Pins a schema that was just fetched, if a held message needs it.
    pub(super) fn offer(&mut self, id: SchemaId, codec: &Arc<Codec>, registry: &SchemaRegistry) {
        let mut users = self.held.messages().filter(|it| registry.ids(it).any(|used| used == id));
        if let Some(last) = users.next_back() {
            self.pins.insert(id, (Arc::clone(codec), last.offset().next()));
        }
    }

    /// Pins the message's schemas, and returns whether it has any. The error is the first id that
    /// is not cached.
    fn pin(&mut self, message: &Message, registry: &SchemaRegistry) -> Result<bool, SchemaId> {
        let mut has_schema = false;
        for id in registry.ids(message) {
            let until = message.offset().next();
            match self.pins.get_mut(&id) {
                Some((_, known)) => *known = until.max(*known),
                None => _ = self.pins.insert(id, (registry.cache().get(id).ok_or(id)?, until)),
            }
            has_schema = true;
        }
        self.has_plain |= !has_schema && message.payload().is_some();
        Ok(has_schema)
    }

    /// Holds back a fetch's messages from the first one whose schema is not cached.
    pub(super) fn admit(&mut self, fetch: &mut Fetch, registry: &SchemaRegistry) -> Passed {
        let mut passed = Passed::default();
        let mut count = 0;
        if self.held.is_empty() {
            for message in &fetch.messages {
                let Ok(has_schema) = self.pin(message, registry) else { break };
                passed.has_known |= has_schema;
                count += 1;
            }
        }
        self.held.hold(fetch, count, |_| ());
        passed
    }

    /// Removes and returns the held messages that can be released now.
    pub(super) fn release(
        &mut self,
        queue: QueueId,
        limits: FetchLimits,
        evidence: &ReleaseInputs<'_>,
    ) -> Option<(Fetch, Passed)> {
        let (mut messages, mut bytes, mut passed) = (Vec::new(), 0, Passed::default());
        let mut survey = None;
        while messages.len() < limits.messages
            && bytes < limits.bytes
            && let Some(((), message)) = self.held.first().cloned()
        {
            match self.pin(&message, evidence.registry) {
                Ok(has_schema) => passed.has_known |= has_schema,
                Err(id) if self.is_stray(&message, id, &mut survey, evidence) => {
                    self.missed_below = message.offset().next();
                }
                Err(_) => break,
            }
            bytes += message.size();
            messages.extend(self.held.pop());
        }
        Some((self.held.fetch(queue, messages)?, passed))
    }

    /// Returns whether a message with an unusable schema is an isolated case, and so malformed.
    /// Otherwise the registry is assumed to be wrong or lagging, and the message waits. `survey`
    /// caches the scan of the held messages.
    fn is_stray(
        &self,
        message: &Message,
        id: SchemaId,
        survey: &mut Option<Survey>,
        evidence: &ReleaseInputs<'_>,
    ) -> bool {
        let ReleaseInputs { registry, lookups, topic_known_at, now } = *evidence;
        let Standing::Unusable(_, lasted) = lookups.standing(id, now) else { return false };
        if lasted < UNKNOWN_ID_WAIT && registry.cache().is_plausible(id) {
            return false;
        }
        let survey = survey.get_or_insert_with(|| self.survey(registry));
        let strays = survey.unknown;
        if survey.last_known > Some(message.offset().into())
            || survey.plain >= strays * PLAIN_PER_STRAY
        {
            return true;
        }
        let has_had_good = topic_known_at.is_some() || self.has_plain || survey.plain > 0;
        let is_recent = topic_known_at.is_some_and(|at| now < at + RECENT);
        lasted >= UNKNOWN_ID_WAIT && (is_recent || (has_had_good && strays <= STRAYS_MAX))
    }

    fn survey(&self, registry: &SchemaRegistry) -> Survey {
        let mut survey = Survey::default();
        for message in self.held.messages() {
            let mut ids = registry.ids(message).peekable();
            if ids.peek().is_none() {
                survey.plain += usize::from(message.payload().is_some());
            } else if ids.all(|id| registry.cache().get(id).is_some()) {
                survey.last_known = Some(message.offset().into());
            } else {
                survey.unknown += 1;
            }
        }
        survey
    }

    /// Returns the uncached schemas of the held messages, in order and possibly with duplicates.
    pub(super) fn wanted<'a>(
        &'a self,
        registry: &'a SchemaRegistry,
    ) -> impl Iterator<Item = SchemaId> + 'a {
        let mut previous = [None; 2];
        let ids = self.held.messages().flat_map(|message| registry.ids(message));
        // Skip ids seen just before: most messages have the same key and payload schemas as their
        // predecessor.
        ids.filter(move |id| {
            let is_new = !previous.contains(&Some(*id));
            if is_new {
                previous = [Some(*id), previous[0]];
            }
            is_new && registry.cache().get(*id).is_none()
        })
    }

    /// Describes why the first held message waits. Returns `None` while its schema is still being
    /// requested.
    pub(super) fn problem(&self, evidence: &ReleaseInputs<'_>) -> Option<String> {
        let ReleaseInputs { registry, lookups, now, .. } = *evidence;
        let ((), message) = self.held.first()?;
        let id = registry.ids(message).find(|id| registry.cache().get(*id).is_none())?;
        let foreign = |part| super::super::foreign_format(message, part);
        if let Some(reason) = foreign(Part::Payload).or_else(|| foreign(Part::Key)) {
            return Some(format!("offset {} cannot be read: {reason}", message.offset()));
        }
        let waits = format!("offset {} waits for schema {id}", message.offset());
        match lookups.standing(id, now) {
            Standing::Undecided => None,
            Standing::Unavailable(reason) => Some(format!("{waits}: {reason}")),
            Standing::Unusable(reason, _) => Some(format!(
                "{waits}: {reason}. Check that schema_registry.url is the producers' registry, or \
                 seek past these messages"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane::Offset;

    use super::super::super::registry::{Compiled, Failure};
    use super::*;
    use crate::Settings;

    const LIMITS: FetchLimits = FetchLimits::new(10_000, 1 << 30);

    /// Returns how many messages are released after the registry has lacked a schema for `seconds`.
    /// The letters stand for a known id, an unknown one, an implausible one (x), and plain JSON.
    fn passed(kinds: &str, seconds: u64) -> usize {
        let mut settings = Settings::new().set("schema_registry.url", "http://127.0.0.1:1", "test");
        let registry = SchemaRegistry::from_settings(&mut settings).unwrap().unwrap();
        let number = |kind| if kind == b'x' { 1 << 30 } else { u32::from(kind) };
        let schema = |kind| SchemaId::Number(number(kind), Part::Payload.in_topic("t"));
        let known = Compiled { codec: Codec::Json(Default::default()), text_bytes: 0 };
        registry.cache().insert(schema(b'k'), known, Vec::new());
        let id = QueueId::new("t", 0);
        let message = |(offset, kind)| {
            let payload = if kind == b'p' {
                b"{}".to_vec()
            } else {
                [&[0], &number(kind).to_be_bytes()[..]].concat()
            };
            Message::new(id, Offset::new(offset).unwrap()).with_payload(payload)
        };
        let messages: Vec<_> = (0..).zip(kinds.bytes()).map(message).collect();
        let position = messages.last().unwrap().offset().next();
        let mut fetch = Fetch::new(id, messages, position, EndOffset::Unknown);
        let (mut queue, start) = (Queue::default(), Instant::now());
        let topic_known_at = queue.admit(&mut fetch, &registry).has_known.then_some(start);
        let (mut lookups, now) = (Lookups::new(start), start + Duration::from_secs(seconds));
        for at in [start, now] {
            for kind in *b"ux" {
                lookups.start(schema(kind));
                lookups.finish(Some(Failure::Unusable(String::new())), at);
            }
        }
        let evidence =
            ReleaseInputs { registry: &registry, lookups: &lookups, topic_known_at, now };
        let released = queue.release(id, LIMITS, &evidence);
        fetch.messages.len() + released.map_or(0, |(fetch, _)| fetch.messages.len())
    }

    #[test]
    fn an_unknown_id_passes_only_if_other_messages_show_that_it_is_the_exception() {
        let [many_unknown, many_plain] = [("u", 21), ("p", 100)].map(|(it, n)| it.repeat(n));
        for (kinds, expected) in [
            ("uuku", [0, 0, 3]),
            ("xxkx", [0, 3, 3]),
            ("ku", [1, 1, 2]),
            ("uu", [0, 0, 0]),
            ("pu", [1, 1, 2]),
            ("up", [0, 0, 2]),
            (&format!("u{many_plain}"), [0, 0, 101]),
            (&format!("x{many_plain}"), [0, 101, 101]),
            (&format!("k{many_unknown}"), [1, 1, 1]),
            (&format!("{many_unknown}{many_plain}"), [0, 0, 0]),
        ] {
            assert_eq!([0, 1, 30].map(|seconds| passed(kinds, seconds)), expected, "{kinds}");
        }
    }
}
