use super::*;

fn at(position: u64) -> Position {
    Position::new(position).unwrap()
}

fn stuck() -> Watermark {
    Watermark::new(100).unwrap()
}

fn read(history: &mut History, offsets: std::ops::Range<u64>, epoch: i32) -> Option<u64> {
    let first = Offset::new(offsets.start).unwrap();
    let last = Offset::new(offsets.end - 1).unwrap();
    history.on_messages(first, last, Some(epoch)).map(Position::get)
}

/// A member has read 1,100 messages in two epochs, and starts again from a commit with this metadata.
fn reassigned(metadata: &str) -> History {
    let mut history = History::default();
    read(&mut history, 0..300, 1);
    read(&mut history, 300..1_100, 2);
    history.on_commit_sent(stuck(), "own");
    history.on_commit_stored(stuck(), "own");
    history.on_commit_sent(stuck(), "unacknowledged");
    history.on_committed(stuck(), metadata);
    history.on_seek(7);
    history
}

#[test]
fn a_higher_epoch_at_a_known_offset_is_a_truncation_if_the_commit_is_its_own() {
    for (metadata, expected) in [("own", Some(600)), ("unacknowledged", Some(600)), ("other", None)]
    {
        let mut history = reassigned(metadata);
        assert_eq!(read(&mut history, 100..300, 1), None);
        assert_eq!(read(&mut history, 300..600, 2), None);
        assert_eq!(read(&mut history, 600..1_300, 3), expected, "{metadata}");
    }
    assert_eq!(read(&mut reassigned("own"), 1_100..1_300, 3), None);
}

#[test]
fn an_inherited_commit_is_validated_by_the_messages_that_were_read_since() {
    for own in [None, Some("own")] {
        let mut history = History::default();
        history.on_committed(stuck(), "inherited");
        history.on_seek(1);
        read(&mut history, 100..300, 1);
        // This commit repeats the part of the inherited list that has not been read yet.
        if let Some(own) = own {
            history.on_commit_sent(stuck(), own);
            history.on_commit_stored(stuck(), own);
        }
        read(&mut history, 300..1_100, 1);
        history.on_committed(stuck(), own.unwrap_or("inherited"));
        history.on_seek(7);
        assert_eq!(read(&mut history, 100..600, 1), None);
        assert_eq!(read(&mut history, 600..1_300, 2), Some(600), "{own:?}");
    }
}

#[test]
fn a_truncation_is_reported_again_only_if_the_old_list_is_still_stored() {
    let mut history = reassigned("own");
    history.truncate(at(600));
    history.on_seek(8);
    assert_eq!(read(&mut history, 600..1_300, 3), None);
    history.on_committed(stuck(), "own");
    assert_eq!(read(&mut history, 600..1_300, 3), Some(600));
}

#[test]
fn a_member_that_has_read_further_resets_once_it_reaches_the_lower_end() {
    let mut history = reassigned("own");
    history.on_end_looked_up(8, at(600));
    history.on_end_reached(at(400)); // A follower's.
    assert_eq!(history.check_end(|| at(400)), None);
    assert!(
        history.lowest_end().is_none_or(|end| end >= at(1_100)),
        "the part below 600 is still valid"
    );
    history.on_end_reached(at(600));
    assert_eq!(history.check_end(|| at(600)), Some(at(600)));
}

#[test]
fn an_end_is_lower_only_if_a_new_lookup_and_a_fetch_agree() {
    let rows = [(8, 600, 600, true), (8, 1_100, 600, false), (8, 600, 1_100, false)];
    for (lookup, looked_up, fetched, expected) in rows.into_iter().chain([(7, 600, 600, false)]) {
        for metadata in ["own", "other"] {
            let mut history = reassigned(metadata);
            assert!(history.awaits_lookup());
            history.on_end_looked_up(lookup, at(looked_up));
            assert_eq!(history.awaits_lookup(), lookup == 7);
            history.on_end_reached(at(600));
            let resets = history.check_end(|| at(fetched)).is_some();
            assert_eq!(resets, expected && metadata == "own");
            assert_eq!(
                history.lowest_end().is_some_and(|end| end < at(1_100)),
                expected && metadata == "other"
            );
        }
    }
    assert!(!reassigned("").awaits_lookup());
}

#[test]
fn an_inherited_leader_epoch_is_passed_on_until_it_shows_a_truncation() {
    let inherited = Some(LastRead { end: at(1_100), leader_epoch: 2 });
    let successor = || {
        let mut history = reassigned("another member's");
        history.inherit(inherited);
        assert_eq!(read(&mut history, 100..300, 1), None);
        assert_eq!(read(&mut history, 300..600, 2), None);
        assert_eq!(history.last_read(), inherited);
        history
    };
    let mut intact = successor();
    assert_eq!(read(&mut intact, 600..1_100, 2), None);
    assert_eq!(read(&mut intact, 1_100..1_200, 3), None);
    assert_eq!(intact.last_read(), Some(LastRead { end: at(1_200), leader_epoch: 3 }));

    let mut refilled = successor();
    assert_eq!(read(&mut refilled, 600..1_300, 3), Some(600));
    refilled.truncate(at(600));
    assert_eq!(read(&mut refilled, 600..700, 3), None);
    assert_eq!(refilled.last_read(), Some(LastRead { end: at(700), leader_epoch: 3 }));
}
