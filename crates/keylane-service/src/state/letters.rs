//! Counts the dead letters that a member has stored, by reason and tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use keylane::{Ack, DeadLetter, DeadLetterSink};
use parking_lot::Mutex;

use crate::protocol::Letters;
use crate::source::Sink;

/// The maximum number of distinct rows. Reasons can contain ids and so are unbounded; any further
/// dead letters are counted in one overflow row.
const ROWS_MAX: usize = 100;
const CHARS_MAX: usize = 160;

/// A reason and a tenant.
type Kind = (String, Option<String>);

#[derive(Default)]
pub(crate) struct Tally(Mutex<BTreeMap<Kind, u64>>);

impl Tally {
    pub(crate) fn watch(self: &Arc<Self>, sink: Sink) -> Sink {
        Sink(Box::new(Counted { sink, tally: Arc::clone(self) }))
    }

    fn add(&self, kind: Kind) {
        let mut counts = self.0.lock();
        let has_room = counts.len() < ROWS_MAX || counts.contains_key(&kind);
        let kind = if has_room { kind } else { ("other reasons".to_owned(), None) };
        *counts.entry(kind).or_default() += 1;
    }

    pub(crate) fn rows(&self, hides_tenants: bool) -> Vec<Letters> {
        let row = |((reason, tenant), count): (&Kind, &u64)| {
            let tenant = tenant.as_deref().map(|it| if hides_tenants { "(hidden)" } else { it });
            Letters {
                reason: reason.clone(),
                tenant: tenant.map(str::to_owned),
                count: *count,
                ..Letters::default()
            }
        };
        self.0.lock().iter().map(row).collect()
    }
}

struct Counted {
    sink: Sink,
    tally: Arc<Tally>,
}

impl DeadLetterSink for Counted {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        let cut = |text: &str| text.chars().take(CHARS_MAX).collect::<String>();
        let tenant = letter.tenant.as_ref().map(|name| cut(&String::from_utf8_lossy(name)));
        let kind = (cut(&letter.reason.to_string()), tenant);
        let tally = Arc::clone(&self.tally);
        let count = move |result| match result {
            Ok(()) => {
                tally.add(kind);
                ack.done();
            }
            Err(error) => ack.failed(error),
        };
        self.sink.send(letter, Ack::new(count));
    }

    fn topic(&self) -> Option<&str> {
        self.sink.topic()
    }

    fn close(&mut self) {
        self.sink.close();
    }
}
