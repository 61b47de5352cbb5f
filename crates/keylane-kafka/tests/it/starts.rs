//! The start position for topics that a group has never read, and for partitions added later.

use keylane_source::{Committed, QueueId, SeekTo, Source};

use crate::cluster::Cluster;
use crate::member::{Member, both_until, queue};

mod consumers;

/// Requests the start position of each partition without a commit, until all are resolved.
fn settle(member: &mut Member) -> Vec<(u32, u64)> {
    let open: Vec<_> = member.owned.keys().copied().collect();
    open.iter().for_each(|queue| member.source.settle_start(*queue, SeekTo::Latest));
    member.until("each is answered", |m| m.looked_up.len() == open.len());
    let mut all: Vec<_> = member.looked_up.drain(..).map(begin).collect();
    all.sort_unstable();
    all
}

fn begin((queue, committed): (QueueId, Committed)) -> (u32, u64) {
    let Committed::At { watermark, .. } = committed else { panic!("{queue}: {committed:?}") };
    (queue.index(), watermark.get())
}

fn idle(cluster: &Cluster) -> Member {
    let mut member = Member::new(cluster.source());
    member.starts = false;
    member
}

#[test]
fn a_topic_begins_at_its_end_once_for_all_partitions() {
    let cluster = Cluster::new(2);
    cluster.fill(0, 0..3);
    cluster.fill(1, 0..5);
    let mut member = idle(&cluster);
    member.until("they are assigned", |m| m.owned.len() == 2);
    assert_eq!(settle(&mut member), [(0, 3), (1, 5)]);
    member.close().unwrap();
    // Messages that arrive while no member runs are not skipped, because the start is committed.
    cluster.fill(0, 3..9);
    let mut next = idle(&cluster);
    next.until("they are assigned", |m| m.owned.len() == 2);
    let mut found: Vec<_> = std::mem::take(&mut next.owned).into_iter().map(begin).collect();
    found.sort_unstable();
    assert_eq!(found, [(0, 3), (1, 5)]);
    next.close().unwrap();
}

#[test]
fn the_member_with_the_first_partition_settles_it_for_the_others() {
    let cluster = Cluster::new(2);
    cluster.fill(0, 0..3);
    cluster.fill(1, 0..5);
    let (mut a, mut b) = (idle(&cluster), idle(&cluster));
    both_until(&mut a, &mut b, "split", |a, b| a.owned.len() == 1 && b.owned.len() == 1);
    let (mut first, mut second) = if a.owned.contains_key(&queue(0)) { (a, b) } else { (b, a) };
    second.source.settle_start(queue(1), SeekTo::Latest);
    both_until(&mut first, &mut second, "it is answered", |_, s| !s.looked_up.is_empty());
    let Committed::Failed(error) = second.looked_up.pop().unwrap().1 else { panic!("not settled") };
    assert!(error.to_string().contains("waiting for the owner of t/0"), "{error}");
    assert_eq!(settle(&mut first), [(0, 3)]);
    cluster.fill(1, 5..9);
    assert_eq!(settle(&mut second), [(1, 5)]);
    first.close().unwrap();
    second.close().unwrap();
}
