//! Compares a group's deliveries and commits with what was produced.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::SystemTime;

use keylane_source::QueueId;
use parking_lot::Mutex;

/// Whether a group has to handle a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expect {
    /// The message must be handled at least once.
    Required,
    /// The message need not be handled, because compaction may remove it first.
    Optional,
    /// The message must not be handled, because it precedes the group's start position.
    Skipped,
}

/// What was produced for one group, and what its members handled. Clones share their state.
///
/// Unlike a [`Recorder`](keylane_testkit::recorder::Recorder), the ledger does not rely on the source's
/// events. Unless [`began`](Self::began) is used, it accepts calls from a member that has lost a
/// queue but has not noticed yet.
#[derive(Debug, Clone, Default)]
pub struct Ledger(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    queues: BTreeMap<QueueId, Queue>,
    first_violation: Option<String>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The produced messages, indexed by offset.
    messages: Vec<Entry>,
    /// Offsets of required messages that no member has handled.
    outstanding: BTreeSet<u64>,
    handled: BTreeSet<u64>,
    /// The first offset that was handled twice.
    redelivered: Option<u64>,
    /// The offset of each key's last required message.
    last_produced: HashMap<u64, u64>,
    /// The last handled offset, by member, epoch and key.
    last_handled: HashMap<(u32, u64, u64), u64>,
    /// The start times of the first and the last listener call, by member and epoch.
    owners: BTreeMap<(u32, u64), (SystemTime, SystemTime)>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    key: u64,
    expect: Expect,
    /// The previous required offset of the same key.
    predecessor: Option<u64>,
}

impl Ledger {
    /// Records the queue's next message. Call it before a member can receive the message.
    pub fn produced(&self, queue: QueueId, key: u64, expect: Expect) {
        let mut state = self.0.lock();
        let queue = state.queues.entry(queue).or_default();
        let offset = queue.messages.len() as u64;
        let predecessor = queue.last_produced.get(&key).copied();
        queue.messages.push(Entry { key, expect, predecessor });
        if expect == Expect::Required {
            queue.last_produced.insert(key, offset);
            queue.outstanding.insert(offset);
        }
    }

    /// Records a listener call. `epoch` changes whenever the member starts to read the queue again.
    pub fn handled(&self, member: u32, epoch: u64, queue: QueueId, offset: u64) {
        let mut state = self.0.lock();
        if let Err(violation) = state.queues.entry(queue).or_default().handle(member, epoch, offset)
        {
            let violation = format!("member {member} handled {queue} offset {offset} {violation}");
            state.first_violation.get_or_insert(violation);
        }
    }

    /// Records when a listener call began. [`check`](Self::check) uses these times to verify that a
    /// queue's old owner began no call after the new owner's first call. Calls may be recorded in
    /// any order.
    pub fn began(&self, member: u32, epoch: u64, queue: QueueId, at: SystemTime) {
        let mut state = self.0.lock();
        let owners = &mut state.queues.entry(queue).or_default().owners;
        let span = owners.entry((member, epoch)).or_insert((at, at));
        *span = (span.0.min(at), span.1.max(at));
        let (first, last) = *span;
        let overlap = owners.iter().find_map(|((other, _), (its_first, its_last))| {
            let overlaps = last.min(*its_last) >= first.max(*its_first);
            let (old, new) = if first < *its_first { (member, *other) } else { (*other, member) };
            (overlaps && old != new)
                .then(|| format!("member {old} began calls of {queue} after member {new}'s first"))
        });
        state.first_violation = state.first_violation.take().or(overlap);
    }

    /// The offset of the queue's first required message that no member has handled.
    pub fn first_outstanding(&self, queue: QueueId) -> Option<u64> {
        self.0.lock().queues.get(&queue)?.outstanding.first().copied()
    }

    /// Returns a message that was handled twice, if any. [`check`](Self::check) allows such
    /// redeliveries.
    pub(super) fn first_redelivery(&self) -> Option<(QueueId, u64)> {
        self.0.lock().queues.iter().find_map(|(id, queue)| Some((*id, queue.redelivered?)))
    }

