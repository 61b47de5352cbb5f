//! Plants each fault in a few calls. A line is a queue, an offset, a start, an end and a key.

use super::Expect::{Optional, Required, Skipped};
use super::Symptom::*;
use super::*;

fn calls(lines: &[&str]) -> Vec<Call> {
    lines.iter().map(|line| Call::parse(line).unwrap()).collect()
}

fn member(lines: &[&str]) -> Account {
    Account { calls: calls(lines), hands_over: true, threads: 1, ..Account::default() }
}

/// Returns the evidence for one queue, whose messages were sent at time 5.
fn evidence(messages: &[Expect], members: impl Into<Vec<Account>>) -> Evidence {
    let sent = messages.iter().map(|expect| Sent { at_us: 5, expect: *expect }).collect();
    Evidence { sent: vec![sent], members: members.into(), ..Evidence::default() }
}

fn symptoms(evidence: Evidence) -> Vec<Symptom> {
    evidence.judge().findings.found().map(|(symptom, ..)| symptom).collect()
}

/// Counts the repeats, the overlaps and the calls out of order.
fn faults(lines: &[&str]) -> [usize; 3] {
    let findings = Findings::among(calls(lines));
    [Repeat, Overlap, Reordered].map(|symptom| findings[symptom])
}

#[test]
fn each_fault_is_counted_by_itself() {
    assert_eq!(faults(&["0 2 20 30 7", "0 0 10 20 7", "0 1 10 30 8", "1 0 10 30 7"]), [0, 0, 0]);
    assert_eq!(faults(&["0 0 10 20 7", "0 1 20 30 7", "0 0 40 50 7"]), [1, 0, 0]);
    assert_eq!(faults(&["0 0 10 90 7", "0 0 20 30 7", "0 1 40 50 7"]), [1, 2, 0]);
    assert_eq!(faults(&["0 1 10 20 7", "0 0 20 30 7"]), [0, 0, 1]);
}

#[test]
fn a_failed_message_must_not_be_passed_before_its_dead_letter() {
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 0 20 30 7"]), [0, 0, 0]);
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 1 20 30 7"]), [0, 0, 1]);
    assert_eq!(faults(&["0 0 10 20 7 failed", "0 0 20 20 7 letter", "0 1 20 30 7"]), [0, 0, 0]);
}

#[test]
fn a_replay_that_skips_a_message_is_out_of_order_but_overtakes_nothing() {
    let replay = member(&["0 0 6 7 7", "0 1 7 8 7", "0 0 8 9 7", "0 2 9 10 7"]);
    assert_eq!(symptoms(evidence(&[Required; 3], [replay])), [Reordered, Repeat]);
    let swapped = member(&["0 1 6 7 7", "0 0 7 8 7"]);
    assert_eq!(symptoms(evidence(&[Required; 2], [swapped])), [Overtake, Reordered]);
}

#[test]
fn a_batch_is_one_call_whose_messages_are_in_order() {
    let failed = ["0 0 10 20 7 failed", "0 1 10 20 7 failed"];
    assert_eq!(faults(&[failed[0], failed[1], "0 0 20 30 7", "0 1 20 30 7"]), [0, 0, 0]);
    assert_eq!(faults(&[failed[0], failed[1], "0 1 20 30 7"]), [0, 0, 1]);
    assert_eq!(faults(&["0 1 10 20 7", "0 0 10 20 7"]), [0, 0, 1]);
}

#[test]
fn only_a_healthy_messages_dead_letter_is_counted_and_both_finish_it() {
    let calls = member(&["0 0 9 9 7 letter", "0 1 9 9 8 letter", "0 2 10 20 9 failed"]);
    let evidence = Evidence { poison_offset: Some(1), ..evidence(&[Required; 3], [calls]) };
    let findings = evidence.judge().findings;
    assert_eq!((findings[HealthyLetter], findings[Unfinished]), (1, 1));
}

#[test]
fn a_compacted_message_may_be_left_out_but_none_before_the_start_may_be_called() {
    let judge = |lines: &[&str]| {
        symptoms(evidence(&[Skipped, Required, Optional, Required], [member(lines)]))
    };
    let [first, optional, last] = ["0 1 6 7 7", "0 2 7 8 7", "0 3 8 9 7"];
    assert_eq!(judge(&[first, last]), []);
    let replay = [first, optional, last, "0 1 10 11 7", "0 3 11 12 7"];
    assert_eq!(judge(&replay), [Repeat]);
    assert_eq!(judge(&["0 1 6 7 7", "0 2 7 8 7"]), [Unfinished]);
    assert_eq!(judge(&["0 0 5 6 7", "0 1 6 7 7", "0 3 8 9 7"]), [Unexpected]);
    assert_eq!(judge(&["0 1 6 7 7", "0 3 8 9 7", "0 4 9 10 7"]), [Unexpected]);
}

