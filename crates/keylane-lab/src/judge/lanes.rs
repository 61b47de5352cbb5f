//! Checks the order within each lane.

use super::Symptom;
use crate::protocol::Call;

/// Sorts the calls by their lanes and times, and returns each lane's calls.
pub(super) fn split(calls: &mut [Call]) -> impl Iterator<Item = &[Call]> {
    calls.sort_by_key(|call| (call.queue, call.key, call.start_us, call.end_us));
    calls.chunk_by(|one, next| (one.queue, one.key) == (next.queue, next.key))
}

/// Reports each overlap, repeat, overtake, skip and reversal, and each lane that does not end on its
/// newest message. A message that is not required may be skipped.
pub(super) fn check(
    calls: &mut [Call],
    is_required: impl Fn(&Call) -> bool,
    mut report: impl FnMut(Symptom, &Call),
) {
    for lane in split(calls) {
        let mut messages: Vec<_> = lane.iter().map(|it| (it.offset, is_required(it))).collect();
        messages.sort_unstable();
        messages.dedup();
        let first_required = |from| (from..messages.len()).find(|at| messages[*at].1);
        let mut is_finished = vec![false; messages.len()];
        // The indices of the first required message that is unfinished, of the message after the
        // latest finished one, and of that after the highest finished one.
        let (mut unfinished, mut next, mut highest) = (first_required(0), 0, 0);
        let mut busy_until_us = 0;
        let is_one_call = |one: &Call, next: &Call| {
            (one.start_us, one.end_us, one.end) == (next.start_us, next.end_us, next.end)
        };
        for batch in lane.chunk_by(is_one_call) {
            if batch[0].start_us < busy_until_us {
                report(Symptom::Overlap, &batch[0]);
            }
            busy_until_us = batch[0].end_us.max(busy_until_us);
            let mut expected = next;
            for call in batch {
                let index = messages.partition_point(|(offset, _)| *offset < call.offset);
                let mut report_if = |holds: bool, symptom| _ = holds.then(|| report(symptom, call));
                report_if((expected..index).any(|skipped| messages[skipped].1), Symptom::Reordered);
                expected = index + 1;
                if call.has_failed() {
                    continue;
                }
                report_if(std::mem::replace(&mut is_finished[index], true), Symptom::Repeat);
                report_if(unfinished.is_some_and(|first| first < index), Symptom::Overtake);
                report_if(index < highest, Symptom::Reversal);
                while let Some(first) = unfinished.filter(|first| is_finished[*first]) {
                    unfinished = first_required(first + 1);
                }
                (next, highest) = (expected, expected.max(highest));
            }
        }
        if first_required(next).is_some() {
            report(Symptom::StaleOutput, &lane[lane.len() - 1]);
        }
    }
}
