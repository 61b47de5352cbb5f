//! A shard's running calls, open tickets and dead letters. Only this module holds and frees keys.
//!
//! To *hold* a key is to lock it, so that no other call can start a message with that key. A ticket
//! holds its key from the start. A call holds its keys only once a second call could start, so a
//! shard that runs one call at a time never hashes a key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use ahash::HashMap;
use keylane_source::{Message, SourceError};
use slab::Slab;
use smallvec::SmallVec;

use super::held::Held;
use super::keys::KeyRef;
use super::lane::{Lanes, Letter};
use super::{Call, Reply};
use crate::outcome::TicketId;
use crate::pipeline::in_memory;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::effects::LetterId;
use crate::pipeline::shared::epoch::Epoch;

mod query;

/// A shard's work that has started and is not settled yet.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    running: Slab<Running>,
    /// The slot in `running` of the call that started last. `None` once that call's keys are
    /// locked.
    latest: Option<usize>,
    calls: u64,
    /// The keys that are already held for the call that is being filled.
    claimed: Keys,
    /// Calls that were [cut](super::fill::cut), by call number. An entry stays until the thread or task
    /// that runs the call notices the cut.
    cut: HashMap<u64, Cut>,
    tickets: HashMap<TicketId, (Outside, Option<KeyRef>)>,
    /// Tickets that were settled before their call returned.
    early: HashMap<TicketId, Reply>,
    letters: HashMap<LetterId, (Outside, Letter)>,
    /// The groups of dead letters that are settled together, by the number of the group's first
    /// dead letter.
    windows: BTreeMap<u64, LetterGroup>,
    letters_sent: u64,
}

#[derive(Debug)]
struct Running {
    call: Arc<Call>,
    since: Instant,
    keys: Keys,
}

/// The keys that a call holds.
#[derive(Debug, Default)]
#[must_use = "they have to be freed, or passed to the next call"]
pub(super) struct Keys(SmallVec<KeyRef, 2>);

impl Keys {
    pub(super) fn free(self, lanes: &mut Lanes) {
        self.0.iter().for_each(|&key| lanes.free_key(key));
    }
}

/// A message that waits for its ticket or for the dead-letter sink.
#[derive(Debug)]
pub(super) struct Outside {
    pub(super) held: Held,
    pub(super) since: Instant,
}

/// The sink's result for one dead letter.
pub(super) type SinkResult = Result<(), SourceError>;

/// Consecutive dead letters of one lane, which are settled together once all have a result.
#[derive(Debug, Default)]
struct LetterGroup {
    results: SmallVec<Option<SinkResult>, 1>,
    open: usize,
}

/// A call that was cut (reduced to the message that blocks it) while the listener was handling that
/// message.
#[derive(Debug)]
struct Cut {
    /// The uncut call, which its thread or task still refers to.
    original: Arc<Call>,
    since: Instant,
    /// The index of the message that the listener was handling.
    index: usize,
    remainder: Option<Arc<Call>>,
}

/// A message in flight.
#[derive(Clone, Copy)]
pub(super) struct Active<'a> {
    pub(super) message: &'a Message,
    pub(super) tag: &'a Tag,
    pub(super) epoch: &'a Epoch,
    pub(super) since: Instant,
    /// Set if the dead-letter sink has the message.
    pub(super) letter: Option<&'a Letter>,
}

impl InFlight {
    /// Holds the key of the last message of a call that is being filled.
    #[inline(never)]
    pub(super) fn claim_last(&mut self, call: &Call, lanes: &mut Lanes) {
        if call.len() > self.claimed.0.len() {
            let last = call.len() - 1;
            self.claimed.0.extend(lanes.hold_key(call.lane_name(last), &call.tags[last], None));
        }
    }

    pub(super) fn start(&mut self, call: &mut Arc<Call>, now: Instant) {
        debug_assert!(self.latest.is_none(), "a running call does not hold its keys");
        let keys = std::mem::take(&mut self.claimed);
        self.start_holding(call, keys, now);
        self.latest = Some(call.place);
    }

    /// Starts a call that already holds `keys`, for example those of the previous call.
    pub(super) fn start_holding(&mut self, call: &mut Arc<Call>, keys: Keys, now: Instant) {
        debug_assert!(!call.is_empty(), "a call has a message");
        let filled = Arc::get_mut(call).expect("the last call was settled");
        self.calls += 1;
        (filled.number, filled.place) = (self.calls, self.running.vacant_key());
        self.running.insert(Running { call: Arc::clone(call), since: now, keys });
    }

