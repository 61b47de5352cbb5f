//! What the judge counts.

use std::fmt;
use std::ops::{AddAssign, Index};

use crate::protocol::Call;

/// Something that the judge counts. A scenario says which of them it tolerates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symptom {
    /// A message had neither a successful call nor a dead letter: it was lost or stalled.
    Unfinished,
    /// A message was committed before it was finished.
    EarlyCommit,
    /// A call was for a message that precedes the start position, or was never sent.
    Unexpected,
    /// A message that is not poison was dead-lettered.
    HealthyLetter,
    /// A message was finished before any member had finished an earlier one of its lane.
    Overtake,
    /// A call skipped a message of its lane. A lane may go back, but must then continue in order.
    Reordered,
    /// A lane went back within one tenure.
    Reversal,
    /// A call began while another call of its lane ran.
    Overlap,
    /// A tenure began while a call of another member ran in its queue.
    SharedQueue,
    /// A queue's old owner began a call after the new owner's first.
    LateCall,
    /// A message that had succeeded before succeeded again.
    Repeat,
    /// A tenure began below the first message that a running predecessor had left unfinished.
    Rewind,
    /// A call was for a message that had been committed.
    CallBelowCommit,
    /// A queue's commit went back.
    LowerCommit,
    /// A member continued a queue at another offset than it had reached.
    Reset,
    /// A member lost a queue or its lock.
    LostQueue,
    /// A successful message has no stored output.
    LostOutput,
    /// Like `Overtake`, for stored outputs.
    OutputOvertake,
    /// Like `Reordered`, for stored outputs.
    ReorderedOutput,
    /// An output was stored again, or after a later one of its lane.
    RepeatedOutput,
    /// A lane's last stored output is not its newest.
    StaleOutput,
}

const NAMES: [(Symptom, &str); 21] = [
    (Symptom::Unfinished, "unfinished"),
    (Symptom::EarlyCommit, "committed before their calls"),
    (Symptom::Unexpected, "unexpected calls"),
    (Symptom::HealthyLetter, "healthy dead letters"),
    (Symptom::Overtake, "overtaking calls"),
    (Symptom::Reordered, "calls out of order"),
    (Symptom::Reversal, "reversals within a tenure"),
    (Symptom::Overlap, "overlaps"),
    (Symptom::SharedQueue, "handovers during a call"),
    (Symptom::LateCall, "old owners with late calls"),
    (Symptom::Repeat, "repeats"),
    (Symptom::Rewind, "handovers that go back"),
    (Symptom::CallBelowCommit, "calls below a commit"),
    (Symptom::LowerCommit, "commits that go back"),
    (Symptom::Reset, "resets"),
    (Symptom::LostQueue, "lost queues"),
    (Symptom::LostOutput, "lost outputs"),
    (Symptom::OutputOvertake, "overtaking outputs"),
    (Symptom::ReorderedOutput, "outputs out of order"),
    (Symptom::RepeatedOutput, "repeated outputs"),
    (Symptom::StaleOutput, "lanes that end on an old output"),
];

/// How often each symptom was found, and its first call. Indexing returns the count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Findings([(usize, Call); NAMES.len()]);

impl Symptom {
    pub(crate) fn name(self) -> &'static str {
        NAMES[self as usize].1
    }
}

impl Findings {
    pub(super) fn add(&mut self, symptom: Symptom, call: &Call) {
        let (count, first) = &mut self.0[symptom as usize];
        if *count == 0 {
            *first = *call;
        }
        *count += 1;
    }

    #[cfg(test)]
    pub(crate) fn of(counts: &[(Symptom, usize)]) -> Self {
        let mut findings = Self::default();
        counts.iter().for_each(|(symptom, count)| findings.0[*symptom as usize].0 = *count);
        findings
    }

    /// Returns each symptom that was found, with its count and its first call.
    pub(crate) fn found(&self) -> impl Iterator<Item = (Symptom, usize, Call)> {
        let all = NAMES.iter().map(|(symptom, _)| (*symptom, self.0[*symptom as usize]));
        all.filter(|(_, (count, _))| *count > 0).map(|(it, (count, first))| (it, count, first))
    }
}

impl Index<Symptom> for Findings {
    type Output = usize;

    fn index(&self, symptom: Symptom) -> &usize {
        &self.0[symptom as usize].0
    }
}

impl AddAssign for Findings {
    fn add_assign(&mut self, other: Self) {
        for (own, (count, first)) in self.0.iter_mut().zip(other.0) {
            *own = (own.0 + count, if own.0 == 0 { first } else { own.1 });
        }
    }
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

const _: () = {
    let mut index = 0;
    while index < NAMES.len() {
        assert!(NAMES[index].0 as usize == index, "the names are in the order of the symptoms");
        index += 1;
    }
};
