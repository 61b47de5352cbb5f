//! Unit tests of the budget.

use proptest::prelude::*;

use super::*;

fn budget(messages: usize, bytes: usize, queues: usize) -> (Budget, Vec<Used>) {
    let mut budget = Budget::new(Used { messages, bytes }, messages);
    let used = vec![Used::default(); queues];
    budget.divide(used.iter().copied());
    (budget, used)
}

/// Admits until nothing more fits.
fn fill(budget: &mut Budget, used: &mut Used, bytes: usize) -> usize {
    (0..).take_while(|_| budget.admit(used, bytes).is_ok()).count()
}

#[test]
fn the_index_of_the_spill_file_has_a_quarter_of_its_own() {
    let may_park = |overhead, index| {
        let mut budget = Budget::new(Used { messages: 100, bytes: 3_200 }, 100);
        let (mut used, parked) = (Used::default(), Parked { overhead, index, ..Parked::default() });
        budget.count_parked(&mut used, &mut Parked::default(), parked);
        budget.may_park(parked, used)
    };
    assert!(may_park(2_000, 800) && !may_park(2_000, 0) && !may_park(2_400, 2_400));
}

#[test]
fn a_stuck_queue_leaves_the_others_their_reserve() {
    let (mut budget, mut used) = budget(100, 1 << 20, 4);
    // The first queue gets its reserve of 12, and the shared part of 100 - 4 * 12.
    assert_eq!(fill(&mut budget, &mut used[0], 1), 12 + 52);
    for used in &mut used[1..] {
        assert_eq!(fill(&mut budget, used, 1), 12);
    }
    assert_eq!(budget.total().messages, 100);
    budget.release(&mut used[0], 5, 5);
    assert_eq!(fill(&mut budget, &mut used[3], 1), 5);
}

#[test]
fn a_queue_gets_half_of_a_small_window_however_many_others_there_are() {
    let (mut budget, mut used) = budget(10_000, 1 << 20, 200);
    budget.resize(256, used.iter().copied());
    assert_eq!(fill(&mut budget, &mut used[0], 1), 1 + 128);
    assert_eq!([0, 1].map(|it| budget.limit(used[it], 1)), [Some(Limit::Window), None]);
}

#[test]
fn each_queue_has_one_message_however_many_there_are() {
    let (mut budget, mut used) = budget(2, 1 << 20, 10);
    let admitted: Vec<_> = used.iter_mut().map(|used| fill(&mut budget, used, 1)).collect();
    assert_eq!(admitted, [1; 10]);
}

#[test]
fn bytes_are_bounded_and_divided_too() {
    let (mut budget, mut used) = budget(1_000, 1_000, 2);
    assert_eq!(fill(&mut budget, &mut used[0], 100), 7); // 250 reserved, 500 shared
    assert_eq!(fill(&mut budget, &mut used[1], 100), 3); // 250 reserved, and the last 50 shared
    assert_eq!(budget.total(), Used { messages: 10, bytes: 1_000 });
}

#[test]
fn a_message_larger_than_the_budget_goes_alone() {
    let (mut budget, mut used) = budget(100, 1_000, 2);
    assert!(budget.admit(&mut used[0], 100).is_ok());
    assert_eq!(budget.admit(&mut used[1], 1_500), Err(Limit::Bytes));
    budget.release(&mut used[0], 1, 100);
    assert!(budget.admit(&mut used[1], 1_500).is_ok());
    assert_eq!(budget.admit(&mut used[0], 1), Err(Limit::Bytes), "nothing goes beside it");
    budget.release(&mut used[1], 1, 1_500);
    assert!(budget.admit(&mut used[0], 1).is_ok());
}

#[test]
fn a_message_larger_than_what_its_queue_may_have_waits_for_room_only() {
    let (mut budget, mut used) = budget(100, 1_000, 5); // 100 reserved, 500 shared
    assert_eq!(fill(&mut budget, &mut used[0], 10), 60);
    assert_eq!(budget.admit(&mut used[1], 401), Err(Limit::Bytes), "400 are left");
    budget.release(&mut used[0], 30, 300);
    assert!(budget.admit(&mut used[1], 700).is_ok(), "the others' traffic may never end");
    assert_eq!(budget.admit(&mut used[1], 1), Err(Limit::Bytes), "it has more than its share");
    assert_eq!(budget.total(), Used { messages: 31, bytes: 1_000 });
}

