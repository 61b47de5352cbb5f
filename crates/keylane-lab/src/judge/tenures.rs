//! Checks how queues change their owners. Calls without an epoch are left out.

use std::collections::{BTreeMap, BTreeSet};

use super::{Findings, Symptom, lanes};
use crate::protocol::Call;

/// What one member has done, and what happened to it.
#[derive(Default)]
pub(crate) struct Account {
    pub(crate) calls: Vec<Call>,
    pub(crate) lost_queues: usize,
    pub(crate) resets: usize,
    /// Whether it commits its calls before it gives a queue up. A killed member cannot, and Java's
    /// client releases its lock first.
    pub(crate) hands_over: bool,
    /// When it was frozen.
    pub(crate) frozen_us: Vec<u64>,
    /// The number of threads that call its listener.
    pub(crate) threads: usize,
}

struct Tenure<'a> {
    member: usize,
    account: &'a Account,
    /// In the order of their starts.
    calls: Vec<Call>,
}

impl Account {
    /// A thread that is frozen between the check of its lease and the listener's reading of the
    /// clock reads it only after the freeze, which G2 allows. So the next call of each thread that was
    /// not inside a call counts from the freeze, unless it begins a new tenure. With long calls, almost
    /// none does.
    pub(super) fn excuse_frozen_calls(&mut self) {
        for &frozen_us in &self.frozen_us {
            self.calls.sort_by_key(|call| call.start_us);
            let earlier = self.calls.partition_point(|call| call.start_us <= frozen_us);
            let (earlier, later) = self.calls.split_at_mut(earlier);
            let running = earlier.iter().filter(|call| call.end_us > frozen_us).count();
            let later = later.iter_mut().take(self.threads.saturating_sub(running));
            let had_begun = |call: &&mut Call| {
                earlier.iter().any(|it| (it.queue, it.epoch) == (call.queue, call.epoch))
            };
            for call in later.filter(had_begun) {
                call.start_us = frozen_us;
            }
        }
    }
}

pub(super) fn check(members: &[Account], findings: &mut Findings) {
    let mut by_epoch = BTreeMap::<_, Vec<Call>>::new();
    for (member, account) in members.iter().enumerate() {
        (0..account.lost_queues).for_each(|_| findings.add(Symptom::LostQueue, &Call::default()));
        (0..account.resets).for_each(|_| findings.add(Symptom::Reset, &Call::default()));
        for call in account.calls.iter().filter(|call| call.epoch.is_some()) {
            by_epoch.entry((call.queue, member, call.epoch)).or_default().push(*call);
        }
    }
    let mut tenures = Vec::new();
    for ((_, member, _), mut calls) in by_epoch {
        lanes::check(
            &mut calls,
            |_| false,
            |symptom, call| {
                if symptom == Symptom::Reversal {
                    findings.add(symptom, call);
                }
            },
        );
        calls.sort_by_key(|call| call.start_us);
        tenures.push(Tenure { member, account: &members[member], calls });
    }
    tenures.sort_by_key(|tenure| (tenure.calls[0].queue, tenure.calls[0].start_us));
    for queue in tenures.chunk_by(|one, next| one.calls[0].queue == next.calls[0].queue) {
        for (index, new) in queue.iter().enumerate().skip(1) {
            let first = &new.calls[0];
            for old in queue[..index].iter().filter(|old| old.member != new.member) {
                if let Some(late) = old.calls.last().filter(|it| it.start_us >= first.start_us) {
                    findings.add(Symptom::LateCall, late);
                } else if old.calls.iter().any(|call| call.end_us > first.start_us) {
                    findings.add(Symptom::SharedQueue, first);
                }
            }
            if new.goes_back_behind(&queue[..index]) {
                findings.add(Symptom::Rewind, first);
            }
        }
    }
}

impl Tenure<'_> {
    fn goes_back_behind(&self, earlier: &[Self]) -> bool {
        let (old, start) = (&earlier[earlier.len() - 1], self.lowest());
        let finished = old.finished();
        old.account.hands_over
            && (old.lowest()..=start).all(|offset| finished.contains(&offset))
            && earlier.iter().any(|tenure| tenure.finished().contains(&start))
    }

    fn lowest(&self) -> u64 {
        self.calls.iter().map(|call| call.offset).min().unwrap_or_default()
    }

    fn finished(&self) -> BTreeSet<u64> {
        self.calls.iter().filter(|call| !call.has_failed()).map(|call| call.offset).collect()
    }
}
