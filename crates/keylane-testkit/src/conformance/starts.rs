//! Where a group begins that has committed nothing: `settle_start`.
//!
//! The engine asks for it wherever its option `start_from` is not `Earliest`. Brokers that answer
//! the start of a queue for "none" ([`Fixture::without_a_commit`]) are never asked.

use keylane_source::{Committed, QueueId, SeekTo, Source, SourceEvent, Watermark};

use super::driver::{Driver, behind, has, produce};
use super::fixture::{Capability, Fixture, Record};

/// A new group's start at the end is resolved once for all queues, so a queue that starts later
/// skips no new messages.
pub fn a_new_group_begins_at_the_end_in_every_queue_at_once<F: Fixture>() {
    if !is_asked::<F>() {
        return;
    }
    let mut fixture = F::new(2);
    let queues = fixture.queues();
    let ends: Vec<_> = queues.iter().map(|queue| end_of(&mut fixture, *queue, 3)).collect();
    let (mut driver, _) = Driver::assigned(&mut fixture);
    assert_eq!(settled(&mut driver, queues[0], SeekTo::Latest), ends[0], "{}", queues[0]);
    if has::<F>(Capability::ProduceLate) {
        produce(&mut fixture, queues[1], 2);
    }
    assert_eq!(settled(&mut driver, queues[1], SeekTo::Latest), ends[1], "{}", queues[1]);
}

/// The start is stored for the group: what is produced while no member runs is delivered to the next
/// one, although nothing was ever read or committed.
pub fn what_comes_while_nobody_reads_is_not_skipped<F: Fixture>() {
    if !is_asked::<F>() {
        return;
    }
    let mut fixture = F::new(2);
    let queues = fixture.queues();
    let ends: Vec<_> = queues.iter().map(|queue| end_of(&mut fixture, *queue, 3)).collect();
    let (mut driver, _) = Driver::assigned(&mut fixture);
    queues.iter().for_each(|queue| _ = settled(&mut driver, *queue, SeekTo::Latest));
    drop(driver);
    if has::<F>(Capability::ProduceLate) {
        queues.iter().for_each(|queue| _ = produce(&mut fixture, *queue, 2));
    }
    let (_driver, found) = Driver::assigned(&mut fixture);
    for (queue, end) in queues.iter().zip(ends) {
        let committed = &found[queue];
        let is_stored = matches!(committed, Committed::At { watermark, .. } if *watermark == end);
        assert!(is_stored, "{queue}: {committed:?}, though the group began at {end}");
    }
}

/// A queue without a commit, in a topic that the group has read, was added later: it starts at its
/// first message.
pub fn a_queue_found_later_begins_at_its_first_message<F: Fixture>() {
    if !is_asked::<F>() {
        return;
    }
    let mut fixture = F::new(2);
    let queues = fixture.queues();
    let offsets: Vec<_> = queues.iter().map(|queue| produce(&mut fixture, *queue, 3)).collect();
    let mut driver = Driver::reading(&mut fixture);
    driver.read(queues[0], 3);
    driver.commit_now(queues[0], behind(offsets[0][1]));
    let first = keylane_source::Position::from(offsets[1][0]);
    for start in [SeekTo::Latest, SeekTo::TimestampMs(i64::MAX)] {
        assert_eq!(settled(&mut driver, queues[1], start), first.into(), "{start:?}");
    }
    // What is committed stays as it is.
    assert_eq!(settled(&mut driver, queues[0], SeekTo::Latest), behind(offsets[0][1]));
}

/// A start by time is the first message that is not older.
pub fn a_new_group_begins_at_a_time<F: Fixture>() {
    if !is_asked::<F>() || !has::<F>(Capability::SeekByTime) {
        return;
    }
    let mut fixture = F::new(1);
    let queue = fixture.queues()[0];
    let times = [1_000_000_000_000, 1_000_000_001_000, 1_000_000_002_000];
    let offsets = times.map(|at| fixture.produce(queue, Record::new().with_timestamp_ms(at)));
    let (mut driver, _) = Driver::assigned(&mut fixture);
    let start = settled(&mut driver, queue, SeekTo::TimestampMs(times[1] - 1));
    assert_eq!(start, behind(offsets[0]));
}

fn is_asked<F: Fixture>() -> bool {
    F::without_a_commit().is_none()
}

fn end_of<F: Fixture>(fixture: &mut F, queue: QueueId, records: usize) -> Watermark {
    let last = produce(fixture, queue, records).pop().expect("a record was produced");
    behind(last)
}

/// Asks until it is settled, as the engine does.
#[track_caller]
fn settled<F: Fixture>(driver: &mut Driver<F>, queue: QueueId, start: SeekTo) -> Watermark {
    loop {
        driver.source.settle_start(queue, start);
        let committed = driver.expect("where the group begins", |event| match event {
            SourceEvent::LookedUp { queue: of, committed } if of == queue => Ok(committed),
            other => Err(other),
        });
        match committed {
            Committed::At { watermark, .. } => return watermark,
            Committed::Failed(error) if error.is_retryable() => {}
            other => panic!("{queue}: {other:?}, though its start was to be settled"),
        }
    }
}
