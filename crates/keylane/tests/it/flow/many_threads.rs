//! With many threads and short calls, threads keep permits for a turn, and tenants are served in order
//! of arrival.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use keylane::{Outcome, listen};

use crate::support::*;

#[test]
fn a_limit_is_exact_and_no_permit_is_lost_in_turns() {
    const LIMIT: usize = 50;
    const SHORT: u64 = 2_000;
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let [running, peak] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let (counted, seen, release) = (Arc::clone(&running), Arc::clone(&peak), latch.clone());
    let listener = listen::each(move |message, _| {
        seen.fetch_max(counted.fetch_add(1, SeqCst) + 1, SeqCst);
        std::thread::park_timeout(MS);
        if message.offset().get() >= SHORT {
            release.pass();
        }
        counted.fetch_sub(1, SeqCst);
        Ok(Outcome::Done)
    });
    rig.produce_all(q(0), (0..SHORT).map(|key| key.to_string()));
    let consumer = rig.builder().shards(100).concurrency_limit(LIMIT).start(listener).unwrap();
    rig.wait_for_commit(q(0), SHORT);
    rig.produce_all(q(0), (0..200).map(|key| key.to_string()));
    eventually("all permits in use", || running.load(SeqCst) >= LIMIT);
    latch.open();
    rig.wait_for_commit(q(0), SHORT + 200);
    assert_eq!(peak.load(SeqCst), LIMIT);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_quiet_tenant_passes_a_flood_whose_short_calls_start_to_hang() {
    const SHORT: u64 = 1_000;
    const FLOOD: u64 = 2_000;
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let release = latch.clone();
    let listener = listen::each(move |message, _| {
        std::thread::park_timeout(MS);
        if (SHORT..FLOOD).contains(&message.offset().get()) {
            release.pass();
        }
        Ok(Outcome::Done)
    });
    let key = |at| format!("{}/{at}", if at % FLOOD == 0 { "quiet" } else { "flood" });
    rig.produce_all(q(0), (0..SHORT).map(key));
    let consumer = rig.builder().shards(128).tenants(by_prefix()).start(listener).unwrap();
    rig.wait_for_commit(q(0), SHORT);
    rig.produce_all(q(0), (SHORT..=FLOOD).map(key));
    eventually("the quiet tenant", || consumer.metrics().succeeded > SHORT);
    latch.open();
    rig.wait_for_commit(q(0), FLOOD + 1);
    consumer.stop(PATIENCE).unwrap();
}