    /// Locks the keys of the call that started last, so that another call may start.
    pub(super) fn hold_latest(&mut self, lanes: &mut Lanes) {
        let Some(latest) = self.latest.take() else { return };
        let Running { call, keys, .. } = &mut self.running[latest];
        let lane = call.lanes.first().copied().filter(|_| call.len() == 1);
        for (index, tag) in call.tags.iter().enumerate() {
            if let Some(key) = lanes.hold_key(call.lane_name(index), tag, lane) {
                keys.0.push(key);
            }
        }
    }

    /// Returns the running call that does not hold its keys yet, and its start time.
    pub(super) fn latest(&self) -> Option<(&Call, Instant)> {
        self.latest.map(|place| (&*self.running[place].call, self.running[place].since))
    }

    /// Removes a call that has returned. Returns its start time and the keys that it holds.
    pub(super) fn finish(&mut self, call: &Call) -> (Instant, Keys) {
        self.latest.take_if(|latest| *latest == call.place);
        let running = self.running.remove(call.place);
        debug_assert_eq!(running.call.number, call.number, "a call is settled once");
        (running.since, running.keys)
    }

    /// Replaces a running call with a copy, which the caller has to settle. Returns the index of
    /// the message that the listener is handling, and the copy.
    pub(super) fn cut(&mut self, place: usize) -> Option<(usize, Arc<Call>)> {
        let Running { call, since, .. } = &mut self.running[place];
        let (index, copy) = call.cut().map(|(index, copy)| (index, Arc::new(copy)))?;
        let original = std::mem::replace(call, Arc::clone(&copy));
        self.cut.insert(original.number, Cut { original, since: *since, index, remainder: None });
        Some((index, copy))
    }

    /// Starts a separate call for the remaining message of a cut call. `of` is the number of the
    /// cut call. The new call locks the message's key.
    pub(super) fn start_remainder(&mut self, held: Held, of: u64, lanes: &mut Lanes, now: Instant) {
        let cut = self.cut.get_mut(&of).expect("its call is being cut");
        let mut call = Call::default();
        if cut.original.abort.is_set() && !held.epoch.phase().counts_results() {
            call.abort.set(); // The new call has no waker to wake yet.
        }
        call.push_held(held);
        call.inherit_deadline(&cut.original);
        let key = lanes.hold_key(call.lane_name(0), &call.tags[0], None);
        // Keep the call's number, because the listener may have created a ticket that refers to it.
        (call.number, call.place, call.cut_from) = (of, self.running.vacant_key(), Some(cut.since));
        let call = Arc::clone(cut.remainder.insert(Arc::new(call)));
        self.running.insert(Running { call, since: now, keys: Keys(key.into_iter().collect()) });
    }

    /// Replaces a call that was cut with the separate call of its blocking message. Returns that
    /// message's index in the original call.
    pub(super) fn take_remainder(&mut self, call: &mut Arc<Call>) -> usize {
        let cut = self.cut.remove(&call.number).expect("it was cut");
        *call = cut.remainder.expect("one message remains");
        call.inherit_deadline(&cut.original);
        cut.index
    }

    /// Returns the originals of the cut calls, which their threads or tasks still refer to.
    pub(super) fn cut_calls(&self) -> impl ExactSizeIterator<Item = &Call> {
        self.cut.values().map(|cut| &*cut.original)
    }

    /// Opens a ticket. If the ticket's result has already arrived, returns the message with that
    /// result instead.
    pub(super) fn open_ticket(
        &mut self,
        ticket: TicketId,
        held: Held,
        lanes: &mut Lanes,
        since: Instant,
    ) -> Option<(Held, Reply)> {
        if let Some(reply) = self.early.remove(&ticket) {
            return Some((held, reply));
        }
        let key = lanes.hold_key(held.lane_name(), &held.tag, None);
        self.tickets.insert(ticket, (Outside { held, since }, key));
        None
    }

    pub(super) fn close_ticket(&mut self, ticket: TicketId, lanes: &mut Lanes) -> Option<Outside> {
        let (outside, key) = self.tickets.remove(&ticket)?;
        key.into_iter().for_each(|key| lanes.free_key(key));
        Some(outside)
    }

