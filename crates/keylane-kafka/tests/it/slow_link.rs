//! The source's status on a link on which a response takes longer than a probe usually may.

use std::time::{Duration, Instant};

use keylane_source::{Source, SourceStatus};

use crate::cluster::Cluster;
use crate::member::Member;

const ROUND_TRIP: Duration = Duration::from_secs(6);

fn works(member: &Member) -> bool {
    matches!(member.source.status(), SourceStatus::Working)
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_member_works_while_slow_fetches_arrive_and_not_once_its_broker_is_gone() {
    let cluster = Cluster::new(1);
    let mut member = Member::joined(cluster.assigned(1), 1);
    cluster.fill(0, 0..1);
    member.until("the first message", |member| member.count() == 1);

    // Nothing distinguishes the first slow response from an outage until it has arrived.
    cluster.mock().broker_round_trip_time(1, ROUND_TRIP).unwrap();
    let slowed_at = Instant::now();
    member.until("a slow fetch", |_| slowed_at.elapsed() > ROUND_TRIP * 3 / 2);
    let fetched_bytes = member.source.traffic().fetched_bytes;
    member.until("further probes", |member| {
        assert!(works(member), "{:?}", member.source.status());
        slowed_at.elapsed() > ROUND_TRIP * 3
    });
    assert!(member.source.traffic().fetched_bytes > fetched_bytes);

    // At most two probes of 15 s each, and a margin.
    cluster.mock().broker_round_trip_time(1, Duration::from_secs(3_600)).unwrap();
    let gone_at = Instant::now();
    member.until("the outage is reported", |member| !works(member));
    assert!(gone_at.elapsed() < Duration::from_secs(45), "{:?}", gone_at.elapsed());
}
