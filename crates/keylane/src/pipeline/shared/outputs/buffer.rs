//! The source thread's outputs of one epoch. A state machine without a clock or I/O.
//!
//! With transactions, a commit takes the outputs that it covers, in order of offset. Without them,
//! a batch takes all outputs, in the order in which they were produced. A key's messages finish in
//! order, so both keep the order of each key.

use std::time::Instant;

use bytes::Bytes;
use keylane_source::{Offset, Output};

use super::Cause;

/// The outputs that wait or are in flight.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    waiting: Vec<Entry>,
    /// The outputs of the transaction in flight, in order of offset.
    committing: Vec<Entry>,
    /// Describes the outputs of the batch in flight, which the source owns meanwhile.
    sending: Vec<Origin>,
    /// The memory used by all three, in bytes.
    memory: usize,
    /// The newest result at the last call of `detach_old`, and the newest result now.
    aged: Sequence,
    newest: Sequence,
    /// The first message whose outputs must wait because the commit metadata has no room to list
    /// the message as finished. Holds the message's offset, and the time at which the wait began.
    withheld: Option<(Offset, Instant)>,
}

/// Numbers an epoch's results with outputs, in the order in which they were produced.
type Sequence = u64;

#[derive(Debug)]
pub(super) struct Entry {
    origin: Origin,
    output: Output,
}

#[derive(Debug, Clone, Copy)]
struct Origin {
    offset: Offset,
    key: u64,
    sequence: Sequence,
    size: usize,
    /// The size of the message whose fetch buffer the output may keep in memory, because its key or
    /// payload can be a slice of it. `None` once the output has been copied.
    pinned: Option<usize>,
}

impl Origin {
    fn memory(&self) -> usize {
        self.size.max(self.pinned.unwrap_or(0)) + size_of::<Entry>()
    }
}

impl Entry {
    pub(super) fn new(output: Output, cause: Cause, sequence: Sequence, pinned: usize) -> Self {
        let Cause { offset, key, .. } = cause;
        let origin = Origin { offset, key, sequence, size: output.size(), pinned: Some(pinned) };
        Self { origin, output }
    }

    /// Copies the key and the payload. Returns the number of bytes that no longer count.
    fn detach(&mut self) -> usize {
        let before = self.origin.memory();
        if self.origin.pinned.take().is_some() {
            let mut copy = self.output.clone();
            if let Some(key) = self.output.key() {
                copy = copy.with_key(Bytes::copy_from_slice(key));
            }
            if let Some(payload) = self.output.payload() {
                copy = copy.with_payload(Bytes::copy_from_slice(payload));
            }
            self.output = copy;
        }
        before - self.origin.memory()
    }
}

fn memory_of(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.origin.memory()).sum()
}