    /// The offsets of the queue's required messages, handled or not.
    pub fn required(&self, queue: QueueId) -> Vec<u64> {
        let state = self.0.lock();
        let messages = (0..).zip(state.queues.get(&queue).into_iter().flat_map(|q| &q.messages));
        messages.filter(|(_, entry)| entry.expect == Expect::Required).map(|(at, _)| at).collect()
    }

    /// Checks the calls so far, and the group's committed offsets.
    ///
    /// # Errors
    ///
    /// A call was out of order or unexpected, or a commit passed an unhandled message.
    pub fn check(&self, committed: &BTreeMap<QueueId, u64>) -> Result<(), String> {
        if let Some(violation) = &self.0.lock().first_violation {
            return Err(violation.clone());
        }
        committed.iter().try_for_each(|(queue, committed)| match self.first_outstanding(*queue) {
            Some(lost) if lost < *committed => Err(format!(
                "message loss: {queue} is committed at {committed}, but offset {lost} was not handled"
            )),
            _ => Ok(()),
        })
    }
}

impl Queue {
    fn handle(&mut self, member: u32, epoch: u64, offset: u64) -> Result<(), String> {
        let entry = usize::try_from(offset).ok().and_then(|index| self.messages.get(index));
        let Entry { key, expect, predecessor } = *entry.ok_or("that was never produced")?;
        self.outstanding.remove(&offset);
        if !self.handled.insert(offset) {
            self.redelivered.get_or_insert(offset);
        }
        if expect == Expect::Skipped {
            return Err("before the start position".to_owned());
        }
        if let Some(earlier) = predecessor.filter(|earlier| self.outstanding.contains(earlier)) {
            return Err(format!("although offset {earlier} of its key was not handled"));
        }
        match self.last_handled.insert((member, epoch, key), offset) {
            Some(last) if last >= offset => Err(format!("after offset {last} of its key")),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a ledger with one key at offsets 0 to 3. Each of `calls` is an epoch and an offset.
    fn check(calls: &[(u64, u64)], committed: u64) -> Result<(), String> {
        let (ledger, queue) = (Ledger::default(), QueueId::new("t", 0));
        for expect in [Expect::Skipped, Expect::Required, Expect::Optional, Expect::Required] {
            ledger.produced(queue, 7, expect);
        }
        assert_eq!(ledger.required(queue), [1, 3]);
        calls.iter().for_each(|(epoch, offset)| ledger.handled(0, *epoch, queue, *offset));
        ledger.check(&BTreeMap::from([(queue, committed)]))
    }

    #[test]
    fn accepts_compaction_and_redelivery_in_a_new_epoch() {
        assert_eq!(check(&[(1, 1), (1, 3), (2, 1), (2, 3)], 4), Ok(()));
        assert_eq!(check(&[(1, 1)], 3), Ok(()));
    }

    #[test]
    fn rejects_a_call_of_the_old_owner_after_the_new_owners_first() {
        let check = |calls: &[(u32, u64, u64)]| {
            let ledger = Ledger::default();
            for &(member, epoch, second) in calls {
                let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(second);
                ledger.began(member, epoch, QueueId::new("t", 0), at);
            }
            ledger.check(&BTreeMap::new())
        };
        assert_eq!(check(&[(0, 1, 1), (1, 1, 3), (0, 1, 2), (0, 2, 4)]), Ok(()));
        let error = check(&[(0, 1, 1), (1, 1, 2), (0, 1, 3)]).unwrap_err();
        assert!(error.starts_with("member 0 began calls of t/0 after member 1's first"), "{error}");
    }

    #[test]
    fn rejects_loss_reordering_and_unexpected_messages() {
        let error = |calls, committed| check(calls, committed).unwrap_err();
        assert!(error(&[(1, 1)], 4).ends_with("committed at 4, but offset 3 was not handled"));
        assert!(error(&[(1, 3)], 0).ends_with("although offset 1 of its key was not handled"));
        assert!(error(&[(1, 1), (1, 3), (1, 2)], 0).ends_with("after offset 3 of its key"));
        assert!(error(&[(1, 1), (1, 1)], 0).ends_with("after offset 1 of its key"));
        assert!(error(&[(1, 0)], 0).ends_with("before the start position"));
        assert!(error(&[(1, 4)], 0).ends_with("never produced"));
    }
}