#[test]
fn behind_others_of_its_queue_a_message_that_is_too_large_waits() {
    let (mut budget, mut used) = budget(100, 1_000, 2); // 250 reserved, 500 shared
    assert!(budget.admit(&mut used[0], 1).is_ok());
    assert_eq!(budget.admit(&mut used[0], 751), Err(Limit::Bytes));
    budget.release(&mut used[0], 1, 1);
    assert!(budget.admit(&mut used[1], 1).is_ok() && budget.admit(&mut used[0], 751).is_ok());
}

#[test]
fn queues_that_come_later_do_not_raise_the_bound() {
    let (mut budget, mut used) = budget(100, 1_000, 1);
    assert_eq!(fill(&mut budget, &mut used[0], 1), 100);
    used.push(Used::default());
    budget.divide(used.iter().copied());
    // The new queue's reserve is in use, but it gets one message, so that it cannot starve.
    assert_eq!(fill(&mut budget, &mut used[1], 1), 1);
    budget.release(&mut used[0], 10, 10);
    assert_eq!(fill(&mut budget, &mut used[1], 1), 9);
    assert_eq!(budget.total().messages, 100);
}

#[test]
fn a_queue_can_have_a_bound_of_its_own() {
    let mut budget = Budget::new(Used { messages: 100, bytes: 1 << 20 }, 7);
    let mut used = Used::default();
    assert_eq!(fill(&mut budget, &mut used, 1), 7);
}

proptest! {
    #[test]
    fn what_is_admitted_in_one_go_is_what_is_admitted_one_by_one(
        (max_messages, max_bytes, queue_max) in (1_usize..40, 1_usize..400, 1_usize..40),
        pulls in prop::collection::vec(
            (0_usize..4, prop::collection::vec(0_usize..120, 1..20), 0_usize..30),
            1..20,
        ),
    ) {
        let max = Used { messages: max_messages, bytes: max_bytes };
        let mut budget = Budget::new(max, queue_max);
        let mut used = [Used::default(); 4];
        budget.divide(used.iter().copied());
        for (queue, sizes, given_back) in pulls {
            let (mut single, mut single_used) = (budget.clone(), used[queue]);
            let one_by_one: Vec<_> =
                sizes.iter().map(|&bytes| single.admit(&mut single_used, bytes)).collect();
            let mut granting = budget.granting(&mut used[queue]);
            let in_one_go: Vec<_> = sizes.iter().map(|&bytes| granting.admit(bytes)).collect();
            drop(granting);
            prop_assert_eq!(in_one_go, one_by_one);
            prop_assert_eq!((&budget, used[queue]), (&single, single_used));
            let messages = given_back.min(used[queue].messages);
            let bytes = if messages == used[queue].messages { used[queue].bytes } else { 0 };
            budget.release(&mut used[queue], messages, bytes);
        }
    }
}

#[test]
fn fetches_are_held_while_large_messages_take_half_of_the_budget() {
    let (mut budget, _) = budget(100, 6_000, 10);
    let mut counted = [0; 4];
    let changes = counted.each_mut().map(|queue| {
        budget.count_oversize(queue, 1_000);
        (budget.decide_on_fetches(), budget.holds_fetches())
    });
    assert_eq!(changes, [(false, false), (false, false), (false, false), (true, true)]);
    let changes = counted.each_mut().map(|queue| {
        budget.count_oversize(queue, 0);
        (budget.decide_on_fetches(), budget.holds_fetches())
    });
    assert_eq!(changes, [(false, true), (false, true), (true, false), (false, false)]);
}

#[test]
fn everything_given_back_leaves_nothing() {
    let (mut budget, mut used) = budget(10, 100, 3);
    for queue in [0, 1, 2, 0, 0] {
        assert!(budget.admit(&mut used[queue], 7).is_ok());
    }
    budget.divide(used.iter().copied());
    for used in &mut used {
        let Used { messages, bytes } = *used;
        budget.release(used, messages, bytes);
    }
    assert_eq!((budget.total(), budget.shared), (Used::default(), Used::default()));
}
