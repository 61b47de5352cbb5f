//! Checks the event ids in a sample: those that `origin_id_from` selects or, if it is not set,
//! those in well-known headers that it could select.

use std::collections::HashMap;

use keylane::{DeadLetter, Message};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::call::origin::carried;
use crate::field::Field;
use crate::finding::Finding;
use crate::routing::Routing;

const KIND: &str = "origin_id";
/// The event id headers of a forwarder's replies, Debezium's outbox router and RocketMQ's
/// producers.
const KNOWN: [&str; 3] = ["keylane-origin-id", "id", "UNIQ_KEY"];

pub(super) struct Origins<'a> {
    routing: &'a Routing,
    messages: usize,
    candidates: Vec<Candidate>,
}

struct Candidate {
    field: Field,
    present: usize,
    /// Maps the hash of each id to the hash of the key and payload of the latest message with that
    /// id.
    contents: HashMap<u64, u64>,
    /// The number of messages that repeat an earlier message's id with the same content. Repeats
    /// with different content are counted in `conflicts`.
    copies: usize,
    conflicts: usize,
}

impl<'a> Origins<'a> {
    pub(super) fn new(routing: &'a Routing) -> Self {
        let fields = match &routing.origin {
            Some(field) => vec![field.clone()],
            None => KNOWN.map(|name| Field::Header(name.to_owned())).into(),
        };
        let candidate = |field| Candidate {
            field,
            present: 0,
            contents: HashMap::new(),
            copies: 0,
            conflicts: 0,
        };
        Self { routing, messages: 0, candidates: fields.into_iter().map(candidate).collect() }
    }

    pub(super) fn add(&mut self, message: &Message) {
        // Skip redriven dead letters. They keep their origin id, whatever `origin_id_from` selects.
        if message.headers().get(DeadLetter::ORIGIN_OFFSET).is_some() {
            return;
        }
        self.messages += 1;
        for candidate in &mut self.candidates {
            let Some(id) = carried(message, &candidate.field, self.routing) else { continue };
            let [key, payload] = [message.key(), message.payload()].map(Option::unwrap_or_default);
            let content = xxh3_64_with_seed(payload, xxh3_64(key));
            candidate.present += 1;
            match candidate.contents.insert(xxh3_64(&id), content) {
                Some(earlier) if earlier == content => candidate.copies += 1,
                Some(_) => candidate.conflicts += 1,
                None => {}
            }
        }
    }

    pub(super) fn finding(&self, topic: &str) -> Option<Finding> {
        match self.routing.origin {
            Some(_) => self.verdict(topic, &self.candidates[0]),
            None => self.candidates.iter().find_map(|it| self.suggestion(topic, it)),
        }
    }

    fn verdict(&self, topic: &str, candidate: &Candidate) -> Option<Finding> {
        let Candidate { present, conflicts, .. } = *candidate;
        let what = format!(
            "{topic}: {present} of {} messages have the id that origin_id_from selects",
            self.messages
        );
        let shared = format!(
            "{what}, and {conflicts} share it with a different message, so they would be taken for \
             duplicates"
        );
        let fix = "select an id that names the event instead of its entity";
        match conflicts {
            0 => (present > 0).then(|| Finding::passed(KIND, what)),
            _ if conflicts * 10 > present => Some(Finding::fault(KIND, shared, fix)),
            _ => Some(Finding::warning(KIND, shared, fix)),
        }
    }

    fn suggestion(&self, topic: &str, candidate: &Candidate) -> Option<Finding> {
        let Candidate { field: Field::Header(name), present, copies, conflicts: 0, .. } = candidate
        else {
            return None;
        };
        let fix = format!("if that header names the event, set origin_id_from to header:{name}");
        let what =
            format!("{topic}: {present} of {} messages have the header {name}", self.messages);
        (present * 2 > self.messages).then(|| match copies {
            0 => Finding::passed(KIND, format!("{what}; a resend gets a new origin id, so {fix}")),
            _ => Finding::warning(
                KIND,
                format!("{what}, and {copies} are copies with a new origin id"),
                fix,
            ),
        })
    }
}