#[test]
fn a_commit_must_follow_the_end_of_its_calls() {
    let judge = |seen_us, lines| {
        symptoms(Evidence {
            committed_us: vec![vec![seen_us]],
            ..evidence(&[Required], [member(lines)])
        })
    };
    assert_eq!(judge(21, &["0 0 10 20 7"]), []);
    assert_eq!(judge(15, &["0 0 10 20 7"]), [EarlyCommit]);
    assert_eq!(judge(21, &["0 0 10 20 7", "0 0 30 40 7"]), [Repeat, CallBelowCommit]);
}

#[test]
fn a_lane_may_go_back_only_in_a_new_tenure() {
    let judge = |again| {
        let calls = Account { hands_over: false, ..member(&["0 0 6 7 7 epoch=1", again]) };
        symptoms(evidence(&[Required], [calls]))
    };
    assert_eq!(judge("0 0 8 9 7 epoch=2"), [Repeat]);
    assert_eq!(judge("0 0 8 9 7 epoch=1"), [Reversal, Repeat]);
}

#[test]
fn an_old_owner_must_be_done_before_the_new_owners_first_call() {
    let judge = |second: &str, frozen_us: &[u64]| {
        let old =
            Account { frozen_us: frozen_us.to_vec(), ..member(&["0 0 6 9 7 epoch=1", second]) };
        symptoms(evidence(&[Required; 3], [old, member(&["0 2 20 21 9 epoch=1"])]))
    };
    assert_eq!(judge("0 1 10 11 8 epoch=1", &[]), []);
    assert_eq!(judge("0 1 10 30 8 epoch=1", &[]), [SharedQueue]);
    assert_eq!(judge("0 1 25 30 8 epoch=1", &[]), [LateCall]);
    assert_eq!(judge("0 1 25 30 8 epoch=2", &[]), []);
    // Only a thread that was frozen outside a call can have passed its check.
    assert_eq!(judge("0 1 25 30 8 epoch=1", &[15]), [SharedQueue]);
    assert_eq!(judge("0 1 25 30 8 epoch=1", &[8]), [LateCall]);
    assert_eq!(judge("0 1 25 30 8 epoch=2", &[15]), []);
}

#[test]
fn a_new_owner_must_begin_at_the_first_unfinished_message() {
    let judge = |old: Account, new| symptoms(evidence(&[Required; 3], [old, member(new)]));
    let old = || member(&["0 0 6 7 7 epoch=1", "0 2 6 7 9 epoch=1"]);
    let all = ["0 0 8 9 7 epoch=1", "0 1 8 9 8 epoch=1", "0 2 8 9 9 epoch=1"];
    assert_eq!(judge(old(), &all[1..]), [Repeat]);
    assert_eq!(judge(old(), &all), [Repeat, Rewind]);
    assert_eq!(judge(Account { hands_over: false, ..old() }, &all), [Repeat]);
}

#[test]
fn a_locked_queue_is_one_lane() {
    let swapped = || evidence(&[Required; 2], [member(&["0 1 6 7 8", "0 0 7 8 7"])]);
    assert_eq!(symptoms(swapped()), []);
    assert_eq!(symptoms(Evidence { is_queue_locked: true, ..swapped() }), [Overtake, Reordered]);
}

#[test]
fn a_message_does_not_wait_while_its_own_lane_is_busy() {
    let longest = |last| {
        let calls = member(&["0 0 10 50 7", "0 1 900 901 8", last]);
        Evidence { poison_offset: Some(1), ..evidence(&[Required; 3], [calls]) }
            .judge()
            .longest_wait
    };
    assert_eq!(longest("0 2 60 70 7"), Duration::from_micros(10));
    assert_eq!(longest("0 2 60 70 9"), Duration::from_micros(50));
}

#[test]
fn a_repeat_does_not_hide_the_wait_for_a_takeover() {
    let longest = |first| {
        let calls = member(&[first, "0 0 900 910 7", "0 1 920 930 7"]);
        evidence(&[Required; 2], [calls]).judge().longest_wait
    };
    assert_eq!(longest("0 0 10 20 7"), Duration::from_micros(900));
    assert_eq!(longest("0 0 10 20 7 failed"), Duration::from_micros(10));
}

#[test]
fn outputs_must_all_be_stored_in_order_and_end_on_the_newest() {
    let [a, b, c] = ["0 0 10 20 7", "0 1 20 30 7", "0 2 30 40 7"];
    let judge = |stored: &[&str]| {
        symptoms(Evidence {
            outputs: Some(calls(stored)),
            ..evidence(&[Required; 3], [member(&[a, b, c])])
        })
    };
    assert_eq!(judge(&[a, b, c]), []);
    assert_eq!(judge(&[a, b, a, b, c]), [RepeatedOutput]);
    assert_eq!(judge(&[a, c]), [LostOutput]);
    assert_eq!(judge(&[a, b, a, c]), [ReorderedOutput, RepeatedOutput]);
    assert_eq!(judge(&[b, a, b, c]), [OutputOvertake, ReorderedOutput, RepeatedOutput]);
    assert_eq!(judge(&[a, b, c, a]), [RepeatedOutput, StaleOutput]);
}
