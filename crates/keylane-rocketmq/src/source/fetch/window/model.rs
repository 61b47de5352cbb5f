//! A model broker, and a checker for the messages that a queue delivers from it.

use std::collections::HashSet;
use std::sync::LazyLock;

use bytes::Bytes;
use keylane_source::{Fetch, Position, QueueId};

use crate::Unreadable;
use crate::key::KeyRules;
use crate::source::fetch::decode::Decoder;
use crate::wire::code::response;
use crate::wire::message::written::Written;
use crate::wire::{Frame, compression};

/// How many offsets one pull scans at most.
const SCAN_MAX: usize = 40;
pub(super) const PLAIN_BYTES: usize = 4_096;

static COMPRESSED: LazyLock<(Bytes, i32)> =
    LazyLock::new(|| compression::for_sending(&vec![7; PLAIN_BYTES].into()));

pub(super) fn queue_id() -> QueueId {
    QueueId::on_broker("orders", "a", 3)
}

/// The kind of message that is stored at an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Small,
    Large,
    Compressed,
    /// A message that only an unfiltered subscription selects.
    OtherTag,
    Missing,
}

#[derive(Debug, Clone, Copy)]
struct Stored {
    kind: Kind,
    /// The number of the master that stored the message. It distinguishes messages that had the
    /// same offset before and after a failover.
    term: usize,
}

/// A pull, and how the broker deviates from serving it in full.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) from: usize,
    pub(super) messages_max: usize,
    /// Whether the group's registered filter is another member's, which omits every fifth offset.
    pub(super) has_foreign_filter: bool,
}

pub(super) struct Broker {
    is_filtered: bool,
    /// The contents of the queue under each successive master.
    terms: Vec<Vec<Stored>>,
    pub(super) reset: Option<usize>,
}

impl Broker {
    pub(super) fn new(is_filtered: bool) -> Self {
        Self { is_filtered, terms: vec![Vec::new()], reset: None }
    }

    pub(super) fn decoder(&self) -> Decoder {
        let tags = if self.is_filtered { ["wanted".into()].into() } else { HashSet::new() };
        Decoder {
            keys: KeyRules::default(),
            tags,
            has_sql: false,
            unreadable: Unreadable::Stop,
            problems: keylane_source::ProblemReporter::default(),
        }
    }

    pub(super) fn term(&self) -> usize {
        self.terms.len() - 1
    }

    pub(super) fn end(&self) -> usize {
        self.terms[self.term()].len()
    }

    pub(super) fn append(&mut self, kinds: impl IntoIterator<Item = Kind>) {
        let term = self.term();
        self.terms[term].extend(kinds.into_iter().map(|kind| Stored { kind, term }));
    }

    /// Simulates a failover: the new master has lost the messages from `kept` on, and has stored
    /// others in their place.
    pub(super) fn fail_over(&mut self, kept: usize) {
        let mut log = self.terms[self.term()].clone();
        let lost = log.split_off(kept.min(log.len()));
        self.terms.push(log);
        self.append(lost.iter().rev().map(|stored| stored.kind));
    }

    fn selects(&self, stored: Stored) -> bool {
        match stored.kind {
            Kind::Missing => false,
            Kind::OtherTag => !self.is_filtered,
            _ => true,
        }
    }

    pub(super) fn serve(&mut self, request: Request) -> Frame {
        if let Some(to) = self.reset.take() {
            return self.frame(response::PULL_OFFSET_MOVED, to, Vec::new());
        }
        let mut next = request.from;
        let mut messages = Vec::new();
        for stored in self.terms[self.term()].iter().skip(next).take(SCAN_MAX) {
            if messages.len() == request.messages_max {
                break;
            }
            if self.selects(*stored) && !(request.has_foreign_filter && next % 5 == 4) {
                messages.push(encode(*stored, next));
            }
            next += 1;
        }
        let code = match messages.is_empty() {
            false => response::SUCCESS,
            true if next == request.from => response::PULL_NOT_FOUND,
            true => response::PULL_RETRY_IMMEDIATELY,
        };
        self.frame(code, next, messages.concat())
    }

    fn frame(&self, code: i32, next: usize, body: Vec<u8>) -> Frame {
        let fields = [("nextBeginOffset", next), ("minOffset", 0), ("maxOffset", self.end())];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_string())).into();
        Frame {
            code,
            version: 0,
            opaque: 1,
            flag: 1,
            remark: None,
            fields,
            body: body.into(),
            transfer_time: std::time::Duration::ZERO,
        }
    }
}

fn encode(stored: Stored, offset: usize) -> Vec<u8> {
    let (body, flags) = match stored.kind {
        Kind::Large => (vec![7; PLAIN_BYTES], 0),
        Kind::Compressed => (COMPRESSED.0.to_vec(), COMPRESSED.1),
        _ => (vec![7; 10], 0),
    };
    let tag = if stored.kind == Kind::OtherTag { "other" } else { "wanted" };
    let properties = format!("TAGS\u{1}{tag}\u{2}KEYS\u{1}{}\u{2}", stored.term);
    let offset = i64::try_from(offset).unwrap();
    Written { offset, body, flags, properties, ..Written::default() }.bytes()
}

pub(super) fn index(position: Position) -> usize {
    usize::try_from(position.get()).unwrap()
}

/// Checks that pipelined pulls deliver only what sequential pulls could deliver. Each selected
/// message from the seek position on must arrive once and in order. An old master's message must
/// never follow a new master's message.
#[derive(Debug, Default)]
pub(super) struct Judge {
    pub(super) position: usize,
    /// The oldest master that may have served the most recently delivered offset.
    term: usize,
}

impl Judge {
    pub(super) fn after_seek(position: usize, broker: &Broker) -> Self {
        Self { position, term: broker.term() }
    }

    pub(super) fn check(&mut self, fetch: &Fetch, broker: &Broker) {
        let end = index(fetch.position);
        assert!(self.position <= end, "the position goes back from {} to {end}", self.position);
        let mut messages = fetch.messages.iter().peekable();
        for offset in self.position..end {
            let message = messages.next_if(|message| index(message.offset().into()) == offset);
            let delivered: Option<usize> =
                message.map(|found| str::from_utf8(found.key().unwrap()).unwrap().parse().unwrap());
            let explains = |term: &usize| {
                let stored = broker.terms[*term].get(offset);
                stored.is_some_and(|one| broker.selects(*one).then_some(one.term) == delivered)
            };
            let Some(term) = (self.term..=broker.term()).find(explains) else {
                panic!("offset {offset}: delivered term {delivered:?} after term {}", self.term);
            };
            self.term = term;
        }
        assert!(messages.next().is_none(), "a message is repeated or out of order before {end}");
        self.position = end;
    }
}