impl Buffer {
    pub(super) fn append(&mut self, entries: &mut Vec<Entry>) {
        let Some(last) = entries.last() else { return };
        self.newest = last.origin.sequence;
        self.memory += memory_of(entries);
        if self.waiting.is_empty() {
            std::mem::swap(&mut self.waiting, entries);
        } else {
            self.waiting.append(entries);
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Output> {
        self.waiting.iter().map(|entry| &entry.output)
    }

    /// Copies the outputs that have waited since the last call out of their fetch buffers. One such
    /// output would otherwise keep a whole fetch in memory.
    pub(crate) fn detach_old(&mut self) {
        let aged = std::mem::replace(&mut self.aged, self.newest);
        for entry in self.waiting.iter_mut().filter(|entry| entry.origin.sequence <= aged) {
            self.memory -= entry.detach();
        }
    }
}

/// With transactions.
impl Buffer {
    /// Sorts the waiting outputs by offset. Of a message that was delivered twice, only the last
    /// result counts.
    fn sort(&mut self) {
        if !self.waiting.is_sorted_by_key(|entry| entry.origin.offset) {
            // This sort is stable, and moves each of the large entries only once.
            self.waiting.sort_by_cached_key(|entry| entry.origin.offset);
        }
        let mut outdated = Vec::new();
        for pair in self.waiting.windows(2) {
            let [earlier, later] = [pair[0].origin, pair[1].origin];
            if earlier.offset == later.offset && earlier.sequence != later.sequence {
                outdated.push(earlier.sequence);
            }
        }
        if !outdated.is_empty() {
            outdated.sort_unstable();
            self.memory -= memory_of(&self.waiting);
            self.waiting.retain(|entry| outdated.binary_search(&entry.origin.sequence).is_err());
            self.memory += memory_of(&self.waiting);
        }
    }

    /// Returns the offset of the first message whose outputs do not fit into a commit whose size
    /// limit is `bytes_max`. The outputs of the lowest offset always count as fitting.
    pub(crate) fn first_beyond(&mut self, bytes_max: usize) -> Option<Offset> {
        if self.memory <= bytes_max {
            return None;
        }
        self.sort();
        let lowest = self.waiting.first()?.origin.offset;
        let mut bytes = 0;
        for Entry { origin, .. } in &self.waiting {
            bytes += origin.size;
            if bytes > bytes_max && origin.offset > lowest {
                return Some(origin.offset);
            }
        }
        None
    }

    /// Keeps only the offsets that `is_owed` accepts. It is called with ascending offsets.
    pub(super) fn retain(&mut self, mut is_owed: impl FnMut(Offset) -> bool) {
        let all = self.waiting.iter().chain(&self.committing);
        let mut offsets: Vec<_> = all.map(|entry| entry.origin.offset).collect();
        offsets.sort_unstable();
        offsets.retain(|offset| is_owed(*offset));
        for entries in [&mut self.waiting, &mut self.committing] {
            entries.retain(|entry| offsets.binary_search(&entry.origin.offset).is_ok());
        }
        self.memory = memory_of(&self.waiting) + memory_of(&self.committing);
        self.withheld = None;
    }

    /// Marks the outputs that a new commit covers as in flight, and returns copies of them.
    /// `covers` is called with each message's offset and key hash, in ascending order of offset.
    pub(crate) fn commit(&mut self, mut covers: impl FnMut(Offset, u64) -> bool) -> Vec<Output> {
        self.sort();
        // A commit usually covers nearly all outputs, so move the others.
        let is_left = |entry: &mut Entry| !covers(entry.origin.offset, entry.origin.key);
        let left = self.waiting.extract_if(.., is_left).collect();
        self.committing = std::mem::replace(&mut self.waiting, left);
        self.committing.iter().map(|entry| entry.output.clone()).collect()
    }

    /// Returns whether `holds` is true for every message with outputs in the commit in flight. It
    /// is called in ascending order of offset.
    pub(crate) fn all_committing(&self, mut holds: impl FnMut(Offset, u64) -> bool) -> bool {
        self.committing.iter().all(|entry| holds(entry.origin.offset, entry.origin.key))
    }

    /// Handles the result of the commit in flight. If the commit failed, its outputs join the next
    /// commit.
    pub(crate) fn on_commit_result(&mut self, stored: bool) {
        let mut committing = std::mem::take(&mut self.committing);
        if stored {
            self.memory -= memory_of(&committing);
        } else if !committing.is_empty() {
            committing.append(&mut self.waiting);
            self.waiting = committing;
        }
    }

    /// Records the offset at which the next commit's metadata is truncated. `None` if it is
    /// complete.
    pub(crate) fn note_truncation(&mut self, at: Option<u64>, now: Instant) {
        let offsets = self.waiting.iter().map(|entry| entry.origin.offset);
        let first = at.and_then(|at| offsets.filter(|offset| offset.get() >= at).min());
        // Restart the timer when another message becomes the first whose outputs must wait. While
        // the consumer catches up, the first such message keeps changing, and no message waits for
        // long.
        let same = self.withheld.filter(|(offset, _)| Some(*offset) == first);
        self.withheld = same.or(first.map(|offset| (offset, now)));
    }

    /// Returns the number of messages whose outputs no commit can cover, and since when the first
    /// of them has been waiting.
    pub(crate) fn withheld(&self) -> Option<(usize, Instant)> {
        let (first, since) = self.withheld?;
        let results = self.waiting.chunk_by(|a, b| a.origin.sequence == b.origin.sequence);
        Some((results.filter(|result| result[0].origin.offset >= first).count(), since))
    }
}

/// Without transactions.
impl Buffer {
    /// Marks all waiting outputs as in flight, and returns them. No batch may be in flight.
    pub(crate) fn send(&mut self) -> Vec<Output> {
        debug_assert!(self.sending.is_empty(), "a batch could overtake the one in flight");
        self.sending.extend(self.waiting.iter().map(|entry| entry.origin));
        self.waiting.drain(..).map(|entry| entry.output).collect()
    }

    /// Handles the result of the batch in flight. `unsent` has the outputs that lead the next
    /// batch, with their indexes in this one.
    pub(crate) fn on_send_result(&mut self, mut unsent: Vec<(usize, Output)>) {
        let sending = std::mem::take(&mut self.sending);
        self.memory -= sending.iter().map(Origin::memory).sum::<usize>();
        unsent.sort_by_key(|(index, _)| *index);
        // `sending` is empty if the batch belongs to an epoch whose outputs were dropped.
        let restore =
            |(index, output)| Some(Entry { origin: *sending.get::<usize>(index)?, output });
        let mut again: Vec<_> = unsent.into_iter().filter_map(restore).collect();
        if again.is_empty() {
            return;
        }
        for entry in &mut again {
            entry.detach();
        }
        self.memory += memory_of(&again);
        again.append(&mut self.waiting);
        self.waiting = again;
    }

    /// Returns the newest result, unless all outputs are stored.
    pub(crate) fn newest_unstored(&self) -> Option<Sequence> {
        (!self.has_stored(self.newest)).then_some(self.newest)
    }

    /// Returns whether the outputs of this result and of all earlier ones are stored.
    pub(crate) fn has_stored(&self, result: Sequence) -> bool {
        let oldest = self.sending.first().or(self.waiting.first().map(|entry| &entry.origin));
        oldest.is_none_or(|origin| origin.sequence > result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> Offset {
        Offset::new(offset).expect("it is small")
    }

    /// Adds one result. Each name becomes the key of an output.
    fn keep(buffer: &mut Buffer, offset: u64, names: &[&str]) {
        let cause = Cause { offset: at(offset), key: 0, size: 1_000 };
        let sequence = buffer.newest + 1;
        let output = |name: &&str| Output::to("out").with_key((*name).to_owned());
        let entry = |output| Entry::new(output, cause, sequence, cause.size);
        buffer.append(&mut names.iter().map(output).map(entry).collect());
    }

    fn keys(outputs: &[Output]) -> Vec<&str> {
        outputs.iter().map(|output| str::from_utf8(output.key().unwrap()).unwrap()).collect()
    }

    #[test]
    fn a_commit_takes_what_it_covers_and_gives_it_back_if_it_fails() {
        let mut all = Buffer::default();
        for (offset, names) in [(7, &["7a", "7b"][..]), (3, &["3"]), (9, &["9"])] {
            keep(&mut all, offset, names);
        }
        let full = all.memory();
        assert_eq!(keys(&all.commit(|offset, _| offset < at(8))), ["3", "7a", "7b"]);
        all.on_commit_result(false);
        assert_eq!(all.memory(), full);
        assert_eq!(keys(&all.commit(|offset, _| offset != at(7))), ["3", "9"]);
        all.on_commit_result(true);
        assert_eq!(keys(&all.commit(|_, _| true)), ["7a", "7b"]);
        all.on_commit_result(true);
        assert_eq!((all.memory(), all.commit(|_, _| true).len()), (0, 0));
    }

    #[test]
    fn a_commit_has_only_the_last_result_of_a_message() {
        let mut all = Buffer::default();
        for (offset, names) in [(7, &["old", "older"][..]), (3, &["3"]), (7, &["new", "newer"])] {
            keep(&mut all, offset, names);
        }
        assert_eq!(keys(&all.commit(|_, _| true)), ["3", "new", "newer"]);
        all.on_commit_result(true);
        assert_eq!(all.memory(), 0);
    }

    #[test]
    fn unsent_outputs_lead_the_next_batch() {
        let mut all = Buffer::default();
        keep(&mut all, 7, &["7a", "7b"]);
        keep(&mut all, 3, &["3"]);
        let before = all.newest_unstored().unwrap();
        let batch = all.send();
        assert_eq!(keys(&batch), ["7a", "7b", "3"]);
        keep(&mut all, 9, &["9"]);
        all.on_send_result(vec![(2, batch[2].clone()), (1, batch[1].clone())]);
        assert!(!all.has_stored(before));
        assert_eq!(keys(&all.send()), ["7b", "3", "9"]);
        keep(&mut all, 10, &["10"]);
        all.on_send_result(Vec::new());
        assert!(all.has_stored(before));
        assert_eq!(keys(&all.send()), ["10"]);
        all.on_send_result(Vec::new());
        assert_eq!((all.memory(), all.newest_unstored()), (0, None));
    }

    #[test]
    fn an_output_counts_with_its_message_until_it_is_copied_out_of_the_fetch() {
        let fetch = Bytes::from(vec![b'k'; 1_000]);
        let cause = Cause { offset: at(0), key: 0, size: fetch.len() };
        let output = Output::to("out").with_key(fetch.slice(..2)).with_payload(fetch.slice(2..5));
        let mut all = Buffer::default();
        all.append(&mut vec![Entry::new(output, cause, 1, cause.size)]);
        all.detach_old();
        assert_eq!((all.memory() - size_of::<Entry>(), fetch.is_unique()), (1_000, false));
        all.detach_old();
        assert_eq!((all.memory() - size_of::<Entry>(), fetch.is_unique()), (5, true));
        assert_eq!(all.send(), [Output::to("out").with_key("kk").with_payload("kkk")]);
    }
}