    /// Stores a ticket's result that arrived before its call returned. Returns false if that call
    /// is not running.
    pub(super) fn keep_early(&mut self, ticket: TicketId, reply: Reply) -> bool {
        let is_running = self.calls().any(|(call, _)| call.number == ticket.call);
        self.early.extend(is_running.then_some((ticket, reply)));
        is_running
    }

    /// Drops the results that arrived during a call for tickets that the listener did not return
    /// from that call. Returns the number of dropped results.
    pub(super) fn drop_early(&mut self, call: u64) -> usize {
        let before = self.early.len();
        if before > 0 && !self.cut.contains_key(&call) {
            self.early.retain(|ticket, _| ticket.call != call);
        }
        before - self.early.len()
    }

    /// Registers a dead letter in flight. If `follows` is set, the dead letter joins the group of
    /// the previous dead letter, and the group is settled as a whole.
    pub(super) fn open_letter(
        &mut self,
        held: Held,
        letter: Letter,
        follows: bool,
        since: Instant,
    ) -> LetterId {
        self.letters_sent += 1;
        self.letters.insert(LetterId(self.letters_sent), (Outside { held, since }, letter));
        let first = self.windows.keys().next_back().filter(|_| follows).copied();
        let window = self.windows.entry(first.unwrap_or(self.letters_sent)).or_default();
        window.results.push(None);
        window.open += 1;
        LetterId(self.letters_sent)
    }

    /// Records the sink's result for a dead letter. Once every dead letter of its group has a
    /// result, returns all of them in order.
    pub(super) fn close_letter(
        &mut self,
        id: LetterId,
        result: SinkResult,
    ) -> Vec<(Held, Letter, SinkResult)> {
        let window = self.windows.range_mut(..=id.0).next_back();
        let Some((&first, window)) = window.filter(|_| self.letters.contains_key(&id)) else {
            return Vec::new();
        };
        window.results[in_memory(id.0 - first)] = Some(result);
        window.open -= 1;
        if window.open > 0 {
            return Vec::new();
        }
        let results = self.windows.remove(&first).into_iter().flat_map(|window| window.results);
        let close = |(number, result): (u64, Option<SinkResult>)| {
            let (outside, letter) = self.letters.remove(&LetterId(number))?;
            Some((outside.held, letter, result?))
        };
        (first..).zip(results).filter_map(close).collect()
    }

    pub(super) fn call_at(&self, place: usize) -> Option<&Call> {
        self.running.get(place).map(|running| &*running.call)
    }

    pub(super) fn calls_started(&self) -> u64 {
        self.calls
    }

    /// Returns the number of calls, tickets and dead letters in flight.
    pub(super) fn len(&self) -> usize {
        self.running.len() + self.tickets.len() + self.letters.len()
    }

    /// Returns the running calls with their start times.
    pub(super) fn calls(&self) -> impl ExactSizeIterator<Item = (&Call, Instant)> + Clone {
        self.running.iter().map(|(_, running)| (&*running.call, running.since))
    }

    /// Returns the open tickets, in no particular order.
    pub(super) fn tickets(&self) -> impl Iterator<Item = (TicketId, &Outside)> {
        self.tickets.iter().map(|(ticket, (outside, _))| (*ticket, outside))
    }

    /// Returns the messages of open tickets and of dead letters in flight, in no particular order.
    pub(super) fn outside(&self) -> impl Iterator<Item = Active<'_>> {
        let tickets = self.tickets.values().map(|(outside, _)| (outside, None));
        let letters = self.letters.values().map(|(outside, letter)| (outside, Some(letter)));
        tickets.chain(letters).map(|(Outside { held, since }, letter)| {
            let Held { message, tag, epoch, .. } = held;
            Active { message, tag, epoch, since: *since, letter }
        })
    }

    /// Returns the messages of running calls.
    pub(super) fn called(&self) -> impl Iterator<Item = Active<'_>> {
        self.calls().flat_map(|(call, since)| {
            let all = call.messages.iter().zip(&call.tags).zip(call.epochs());
            all.map(move |((message, tag), epoch)| Active {
                message,
                tag,
                epoch,
                since,
                letter: None,
            })
        })
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = Active<'_>> {
        self.called().chain(self.outside())
    }
}
