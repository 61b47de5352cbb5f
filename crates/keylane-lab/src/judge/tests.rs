//! Plants each fault in a few calls. A line is a queue, an offset, a start, an end and a key.

use super::*;

fn calls(lines: &[&str]) -> Vec<Call> {
    lines.iter().map(|line| Call::parse(line).unwrap()).collect()
}

fn faults(lines: &[&str]) -> (usize, usize, usize) {
    let faults = Faults::among(calls(lines));
    (faults.repeats, faults.overlaps, faults.reordered)
}

/// Judges a queue of three messages that were sent at time 5. The second one is poison.
fn judge(lines: &[&str], outputs: Option<&[&str]>) -> Verdict {
    let sent_us = &[vec![5; 3]];
    Evidence { sent_us, poison_offset: Some(1), calls: calls(lines), outputs: outputs.map(calls) }
        .judge()
}

#[test]
fn each_fault_is_counted_by_itself() {
    assert_eq!(faults(&["0 2 20 30 7", "0 0 10 20 7", "0 1 10 30 8", "1 0 10 30 7"]), (0, 0, 0));
    assert_eq!(faults(&["0 0 10 20 7", "0 1 20 30 7", "0 0 40 50 7"]), (1, 0, 0));
    assert_eq!(faults(&["0 0 10 90 7", "0 0 20 30 7", "0 1 40 50 7"]), (1, 2, 0));
    assert_eq!(faults(&["0 1 10 20 7", "0 0 20 30 7"]), (0, 0, 1));
}

#[test]
fn a_failed_message_must_not_be_passed_before_its_dead_letter() {
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 0 20 30 7"]), (0, 0, 0));
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 1 20 30 7"]), (0, 0, 1));
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 0 20 20 7 letter", "0 1 20 30 7"]), (0, 0, 0));
}

#[test]
fn a_replay_must_not_skip_a_message() {
    assert_eq!(faults(&["0 0 1 2 7", "0 1 2 3 7", "0 0 3 4 7", "0 2 4 5 7"]), (1, 0, 1));
}

#[test]
fn a_batch_is_one_call_whose_messages_are_in_order() {
    let failed = ["0 0 10 20 7 failed", "0 1 10 20 7 failed"];
    assert_eq!(faults(&[failed[0], failed[1], "0 0 20 30 7", "0 1 20 30 7"]), (0, 0, 0));
    assert_eq!(faults(&[failed[0], failed[1], "0 1 20 30 7"]), (0, 0, 1));
    assert_eq!(faults(&["0 1 10 20 7", "0 0 10 20 7"]), (0, 0, 1));
}

#[test]
fn only_a_healthy_messages_dead_letter_is_counted_and_both_finish_it() {
    let verdict = judge(&["0 0 9 9 7 letter", "0 1 9 9 8 letter", "0 2 10 20 9 failed"], None);
    assert_eq!((verdict.healthy_letters, verdict.unfinished), (1, 1));
}

#[test]
fn a_message_does_not_wait_while_its_own_lane_is_busy() {
    let longest = |last| judge(&["0 0 10 50 7", "0 1 900 901 8", last], None).longest_wait;
    assert_eq!(longest("0 2 60 70 7"), Duration::from_micros(10));
    assert_eq!(longest("0 2 60 70 9"), Duration::from_micros(50));
}

#[test]
fn outputs_may_repeat_but_must_all_be_stored_in_order() {
    let [first, last] = ["0 0 10 20 7", "0 2 20 30 7"];
    let faults = |outputs| {
        let verdict = judge(&[first, last], Some(outputs));
        (verdict.lost_outputs, verdict.reordered_outputs)
    };
    let stored = [&[first, first, last][..], &[last], &[last, first]];
    assert_eq!(stored.map(faults), [(0, 0), (1, 0), (0, 1)]);
}
